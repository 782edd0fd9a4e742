"""The client listener: errors with trailers and without internal details, limits, and graceful shutdown."""

from __future__ import annotations

import asyncio
import gc
import weakref
from contextlib import suppress
from typing import Any, cast

import grpc
import pytest
from grpc import aio
from grpc_health.v1 import health_pb2
from structlog.testing import capture_logs

from raftmq.common import grpc_status as status
from raftmq.common.ids import GroupId, LogIndex, Offset, Term
from raftmq.core.records.batch import make_batch
from raftmq.errors import InternalError, MessageTooLarge, NotEnoughReplicas, Outcome, Overloaded, Unimplemented
from raftmq.node.broker import CallCounts, ClientServer
from raftmq.node.broker.security.quotas import CLIENT_ID_METADATA
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.net import call_queue, call_slots, grpc_acceptors, grpc_internals
from raftmq.node.net.interceptor import Context, to_client_error, with_error_status
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2
from tests.node.broker.cluster import MAX_MESSAGE_BYTES, Node, rejection

pytestmark = pytest.mark.extended

PRODUCE = "/raftmq.v1.Broker/Produce"
SECRET = "the password is swordfish"


def produce(size: int = 1) -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(
        topic="orders", partition=0, batch=make_batch([types_pb2.Record(value=bytes(size))])
    )


async def test_error_reaches_the_client_with_message_retry_delay_and_metadata(node: Node) -> None:
    node.host.errors = [NotEnoughReplicas("1 of 2", retry_after_ms=70, metadata={"in_sync": "1"})]
    error = await rejection(node.broker.Produce(produce()))
    assert type(error) is NotEnoughReplicas
    assert (error.message, error.retry_after_ms, error.metadata) == ("1 of 2", 70, {"in_sync": "1"})


async def test_internal_error_reveals_only_its_error_id(node: Node) -> None:
    node.host.errors = [ValueError(SECRET)]
    with capture_logs() as logs:
        error = await rejection(node.broker.Produce(produce()))
    assert (type(error), error.outcome) == (InternalError, Outcome.UNKNOWN)
    assert SECRET not in repr((error.message, error.metadata))
    [logged] = logs
    assert logged["error_id"] in error.message
    assert SECRET in str(logged["exc_info"])
    await node.broker.Produce(produce())


async def test_stray_timeout_error_is_reported_as_an_internal_error(node: Node) -> None:
    node.host.errors = [TimeoutError(SECRET)]
    with capture_logs():
        error = await rejection(node.broker.Produce(produce()))
    assert type(error) is InternalError


async def test_calls_are_counted_by_method_and_status(node: Node) -> None:
    node.host.errors = [NotEnoughReplicas("x"), NotEnoughReplicas("y")]
    for _ in range(2):
        await rejection(node.broker.Produce(produce()))
    await node.broker.Produce(produce())
    await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
    assert node.server.counts.snapshot() == {
        ("/raftmq.v1.Broker/GetServerInfo", "OK"): 1,
        (PRODUCE, "NOT_ENOUGH_REPLICAS"): 2,
        (PRODUCE, "OK"): 1,
    }


async def test_unknown_grpc_method_is_unimplemented(node: Node) -> None:
    call = node.channel.unary_unary("/raftmq.v1.Broker/Nothing", request_serializer=None, response_deserializer=None)
    error = await rejection(call(b""))
    assert (type(error), error.outcome) == (Unimplemented, Outcome.NOT_APPLIED)
    assert "/raftmq.v1.Broker/Nothing" in error.message
    assert node.server.counts.snapshot() == {("unknown", "UNIMPLEMENTED"): 1}


async def test_grpc_server_rejects_an_oversized_request_as_too_large_and_serves_the_next(node: Node) -> None:
    error = await rejection(node.broker.Produce(produce(MAX_MESSAGE_BYTES)))
    assert type(error) is MessageTooLarge
    assert node.host.produced == []
    await node.broker.Produce(produce())


