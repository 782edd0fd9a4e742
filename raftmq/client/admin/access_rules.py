"""Manages users, their passwords and access keys, and access control lists (ACLs)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common import rpc_methods
from raftmq.common.auth import roles
from raftmq.common.auth.acl_rules import (
    Operation,
    Resource,
    Rule,
    allowed_operations,
    operation_names,
    rule_from_proto,
    rule_to_proto,
    with_rules,
)
from raftmq.common.auth.roles import Role
from raftmq.common.auth.scram import PASSWORD_CHARACTERS_MIN, Verifier, make_verifiers
from raftmq.common.rpc import AnyMethod
from raftmq.errors import AlreadyExists, InvalidArgument
from raftmq.v1 import access_pb2, rules_pb2

REQUEST_MAX = 1_000
"""The maximum number of rules that a node accepts in one request."""
RESOURCES = tuple(resource.name.lower() for resource in Resource)
OPERATIONS = tuple(operation_names(sum(Operation)))


@dataclass(frozen=True, slots=True)
class AccessRule:
    """An ACL entry: the operations that a user is allowed and denied on a resource."""

    user: str
    """The user's name, or "*" for all users."""
    resource: str
    """The resource type: topic, group (consumer groups and queue groups), exchange, binding or cluster."""
    name: str = "*"
    """A resource name, a prefix such as "orders.*", or "*" for all names. For the cluster, it is always "*"."""
    allow: Sequence[str] = ()
    """The allowed operations, out of read, write, create, alter, delete and describe."""
    deny: Sequence[str] = ()
    """The denied operations. A denial overrides anything that other rules allow."""


@dataclass(frozen=True, slots=True)
class AccessRules:
    """A list of ACLs, together with whether the cluster enforces ACLs and which users are administrators."""

    rules: tuple[AccessRule, ...]
    """The rules, sorted by user, resource and name."""
    are_enforced: bool
    """Whether ACLs are enforced. If `cluster.yml` has no ``permissions`` section, every client may do everything."""
    administrators: tuple[str, ...]
    """The users who may do everything, according to the ``cluster.yml`` of the node that responded."""

    def allows(self, user: str, operation: str, resource: str, name: str = "*") -> bool:
        """Return whether these rules allow `user` to perform `operation`. They must include all rules for that user."""
        if not self.are_enforced or user in self.administrators:
            return True
        asked = to_rule(AccessRule(user, resource, name, [operation]))
        rules = with_rules({}, [to_rule(rule) for rule in self.rules])
        granted = allowed_operations(rules, user, asked.resource, "" if resource == "cluster" else name)
        return bool(granted & asked.allow)


@dataclass(frozen=True, slots=True)
class AccessKey:
    """An access key with which SQS and SNS clients sign requests as `user`."""

    key_id: str
    user: str
    created_ms: int
    """The creation time, in milliseconds since the Unix epoch."""
    seed: int
    """The 1-based position of the key's seed in the responding node's seed file, or 0 if that node cannot verify the
    key."""
    secret: str = field(default="", repr=False)
    """The secret. It is set only on a key that `Users.add_key` has just returned."""


