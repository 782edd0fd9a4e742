"""Authentication over gRPC, with the real client and real listeners. The users are stored in a fake cluster."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio

import raftmq
import raftmq.blocking
from raftmq.client.net import login
from raftmq.common import rpc_methods
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.sessions import LIFETIME_S
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.core.metadata.quota import ClientQuotaSet
from raftmq.errors import AlreadyExists, InvalidArgument, NotFound, PermissionDenied, QuotaExceeded, Unauthenticated
from raftmq.node.broker.dispatch import dispatcher
from raftmq.node.broker.dispatch.grpc_server import ClientServer
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.broker.security.identity import Identification
from raftmq.node.partition.partition_reader import FetchResult
from raftmq.v1 import access_pb2, access_pb2_grpc, broker_pb2, broker_pb2_grpc
from tests.common.tls.files import write_client
from tests.node.broker.cluster import Node, running

pytestmark = pytest.mark.extended

PASSWORD = "right password"


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with running(1) as (started,):
        yield started


def client(node: Node, **who: Any) -> raftmq.Client:
    return raftmq.connect(f"127.0.0.1:{node.port}", address_map=lambda *_: ("127.0.0.1", node.port), **who)


async def test_client_logs_in_once_for_concurrent_calls(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    logins: list[str] = []
    talk = login.log_in_with_password
    monkeypatch.setattr(login, "log_in_with_password", lambda *given: logins.append("") or talk(*given))
    async with client(node) as anybody:
        assert await anybody.users.who_am_i() == ""
        await anybody.users.add("billing", PASSWORD)
        assert await anybody.users.list() == ("billing",)
        with pytest.raises(AlreadyExists):
            await anybody.users.add("billing", PASSWORD)
    async with client(node, user="billing", password=PASSWORD) as billing:
        assert await asyncio.gather(*(billing.users.who_am_i() for _ in range(10))) == ["billing"] * 10
        assert len(logins) == 1
        # The session ends with the password: the client tries once more, and then tells why.
        await billing.users.set_password("billing", "another password")
        with pytest.raises(Unauthenticated, match="the name or the password is wrong"):
            await billing.users.who_am_i()
        assert len(logins) == 2


async def test_blocking_client_logs_in_with_a_password(node: Node) -> None:
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)

    def ask() -> str:
        address = "127.0.0.1", node.port
        with raftmq.blocking.connect(
            f"127.0.0.1:{node.port}", address_map=lambda *_: address, user="billing", password=PASSWORD
        ) as billing:
            name: str = billing.sync.users.who_am_i()
            return name

    assert await asyncio.to_thread(ask) == "billing"


async def test_login_fails_for_a_wrong_password_or_an_unknown_user(node: Node) -> None:
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
        with pytest.raises(NotFound):
            await anybody.users.set_password("nobody", PASSWORD)
        with pytest.raises(InvalidArgument, match="must have at least 8 characters"):
            await anybody.users.add("other", "short")
    for name in ("billing", "nobody"):
        with pytest.raises(Unauthenticated, match="the name or the password is wrong"):
            async with client(node, user=name, password="wrong"):
                pass


async def test_client_picks_up_a_changed_password_from_its_callback(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(login, "NEW_PASSWORD_S", (0.0,) * 5)
    # In this order: to sign in; the old one, no file for a moment, and the new one, after the old one was refused.
    found = iter([PASSWORD, PASSWORD, None, "another password"])

    def get_password() -> str:
        if (password := next(found)) is None:
            raise InvalidArgument("there is no file")
        return password

    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
        async with client(node, user="billing", password=get_password) as billing:
            await anybody.users.set_password("billing", "another password")
            assert await billing.users.who_am_i() == "billing"
    assert next(found, "all were asked for") == "all were asked for"


async def test_bad_password_from_a_callback_fails_without_a_retry(node: Node) -> None:
    given = iter(["wrong", None])
    for error_type in (Unauthenticated, InvalidArgument):
        with pytest.raises(error_type, match=r"wrong|returned NoneType"):
            async with client(node, user="billing", password=lambda: next(given)):
                pass
    assert next(given, "asked once each") == "asked once each"


async def test_client_renews_its_login_token_before_it_expires(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftmq.client.net.login.RENEW_AGAIN_S", 0.0)
    monkeypatch.setattr("raftmq.client.net.login.RENEWED_AT", 0.01 / LIFETIME_S)
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
    async with client(node, user="billing", password=PASSWORD) as billing:
        session = billing._pool._session
        assert session is not None
        first = session.metadata
        async with asyncio.timeout(10):
            while session.metadata is first:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert await billing.users.who_am_i() == "billing"


async def test_logout_revokes_the_given_login_token_and_the_client_logs_in_again(node: Node) -> None:
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
        async with client(node, user="billing", password=PASSWORD) as billing:
            session = billing._pool._session
            assert session is not None
            shown = session.metadata
            token = str(dict(shown or ())["authorization"]).removeprefix("Bearer ")
            channel = anybody._metadata.channels()[0]
            for given in (token, token, "none at all"):
                await channel.call(rpc_methods.LOGOUT, access_pb2.LogoutRequest(token=given), timeout_ms=5_000)
            assert await billing.users.who_am_i() == "billing"
            assert session.metadata != shown, "the session has logged in again"


async def test_user_quota_applies_regardless_of_the_client_id(node: Node) -> None:
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
    node.cluster.image = node.cluster.image.replay(ClientQuotaSet("billing", requests_per_s=1))
    async with (
        client(node, client_id="other") as other,
        client(node, user="billing", password=PASSWORD, client_id="other") as billing,
    ):
        for who, refused in ((other, 0), (billing, 1)):
            channel = who._metadata.channels()[0]
            calls = [
                channel.call(rpc_methods.GET_SERVER_INFO, broker_pb2.GetServerInfoRequest(), timeout_ms=5_000)
                for _ in range(10)
            ]
            answers = await asyncio.gather(*calls, return_exceptions=True)
            assert any(isinstance(answer, QuotaExceeded) for answer in answers) == bool(refused)


async def test_long_poll_fails_if_its_user_is_deleted_while_it_waits(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
        async with client(node, user="billing", password=PASSWORD) as billing:
            assert await billing.users.who_am_i() == "billing"
            session = billing._pool._session
            assert session is not None

            fetch = node.host.fetch

            async def fetch_late(*asked: Any, **more: Any) -> FetchResult:
                await anybody.users.delete("billing")
                return await fetch(*asked, **more)

            monkeypatch.setattr(node.host, "fetch", fetch_late)
            request = broker_pb2.FetchRequest(topic="orders", partition=0, offset=0)
            with pytest.raises(aio.AioRpcError) as error:
                await node.broker.Fetch(request, metadata=session.metadata)
    assert error.value.code().name == "UNAUTHENTICATED"


async def test_open_produce_stream_fails_as_unauthenticated_when_its_user_is_deleted(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "CALLERS_CHECKED_EVERY_S", 0.01)
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)
        async with client(node, user="billing", password=PASSWORD) as billing:
            await billing.users.who_am_i()
            session = billing._pool._session
            assert session is not None
            stream = broker_pb2_grpc.BrokerStub(node.channel).ProduceStream(metadata=session.metadata)
            await stream.write(broker_pb2.ProduceStreamRequest(correlation_id=1))
            assert (await stream.read()).HasField("error")  # a result: the stream goes on
            await anybody.users.delete("billing")
            with pytest.raises(aio.AioRpcError) as end:
                await stream.read()
    assert end.value.code().name == "UNAUTHENTICATED"


async def test_basic_auth_is_ignored_on_a_plaintext_cluster_without_acls(node: Node) -> None:
    """Such a cluster behaves as it did before users existed. An invalid token is still rejected."""
    stub = access_pb2_grpc.AccessStub(node.channel)
    basic = "Basic " + base64.b64encode(b"billing:" + PASSWORD.encode()).decode()
    answer = await stub.WhoAmI(access_pb2.WhoAmIRequest(), metadata=(("authorization", basic),))
    assert answer.user == ""
    with pytest.raises(aio.AioRpcError):
        await stub.WhoAmI(access_pb2.WhoAmIRequest(), metadata=(("authorization", "Bearer rmq1.AAAA"),))


async def test_scram_login_works_with_plain_grpc_stubs(node: Node) -> None:
    """This performs SCRAM-SHA-256 step by step, as docs/build/grpc.md describes it."""
    async with client(node) as anybody:
        await anybody.users.add("billing", PASSWORD)

    call = access_pb2_grpc.AccessStub(node.channel).Login()
    first = f"n=billing,r={secrets.token_urlsafe(18)}"
    await call.write(access_pb2.LoginRequest(mechanism="SCRAM-SHA-256", data=f"n,,{first}".encode()))
    challenge = (await call.read()).data.decode()
    nonce, salt, iterations = (part[2:] for part in challenge.split(",")[:3])
    salted = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), base64.b64decode(salt), int(iterations))
    client_key = hmac.digest(salted, b"Client Key", "sha256")
    last = f"c=biws,r={nonce}"
    auth_message = f"{first},{challenge},{last}".encode()
    signature = hmac.digest(hashlib.sha256(client_key).digest(), auth_message, "sha256")
    proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
    await call.write(access_pb2.LoginRequest(data=f"{last},p={base64.b64encode(proof).decode()}".encode()))
    answer = await call.read()
    server_signature = hmac.digest(hmac.digest(salted, b"Server Key", "sha256"), auth_message, "sha256")
    assert answer.data == b"v=" + base64.b64encode(server_signature)

    metadata = (("authorization", f"Bearer {answer.session.token}"),)
    answer = await access_pb2_grpc.AccessStub(node.channel).WhoAmI(access_pb2.WhoAmIRequest(), metadata=metadata)
    assert answer.user == "billing"


@asynccontextmanager
async def tls_listener_without_client_certificates(authority: Authority) -> AsyncIterator[int]:
    """Yield the port of a node that enforces ACLs and requests no client certificate in the TLS handshake."""
    own = authority.issue("node 1", ["localhost"], CertificateUsage.NODE)
    async with running(1, authorities=authority.certificate) as (node,):
        node.calls.set_admission_policy(Admission(Authorizer(Permissions(["admin"], lambda: node.cluster.image.rules))))
        credentials = grpc.ssl_server_credentials([(own.key, own.certificate)])
        identification = Identification(node.calls.authenticator, has_tls=True, enforced=True)
        server = ClientServer(
            "127.0.0.1:0", node.calls, max_message_bytes=2**20, credentials=credentials, identification=identification
        )
        try:
            yield await server.start()
        finally:
            await server.stop(0)


async def test_client_logs_in_with_its_certificate_even_if_the_tls_handshake_does_not_request_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority.create("test")
    admin = write_client(tmp_path / "admin.pem", authority, "admin")
    (tmp_path / "ca.pem").write_bytes(authority.certificate)
    async with tls_listener_without_client_certificates(authority) as port:

        def connect(tls: Path, **who: str) -> raftmq.Client:
            return raftmq.connect(f"localhost:{port}", address_map=lambda *_: ("localhost", port), tls=tls, **who)

        async with connect(admin) as client:
            assert await client.users.who_am_i() == "admin"
            await client.users.add("billing", PASSWORD)
        with pytest.raises(Unauthenticated, match="this cluster requires authentication"):
            async with connect(tmp_path / "ca.pem"):
                pass
        async with connect(tmp_path / "ca.pem", user="billing", password=PASSWORD) as client:
            assert await client.users.who_am_i() == "billing"
            with pytest.raises(PermissionDenied):
                await client.users.delete("billing")
            await client.users.set_password("billing", PASSWORD + "2")  # the own one
        # The environment counts with TLS.
        (tmp_path / "password").write_text(f"{PASSWORD}2\n")
        monkeypatch.setenv("RAFTMQ_USER", "billing")
        monkeypatch.setenv("RAFTMQ_PASSWORD_FILE", str(tmp_path / "password"))
        async with connect(tmp_path / "ca.pem") as client:
            assert await client.users.who_am_i() == "billing"
        basic = base64.b64encode(f"billing:{PASSWORD}2".encode()).decode()
        trusted = grpc.ssl_channel_credentials(authority.certificate)
        async with aio.secure_channel(f"localhost:{port}", trusted) as channel:
            stub = access_pb2_grpc.AccessStub(channel)
            metadata = (("authorization", f"Basic {basic}"),)
            assert (await stub.WhoAmI(access_pb2.WhoAmIRequest(), metadata=metadata)).user == "billing"


@pytest.mark.parametrize(
    "given, field",
    [
        ({"user": "billing"}, "password"),
        ({"password": "p"}, "user"),
        ({"token": "t"}, "token"),
        ({"token": "t", "user": "billing"}, "token"),
    ],
)
def test_connect_rejects_invalid_credential_combinations(given: dict[str, str], field: str) -> None:
    with pytest.raises(InvalidArgument) as error:
        raftmq.connect("127.0.0.1:1", **given)  # type: ignore[arg-type]
    assert error.value.field == field
