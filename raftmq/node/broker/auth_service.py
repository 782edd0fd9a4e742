"""The Access service: logins, users, passwords, access keys and ACL rules.

Changes to users and rules go through the controller leader.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import asdict
from operator import attrgetter
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.auth.access_keys import derive_secret, new_key_id
from raftmq.common.auth.acl_rules import BASIC_RESOURCES, EVERYONE, Rule, all_rules, rule_from_proto, rule_to_proto
from raftmq.common.auth.authentication import Authenticator, LoginResult
from raftmq.common.auth.principals import Caller
from raftmq.common.auth.scram import MECHANISMS, Verifier
from raftmq.common.auth.sessions import BY_CERTIFICATE, SessionKind
from raftmq.common.ids import CONTROLLER_GROUP, BootCount
from raftmq.common.protobuf_conversion import from_message
from raftmq.core.metadata.acl_enforcement import NodeBoot, release_enforcement
from raftmq.core.metadata.acls import add_rules, remove_rules
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.feature_gates import REQUIRED_ACLS
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.users import (
    SECRET_BYTES,
    AccessKeyMade,
    Users,
    add_access_key,
    alter_verifiers,
    check_name,
    delete_user,
    end_session,
    import_access_key,
    set_user,
    withdraw_key,
)
from raftmq.errors import DeadlineExceeded, InvalidArgument, Outcome, Unauthenticated
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import (
    DECISION_LIMIT_MS,
    LeaderTarget,
    MethodHandler,
    StreamHandler,
    controller_handler,
    unary,
)
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.net.listener_info import current_listener
from raftmq.v1 import access_pb2, rules_pb2

CATCH_UP_MS = 500
RULES_MAX = 1_000
"""Maximum number of rules in one request."""
LOGIN_TIMEOUT_S = 20.0
"""Time allowed for both client messages of a login. Computing the proof takes a second on a slow machine."""


class AccessService:
    def __init__(
        self,
        view: MetadataView,
        authenticator: Authenticator,
        authorizer: Authorizer | None,
        authorities: Callable[[], bytes],
        boot_count: BootCount,
    ) -> None:
        """Create the service. `authorities` returns the trusted client CA certificates as PEM, or b"" without TLS."""
        self._view = view
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._trusted_client_cas = authorities
        self._boot = NodeBoot(view.controller.node_id, boot_count)

    def entries(self) -> list[MethodHandler | StreamHandler]:
        return [
            StreamHandler(rpc_methods.LOGIN, self.login),
            controller_handler(rpc_methods.LOGOUT, self.logout, token="token"),  # noqa: S106  the name of a field
            unary(rpc_methods.WHO_AM_I, self.who_am_i),
            controller_handler(rpc_methods.SET_USER, self.set_user, name="user"),
            controller_handler(rpc_methods.ALTER_SCRAM_CREDENTIALS, self.alter_scram_credentials, name="user"),
            controller_handler(rpc_methods.DELETE_USER, self.delete_user, name="user"),
            unary(rpc_methods.LIST_USERS, self.list_users),
            controller_handler(rpc_methods.CREATE_ACCESS_KEY, self.create_key),
            controller_handler(rpc_methods.DELETE_ACCESS_KEY, self.delete_key, key_id="access key"),
            unary(rpc_methods.LIST_ACCESS_KEYS, self.list_keys),
            unary(rpc_methods.ADD_RULES, self.add_rules, target=_route_acl_change),
            unary(rpc_methods.REMOVE_RULES, self.remove_rules, target=_route_acl_change),
            unary(rpc_methods.LIST_RULES, self.list_rules),
            controller_handler(rpc_methods.DISABLE_ACLS, self.disable_acls),
        ]

    # -- logins ------------------------------------------------------------------------------------------------------

    async def login(self, _calls: CallDispatcher, stream: Stream) -> None:
        """Serve a login, which consists of two client messages and a response to each."""
        try:
            async with asyncio.timeout(LOGIN_TIMEOUT_S) as limit:
                await stream.await_unless_ended(self._login(stream))
        except TimeoutError:
            if not limit.expired():
                raise
            raise DeadlineExceeded(
                f"the client did not finish the login within {LOGIN_TIMEOUT_S:g} s", outcome=Outcome.NOT_APPLIED
            ) from None

    async def _login(self, stream: Stream) -> None:
        requests = stream.requests()
        first = await _next_request(requests)
        # Stale metadata may have a revoked password. A certificate is checked without the metadata, which lets an
        # administrator log in to recover a cluster that has no controller.
        if first.mechanism != BY_CERTIFICATE:
            await self._view.wait_until_replayed(CallContext.for_new_call(DECISION_LIMIT_MS, stream.caller))
        # A user who was just added through another node must be able to log in on this node at once.
        await self._view.controller.catch_up(CATCH_UP_MS)
        if first.mechanism == BY_CERTIFICATE:
            data, signed_in = await self._log_in_with_certificate(requests, stream)
        else:
            challenge, finish = self._authenticator.begin(first.mechanism, first.data, stream.address)
            await stream.send(access_pb2.LoginResponse(data=challenge))
            data, signed_in = await finish((await _next_request(requests)).data)
        session = access_pb2.Session(user=signed_in.caller.name, token=signed_in.token)
        session.expires_at.FromSeconds(signed_in.expires_s)
        await stream.send(access_pb2.LoginResponse(data=data, session=session))

    async def _log_in_with_certificate(self, requests: AsyncIterator[Any], stream: Stream) -> tuple[bytes, LoginResult]:
        from raftmq.common.auth.certificate_login import check_assertion  # slow to import, and seldom needed

        authorities = self._trusted_client_cas()
        if not authorities:
            raise Unauthenticated("this node does not use TLS, so it has no trusted CA certificates")
        challenge = secrets.token_urlsafe(24)
        await stream.send(access_pb2.LoginResponse(data=challenge.encode()))
        shown = (await _next_request(requests)).data
        listener = current_listener.get()
        name, until_s = check_assertion(
            shown, authorities, challenge, listener.user_name_from, listener.certificate_watch
        )
        if not self._view.image.users.secret:  # no user was ever added
            await self._view.controller.ensure_secret(DECISION_LIMIT_MS)
        await self._authenticator.ensure_session_key()
        return b"", self._authenticator.sign_in(SessionKind.CERTIFICATE, name, until_s=until_s)

    async def logout(self, request: access_pb2.LogoutRequest, context: CallContext) -> access_pb2.LogoutResponse:
        """End the session of a token. Holding the token is enough, and logging out twice is not an error."""
        await self._authenticator.ensure_session_key()
        try:
            session = self._authenticator.verify_session(request.token)
        except Unauthenticated:
            pass
        else:
            now_s = int(time.time())
            await self._view.decide(lambda image: end_session(image, session.name, session.expires_s, now_s), context)
        return access_pb2.LogoutResponse(header=self._view.controller_header())

    async def who_am_i(self, _request: access_pb2.WhoAmIRequest, context: CallContext) -> access_pb2.WhoAmIResponse:
        return access_pb2.WhoAmIResponse(header=self._view.controller_header(), user=context.caller.name)

    # -- users -------------------------------------------------------------------------------------------------------

    async def set_user(self, request: access_pb2.SetUserRequest, context: CallContext) -> access_pb2.SetUserResponse:
        verifiers = tuple(from_message(Verifier, verifier) for verifier in request.verifiers)
        secret = secrets.token_bytes(SECRET_BYTES)
        await self._view.decide(
            lambda image: set_user(image, request.name, verifiers, secret, is_known=request.replace), context
        )
        return access_pb2.SetUserResponse(header=self._view.controller_header())

    async def alter_scram_credentials(
        self, request: access_pb2.AlterScramCredentialsRequest, context: CallContext
    ) -> access_pb2.AlterScramCredentialsResponse:
        verifiers = tuple(from_message(Verifier, verifier) for verifier in request.verifiers)
        secret = secrets.token_bytes(SECRET_BYTES)
        await self._view.decide(
            lambda image: alter_verifiers(image, request.name, verifiers, request.deleted_mechanisms, secret), context
        )
        return access_pb2.AlterScramCredentialsResponse(header=self._view.controller_header())

    async def delete_user(
        self, request: access_pb2.DeleteUserRequest, context: CallContext
    ) -> access_pb2.DeleteUserResponse:
        await self._view.decide(lambda image: delete_user(image, request.name), context)
        return access_pb2.DeleteUserResponse(header=self._view.controller_header())

    async def list_users(
        self, request: access_pb2.ListUsersRequest, context: CallContext
    ) -> access_pb2.ListUsersResponse:
        await self._view.catch_up(context)
        authorizer = self._authorizer
        user_table = self._view.image.users
        users = [
            access_pb2.User(
                name=name,
                scram_credentials=_scram_credentials(user_table, name),
                is_administrator=authorizer is not None and authorizer.permissions.is_administrator(Caller.user(name)),
                has_password=name in user_table.by_name,
            )
            for name in user_table.names()
        ]
        for user in users:
            if request.include_verifiers and user.name in user_table.by_name:
                for verifier in user_table.by_name[user.name].verifiers:
                    user.verifiers.add(**asdict(verifier))
        return access_pb2.ListUsersResponse(
            header=self._view.controller_header(), users=users, has_verifiers=request.include_verifiers
        )

    # -- access keys -------------------------------------------------------------------------------------------------

    async def create_key(
        self, request: access_pb2.CreateAccessKeyRequest, context: CallContext
    ) -> access_pb2.CreateAccessKeyResponse:
        if request.HasField("copy"):
            return await self._copy_access_key(request, context)
        check_name(request.user, "user")
        name, seed = await self._authenticator.seeds.for_new_keys()
        key = AccessKeyMade(new_key_id(), request.user, name, int(time.time() * 1000))
        await self._view.decide(lambda image: add_access_key(image, key), context)
        return access_pb2.CreateAccessKeyResponse(
            header=self._view.controller_header(),
            key=_access_key_to_proto(key, [name]),
            secret=derive_secret(seed, key.key_id, key.user),
        )

    async def _copy_access_key(
        self, request: access_pb2.CreateAccessKeyRequest, context: CallContext
    ) -> access_pb2.CreateAccessKeyResponse:
        """The caller chooses the id, so the response must not have the secret, which may be that of an existing key."""
        if request.user:
            raise InvalidArgument("must be empty if a key is copied", field="user")
        copy = request.copy
        created_ms = copy.created_at.seconds * 1000 + copy.created_at.nanos // 1_000_000
        key = AccessKeyMade(
            copy.key_id,
            copy.user,
            copy.seed_fingerprint,
            created_ms,
        )
        await self._view.decide(lambda image: import_access_key(image, key), context)
        seeds = list(await self._authenticator.seeds.by_name())
        return access_pb2.CreateAccessKeyResponse(
            header=self._view.controller_header(), key=_access_key_to_proto(key, seeds)
        )

    async def delete_key(
        self, request: access_pb2.DeleteAccessKeyRequest, context: CallContext
    ) -> access_pb2.DeleteAccessKeyResponse:
        await self._view.decide(lambda image: withdraw_key(image, request.key_id), context)
        return access_pb2.DeleteAccessKeyResponse(header=self._view.controller_header())

    async def list_keys(
        self, request: access_pb2.ListAccessKeysRequest, context: CallContext
    ) -> access_pb2.ListAccessKeysResponse:
        await self._view.catch_up(context)
        seeds = list(await self._authenticator.seeds.by_name())
        keys = (key for key in self._view.image.users.keys.values() if request.user in ("", key.user))
        listed = [_access_key_to_proto(key, seeds) for key in sorted(keys, key=attrgetter("user", "wall_ms", "key_id"))]
        return access_pb2.ListAccessKeysResponse(header=self._view.controller_header(), keys=listed)

    # -- rules -------------------------------------------------------------------------------------------------------

    async def add_rules(self, request: rules_pb2.AddRulesRequest, context: CallContext) -> rules_pb2.AddRulesResponse:
        rules = _parse_acl_rules(request)
        has_token_users = self._authenticator.has_token_issuers
        await self._view.decide(lambda image: add_rules(image, rules, has_token_users=has_token_users), context)
        return rules_pb2.AddRulesResponse(header=self._view.controller_header(), rules=self._existing_rules(rules))

    async def remove_rules(
        self, request: rules_pb2.RemoveRulesRequest, context: CallContext
    ) -> rules_pb2.RemoveRulesResponse:
        rules = _parse_acl_rules(request)
        await self._view.decide(lambda image: remove_rules(image, rules), context)
        return rules_pb2.RemoveRulesResponse(header=self._view.controller_header(), rules=self._existing_rules(rules))

    async def disable_acls(
        self, _request: rules_pb2.DisableAclsRequest, context: CallContext
    ) -> rules_pb2.DisableAclsResponse:
        def release(image: MetadataImage) -> Sequence[Event]:
            is_remembered = image.cluster_version >= REQUIRED_ACLS
            return release_enforcement(image.acl_enforcement, image.nodes, self._boot) if is_remembered else []

        await self._view.decide(release, context)
        return rules_pb2.DisableAclsResponse(header=self._view.controller_header())

    def _existing_rules(self, wanted: Sequence[Rule]) -> list[rules_pb2.AccessRule]:
        """Return the existing ACL rules that have the same users and resource names as the rules in `wanted`."""
        users = self._view.image.rules
        keys = dict.fromkeys(rule.key for rule in wanted)
        rules = (users[user].by_name.get((resource, name)) for user, resource, name in keys if user in users)
        return [rule_to_proto(rule) for rule in rules if rule is not None]

    async def list_rules(
        self, request: rules_pb2.ListRulesRequest, context: CallContext
    ) -> rules_pb2.ListRulesResponse:
        await self._view.catch_up(context)
        authorizer = self._authorizer
        rules = all_rules(self._view.image.rules)
        if not request.include_bindings:
            rules = [rule for rule in rules if rule.resource in BASIC_RESOURCES]
        return rules_pb2.ListRulesResponse(
            header=self._view.controller_header(),
            rules=[rule_to_proto(rule) for rule in rules if not request.user or rule.user in (request.user, EVERYONE)],
            are_enforced=authorizer is not None,
            administrators=() if authorizer is None else sorted(authorizer.permissions.administrators),
        )


def _scram_credentials(users: Users, name: str) -> list[access_pb2.ScramCredential]:
    verifiers = (users.verifier(name, mechanism) for mechanism in MECHANISMS)
    return [
        access_pb2.ScramCredential(mechanism=verifier.mechanism, iterations=verifier.iterations)
        for verifier in verifiers
        if verifier
    ]


def _access_key_to_proto(key: AccessKeyMade, seeds: Sequence[str]) -> access_pb2.AccessKey:
    """Convert an access key to its API description.

    `seeds` lists the names of this node's key derivation seeds in order.
    """
    info = access_pb2.AccessKey(key_id=key.key_id, user=key.user, seed_fingerprint=key.seed)
    info.seed = seeds.index(key.seed) + 1 if key.seed in seeds else 0
    info.created_at.FromMilliseconds(key.wall_ms)
    return info


def _parse_acl_rules(request: rules_pb2.AddRulesRequest | rules_pb2.RemoveRulesRequest) -> list[Rule]:
    """Validate and convert the rules of a request."""
    if not 1 <= len(request.rules) <= RULES_MAX:
        raise InvalidArgument(
            f"a request must have 1 to {RULES_MAX} rules, but has {len(request.rules)}", field="rules"
        )
    return [rule_from_proto(rule, f"rules[{position}]") for position, rule in enumerate(request.rules)]


def _route_acl_change(request: rules_pb2.AddRulesRequest | rules_pb2.RemoveRulesRequest) -> LeaderTarget:
    _parse_acl_rules(request)
    return LeaderTarget(CONTROLLER_GROUP, DECISION_LIMIT_MS)


async def _next_request(requests: AsyncIterator[Any]) -> Any:
    try:
        return await anext(requests)
    except StopAsyncIteration:
        raise InvalidArgument("the client closed the stream before the login was complete") from None