async def test_size_limit_applies_to_the_decompressed_request(node: Node) -> None:
    """Two mebibytes of zeros are two kilobytes on the wire."""
    error = await rejection(node.broker.Produce(produce(MAX_MESSAGE_BYTES), compression=grpc.Compression.Gzip))
    assert type(error) is MessageTooLarge
    await node.broker.Produce(produce())


async def test_response_may_exceed_the_request_size_limit(node: Node) -> None:
    batch = BatchRow(Offset(0), 1, LogIndex(2), Term(7), 0, b"", bytes(3 * MAX_MESSAGE_BYTES))
    node.host.logs[GroupId(1)] = [batch]
    answer = await node.broker.Fetch(broker_pb2.FetchRequest(topic="orders", partition=0, offset=0))
    assert len(answer.batches[0].records) == 3 * MAX_MESSAGE_BYTES


async def test_calls_above_the_concurrency_limit_are_rejected_as_overloaded(node: Node) -> None:
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES, max_concurrent_calls=1)
    port = await server.start()
    node.host.stuck = True
    entered = asyncio.Event()
    node.host.on_leader_asked = lambda group: entered.set()
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary(PRODUCE, request_serializer=None, response_deserializer=None)
        held = call(produce().SerializeToString())
        await entered.wait()
        error = await rejection(call(produce().SerializeToString()))
        held.cancel()
    await server.stop(0)
    assert type(error) is Overloaded


async def test_client_at_the_concurrent_call_limit_does_not_lock_out_others(node: Node) -> None:
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES, max_concurrent_calls=32)
    port = await server.start()
    node.host.stuck = True
    entered = asyncio.Semaphore(0)
    node.host.on_leader_asked = lambda group: entered.release()
    request = produce().SerializeToString()
    greedy = [(CLIENT_ID_METADATA, "greedy")]
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary(PRODUCE, request_serializer=None, response_deserializer=None)
        held = []
        for _ in range(32):
            held.append(call(request, metadata=greedy))
            await entered.acquire()
        assert type(await rejection(call(request, metadata=greedy))) is Overloaded
        node.host.stuck = False
        await call(request, metadata=[(CLIENT_ID_METADATA, "quiet")])
    await server.stop(0)


async def test_grpc_calls_that_wait_for_a_slot_do_not_lock_out_another_user(node: Node, monkeypatch) -> None:
    """gRPC's own limit counts the waiting calls too."""
    monkeypatch.setattr(call_slots, "REJECTIONS_PER_S", 0)
    monkeypatch.setattr(grpc_acceptors, "ACCEPTORS", 0)
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES, max_concurrent_calls=32)
    port = await server.start()
    node.host.stuck = True
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        broker = broker_pb2_grpc.BrokerStub(channel)
        greedy = [(CLIENT_ID_METADATA, "greedy")]
        flood = [broker.Produce(produce(), metadata=greedy) for _ in range(32 * (1 + call_slots.WAITING_FACTOR) + 1)]
        ends = [asyncio.ensure_future(call.code()) for call in flood]
        (rejected,), _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        assert rejected.result() is grpc.StatusCode.RESOURCE_EXHAUSTED
        node.host.stuck = False
        await broker.Produce(produce(), metadata=[(CLIENT_ID_METADATA, "quiet")])
        await server.stop(0)
        await asyncio.wait(ends)


async def test_acceptors_take_concurrent_calls_with_the_installed_grpc_release(node: Node) -> None:
    """They use private functions of gRPC, and do nothing if those have changed."""
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES)
    port = await server.start()
    tasks = server._acceptors._calls
    idle = len(tasks)
    node.host.stuck = True
    entered = asyncio.Semaphore(0)
    node.host.on_leader_asked = lambda group: entered.release()
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        calls = [broker_pb2_grpc.BrokerStub(channel).Produce(produce()) for _ in range(grpc_acceptors.ACCEPTORS)]
        for _ in calls:
            await entered.acquire()
        assert len(tasks) - idle >= grpc_acceptors.ACCEPTORS // 2
        running = list(tasks)
        await server.stop(0)
    await asyncio.wait(running)