class RuleAdmin(AdminApiBase):
    """The ACL methods of ``client.admin``."""

    async def add_rules(
        self, rules: Iterable[AccessRule], *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[AccessRule, ...]:
        """Add permissions and denials, and return the resulting rules for the same users and resource names.

        The rules apply when this returns, or shortly afterwards on nodes whose metadata lags. More than 1,000 rules
        take several requests, so after an error the first ones may have been added.

        Raises InvalidArgument, naming the field, and PreconditionFailed if there are too many rules.
        """
        return await self._change_rules(rpc_methods.ADD_RULES, rules, timeout_ms)

    async def remove_rules(
        self, rules: Iterable[AccessRule], *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[AccessRule, ...]:
        """Remove the operations that `rules` allow and deny from the rules with the same user and resource name.

        Returns what remains of those rules. Long polls and streams that are no longer allowed are ended.
        """
        return await self._change_rules(rpc_methods.REMOVE_RULES, rules, timeout_ms)

    async def disable_acls(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Let nodes start without a ``permissions`` section, which a cluster refuses once all its nodes have had one.

        Each node enforces ACLs until it restarts without the section.
        """
        await self._write(rpc_methods.DISABLE_ACLS, rules_pb2.DisableAclsRequest(), timeout_ms)

    async def _change_rules(
        self, method: AnyMethod, rules: Iterable[AccessRule], timeout_ms: int
    ) -> tuple[AccessRule, ...]:
        wanted = [rule_to_proto(to_rule(rule)) for rule in rules]
        changed_rules: list[AccessRule] = []
        for start in range(0, len(wanted) or 1, REQUEST_MAX):
            request = method.request(rules=wanted[start : start + REQUEST_MAX])
            changed_rules += _rules_from_proto((await self._write(method, request, timeout_ms)).rules)
        return tuple(changed_rules)

    async def list_rules(self, user: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> AccessRules:
        """Return all rules, or those that apply to `user`. Every user may list their own."""
        request = validating_constructor(rules_pb2.ListRulesRequest)(user=user, include_bindings=True)
        response = await self._read(rpc_methods.LIST_RULES, request, timeout_ms)
        return AccessRules(_rules_from_proto(response.rules), response.are_enforced, tuple(response.administrators))

    async def grant_role(
        self,
        user: str,
        role: str,
        *,
        topics: Sequence[str] = (),
        groups: Sequence[str] = (),
        exchanges: Sequence[str] = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[AccessRule, ...]:
        """Add the rules for a role: administrator, operator, producer, consumer or monitoring.

        A producer needs `topics` or `exchanges`, and a consumer needs `topics` or `groups`. The other roles take no
        names.
        """
        try:
            rules = roles.rules_of(Role(role), user, topics, groups, exchanges)
        except ValueError as error:
            raise InvalidArgument(str(error), field="role") from None
        return await self.add_rules(map(from_rule, rules), timeout_ms=timeout_ms)


def from_rule(rule: Rule) -> AccessRule:
    resource = rule.resource.name.lower()
    return AccessRule(
        rule.user, resource, rule.name, tuple(operation_names(rule.allow)), tuple(operation_names(rule.deny))
    )


def to_rule(rule: AccessRule) -> Rule:
    """Convert a rule to its internal form. Raises InvalidArgument."""
    if rule.resource not in RESOURCES:
        raise InvalidArgument(f"{rule.resource!r} is not one of {', '.join(RESOURCES)}", field="resource")
    for operation in (*rule.allow, *rule.deny):
        if operation not in OPERATIONS:
            raise InvalidArgument(f"{operation!r} is not one of {', '.join(OPERATIONS)}", field="operation")
    allow, deny = (sum(1 << OPERATIONS.index(word) for word in set(words)) for words in (rule.allow, rule.deny))
    return Rule(rule.user, Resource[rule.resource.upper()], rule.name, allow, deny)


def _rules_from_proto(rules: Iterable[rules_pb2.AccessRule]) -> tuple[AccessRule, ...]:
    return tuple(from_rule(rule_from_proto(rule, "rules")) for rule in rules)


def _to_access_key(key: access_pb2.AccessKey, secret: str = "") -> AccessKey:
    return AccessKey(key.key_id, key.user, key.created_at.ToMilliseconds(), key.seed, secret)


class Users(AdminApiBase):
    """Manages users and access keys, as ``client.users``.

    Passwords never leave this process. The cluster stores only verifiers, which check a password without revealing it.
    """

    async def add(
        self, name: str, password: str, *, exist_ok: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Add a user.

        `name` has 1 to 128 characters from a-z, A-Z, 0-9 and ``._@+-``. `password` has at least 8 characters. With
        `exist_ok`, an existing user is left unchanged, including the password.

        Raises AlreadyExists, and InvalidArgument naming the field.
        """
        try:
            await self._set_password(name, password, replace=False, timeout_ms=timeout_ms)
        except AlreadyExists:
            if not exist_ok:
                raise

    async def set_password(self, name: str, password: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Change a user's password and end the user's sessions, with a short delay on lagging nodes. Raises
        NotFound."""
        await self._set_password(name, password, replace=True, timeout_ms=timeout_ms)

    async def _set_password(self, name: str, password: str, *, replace: bool, timeout_ms: int) -> None:
        if len(password) < PASSWORD_CHARACTERS_MIN:
            raise InvalidArgument(f"must have at least {PASSWORD_CHARACTERS_MIN} characters", field="password")
        verifiers = await asyncio.to_thread(make_verifiers, password)  # takes some milliseconds, by design
        await self.set_verifiers(name, verifiers, replace=replace, timeout_ms=timeout_ms)

    async def set_verifiers(
        self, name: str, verifiers: Iterable[Verifier], *, replace: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Add a user with existing password hashes (verifiers) instead of a password, as when importing from another
        broker.

        With `replace`, change the password of an existing user instead. Raises AlreadyExists, NotFound or
        InvalidArgument.
        """
        request = validating_constructor(access_pb2.SetUserRequest)(name=name, replace=replace)
        for verifier in verifiers:
            request.verifiers.add(**asdict(verifier))
        await self._write(rpc_methods.SET_USER, request, timeout_ms)

    async def delete(self, name: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a user with their sessions, access keys and allow rules. Deny rules stay. Raises NotFound."""
        request = validating_constructor(access_pb2.DeleteUserRequest)(name=name)
        await self._write(rpc_methods.DELETE_USER, request, timeout_ms)

    async def add_key(self, user: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> AccessKey:
        """Create an access key for `user`, who needs no password. The secret is returned only this once.

        Raises PreconditionFailed if the user already has ten keys, or the nodes have no seed.
        """
        request = validating_constructor(access_pb2.CreateAccessKeyRequest)(user=user)
        response = await self._write(rpc_methods.CREATE_ACCESS_KEY, request, timeout_ms)
        return _to_access_key(response.key, response.secret)

    async def withdraw_key(self, key_id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Revoke an access key, with a short delay on lagging nodes. Raises NotFound."""
        request = validating_constructor(access_pb2.DeleteAccessKeyRequest)(key_id=key_id)
        await self._write(rpc_methods.DELETE_ACCESS_KEY, request, timeout_ms)

    async def list_keys(self, user: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[AccessKey, ...]:
        """Return the access keys of `user`, or of all users, without secrets. Every user may list their own."""
        request = validating_constructor(access_pb2.ListAccessKeysRequest)(user=user)
        response = await self._read(rpc_methods.LIST_ACCESS_KEYS, request, timeout_ms)
        return tuple(map(_to_access_key, response.keys))

    async def list(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[str, ...]:
        """Return the sorted names of all users who have a password or an access key."""
        response = await self._read(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest(), timeout_ms)
        return tuple(user.name for user in response.users)

    async def roles(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> dict[str, str]:
        """Return "administrator" or "user" for each name that `list` returns. An administrator may change users and
        ACLs."""
        response = await self._read(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest(), timeout_ms)
        return {user.name: "administrator" if user.is_administrator else "user" for user in response.users}

    async def who_am_i(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> str:
        """Return the user name or certificate name that this client is authenticated as, or "" if it is anonymous."""
        response = await self._read(rpc_methods.WHO_AM_I, access_pb2.WhoAmIRequest(), timeout_ms)
        return response.user
