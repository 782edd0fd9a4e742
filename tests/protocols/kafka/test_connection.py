"""Kafka connections: requests are reassembled from any fragments, handled and answered in order, and parsed only for
authenticated clients."""

from __future__ import annotations

import asyncio
import struct
import weakref
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest
import structlog
import uvloop

from raftmq.common.auth.permissions import Permissions
from raftmq.common.tls.node_credentials import PLAIN_TEXT
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.protocols.kafka.connection import KafkaServer, _Connection
from raftmq.protocols.kafka.request_handler import Handler, RequestHandler
from raftmq.protocols.kafka.sasl import SaslHandlers
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import ITEMS_MAX, Malformed
from raftmq.protocols.kafka.wire.frames import CHUNK_BYTES
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.protocols.listener import UNAUTHENTICATED_BYTES, Listener
from tests.node.broker.cluster import Node, running

pytestmark = pytest.mark.extended

MIB = 2**20


def framed(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def request(correlation: int, client: bytes, key: ApiKey = ApiKey.API_VERSIONS, body: bytes = b"") -> bytes:
    return framed(struct.pack(">hhih", key, APIS[key].first, correlation, len(client)) + client + body)


@asynccontextmanager
async def listening(
    node: Node, handlers: Mapping[ApiKey, Handler], budget: MemoryBudget | None = None, check: Any = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield a connection to a Kafka listener of `node`."""
    server = KafkaServer(
        node.access,
        handlers,
        max_request_bytes=16 * MIB,
        connections_max=1,
        budget=budget or MemoryBudget(),
        counts=CallCounts(),
        check=check or AsyncMock(),
    )
    listener = Listener(server, PLAIN_TEXT)
    reader, writer = await asyncio.open_connection("127.0.0.1", await listener.start("127.0.0.1", 0))
    try:
        yield reader, writer
    finally:
        writer.close()
        await listener.close(0)


async def frame(reader: asyncio.StreamReader) -> bytes:
    (size,) = struct.unpack(">i", await reader.readexactly(4))
    return await reader.readexactly(size)


@pytest.mark.parametrize("seed", range(5))
async def test_fragmented_kafka_requests_are_reassembled_in_order(seed: int) -> None:
    rng = Random(seed)
    clients = [b"c" * rng.choice([0, 9, 30_000]) for _ in range(30)]
    data = b"".join(request(number, client) for number, client in enumerate(clients))
    async with running(1) as (node,), listening(node, {}) as (reader, writer):
        while data:
            size = rng.choice([1, 3, 100, CHUNK_BYTES, len(data)])
            writer.write(data[:size])
            data = data[size:]
            await writer.drain()
            await asyncio.sleep(0)
        writer.write_eof()
        for number in range(len(clients)):
            assert struct.unpack_from(">i", await frame(reader)) == (number,)
        assert await reader.read() == b"", "it closes its side, too"


async def test_kafka_connection_runs_produces_concurrently_and_other_requests_one_at_a_time() -> None:
    """Produce requests run concurrently, because each waits for the disks."""
    in_flight: list[ApiKey] = []
    seen: list[tuple[ApiKey, int]] = []
    go_on = asyncio.Event()

    def handler(key: ApiKey) -> Handler:
        async def handle(_request: SimpleNamespace, _version: int, _session: KafkaSession) -> Mapping[str, Any]:
            seen.append((key, len(in_flight)))
            in_flight.append(key)
            await go_on.wait()
            in_flight.remove(key)
            return {}

        return handle

    produce = ApiKey.PRODUCE
    list_groups = ApiKey.LIST_GROUPS
    sent = [produce, produce, list_groups, list_groups, produce, produce]
    bodies = {produce: struct.pack(">hii", 1, 0, 0), list_groups: b""}
    async with running(1) as (node,), listening(node, {key: handler(key) for key in bodies}) as (reader, writer):
        writer.write(b"".join(request(number, b"", key, bodies[key]) for number, key in enumerate(sent)))
        while len(seen) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        go_on.set()
        for number in range(len(sent)):
            assert struct.unpack_from(">i", await frame(reader)) == (number,)
    assert [key for key, _ in seen] == sent
    assert [others for _, others in seen[:4]] == [0, 1, 0, 0]


async def test_pipelined_kafka_requests_stay_in_order_when_an_authentication_check_is_slow() -> None:
    handled: list[int] = []
    passes = [100, 0, 0, 3, 0]

    async def check(_session: KafkaSession) -> None:
        for _ in range(passes.pop(0)):
            await asyncio.sleep(0)

    async def produce(request: SimpleNamespace, _version: int, _session: KafkaSession) -> Mapping[str, Any]:
        handled.append(request.timeout_ms)
        return {}

    sent = [request(number, b"", ApiKey.PRODUCE, struct.pack(">hii", 1, number, 0)) for number in range(5)]
    async with running(1) as (node,), listening(node, {ApiKey.PRODUCE: produce}, check=check) as (reader, writer):
        writer.write(b"".join(sent))
        for _ in sent:
            await frame(reader)
    assert handled == [0, 1, 2, 3, 4]


@asynccontextmanager
async def secured_node() -> AsyncIterator[tuple[Node, list[str]]]:
    """Yield a node that requires authentication for every call, and an empty list."""
    async with running(1) as (node,):
        node.calls.set_admission_policy(Admission(Authorizer(Permissions(["admin"], lambda: node.cluster.image.rules))))
        yield node, []


@pytest.mark.parametrize("key", [key for key in map(ApiKey, APIS) if key not in (17, 18, 36)])
async def test_kafka_request_before_authentication_closes_the_connection_and_is_not_handled(key: ApiKey) -> None:
    handler = AsyncMock()
    async with secured_node() as (node, _), listening(node, {key: handler}) as (reader, writer):
        writer.write(request(1, b"x", key, b"\xff" * 100))  # which cannot be read
        assert await reader.read() == b""
    assert not handler.called


async def test_an_unauthenticated_client_is_limited_to_small_requests() -> None:
    async with secured_node() as (node, _), listening(node, {}) as (reader, writer):
        writer.write(struct.pack(">i", UNAUTHENTICATED_BYTES + 1))
        assert await reader.read() == b""


async def test_announced_request_size_reserves_no_memory_before_the_bytes_arrive() -> None:
    budget = MemoryBudget(100 * MIB)
    async with running(1) as (node,), listening(node, {}, budget) as (reader, writer):
        writer.write(request(1, b"") + struct.pack(">i", 8 * MIB) + bytes(4_096))
        await frame(reader)
        while not budget.used_bytes:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert budget.used_bytes <= 4_096
        writer.write(bytes(MIB))
        while budget.used_bytes < MIB:  # noqa: ASYNC110
            await asyncio.sleep(0)
        writer.close()
        while budget.used_bytes:  # noqa: ASYNC110
            await asyncio.sleep(0)


async def test_idle_connection_does_not_keep_its_last_response(monkeypatch) -> None:
    class Response(list):
        pass

    async def handle(*_):
        sent.append(weakref.ref(response := Response([framed(b"records")])))
        return response

    sent = []
    monkeypatch.setattr(RequestHandler, "handle", handle)
    async with running(1) as (node,), listening(node, {}) as (reader, writer):
        writer.write(request(1, b""))
        assert await frame(reader) == b"records"
        for _ in range(20):
            await asyncio.sleep(0)
        assert [response() for response in sent] == [None]


@pytest.mark.parametrize("key", [ApiKey.FETCH, ApiKey.API_VERSIONS])
@pytest.mark.parametrize("is_read", [True, False])
async def test_large_response_is_emptied_when_its_memory_is_released(monkeypatch, key, is_read) -> None:
    budget = MemoryBudget()
    response = [framed(bytes(32 * MIB))]
    monkeypatch.setattr(RequestHandler, "handle", AsyncMock(return_value=response))
    async with running(1) as (node,), listening(node, {}, budget) as (reader, writer):
        writer.write(request(1, b"", key))
        while budget.used_bytes < 32 * MIB:  # noqa: ASYNC110
            await asyncio.sleep(0)
        if is_read:
            assert len(await frame(reader)) == 32 * MIB
        else:
            writer.transport.abort()
        while budget.used_bytes:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert len(response) == 0


async def test_shutdown_with_an_open_kafka_connection_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    async with running(1) as (node,):
        server = KafkaServer(
            node.access,
            {},
            max_request_bytes=MIB,
            connections_max=1,
            budget=MemoryBudget(),
            counts=CallCounts(),
            check=AsyncMock(),
        )
        listener = Listener(server, PLAIN_TEXT)
        reader, writer = await asyncio.open_connection("127.0.0.1", await listener.start("127.0.0.1", 0))
        writer.write(request(1, b"x"))
        await frame(reader)
        await listener.close(0)
        assert await reader.read() == b""
        writer.close()
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


async def test_sasl_handshake_v0_accepts_raw_tokens_and_logs_no_secrets() -> None:
    """After this handshake, clients send raw SASL messages. None is logged, even if it is mistaken for a request."""
    async with secured_node() as (node, _):
        logins = SaslHandlers(AsyncMock(), node.calls.authenticator)
        auth_messages: list[bytes] = []

        async def authenticate(request: SimpleNamespace, version: int, session: KafkaSession) -> Mapping[str, Any]:
            auth_messages.append(request.auth_bytes)
            return await logins.sasl_authenticate(request, version, session)

        handlers = {ApiKey.SASL_HANDSHAKE: logins.sasl_handshake, ApiKey.SASL_AUTHENTICATE: authenticate}
        handshake = request(1, b"x", ApiKey.SASL_HANDSHAKE, struct.pack(">h", 13) + b"SCRAM-SHA-256")
        with structlog.testing.capture_logs() as logged:
            async with listening(node, handlers) as (reader, writer):
                writer.write(handshake + framed(b"n,,n=ann,r=half"))
                await frame(reader)
                assert (await frame(reader)).startswith(b"r=half")
                writer.write(framed(b"\0ann\0swordfish"))
                assert await reader.read() == b"", "it is no proof"
            async with listening(node, handlers) as (reader, writer):
                writer.write(framed(b"\0\0\0\0\0\0swordfish\0\0\0"))
                assert await reader.read() == b""
    assert auth_messages == [b"n,,n=ann,r=half", b"\0ann\0swordfish"]
    assert len(logged) == 2
    assert "sword" not in str(logged)


def test_kafka_request_with_too_many_array_items_in_total_is_rejected_as_malformed() -> None:
    """The limit covers all arrays together, because they can be nested."""
    delete = APIS[ApiKey.DELETE_GROUPS]

    def names(count: int) -> bytes:
        return struct.pack(">i", count) + struct.pack(">h", 0) * count

    assert len(delete.read(0, names(ITEMS_MAX), 0).groups_names) == ITEMS_MAX
    with pytest.raises(Malformed, match="more than"):
        delete.read(0, names(ITEMS_MAX + 1), 0)
    topic = struct.pack(">h", 0) + struct.pack(">i", 999) + struct.pack(">iq", 0, 0) * 999
    offsets = struct.pack(">i", 100) + topic * 100
    with pytest.raises(Malformed, match="more than"):
        APIS[ApiKey.DELETE_RECORDS].read(0, offsets, 0)


def test_a_response_to_a_closed_connection_is_not_logged_as_a_bug() -> None:
    async def serve() -> None:
        server = KafkaServer(
            MagicMock(scheduler=Scheduler()),
            {},
            max_request_bytes=MIB,
            connections_max=1,
            budget=MemoryBudget(),
            counts=CallCounts(),
            check=AsyncMock(),
        )
        served: asyncio.Future[asyncio.Task[Any]] = asyncio.get_running_loop().create_future()

        async def lose_connection(*_request: object) -> bytes:
            (connection,) = server.connections
            served.set_result(connection.task)
            connection.abort()
            await connection._writer.wait_closed()
            return b"response"

        server.request_handler = SimpleNamespace(handle=lose_connection)  # type: ignore[assignment]
        listener = Listener(server, PLAIN_TEXT)
        _, writer = await asyncio.open_connection("127.0.0.1", await listener.start("127.0.0.1", 0))
        writer.write(request(1, b"client"))
        await (await served)
        writer.close()
        await listener.close(0)

    with structlog.testing.capture_logs() as logs, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve())
    assert [line for line in logs if line["log_level"] == "error"] == []


async def test_kafka_request_is_cancelled_if_the_response_before_it_cannot_be_written(monkeypatch) -> None:
    handlers = []

    async def produce(request: SimpleNamespace, _version: int, _session: KafkaSession) -> Mapping[str, Any]:
        handlers.append(asyncio.current_task())
        if request.timeout_ms:
            both_began.set()
            await asyncio.Event().wait()
        await both_began.wait()
        return {}

    both_began = asyncio.Event()
    monkeypatch.setattr(_Connection, "_write", AsyncMock(side_effect=ConnectionResetError))
    async with running(1) as (node,), listening(node, {ApiKey.PRODUCE: produce}) as (reader, writer):
        writer.write(b"".join(request(n, b"", ApiKey.PRODUCE, struct.pack(">hii", 1, n, 0)) for n in range(2)))
        assert await reader.read() == b""
        assert handlers[1].cancelling()
