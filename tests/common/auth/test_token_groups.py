"""Roles from the groups in a token, and the sessions of users who log in at an OpenID provider."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from structlog.testing import capture_logs

from raftmq.common.auth.acl_rules import EVERYONE, Operation, Resource, Rule, with_rules
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.jwt_tokens import TokenVerifier
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import USER_BYTES_MAX, Caller
from raftmq.common.auth.roles import Role, rules_of
from raftmq.common.auth.sessions import GROUPS_MAX, Session, SessionKind, SessionSigner
from raftmq.common.auth.token_groups import token_groups
from raftmq.common.auth.token_identity import Issuer, identity_of
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.users import ClusterSecretSet
from raftmq.errors import Unauthenticated
from raftmq.node.broker.security.binding_permissions import may_unbind_sources
from raftmq.v1.exchanges_pb2 import DeleteExchangeRequest

KEY = ec.generate_private_key(ec.SECP256R1())
GROUPS = token_groups(
    "issuer",
    [
        ("shop", rules_of(Role.PRODUCER, EVERYONE, ["orders.*"])),
        ("shop", rules_of(Role.CONSUMER, EVERYONE, ["orders.*"])),
        ("platform", rules_of(Role.ADMINISTRATOR, EVERYONE)),
    ],
)
USERS = MetadataImage().replay(ClusterSecretSet(b"secret")).users


def member(*names: str) -> Caller:
    return Caller.user("ada", groups=frozenset(GROUPS[name] for name in names))


@pytest.mark.parametrize(
    ("claim", "claims", "names"),
    [
        ("groups", {"groups": ["shop", "other", 7, ["platform"], {}]}, ["shop"]),
        ("groups", {"groups": "platform"}, ["platform"]),
        ("groups", {"groups": {"platform": True}}, []),
        ("groups", {"groups": ["Platform", "platform "]}, []),
        ("groups", {}, []),
        ("realm.roles", {"realm": {"roles": ["shop", "platform"]}}, ["shop", "platform"]),
        ("realm.roles", {"realm": ["shop"]}, []),
        ("https://example.com/groups", {"https://example.com/groups": ["shop"]}, ["shop"]),
    ],
)
def test_jwt_groups_are_read_from_the_configured_claim(claim: str, claims: dict[str, Any], names: list[str]) -> None:
    issuer = Issuer("issuer", "raftmq", "", groups_claim=claim, groups=GROUPS)
    assert identity_of(claims | {"sub": "ada", "exp": 1}, issuer).caller == member(*names)


def caller_without_name_claim(fallback_claim: str, **claims: str) -> Caller:
    issuer = Issuer("issuer", "raftmq", "", "email", groups=GROUPS, fallback_claim=fallback_claim)
    return identity_of({"groups": ["platform"], "exp": 1, **claims}, issuer).caller


@pytest.mark.parametrize("client", [{}, {"client_id": "app"}, {"cid": "app"}, {"azp": "app"}])
def test_end_user_jwt_without_the_user_name_claim_is_rejected_instead_of_falling_back_to_sub(
    client: dict[str, str],
) -> None:
    with pytest.raises(Unauthenticated):
        caller_without_name_claim("sub", sub="u-1", **client)


def test_end_user_jwt_without_a_name_claim_falls_back_to_its_oauth_client_id_and_gets_no_groups() -> None:
    assert caller_without_name_claim("client_id", sub="u-1", client_id="app") == Caller.user("service:app")


@pytest.mark.parametrize(
    ("fallback_claim", "claims"),
    [
        ("sub", {"sub": "app", "cid": "app"}),
        ("azp", {"sub": "app@clients", "azp": "app"}),
        ("client_id", {"sub": "app", "client_id": "app"}),
        ("client_id", {"client_id": "app"}),
    ],
)
def test_service_jwt_whose_subject_is_its_client_id_keeps_the_groups_in_its_claims(
    fallback_claim: str, claims: dict[str, str]
) -> None:
    assert caller_without_name_claim(fallback_claim, **claims) == Caller.user(
        "service:app", groups=frozenset({GROUPS["platform"]})
    )


@pytest.mark.parametrize(
    ("claims", "marker"),
    [
        ({"_claim_names": {"groups": "src1"}}, "_claim_names"),
        ({"hasgroups": True}, "hasgroups"),
        ({"_claim_names": {"address": "src1"}}, ""),
        ({"_claim_names": 7}, ""),
    ],
)
async def test_jwt_with_a_groups_overage_claim_authenticates_without_groups_and_logs_the_reason(
    nodes: Nodes, claims: dict[str, Any], marker: str
) -> None:
    with capture_logs() as logs:
        assert await caller(nodes.accepting(issuer=GROUPS), id_token(aud="raftmq", groups=None, **claims)) == member()
    assert [(line["user"], marker in line["reason"]) for line in logs] == ([("ada", True)] if marker else [])


def test_roles_from_jwt_groups_add_to_a_users_acl_permissions_but_deny_rules_override_them() -> None:
    own = [Rule("ada", Resource.TOPIC, "orders.secret", deny=63), Rule("ada", Resource.TOPIC, "*", Operation.CREATE)]
    rules = with_rules({}, own)
    permissions = Permissions((), lambda: rules)
    always = Operation.CREATE | Operation.DESCRIBE
    assert (
        permissions.allowed_operations(member("shop"), Resource.TOPIC, "orders.eu")
        == always | Operation.READ | Operation.WRITE
    )
    assert permissions.allowed_operations(member(), Resource.TOPIC, "orders.eu") == always
    assert permissions.allowed_operations(member("shop"), Resource.TOPIC, "invoices") == always
    assert permissions.allowed_operations(member("shop", "platform"), Resource.TOPIC, "orders.secret") == 0


@pytest.mark.parametrize("names", [(), ("platform",)])
def test_every_kind_of_permission_check_grants_access_through_roles_from_jwt_groups(names: tuple[str, ...]) -> None:
    permissions = Permissions((), dict)
    caller = member(*names)
    assert [
        permissions.may_describe(caller, Resource.GROUP, "billing"),
        permissions.may_describe(caller, Resource.TOPIC, "__groups"),
        permissions.is_allowed_on_any(caller, Resource.TOPIC, Operation.WRITE),
        permissions.may_use_vhost(caller, VirtualHost("live")),
        may_unbind_sources(DeleteExchangeRequest(name="events", force=True), caller, MetadataImage()),
    ] == [bool(names)] * 5


def test_login_token_with_the_longest_name_and_most_groups_fits_in_a_browser_cookie() -> None:
    session = Session(SessionKind.OPENID, "x" * USER_BYTES_MAX, 0, 2**40, 2**64 - 1, tuple(range(GROUPS_MAX)))
    signer = SessionSigner(b"secret", "cluster")
    assert signer.read(signer.sign(session)) == session
    assert len(signer.sign(session)) < 3900


class Nodes:
    def __init__(self, keys: Path) -> None:
        self.keys = keys
        self.now = time.time()

    def entry(self, issuer: str, groups: Any) -> Issuer:
        return Issuer(issuer, "raftmq", self.keys, "email", groups=groups, assume_email_verified=True)

    def accepting(self, **groups: Any) -> Authenticator:
        """Return a node that accepts the issuers named by the keywords."""
        issuers = [self.entry(name, its) for name, its in groups.items()]
        return Authenticator(lambda: USERS, "cluster", TokenVerifier(issuers), lambda: self.now)


@pytest.fixture
def nodes(tmp_path: Path) -> Nodes:
    (tmp_path / "keys").write_bytes(KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return Nodes(tmp_path / "keys")


def id_token(**changes: Any) -> str:
    claims = {"iss": "issuer", "aud": "console", "exp": time.time() + 60, "nonce": "n", "email": "ada"}
    return jwt.encode(claims | {"groups": ["platform"]} | changes, jwt.Key.load(KEY, "ES256"))


async def caller(node: Authenticator, token: str) -> Caller:
    return await node.identify(f"Bearer {token}", "", is_encrypted=True)


async def test_jwt_groups_with_the_same_name_from_different_issuers_are_treated_as_different_groups(
    nodes: Nodes,
) -> None:
    other = token_groups("other", [("platform", rules_of(Role.MONITORING, EVERYONE))])
    node = nodes.accepting(issuer=GROUPS, other=other)
    assert await caller(node, id_token(aud="raftmq")) == member("platform")
    [group] = node.groups(group.id for group in (await caller(node, id_token(aud="raftmq", iss="other"))).groups)
    assert group is other["platform"]
    assert group != GROUPS["platform"]


@pytest.mark.parametrize(
    "changes",
    [
        {"nonce": "other"}, {"nonce": None}, {"aud": "raftmq"}, {"aud": ["console", "app"], "azp": "app"},
        {"iss": "other"}, {"exp": 1},
    ],
    ids=str,
)  # fmt: skip
async def test_id_token_with_a_wrong_nonce_audience_issuer_or_expiry_is_rejected(
    nodes: Nodes, changes: dict[str, Any]
) -> None:
    with pytest.raises(Unauthenticated):
        await nodes.accepting(issuer=GROUPS, other={}).verify_id_token(
            id_token(**changes), nodes.entry("issuer", GROUPS), "console", "n"
        )


async def test_openid_session_gets_its_groups_from_the_issuer_config_of_the_node_serving_the_request(
    nodes: Nodes,
) -> None:
    first = nodes.accepting(issuer=GROUPS)
    second = nodes.accepting(issuer=GROUPS)
    entry = nodes.entry("issuer", GROUPS)
    user = identity_of(await first.verify_id_token(id_token(), entry, "console", "n"), entry).caller
    token = first.sign_in_by_openid(user, "issuer", 3600).token
    known = await caller(second, token)
    assert (known, known.proven_until_s) == (member("platform"), 0)
    assert await caller(nodes.accepting(issuer={}), token) == member()
    with pytest.raises(Unauthenticated):
        await caller(nodes.accepting(other=GROUPS), token)
    nodes.now += 3600
    with pytest.raises(Unauthenticated):
        await caller(second, token)


def test_openid_login_token_still_decodes_on_a_node_without_that_issuer_configured(nodes: Nodes) -> None:
    signed_in = nodes.accepting(issuer=GROUPS).sign_in_by_openid(member(), "issuer", 3600)
    session = nodes.accepting().verify_session(signed_in.token)
    assert (session.name, session.expires_s) == ("ada", signed_in.expires_s)
