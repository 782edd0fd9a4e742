"""gRPC calls that are rejected before they reach any handler: too large, too many, too slow or for an
unknown method."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from grpc import aio

from raftmq.common import grpc_status
from raftmq.common.auth.sessions import TOKEN_BYTES_MAX
from raftmq.errors import DeadlineExceeded, InvalidArgument, MessageTooLarge, Outcome, Overloaded, Unimplemented
from raftmq.node.net.interceptor import CallCounts, CallInterceptor, CallLimits
from raftmq.node.transport.wire.grpc_call import MAX_MESSAGE_BYTES
from raftmq.v1 import broker_pb2, types_pb2
from tests.hostile.node import METHODS, TIMEOUT_S, TOPIC, Node
from tests.statuses import error_of

KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
LIMIT = 16 * 2**20
"""What a node takes by default."""


# -- a real node: every method of both listeners ----------------------------------------------------------------------

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("method", sorted(METHODS))
def test_every_grpc_method_rejects_an_oversized_message_and_names_the_limit(node: Node, method: str) -> None:
    """The peer listener has a higher limit, which fits the largest client message and its envelope."""
    is_peer = "/raftmq.internal." in method
    with node.unchanged():
        error = node.call(method, [bytes(MAX_MESSAGE_BYTES + 1 if is_peer else LIMIT + 1)]).error
    assert type(error) is MessageTooLarge
    assert error.outcome is Outcome.NOT_APPLIED
    assert str(MAX_MESSAGE_BYTES if is_peer else LIMIT) in error.message


@pytest.mark.parametrize("method", ["/raftmq.v1.Broker/Nothing", "/raftmq.internal.v1.Peer/Nothing", "/a.b/C", "/x"])
def test_unknown_grpc_method_fails_with_unimplemented(node: Node, method: str) -> None:
    with node.unchanged():
        error = node.call(method, [b""]).error
    assert error is not None
    assert (type(error), error.outcome) == (Unimplemented, Outcome.NOT_APPLIED)
    assert ("client_port" in error.message) == ("/raftmq.internal." in method), "who asks nodes' port may be a client"


def test_compression_bomb_is_rejected_by_its_decompressed_size(node: Node) -> None:
    """64 MiB of zeros are 64 KiB on the wire."""
    before = node.memory_mib()
    for compression in (grpc.Compression.Gzip, grpc.Compression.Deflate):
        with node.unchanged():
            error = node.call("/raftmq.v1.Broker/Produce", [bytes(64 * 2**20)], compression=compression).error
        assert type(error) is MessageTooLarge
    assert node.memory_mib() - before < 3 * 2 * LIMIT // 2**20


def test_oversized_grpc_metadata_is_rejected_with_resource_exhausted(node: Node) -> None:
    """The request never reaches the node, so there are no trailers and the outcome is reported as unknown."""
    metadata = [("x", "y" * 2 * TOKEN_BYTES_MAX)]
    with node.unchanged():
        error = node.call("/raftmq.v1.Broker/GetServerInfo", [b""], metadata=metadata).error
    assert error is not None
    assert (error.code, grpc_status.is_transport_error(error)) == ("RESOURCE_EXHAUSTED", True)


@pytest.mark.parametrize("timeout", [1e-9, 1e6, 1e9])
def test_fetch_accepts_a_huge_deadline_and_fails_on_a_tiny_one(node: Node, timeout: float) -> None:
    fetch = broker_pb2.FetchRequest(topic=TOPIC, partition=0, offset=0)
    fetch.max_wait.FromSeconds(1)
    with node.unchanged():
        error = node.call("/raftmq.v1.Broker/Fetch", [fetch.SerializeToString()], timeout=timeout).error
    assert (error is None) == (timeout > 1)


def test_idle_grpc_streams_use_little_memory_and_do_not_block_other_clients(node: Node) -> None:
    """Each stream sends one message, and then stays open for as long as its connection lives."""
    ends = threading.Event()

    def forever(first: bytes) -> Iterator[bytes]:
        yield first
        ends.wait(TIMEOUT_S)

    subscription = broker_pb2.Subscription(topic=TOPIC, partition=0, offset=0)
    firsts = {
        "/raftmq.v1.Broker/Subscribe": broker_pb2.SubscribeRequest(subscription=subscription).SerializeToString(),
        "/raftmq.v1.Broker/ProduceStream": b"",
    }
    before = node.memory_mib()
    with node.connection() as channel:
        with node.unchanged():
            calls = [
                channel.stream_stream(method)(forever(first), timeout=TIMEOUT_S)
                for method, first in firsts.items()
                for _ in range(50)
            ]
        assert node.memory_mib() - before < 32
        ends.set()
        for call in calls:
            call.cancel()


def test_subscriber_that_stops_reading_uses_bounded_memory(node: Node) -> None:
    """The subscriber grants 1 GiB of credit for 32 MiB of records, and reads one response."""
    record = types_pb2.Record(value=bytes(900 * 1024))
    for _ in range(36):
        produce = broker_pb2.ProduceRequest(topic="canary", partition=1, records=[record])
        node.broker.Produce(produce, timeout=TIMEOUT_S)
    subscription = broker_pb2.Subscription(topic="canary", partition=1, offset=0)
    request = broker_pb2.SubscribeRequest(subscription=subscription, records=2**63, bytes=2**30).SerializeToString()
    before = node.memory_mib()
    ends = threading.Event()

    def requests() -> Iterator[bytes]:
        yield request
        ends.wait(TIMEOUT_S)

    with node.connection() as channel:
        calls = [channel.stream_stream("/raftmq.v1.Broker/Subscribe")(requests(), timeout=TIMEOUT_S) for _ in range(10)]
        assert all(next(iter(call)) for call in calls)
        node.canary()
        assert node.memory_mib() - before < 10 * 8
        ends.set()
        for call in calls:
            call.cancel()


# -- a listener of the test's own: limits so low that they are reached ------------------------------------------------


@asynccontextmanager
async def listening(kind: str, limits: CallLimits, behaviour: Any) -> AsyncIterator[tuple[Any, CallInterceptor]]:
    """A method of one kind, behind the interceptor."""
    interceptor = CallInterceptor(CallCounts(), limits)
    server = aio.server(interceptors=(interceptor,))
    handler = getattr(grpc, f"{kind}_rpc_method_handler")(behaviour)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("x.Y", {"M": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield channel, interceptor
    await server.stop(None)


async def refused(call: Any) -> Any:
    """The error that a stream of the client ends in."""
    with pytest.raises(aio.AioRpcError) as caught:
        await call.read()
    return error_of(caught.value)


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  nothing tells
        await asyncio.sleep(0)


async def hold(_request: object, _context: object) -> bytes:
    await asyncio.get_running_loop().create_future()
    raise AssertionError


async def take_all(requests: AsyncIterator[bytes], _context: object) -> bytes:
    async for _ in requests:
        continue
    return b""


@pytest.mark.parametrize("kind", KINDS)
async def test_call_over_the_in_flight_limit_is_rejected_with_retry_after(kind: str) -> None:
    async with listening(kind, CallLimits(1024, calls=1), hold) as (channel, interceptor):
        held = channel.stream_stream("/x.Y/M")()
        await held.write(b"")
        await until(lambda: interceptor.in_flight == 1)
        error = await refused(channel.stream_stream("/x.Y/M")())  # a write could race with the rejection
        assert (type(error), error.outcome, error.retry_after_ms > 0) == (Overloaded, Outcome.NOT_APPLIED, True)
        held.cancel()
        await until(lambda: interceptor.in_flight == 0)


@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream"])
async def test_grpc_call_times_out_if_its_request_never_arrives(kind: str) -> None:
    async with listening(kind, CallLimits(1024, arrival_s=0.01), hold) as (channel, interceptor):
        error = await refused(channel.stream_stream("/x.Y/M")())
        assert (type(error), error.outcome) == (DeadlineExceeded, Outcome.NOT_APPLIED)
        assert interceptor.in_flight == 0


@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream"])
async def test_grpc_call_closed_without_a_request_is_rejected(kind: str) -> None:
    async with listening(kind, CallLimits(1024), hold) as (channel, _):
        call = channel.stream_stream("/x.Y/M")()
        await call.done_writing()
        error = await refused(call)
        assert (type(error), error.outcome) == (InvalidArgument, Outcome.NOT_APPLIED)


@pytest.mark.parametrize("kind", KINDS)
async def test_interceptor_rejects_an_oversized_message_in_every_call_type(kind: str) -> None:
    behaviour = take_all if kind.startswith("stream") else hold
    async with listening(kind, CallLimits(1024), behaviour) as (channel, _):
        call = channel.stream_stream("/x.Y/M")()
        await call.write(bytes(1025))
        error = await refused(call)
        assert (type(error), error.outcome) == (MessageTooLarge, Outcome.NOT_APPLIED)
        assert "1024 (the setting limits.max_message_bytes)" in error.message
