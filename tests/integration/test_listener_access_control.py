"""Tries every request on every listener of a secured node, without a login, without permissions and with them.

Nothing is listed by hand. Listeners come from the configuration, methods from the descriptors, routes from the pages,
and Kafka, AMQP, SQS and SNS requests from their tables. A new listener must get its own walk.
"""

from __future__ import annotations

import asyncio
import io
import json
import ssl
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import aiohttp
import grpc
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from google.protobuf import json_format
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from grpc import aio
from pamqp.commands import Basic

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import AccessKey
from raftmq.common.ids import NodeId
from raftmq.common.rpc import full_name, services
from raftmq.common.tls.certificate_authority import Authority
from raftmq.config import load
from raftmq.config.certificates import CertificateDirectory, make
from raftmq.core.records.protobuf_wire import varint
from raftmq.internal.v1 import peer_pb2
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.amqp.wire import methods as amqp
from raftmq.protocols.kafka.request_handler import SIGNING_IN
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.protocols.sqs import operations as sqs
from raftmq.protocols.sqs.sns import operations as sns
from raftmq.server.console.pages import Console
from raftmq.server.observe.endpoints import MonitoringEndpoints
from raftmq.server.observe.node_components import NodeParts
from tests.common.tls.files import write_client
from tests.integration.clusters import end, free_ports
from tests.protocols.amqp.client import Closed, dialled

pytestmark = pytest.mark.integration

HIDDEN = "merger-with-acme"
"""A topic, which is also a queue of SQS; a group that reads it, and an exchange that leads to it."""
OUTSIDER = ""
NOBODY = "nobody"
ADMIN = "admin"
PASSWORD = "correct horse battery"
LONG = 2**20
MEMORY_MIB = 400
CONFIG = """
cluster: listeners
console: true
limits: {{memory_bytes: 419430400}}
nodes: [{{id: 1, client_port: {}, peer_port: {}, http_port: {}, kafka_port: {}, amqp_port: {}, sqs_port: {}, data: n1}}]
{}
"""
KINDS = {
    "certificates": ("tls:", (OUTSIDER,)),
    "users": ("tls: {client_certificates: false}\npermissions: {administrators: [admin]}", (OUTSIDER, NOBODY)),
}
"""Each way to secure a cluster, with the users who have no permissions in it."""
JSON = {"Content-Type": "application/json"}
REFUSED = ("UNAUTHENTICATED", "PERMISSION_DENIED", "401", "403")

Said = tuple[str, str, str]
"""What was asked; OK, or why it was refused; what was answered."""


@dataclass
class Endpoint:
    """A listener's port, and the credentials of the client that connects to it."""

    port: int
    folder: Path
    user: str
    key: AccessKey | None = None

    def context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.folder / "certs" / "ca.pem")
        if self.user:
            context.load_cert_chain(self.folder / "certs" / f"{self.user}.pem")
        return context

    def channel(self) -> aio.Channel:
        own = (self.folder / "certs" / f"{self.user}.pem").read_bytes() if self.user else None
        roots = (self.folder / "certs" / "ca.pem").read_bytes()
        return aio.secure_channel(f"localhost:{self.port}", grpc.ssl_channel_credentials(roots, own, own))

    @property
    def login(self) -> dict[str, str]:
        """For ports that ask for no certificate in the handshake."""
        return {"authorization": aiohttp.encode_basic_auth(self.user, PASSWORD)} if self.user else {}


def _methods() -> Iterator[MethodDescriptor]:
    return (method for service in services() for method in service.methods if not method.client_streaming)


def _request(method: MethodDescriptor) -> Any:
    """Build a request with the hidden name in every field that names a resource."""
    request = GetMessageClass(method.input_type)()
    for name in ("topic", "group", "name", "exchange"):
        if isinstance(getattr(request, name, None), str):
            setattr(request, name, HIDDEN)
    return request


async def _grpc(endpoint: Endpoint, size: int) -> AsyncIterator[Said]:
    unknown = b"\x82\x7d" + varint(size) + bytes(size)  # a field that no message has
    async with endpoint.channel() as channel:
        for method in _methods():
            try:
                call = channel.unary_unary(full_name(method))
                answer = await call(
                    _request(method).SerializeToString() + unknown, metadata=tuple(endpoint.login.items())
                )
            except aio.AioRpcError as error:
                yield method.name, error.code().name, ""
            else:
                yield method.name, "OK", repr(answer)


