"""Authentication with passwords and sessions, against the users in the metadata."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import math
from collections.abc import Sequence

import pytest

from raftmq.common.auth import authentication, rabbitmq_passwords
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.scram import ClientExchange, make_verifiers
from raftmq.common.auth.sessions import COOKIE_LIFETIME_S, LIFETIME_S, PROVEN_S, SessionKind
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.users import UserEvent, delete_user, end_session, set_user
from raftmq.errors import NotReady, Overloaded, Unauthenticated

pytestmark = pytest.mark.extended

HERE = "10.0.0.1"
THERE = "10.0.0.2"
RIGHT = make_verifiers("right")
OTHER = make_verifiers("other")


class Cluster:
    """Users, and nodes that know them."""

    def __init__(self) -> None:
        self.image = MetadataImage()
        self.now = 1_800_000_000.0

    def node(self) -> Authenticator:
        return Authenticator(lambda: self.image.users, "cluster", clock=lambda: self.now)

    def apply(self, events: Sequence[UserEvent]) -> None:
        for event in events:
            self.image = self.image.replay(event)


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster()
    made.apply(set_user(made.image, "billing", RIGHT, b"secret"))
    return made


async def sign_in(node: Authenticator, name: str = "billing", password: str = "right", address: str = HERE) -> str:
    """The ``authorization`` for later calls."""
    client = ClientExchange("SCRAM-SHA-256", name, password)
    challenge, finish = node.begin("SCRAM-SHA-256", client.first_message(), address)
    signature, signed_in = await finish(client.proof(challenge))
    client.finish(signature)
    return f"Bearer {signed_in.token}"


async def name(node: Authenticator, authorization: str, address: str = HERE, *, is_encrypted: bool = True) -> str:
    return (await node.identify(authorization, address, is_encrypted=is_encrypted)).name


def basic(text: str) -> str:
    return "Basic " + base64.b64encode(text.encode()).decode()


async def test_login_token_is_valid_on_every_node_until_the_users_password_changes(cluster: Cluster) -> None:
    first = cluster.node()
    second = cluster.node()
    session = await sign_in(first)
    assert [await name(node, session) for node in (first, second, cluster.node())] == ["billing"] * 3
    cluster.apply(set_user(cluster.image, "stranger", OTHER, b""))
    assert await name(first, session) == "billing"
    cluster.apply(set_user(cluster.image, "billing", OTHER, b"", is_known=True))
    for node in (first, cluster.node()):
        assert node.cached_caller(session) is None
        with pytest.raises(Unauthenticated, match="the session has ended: its user has logged out"):
            await name(node, session)


async def test_plain_password_login_needs_tls_and_its_token_is_revoked_by_a_password_change(cluster: Cluster) -> None:
    node = cluster.node()
    with pytest.raises(Unauthenticated, match="a password is accepted over TLS only"):
        await node.sign_in_by_password(b"billing:right", HERE, is_encrypted=False)
    with pytest.raises(Unauthenticated, match="the name or the password is wrong"):
        await node.sign_in_by_password(b"billing:other", HERE, is_encrypted=True)
    session = f"Bearer {(await node.sign_in_by_password(b'billing:right', HERE, is_encrypted=True)).token}"
    assert await name(cluster.node(), session) == "billing"
    cluster.apply(set_user(cluster.image, "billing", OTHER, b"", is_known=True))
    with pytest.raises(Unauthenticated, match="the session has ended: its user has logged out"):
        await name(node, session)


async def test_login_token_of_a_deleted_user_stays_invalid_if_the_user_name_is_reused(cluster: Cluster) -> None:
    node = cluster.node()
    session = await sign_in(node)
    cluster.apply(delete_user(cluster.image, "billing"))
    with pytest.raises(Unauthenticated, match="the session has ended: its user has logged out"):
        await name(node, session)
    cluster.apply(set_user(cluster.image, "billing", OTHER, b""))
    with pytest.raises(Unauthenticated):
        await name(node, session)


async def test_logout_revokes_that_login_token_on_every_node_and_keeps_the_users_other_token(cluster: Cluster) -> None:
    node = cluster.node()
    other = cluster.node()
    first = await sign_in(node)
    cluster.now += 1
    second = await sign_in(node)
    assert [await name(one, first) for one in (node, other)] == ["billing"] * 2
    session = node.verify_session(first.removeprefix("Bearer "))
    cluster.apply(end_session(cluster.image, session.name, session.expires_s, int(cluster.now)))
    for one in (node, other, cluster.node()):
        with pytest.raises(Unauthenticated, match="the session has ended: its user has logged out"):
            await name(one, first)
        assert await name(one, second) == "billing"


async def test_login_immediately_after_logout_gets_a_valid_session(cluster: Cluster) -> None:
    node = cluster.node()
    for _ in range(3):
        session = await sign_in(node)
        assert await name(node, session) == "billing"
        known = node.verify_session(session.removeprefix("Bearer "))
        cluster.apply(end_session(cluster.image, known.name, known.expires_s, int(cluster.now)))


async def test_basic_auth_and_recent_scram_login_count_as_reauthentication_but_a_cookie_does_not(
    cluster: Cluster,
) -> None:
    node = cluster.node()

    async def proven_s(authorization: str) -> float:
        return (await node.identify(authorization, HERE, is_encrypted=True)).proven_until_s - cluster.now

    in_browser = await node.sign_in_by_password(b"billing:right", HERE, is_encrypted=True, lifetime_s=COOKIE_LIFETIME_S)
    assert await proven_s(f"Bearer {in_browser.token}") == 0
    assert await proven_s(await sign_in(node)) == PROVEN_S
    assert await proven_s(basic("billing:right")) == math.inf


async def test_login_token_is_rejected_as_expired_after_its_lifetime(cluster: Cluster) -> None:
    node = cluster.node()
    session = await sign_in(node)
    cluster.now += LIFETIME_S - 1
    assert await name(node, session) == "billing"
    cluster.now += 1
    assert node.cached_caller(session) is None
    with pytest.raises(Unauthenticated, match="the session has expired"):
        await name(node, session)


async def test_node_with_stale_metadata_accepts_a_login_token_issued_after_a_password_change(cluster: Cluster) -> None:
    behind = cluster.node()
    image = cluster.image
    cluster.apply(set_user(cluster.image, "billing", OTHER, b"", is_known=True))
    session = await sign_in(cluster.node(), password="other")
    cluster.image = image
    assert await name(behind, session) == "billing"
    cluster.image = MetadataImage()
    with pytest.raises(NotReady):
        await name(cluster.node(), session)


async def test_login_token_from_a_client_certificate_is_valid_without_a_stored_user(cluster: Cluster) -> None:
    node = cluster.node()
    session = f"Bearer {node.sign_in(SessionKind.CERTIFICATE, 'admin').token}"
    cluster.apply(set_user(cluster.image, "other", OTHER, b""))
    assert await name(cluster.node(), session) == "admin"


async def test_repeated_basic_auth_password_is_hashed_only_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks: list[str] = []
    matches = authentication.matches
    monkeypatch.setattr(authentication, "matches", lambda *given: checks.append("") or matches(*given))
    node = cluster.node()
    with pytest.raises(Unauthenticated, match="TLS"):
        await name(node, basic("billing:right"), is_encrypted=False)
    assert [await name(node, basic("billing:right")) for _ in range(3)] == ["billing"] * 3
    assert len(checks) == 1
    assert "right" not in repr(node._cached_logins) + str(node._cached_logins.keys())
    assert basic("billing:right") not in node._cached_logins
    cluster.apply(set_user(cluster.image, "billing", OTHER, b"", is_known=True))
    with pytest.raises(Unauthenticated, match="the name or the password is wrong"):
        await name(node, basic("billing:right"))


async def test_an_unknown_user_is_refused_like_a_wrong_password(cluster: Cluster) -> None:
    node = cluster.node()
    messages = set()
    for user, password in (("billing", "wrong"), ("nobody", "wrong")):
        with pytest.raises(Unauthenticated) as error:
            await sign_in(node, user, password)
        messages.add(str(error.value))
        with pytest.raises(Unauthenticated) as error:
            await name(node, basic(f"{user}:{password}"))
        messages.add(str(error.value))
    assert len(messages) == 1


async def test_failed_scram_and_basic_logins_share_one_throttle(cluster: Cluster) -> None:
    node = cluster.node()
    for number in range(5):
        with pytest.raises(Unauthenticated):
            await sign_in(node, password="wrong")
        with pytest.raises(Unauthenticated):
            await name(node, basic(f"billing:wrong {number}"))
    with pytest.raises(Overloaded):
        await sign_in(node)
    with pytest.raises(Overloaded):
        await name(node, basic("billing:right"))
    assert await sign_in(node, address=THERE)


async def test_repeating_one_wrong_password_does_not_lock_the_user_out(cluster: Cluster) -> None:
    """A browser does this, and so does a job whose password was changed."""
    node = cluster.node()
    for _ in range(100):
        with pytest.raises(Unauthenticated, match="the name or the password is wrong"):
            await name(node, basic("billing:other"))
    assert await name(node, basic("billing:right")) == "billing"
    cluster.apply(set_user(cluster.image, "billing", OTHER, b"", is_known=True))
    assert await name(node, basic("billing:other")) == "billing"


@pytest.mark.parametrize(
    "authorization",
    ["", "Bearer", "Bearer x", "Bearer rmq1.AAAA", "Basic", "Basic %", "Basic Og", "Digest x", "é", "Basic YQ=="],
)
async def test_malformed_authorization_header_is_unauthenticated(cluster: Cluster, authorization: str) -> None:
    with pytest.raises(Unauthenticated):
        await name(cluster.node(), authorization)


async def test_failed_scram_basic_and_password_logins_report_user_and_address_to_the_failure_callback(
    cluster: Cluster,
) -> None:
    node = cluster.node()
    noted = []
    node.note_failure = lambda *failure: noted.append(failure)
    with pytest.raises(Unauthenticated):
        await sign_in(node, "nobody")
    with pytest.raises(Unauthenticated):
        await name(node, basic("billing:wrong"), THERE)
    with pytest.raises(Unauthenticated):
        await node.sign_in_by_password(b"billing:wrong", HERE, is_encrypted=True)
    assert noted == [("nobody", HERE), ("billing", THERE), ("billing", HERE)]


@pytest.mark.parametrize("is_imported", [False, True])
async def test_empty_password_is_rejected_even_if_it_is_stored(cluster: Cluster, is_imported: bool) -> None:
    imported = rabbitmq_passwords.make_verifiers("sha256", b"salt" + hashlib.sha256(b"salt").digest())
    cluster.apply(set_user(cluster.image, "machine", imported if is_imported else make_verifiers(""), b""))
    node = cluster.node()
    noted = []
    node.note_failure = lambda *failure: noted.append(failure)
    with pytest.raises(Unauthenticated):
        await sign_in(node, "machine", "")
    for password in ("", "\0"):
        with pytest.raises(Unauthenticated):
            await name(node, basic(f"machine:{password}"))
    with pytest.raises(Unauthenticated):
        await node.sign_in_by_password(b"machine:", HERE, is_encrypted=True)
    assert noted == [("machine", HERE)] * 4


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_session_is_invalid_if_the_user_is_deleted_during_login(cluster: Cluster, is_recreated: bool) -> None:
    node = cluster.node()
    login = asyncio.create_task(node.sign_in_by_password(b"billing:right", HERE, is_encrypted=True))
    await asyncio.sleep(0)  # the password is being hashed
    cluster.apply(delete_user(cluster.image, "billing"))
    if is_recreated:
        cluster.apply(set_user(cluster.image, "billing", OTHER, b""))
    session = f"Bearer {(await login).token}"
    with pytest.raises(Unauthenticated):
        await name(node, session)
