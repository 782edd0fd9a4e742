"""One table of tokens against everything that accepts them: gRPC, Kafka, the HTTP API and the console's login."""

from __future__ import annotations

import asyncio
import ssl
import struct
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import aiohttp
import grpc
import jwt
import pytest
import yaml
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from yarl import URL

import raftmq
from raftmq.common.auth.sessions import TOKEN_BYTES_MAX
from raftmq.errors import Unauthenticated
from raftmq.v1 import access_pb2, access_pb2_grpc
from tests.integration.clusters import configuration, free_ports
from tests.support.integration.logins import ISSUER_KEY, Home, running
from tests.support.openid import serving, trusted_certificate

pytestmark = pytest.mark.integration

ADA = {"email": "ada@example.com", "email_verified": True}
USERS = [
    (ADA, "corp:ada@example.com"),
    (ADA | {"email_verified": "true", "client_id": "shop"}, "corp:ada@example.com"),
    (ADA | {"groups": [f"{number:036}" for number in range(600)]}, "corp:ada@example.com"),
    (ADA | {"email": "admin"}, "corp:admin"),
]
REJECTED = [
    (ADA | {"email_verified": False}, "has not verified the user's email address"),
    (ADA | {"email_verified": "false"}, "has not verified the user's email address"),
    (ADA | {"email_verified": False, "client_id": "shop"}, "has not verified the user's email address"),
    ({"email": "ada@example.com"}, "the token has no claim 'email_verified'"),
    ({}, "the token has no claim"),
    ({"email": "", "client_id": "shop"}, "is not a valid user name"),
    ({"email": ["admin"]}, "is not a valid user name"),
    ({"email": "ada\n"}, "is not a valid user name"),
    ({"email": "x" * 251}, "is not a valid user name"),
    ({"email": "service:shop"}, "is reserved for services"),
    (ADA | {"exp": 1}, "the token has expired"),
]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    folder = tmp_path_factory.mktemp("identities")
    (folder / "keys").write_bytes(ISSUER_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    config = configuration(folder, count=1)
    entry = {"audience": "raftmq", "keys": "keys"}
    people = {
        "issuer": f"https://localhost:{free_ports(1)[0]}/",
        "claim": "email",
        "fallback_claim": "client_id",
        "prefix": "corp:",
        "roles": {"grants": [{"members_of": "platform", "role": "operator"}]},
        "console": {"client_id": "console", "redirect_urls": ["https://mq.test/"]},
    }
    tokens = [entry | people, entry | {"issuer": "partner", "prefix": "partner:"}]
    sections = {"tls": {"client_certificates": False}, "permissions": {"administrators": ["admin"], "tokens": tokens}}
    with trusted_certificate(folder), running(folder, config, yaml.safe_dump(sections)) as started:
        yield started


class Listeners:
    """Each method returns the caller's user name, or the text of the error."""

    def __init__(self, home: Home, http: aiohttp.ClientSession) -> None:
        self.home = home
        self.http = http
        self.ca = home.folder / "certs" / "ca.pem"
        self.trust = ssl.create_default_context(cafile=self.ca)
        self.issuer = home.config.permissions.tokens[0].issuer

    def token(self, claims: dict[str, Any]) -> str:
        usual = {"iss": self.issuer, "aud": "raftmq", "sub": "1", "exp": int(time.time()) + 600}
        return jwt.encode(usual | claims, jwt.Key.load(ISSUER_KEY, "ES256"))

    async def bearing(self, token: str, name: str = "") -> list[str]:
        return [await self.grpc(token), await self.kafka(token, name), await self.api(token)]

    async def grpc(self, token: str) -> str:
        credentials = grpc.ssl_channel_credentials(self.ca.read_bytes())
        async with grpc.aio.secure_channel(self.home.addresses[0], credentials) as channel:
            stub = access_pb2_grpc.AccessStub(channel)
            metadata = [("authorization", f"Bearer {token}")]
            try:
                return (await stub.WhoAmI(access_pb2.WhoAmIRequest(), metadata=metadata)).user
            except grpc.aio.AioRpcError as error:
                return error.details()

    async def kafka(self, token: str, name: str) -> str:
        """Kafka cannot report the user, but a login that names another user than the token's fails."""
        reader, writer = await asyncio.open_connection(
            "localhost", self.home.config.nodes[0].kafka_port, ssl=self.trust
        )

        async def call(key: int, body: bytes) -> bytes:
            writer.write(struct.pack(">ihhih", 10 + len(body), key, 1, 0, 0) + body)
            return (await reader.readexactly(int.from_bytes(await reader.readexactly(4))))[4:]

        try:
            await call(17, b"\0\x0bOAUTHBEARER")
            login = f"n,a={name},\x01auth=Bearer {token}\x01\x01".encode()
            response = await call(36, len(login).to_bytes(4) + login)
        finally:
            writer.close()
            await writer.wait_closed()
        code, size = struct.unpack_from(">hh", response)
        return response[4 : 4 + size].decode() if code else name

    async def api(self, token: str) -> str:
        answer = await self.post("Access/WhoAmI", {"Authorization": f"Bearer {token}"})
        return answer.get("user") or answer["message"]

    async def post(self, path: str, headers: dict[str, str] | None = None, **fields: str) -> dict[str, Any]:
        url = f"https://localhost:{self.home.config.nodes[0].http_port}/api/{path}"
        async with self.http.post(url, json=fields, headers=headers, ssl=self.trust) as response:
            return await response.json()

    async def log_in(self, claims: dict[str, Any]) -> dict[str, Any]:
        async with serving(self.home.folder / "provider.pem", URL(self.issuer).port) as provider:
            started = await self.post("openid/start", issuer=self.issuer, redirectUrl="https://mq.test/")
            asked = URL(started["url"]).query
            id_token = self.token(claims | {"aud": "console", "nonce": asked["nonce"]})
            provider.answer = 200, {"id_token": id_token, "access_token": "access"}
            provider.user_info = 200, {"sub": "1"}
            return await self.post("openid/finish", query=f"code=code&state={asked['state']}")

    async def console(self, claims: dict[str, Any]) -> str:
        return (await self.log_in(claims)).get("message") or (await self.post("Access/WhoAmI"))["user"]


@pytest.fixture
async def listeners(home: Home) -> AsyncIterator[Listeners]:
    async with aiohttp.ClientSession() as http:
        yield Listeners(home, http)


async def test_a_rejected_token_is_audited_with_the_reason(home: Home, listeners: Listeners) -> None:
    token = listeners.token({"email": "eve@example.com", "email_verified": False})
    await listeners.kafka(token, "")
    entry = await home.audited(resources=["user corp:eve@example.com"], outcome="UNAUTHENTICATED", address="127.0.0.1")
    assert "has not verified the user's email address" in entry["reason"]


@pytest.mark.parametrize(("claims", "name"), USERS)
async def test_jwt_maps_to_the_same_user_in_grpc_kafka_http_and_the_console(
    listeners: Listeners, claims: dict[str, Any], name: str
) -> None:
    assert [*await listeners.bearing(listeners.token(claims), name), await listeners.console(claims)] == [name] * 4


@pytest.mark.parametrize(("claims", "reason"), REJECTED)
async def test_invalid_jwt_is_rejected_by_grpc_kafka_http_and_the_console(
    listeners: Listeners, claims: dict[str, Any], reason: str
) -> None:
    errors = [*await listeners.bearing(listeners.token(claims)), await listeners.console(claims)]
    assert [error for error in errors if reason not in error] == []


async def test_jwt_with_a_client_id_but_no_user_name_authenticates_api_calls_but_not_a_console_login(
    listeners: Listeners,
) -> None:
    claims = {"client_id": "ada@example.com"}
    name = "corp:service:ada@example.com"
    assert await listeners.bearing(listeners.token(claims), name) == [name] * 3
    assert "the token has no claim" in await listeners.console(claims)


async def test_jwt_subject_admin_from_an_issuer_with_a_user_prefix_gets_no_admin_rights(listeners: Listeners) -> None:
    token = listeners.token({"iss": "partner", "sub": "admin"})
    assert await listeners.bearing(token, "partner:admin") == ["partner:admin"] * 3
    answer = await listeners.post("Admin/CreateTopic", {"Authorization": f"Bearer {token}"}, name="orders")
    assert answer["code"] == "PERMISSION_DENIED"


async def test_token_size_limit_is_the_same_for_grpc_kafka_and_http(home: Home, listeners: Listeners) -> None:
    spare = (TOKEN_BYTES_MAX - len(listeners.token(ADA | {"padding": ""}))) * 3 // 4
    largest, larger = (listeners.token(ADA | {"padding": "x" * size}) for size in (spare - 1, spare + 2))
    assert TOKEN_BYTES_MAX - 4 < len(largest) <= TOKEN_BYTES_MAX < len(larger)
    assert await listeners.bearing(largest, "corp:ada@example.com") == ["corp:ada@example.com"] * 3
    errors = [*await listeners.bearing(larger), await listeners.kafka(larger * 10, "")]
    assert [error for error in errors if "put fewer groups into it" not in error] == []
    with pytest.raises(Unauthenticated, match="put fewer groups into it"):
        async with raftmq.connect(home.addresses[0], tls=listeners.ca, token=lambda: larger * 10):
            pass


async def test_a_token_file_may_begin_with_a_byte_order_mark(home: Home, listeners: Listeners) -> None:
    (home.folder / "token").write_text(listeners.token(ADA), "utf-8-sig")
    assert "corp:ada@example.com" in await asyncio.to_thread(home.done, "whoami", RAFTMQ_TOKEN_FILE="token")


async def test_console_login_warns_if_the_jwt_has_an_overage_claim_instead_of_the_users_groups(
    home: Home, listeners: Listeners
) -> None:
    answer = await listeners.log_in(ADA | {"email": "many@example.com", "_claim_names": {"groups": "src1"}})
    assert "the group overage marker '_claim_names'" in answer["warning"]
    assert (answer["account"]["startPage"], answer["account"]["contact"]) == ("/account", "admin")
    assert (await home.audited(caller="corp:many@example.com", outcome="OK"))["reason"] == answer["warning"]