async def _peers(endpoint: Endpoint, size: int) -> AsyncIterator[Said]:
    async with endpoint.channel() as channel:
        for method in peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods:
            call = channel.stream_stream(full_name(method))(iter([bytes(size)]))
            try:
                answers = [answer async for answer in call]
            except aio.AioRpcError as error:
                yield method.name, error.code().name, ""
            else:
                yield method.name, "OK", repr(answers)


def _routes(folder: Path) -> Iterator[tuple[str, str, str]]:
    """Method, path and body of all pages, with each method of the API."""
    observed = NodeParts(load(folder / "cluster.yml").node(NodeId(1)), CallCounts())
    for route in MonitoringEndpoints(observed, Console(observed).add_routes).application().router.routes():
        path = route.get_info().get("formatter") or route.get_info()["path"]
        if "{method}" not in path:
            yield route.method, path.replace("{name}", "index.html"), "{}"
            continue
        for method in _methods():
            yield (
                route.method,
                path.format(service=method.containing_service.name, method=method.name),
                (json_format.MessageToJson(_request(method))),
            )


async def _http(endpoint: Endpoint, size: int) -> AsyncIterator[Said]:
    connector = aiohttp.TCPConnector(ssl=endpoint.context())
    async with aiohttp.ClientSession(f"https://localhost:{endpoint.port}", connector=connector) as session:
        for method, path, body in _routes(endpoint.folder):
            data = io.BytesIO((body + " " * size).encode()) if method == "POST" else None
            try:
                async with session.request(method, path, data=data, headers=endpoint.login | JSON) as answer:
                    yield path, "OK" if answer.status < 400 else str(answer.status), await answer.text()
            except aiohttp.ClientError as error:  # it was refused before all of it was sent
                yield path, type(error).__name__, ""


async def _kafka(endpoint: Endpoint, size: int) -> AsyncIterator[Said]:
    for key in map(ApiKey, APIS):
        wants_answer = b"\0\1" if key is ApiKey.PRODUCE else b""
        request = struct.pack(">hhih", key, APIS[key].first, 1, 0) + wants_answer + bytes(64 + size)
        reader, writer = await asyncio.open_connection("localhost", endpoint.port, ssl=endpoint.context())
        try:
            writer.write(struct.pack(">i", len(request)) + request)
            answer = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
            yield key.name, "OK", repr(answer)
        except (OSError, EOFError) as error:
            yield key.name, type(error).__name__, ""
        finally:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()


async def _amqp(endpoint: Endpoint, size: int) -> AsyncIterator[Said]:
    """Send each method that names a resource, and publish a message."""
    named = [name for name, method in amqp.METHODS.items() if ("name", "s") in method.fields and "_ok" not in name]
    for name in (*named, "basic.publish"):
        try:
            async with dialled(endpoint.port, endpoint.context()) as client:
                await client.open(endpoint.user or "guest", PASSWORD)
                if name == "basic.publish":
                    await client.publish(HIDDEN, bytes(size))
                else:
                    request = amqp.encode(name, name=HIDDEN, source=HIDDEN, durable=True, type="direct")
                    client.writer.write(amqp.frame(amqp.METHOD, 1, request))
                    await client.call(Basic.Qos())
                yield name, "OK", repr(client.unasked)
        except Closed as closed:
            yield name, str(closed.code), ""
        except (OSError, EOFError) as error:
            yield name, type(error).__name__, ""


def _sqs_requests(size: int) -> Iterator[tuple[str, dict[str, str], str]]:
    """Name, headers and body of each operation of SQS, in both protocols, and of SNS."""
    topic, queue = (f"arn:aws:{service}:us-east-1:0:{HIDDEN}" for service in ("sns", "sqs"))
    ask = {
        **dict.fromkeys(("QueueUrl", "QueueName", "Name", "Message", "MessageBody"), HIDDEN), "TopicArn": topic,
        "ResourceArn": topic, "SubscriptionArn": f"{topic}:0", "SourceArn": queue, "Endpoint": queue, "Protocol": "sqs",
        "Unknown": " " * size,
    }  # fmt: skip
    for name in sqs.OPERATIONS:
        yield name, {"X-Amz-Target": f"AmazonSQS.{name}"}, json.dumps(ask)
    form = urlencode(ask)
    for name in (*sqs.OPERATIONS, *sns.OPERATIONS):
        yield f"Action={name}", {}, f"Action={name}&{form}"