async def test_every_method_has_acceptors(node: Node) -> None:
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES)
    await server.start()
    assert set(server._acceptors._count_by_method) == {*node.calls.methods, *node.calls.streams}
    await server.stop(0)


async def test_server_warns_and_serves_if_grpc_lacks_a_private_function(node: Node, monkeypatch) -> None:
    monkeypatch.setitem(grpc_internals._PARAMETERS, "_renamed", "")
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES)
    with capture_logs() as logs:
        port = await server.start()
    assert [(log["log_level"], log["event"]) for log in logs] == [("warning", "grpc calls are not accepted fairly")]
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        await broker_pb2_grpc.BrokerStub(channel).Produce(produce())
    await server.stop(0)


async def test_calls_beyond_a_connections_window_hold_up_neither_another_connection_nor_the_stop(
    node: Node, monkeypatch
) -> None:
    """The flood's calls never send their request, so they stay in their window."""
    monkeypatch.setattr(call_queue, "FEW_CALLS", 0)
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES)
    target = f"127.0.0.1:{await server.start()}"
    slots = server._interceptor.slots
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with aio.insecure_channel(target, options) as flooding, aio.insecure_channel(target, options) as quiet:
        flood = [flooding.stream_unary(PRODUCE)() for _ in range(20 * call_queue.WINDOW)]
        while slots.unstarted + server._interceptor.in_flight < len(flood):
            await broker_pb2_grpc.BrokerStub(quiet).Produce(produce())
        assert slots.unstarted > len(flood) // 2
        assert grpc_acceptors.ACCEPTORS < server._acceptors._count_by_method[PRODUCE] <= grpc_acceptors.ACCEPTORS_MAX
        await broker_pb2_grpc.BrokerStub(quiet).Produce(produce())
        with capture_logs() as logs:
            await server.stop(0)
            assert slots.waiting_calls == 0
            await asyncio.gather(*(call.code() for call in flood), *server._acceptors._calls)
    assert logs == []


async def test_connection_limit_rejects_only_new_connections(node: Node) -> None:
    """Each connection uses a file descriptor, and storage needs some too."""
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES, max_connections=2)
    port = await server.start()
    options = [("grpc.use_local_subchannel_pool", 1)]
    channels = [aio.insecure_channel(f"127.0.0.1:{port}", options=options) for _ in range(3)]
    brokers = [broker_pb2_grpc.BrokerStub(channel) for channel in channels]
    for _ in range(2):
        for broker in brokers[:2]:
            await broker.Produce(produce())
        with pytest.raises(aio.AioRpcError) as refused:
            await brokers[2].Produce(produce())
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
    await channels[0].close(None)
    await brokers[2].Produce(produce(), wait_for_ready=True)
    for channel in channels[1:]:
        await channel.close(None)
    await server.stop(0)


async def test_cancelled_call_stops_its_handler_and_is_not_counted_as_an_error(node: Node) -> None:
    ended = asyncio.Event()

    async def behaviour(request: bytes, context: Context) -> bytes:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            ended.set()
        return b""

    counts = CallCounts()
    task = asyncio.ensure_future(with_error_status("m", behaviour, counts)(b"", None))  # type: ignore[arg-type]
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended.is_set()
    assert counts.snapshot() == {}


async def test_client_disconnect_during_a_response_is_not_logged_as_an_error(node: Node) -> None:
    async def behaviour(request: bytes, context: Context) -> bytes:
        raise cast(Any, aio).InternalError("what writing raises")

    counts = CallCounts()
    with capture_logs() as logs, pytest.raises(asyncio.CancelledError):
        await with_error_status("m", behaviour, counts)(b"", None)  # type: ignore[arg-type]
    assert (logs, counts.snapshot()) == ([], {})