async def _sqs(endpoint: Endpoint, size: int) -> AsyncIterator[Said]:
    """Requests use the user's access key. An unauthenticated client uses an invented one."""
    address = f"https://localhost:{endpoint.port}/"
    key = Credentials(endpoint.key.key_id, endpoint.key.secret) if endpoint.key else Credentials("any", "thing")
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=endpoint.context())) as session:
        for name, headers, body in _sqs_requests(size):
            SigV4Auth(key, "sqs", "us-east-1").add_auth(request := AWSRequest("POST", address, headers, body))
            try:
                data = io.BytesIO(body.encode())
                async with session.post(address, data=data, headers=dict(request.headers)) as answer:
                    yield name, "OK" if answer.status < 400 else str(answer.status), await answer.text()
            except aiohttp.ClientError as error:
                yield name, type(error).__name__, ""


def _peak_memory_mib(pid: int | None) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) // 1024


WALKS = {
    "client_port": _grpc,
    "peer_port": _peers,
    "http_port": _http,
    "kafka_port": _kafka,
    "amqp_port": _amqp,
    "sqs_port": _sqs,
}
FOR_ALL = {"/", "/static/index.html", "/healthz", "/readyz", "/api/session", "/api/logout", "API_VERSIONS"} | {
    key.name for key in SIGNING_IN
}
"""The routes that need no authentication: static pages, health checks and login."""


@pytest.mark.parametrize("kind", KINDS)
async def test_unauthenticated_and_unauthorized_clients_get_no_data_from_any_listener(
    tmp_path: Path, kind: str
) -> None:
    closed_by, nobodies = KINDS[kind]
    file = tmp_path / "cluster.yml"
    file.write_text(CONFIG.format(*free_ports(6), closed_by))
    config = load(file)
    assert config.tls is not None
    make(CertificateDirectory(config, config.tls))
    authority = Authority.load(tmp_path / "certs" / "ca.pem", tmp_path / "certs" / "ca.key")
    write_client(tmp_path / "certs" / f"{NOBODY}.pem", authority, NOBODY)
    ports = config.node(NodeId(1)).entry.ports
    assert ports.keys() == WALKS.keys(), "walk through the new port, too"
    cluster = LocalCluster(config, config_file=file)
    keys: dict[str, AccessKey] = {}

    async def walk(user: str, size: int = 0) -> dict[tuple[str, str], Said]:
        """What was said at all ports, by port and what was asked."""
        endpoints = {
            name: WALKS[name](Endpoint(port, tmp_path, user, keys.get(user)), size) for name, port in ports.items()
        }
        return {(name, reply[0]): reply for name, endpoint in endpoints.items() async for reply in endpoint}

    try:
        await cluster.start_all()
        await cluster.wait_ready()
        async with raftmq.connect(cluster.bootstrap, tls=tmp_path / "certs" / "admin.pem") as admin:
            await admin.admin.create_topic(HIDDEN, partitions=1)
            await admin.queues.set_group(HIDDEN, "sqs")
            await admin.exchanges.declare(HIDDEN, "fanout")
            await admin.exchanges.bind(HIDDEN, topic=HIDDEN)
            for user in (NOBODY, ADMIN):
                await admin.users.add(user, PASSWORD)
                keys[user] = await admin.users.add_key(user)
            for user in nobodies:
                for size in (0, LONG):
                    for where, (asked, outcome, text) in (await walk(user, size)).items():
                        assert user == NOBODY or outcome != "OK" or asked in FOR_ALL, (where, text)
                        assert outcome != "OK" or HIDDEN not in text, where
                    assert [topic.name for topic in await admin.admin.list_topics()] == [HIDDEN]
        refused = {where for where, (_, outcome, _) in (await walk(ADMIN)).items() if outcome in REFUSED}
        # Only the browser that began a single sign-on can finish it.
        assert {where for where in refused if where[0] != "peer_port"} == {("http_port", "/api/openid/finish")}
        assert _peak_memory_mib(cluster.pid(NodeId(1))) < MEMORY_MIB
    finally:
        await end(cluster)