async def test_client_disconnect_before_a_rejection_counts_as_a_cancellation(node: Node) -> None:
    class Gone:
        async def abort(self, *status: object, **trailers: object) -> None:
            raise cast(Any, aio).InternalError("what ending a call raises")

    async def behaviour(request: bytes, context: Context) -> bytes:
        raise NotEnoughReplicas("1 of 2")

    with pytest.raises(asyncio.CancelledError):
        await with_error_status("m", behaviour, CallCounts())(b"", cast(Context, Gone()))


async def test_rejected_request_is_freed_without_garbage_collection(node: Node) -> None:
    """A request may hold many megabytes, and the garbage collector rarely runs."""

    class Request:
        pass

    class Ended:
        async def abort(self, *status: object, **trailers: object) -> None:
            raise aio.AbortError

    async def behaviour(request: Request, context: Context) -> bytes:
        raise NotEnoughReplicas("1 of 2")

    request = Request()
    left = weakref.ref(request)
    gc.disable()
    try:
        call = with_error_status("m", behaviour, CallCounts())(request, cast(Context, Ended()))
        del request
        with suppress(aio.AbortError):
            await call
        del call
        assert left() is None
    finally:
        gc.enable()


def test_error_sent_to_a_grpc_client_does_not_keep_its_request_in_memory() -> None:
    """This holds even if the frame that caught the error is part of its traceback."""

    class Request:
        pass

    def tell() -> weakref.ref[Request]:
        request = Request()
        try:
            raise NotEnoughReplicas("1 of 2")
        except NotEnoughReplicas as error:
            kept = error
        assert to_client_error("m", kept).reason == kept.reason
        return weakref.ref(request)

    gc.disable()
    try:
        assert tell()() is None
    finally:
        gc.enable()


async def test_grpc_server_fails_to_start_on_a_port_in_use(node: Node) -> None:
    first = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES)
    port = await first.start()
    second = ClientServer(f"127.0.0.1:{port}", node.calls, max_message_bytes=MAX_MESSAGE_BYTES)
    try:
        with pytest.raises(OSError, match=rf"cannot listen on 127\.0\.0\.1:{port}:"):
            await second.start()
    finally:
        await first.stop(0)
        await first.stop(0)


async def test_grpc_server_shutdown_lets_a_produce_in_flight_finish_and_refuses_new_calls(node: Node) -> None:
    entered = asyncio.Event()
    leave = asyncio.Event()
    original = node.host.append

    async def slow(*args: object) -> object:
        entered.set()
        await leave.wait()
        return await original(*args)  # type: ignore[arg-type]

    node.host.append = slow  # type: ignore[method-assign, assignment]
    call = node.broker.Produce(produce())
    await entered.wait()
    stopping = asyncio.create_task(node.server.stop(30))
    await asyncio.sleep(0)
    leave.set()
    assert (await call).receipt.count == 1
    await stopping
    error = await rejection(node.broker.Produce(produce(), timeout=2))
    assert status.is_transport_error(error)
    assert [one.group for one in node.host.produced] == [GroupId(1)]


async def test_grpc_interceptor_counts_a_health_watch_stream_that_ends_at_shutdown(node: Node) -> None:
    """The health and reflection libraries use such handlers."""
    watch: Any = node.channel.unary_stream(
        "/grpc.health.v1.Health/Watch",
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )(health_pb2.HealthCheckRequest(service="raftmq.v1.Broker"))
    assert (await watch.read()).status == health_pb2.HealthCheckResponse.SERVING
    await node.server.stop(5)
    assert (await watch.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
    assert await watch.code() is grpc.StatusCode.OK
    assert node.server.counts.snapshot() == {("/grpc.health.v1.Health/Watch", "OK"): 1}
