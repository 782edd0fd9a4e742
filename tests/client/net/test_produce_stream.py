"""Tests the produce stream: how requests are batched, and their outcome when the stream ends or gets no response."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, cast

import grpc.aio
import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, NewRecord
from raftmq.client.net.connection import Address, NodeChannel
from raftmq.client.net.produce_stream import COLLECT_MAX_S, WINDOW, WINDOW_BYTES, ProduceStream
from raftmq.client.producing.sender import LOAD_BYTES
from raftmq.common import grpc_status
from raftmq.core.records.batch import build_batch
from raftmq.core.records.protobuf_wire import encode_record
from raftmq.errors import Outcome, RaftmqError
from raftmq.node.broker.produce_stream import IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX, JOINED_BYTES_MAX
from raftmq.v1 import broker_pb2, types_pb2
from tests.client.conftest import QUICK
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault

if TYPE_CHECKING:
    from raftmq.client.net.produce_stream import Call

pytestmark = pytest.mark.extended

LOST = Fault(lose_answer=True)


def request(value: bytes, topic: str = "t") -> broker_pb2.ProduceRequest:
    batch = build_batch(types_pb2.BatchHeader(count=1), encode_record(None, value, 0), types_pb2.CODEC_UNSPECIFIED)
    return broker_pb2.ProduceRequest(topic=topic, partition=0, batch=batch)


def unary_calls(cluster: Cluster) -> int:
    return cluster.count("Produce") - cluster.count("streamed")


def never(_: grpc.aio.AioRpcError) -> RaftmqError:
    raise AssertionError("the call does not fail")


async def test_concurrent_sends_are_batched_into_one_message_on_the_grpc_produce_stream(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", stream=True) as producer:
        receipts = await asyncio.gather(*(producer.send(b"%d" % i) for i in range(64)))
        again = await asyncio.gather(*(producer.send(b"%d" % i) for i in range(64, 128)))
    assert [receipt.offset for receipt in [*receipts, *again]] == list(range(128))
    assert partition.values() == [b"%d" % i for i in range(128)]
    assert (cluster.count("ProduceStream"), cluster.count("streamed"), unary_calls(cluster)) == (1, 2, 0)


async def test_producers_share_one_grpc_produce_stream_per_node_until_the_client_closes(cluster: Cluster) -> None:
    cluster.create("t", partitions=2)
    cluster.create("u")
    cluster.move_leader("t", 1, 2)
    async with raftmq.connect(cluster.addresses, retry=QUICK) as client:
        async with client.producer("t", stream=True) as one, client.producer("u", stream=True) as other:
            await asyncio.gather(one.send(b"a", partition=0), one.send(b"b", partition=1), other.send(b"c"))
        assert cluster.count("ProduceStream", 1) == cluster.count("ProduceStream", 2) == 1
    await cluster.streams_ended()


async def test_rejected_batch_does_not_break_the_produce_stream(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", stream=True) as producer:
        await producer.send(b"a")
        with pytest.raises(errors.UnexpectedOffset) as caught:
            await producer.send_batch([NewRecord(b"late")], partition=0, expected_offset=0)
        assert (caught.value.outcome, caught.value.metadata) == (Outcome.NOT_APPLIED, {"log_end_offset": "1"})
        await producer.send(b"b")
    assert partition.values() == [b"a", b"b"]
    assert cluster.count("ProduceStream") == 1


async def test_batches_in_flight_on_a_broken_grpc_produce_stream_are_resent_and_stored_once(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", stream=True, max_batch_records=1) as producer:
        await producer.send(b"0")
        cluster.script("streamed", None, LOST)
        receipts = [await producer.enqueue(b"%d" % i) for i in range(1, 20)]
        await producer.flush()
    assert [receipt.result().offset for receipt in receipts] == list(range(1, 20))
    assert partition.values() == [b"%d" % i for i in range(20)]
    assert partition.violations == []
    assert cluster.count("ProduceStream") == 2


async def test_non_idempotent_send_has_an_unknown_outcome_if_the_grpc_produce_stream_breaks(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", stream=True, idempotent=False) as producer:
        cluster.script("streamed", LOST)
        with pytest.raises(errors.Unavailable) as caught:
            await producer.send(b"a")
        assert caught.value.outcome is Outcome.UNKNOWN
        await producer.send(b"b")
    assert partition.values() == [b"a", b"b"]


async def test_produce_stream_follows_a_leader_change(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", stream=True) as producer:
        await producer.send(b"a")
        cluster.move_leader("t", 0, 2)
        await producer.send(b"b")  # handed on, and the answer tells by whom
        await producer.send(b"c")
    assert partition.values() == [b"a", b"b", b"c"]
    assert cluster.count("streamed", 2) == 1


@pytest.mark.parametrize(("idempotent", "calls", "streamed"), [(True, 1, 3), (False, 4, 0)])
async def test_by_default_idempotent_producers_use_the_grpc_stream_and_others_use_unary_calls(
    cluster: Cluster, client: Client, idempotent: bool, calls: int, streamed: int
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", idempotent=idempotent) as producer:
        offsets = [(await producer.send(b"%d" % i)).offset for i in range(4)]
    assert offsets == [0, 1, 2, 3]
    assert partition.values() == [b"0", b"1", b"2", b"3"]
    assert (unary_calls(cluster), cluster.count("streamed")) == (calls, streamed)


@pytest.mark.parametrize("fault", [LOST, Fault(refuse=errors.NoLeader("an election is in progress"))])
async def test_batch_that_fails_on_the_grpc_produce_stream_is_retried_in_a_unary_call(
    cluster: Cluster, client: Client, fault: Fault
) -> None:
    (partition,) = cluster.create("t")
    cluster.script("streamed", None, fault)
    async with client.producer("t") as producer:
        receipts = [await producer.send(b"%d" % i) for i in range(4)]
    assert [(receipt.offset, receipt.batch.attempts) for receipt in receipts] == [(0, 1), (1, 1), (2, 2), (3, 1)]
    assert partition.values() == [b"0", b"1", b"2", b"3"]
    assert unary_calls(cluster) == 2


async def test_producer_stores_a_large_batch_and_a_following_small_one_in_order_without_retries(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    values = [b"first", b"opens the stream", b"x" * LOAD_BYTES, b"small"]
    async with client.producer("t", max_batch_records=1) as producer:
        for value in values[:2]:
            await producer.send(value)
        receipts = await asyncio.gather(*(producer.send_nowait(value) for value in values[2:]))
    assert [receipt.batch.attempts for receipt in receipts] == [1, 1]
    assert partition.values() == values


async def test_cancelling_producer_close_fails_a_streamed_batch_with_an_unknown_outcome(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("t")
    cluster.script("streamed", None, Fault(gate=asyncio.Event()))
    producer = await client.producer("t").__aenter__()
    for value in (b"first", b"opens the stream"):
        await producer.send(value)
    held = producer.send_nowait(b"held")
    closing = asyncio.create_task(producer.close())
    await cluster.called("streamed", 2)
    closing.cancel()
    await asyncio.wait({closing})
    with pytest.raises(errors.Unavailable) as caught:
        await held
    assert caught.value.outcome is Outcome.UNKNOWN


# -- one stream -------------------------------------------------------------------------------------------------------


async def test_grpc_produce_stream_stops_counting_timed_out_or_cancelled_requests_as_in_flight(
    cluster: Cluster,
) -> None:
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("streamed", Fault(gate=gate))
    channel = NodeChannel(Address("127.0.0.1", cluster.ports[1]))
    stream = ProduceStream(channel._open_stream, never)
    with pytest.raises(errors.DeadlineExceeded) as caught:
        await stream.produce(request(b"late"), timeout_ms=1)
    waiting = asyncio.ensure_future(stream.produce(request(b"gone"), timeout_ms=90_000))
    await asyncio.sleep(0)  # it has begun, whether or not the first has arrived
    await cluster.called("streamed", 1)
    assert stream.in_flight == 1
    waiting.cancel()
    await asyncio.wait({waiting})
    assert stream.in_flight == 0
    gate.set()
    answer = await stream.produce(request(b"on time"), timeout_ms=90_000)
    assert grpc_status.is_transport_error(caught.value) is (caught.value.outcome is Outcome.UNKNOWN)
    # Whatever had left by its deadline was stored all the same, and only that was said to be possible.
    left = [b"late"] if caught.value.outcome is Outcome.UNKNOWN else []
    assert partition.values()[: len(left)] == left
    assert partition.values()[answer.receipt.base_offset] == b"on time"
    assert stream.in_flight == 0
    await stream.close()
    await channel.close()
    await cluster.streams_ended()


class StuckCall:
    """A stream whose window is full, so that nothing is sent or received."""

    def __init__(self) -> None:
        self.is_full = asyncio.Event()

    async def write(self, _: broker_pb2.ProduceStreamRequest) -> None:
        self.is_full.set()
        await asyncio.Event().wait()

    async def __aiter__(self) -> AsyncIterator[broker_pb2.ProduceStreamResponse]:
        await asyncio.Event().wait()
        yield broker_pb2.ProduceStreamResponse()

    def add_done_callback(self, _: object) -> None:
        """The node never ends it."""

    def cancel(self) -> None:
        """Do nothing, because the session cancels the waiting callers itself."""


async def test_request_that_times_out_unsent_on_the_grpc_produce_stream_has_outcome_not_applied() -> None:
    call = StuckCall()
    stream = ProduceStream(lambda: cast("Call", call), never)
    first = asyncio.ensure_future(stream.produce(request(b"first"), timeout_ms=90_000))
    await call.is_full.wait()
    with pytest.raises(errors.DeadlineExceeded) as caught:
        await stream.produce(request(b"second"), timeout_ms=1)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert not grpc_status.is_transport_error(caught.value)
    await stream.close()
    assert isinstance((await asyncio.gather(first, return_exceptions=True))[0], errors.Unavailable)


class Node:
    """The server end of a stream, with a real node's in-flight limits. Partitions in `stuck` do not respond."""

    def __init__(self) -> None:
        self.stuck: set[int] = set()
        self.taken: list[tuple[int, bytes]] = []
        """Partition and records, in the order in which they were read."""
        self._in_flight: dict[int, int] = {}
        self._results: asyncio.Queue[broker_pb2.ProduceStreamResponse] = asyncio.Queue()
        self._room = asyncio.Event()

    async def write(self, message: broker_pb2.ProduceStreamRequest) -> None:
        size = message.ByteSize()
        while self._in_flight and (
            len(self._in_flight) >= IN_FLIGHT_MAX or sum(self._in_flight.values()) + size > IN_FLIGHT_BYTES_MAX
        ):
            self._room.clear()
            await self._room.wait()
        self._in_flight[message.correlation_id] = size
        self.taken.append((message.produce.partition, message.produce.batch.records))
        if message.produce.partition not in self.stuck:
            self.settle(message.correlation_id)

    def settle(self, number: int) -> None:
        self._results.put_nowait(
            broker_pb2.ProduceStreamResponse(correlation_id=number, response=broker_pb2.ProduceResponse())
        )
        del self._in_flight[number]
        self._room.set()

    def settle_all(self) -> None:
        self.stuck.clear()
        for number in list(self._in_flight):
            self.settle(number)

    async def __aiter__(self) -> AsyncIterator[broker_pb2.ProduceStreamResponse]:
        while True:
            yield await self._results.get()

    def add_done_callback(self, _: object) -> None:
        """The node never ends it."""

    def cancel(self) -> None:
        """Do nothing, because the session cancels the waiting callers itself."""


async def run_ready_tasks() -> None:
    """Yield to the event loop until all runnable tasks have run."""
    for _ in range(1_000):
        await asyncio.sleep(0)


def begin(stream: ProduceStream, partition: int, size: int = 1) -> asyncio.Task[broker_pb2.ProduceResponse]:
    asked = broker_pb2.ProduceRequest(
        topic="t", partition=partition, batch=types_pb2.RecordBatch(records=b"%d" % partition * size)
    )
    return asyncio.create_task(stream.produce(asked, timeout_ms=3_600_000))


@pytest.mark.parametrize(
    ("stuck", "each", "size"), [(1, 1_000, 1), (3, 500, 1), (40, 20, 1), (1, 100, 2**20), (3, 5, 5 * 2**20)]
)
async def test_stuck_partitions_do_not_block_others_on_the_produce_stream(stuck: int, each: int, size: int) -> None:
    """Stuck partitions must not fill the node's whole window for the stream."""
    node = Node()
    node.stuck = set(range(1, stuck + 1))
    stream = ProduceStream(lambda: cast("Call", node), never)
    waiting = [begin(stream, partition, size) for _ in range(each) for partition in sorted(node.stuck)]
    await run_ready_tasks()
    healthy = [begin(stream, partition) for partition in (0, 99, 0, 0)]
    await run_ready_tasks()
    assert all(task.done() for task in healthy)
    assert not any(task.done() for task in waiting)
    node.settle_all()
    await asyncio.gather(*waiting)
    assert len(node.taken) == len(waiting) + len(healthy)
    await stream.close()


async def test_grpc_produce_stream_sends_queued_requests_in_order_and_omits_cancelled_ones() -> None:
    node = Node()
    node.stuck = {1}
    stream = ProduceStream(lambda: cast("Call", node), never)
    waiting = [begin(stream, 1, size) for size in range(1, 201)]
    await run_ready_tasks()
    in_flight = len(node.taken)
    assert 1 < in_flight <= IN_FLIGHT_MAX // 2
    for task in waiting[150:]:
        task.cancel()
    await run_ready_tasks()
    assert stream.in_flight == 150
    node.settle_all()
    await asyncio.gather(*waiting[:150])
    assert [len(records) for _, records in node.taken] == list(range(1, 151))
    await stream.close()
    assert stream.in_flight == 0


def test_client_and_server_have_equal_in_flight_limits_for_the_grpc_produce_stream() -> None:
    assert (WINDOW, WINDOW_BYTES) == (IN_FLIGHT_MAX, IN_FLIGHT_BYTES_MAX)


async def test_closing_the_grpc_produce_stream_fails_in_flight_requests_with_an_unknown_outcome(
    cluster: Cluster,
) -> None:
    cluster.create("t")
    cluster.script("streamed", Fault(gate=asyncio.Event()))
    channel = NodeChannel(Address("127.0.0.1", cluster.ports[1]))
    stream = ProduceStream(channel._open_stream, never)
    held = asyncio.ensure_future(stream.produce(request(b"held"), timeout_ms=90_000))
    await cluster.called("streamed", 1)
    await stream.close()
    with pytest.raises(errors.Unavailable) as caught:
        await held
    assert caught.value.outcome is Outcome.UNKNOWN
    await stream.close()
    await channel.close()
    await cluster.streams_ended()


async def test_closing_a_grpc_produce_stream_before_it_opens_fails_requests_as_not_applied(cluster: Cluster) -> None:
    channel = NodeChannel(Address("127.0.0.1", cluster.ports[1]))
    stream = ProduceStream(channel._open_stream, never)
    waiting = asyncio.ensure_future(stream.produce(request(b"?"), timeout_ms=90_000))
    await asyncio.sleep(0)
    await stream.close()
    with pytest.raises(errors.Unavailable) as caught:
        await waiting
    assert caught.value.outcome is Outcome.NOT_APPLIED
    await channel.close()


async def test_grpc_produce_stream_aborted_as_unauthenticated_fails_requests_with_that_error() -> None:
    """The write and the end race inside grpcio, so this uses a real server, and many streams."""

    async def end_soon(requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        for _ in range(5):
            await anext(requests)
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, "the session has ended")

    def translate(error: grpc.aio.AioRpcError) -> RaftmqError:
        is_ended = error.code() is grpc.StatusCode.UNAUTHENTICATED
        return errors.Unauthenticated("the session has ended") if is_ended else errors.Unavailable("the stream broke")

    server = grpc.aio.server()
    handlers = {"ProduceStream": grpc.stream_stream_rpc_method_handler(end_soon)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("raftmq.v1.Broker", handlers),))
    channel = NodeChannel(Address("127.0.0.1", server.add_insecure_port("127.0.0.1:0")))
    await server.start()
    stream = ProduceStream(channel._open_stream, translate)
    try:
        for _ in range(30):
            failures = await asyncio.gather(*(begin(stream, at) for at in range(100)), return_exceptions=True)
            assert {(type(one), one.outcome) for one in failures} == {(errors.Unauthenticated, Outcome.NOT_APPLIED)}
    finally:
        await stream.close()
        await channel.close()
        await server.stop(None)


class SlowReader(StuckCall):
    """A node that takes `read_s` for each message, while gRPC buffers the others. Partition 9 does not respond."""

    def __init__(self, read_s: float, *, accepts_more: bool = True) -> None:
        self.messages: list[broker_pb2.ProduceStreamRequest] = []
        self._read_s = read_s
        self._accepts_more = accepts_more
        self._buffer: asyncio.Queue[broker_pb2.ProduceStreamRequest] = asyncio.Queue()

    async def write(self, message: broker_pb2.ProduceStreamRequest) -> None:
        self.messages.append(message)
        self._buffer.put_nowait(message)

    async def __aiter__(self) -> AsyncIterator[broker_pb2.ProduceStreamResponse]:
        while message := await self._buffer.get():
            await asyncio.sleep(self._read_s)
            for one in (message, *message.more):
                if one.produce.partition != 9:
                    yield broker_pb2.ProduceStreamResponse(
                        correlation_id=one.correlation_id, accepts_more=self._accepts_more
                    )


async def longest_wait_s(node: SlowReader, partitions: list[int], size: int = 1) -> float:
    """Send a request to each of `partitions`, 100 per second of virtual time, and return the longest latency."""
    stream = ProduceStream(lambda: cast("Call", node), never)
    loop = asyncio.get_running_loop()

    async def timed(partition: int) -> float:
        began = loop.time()
        await begin(stream, partition, size)
        return loop.time() - began

    with LoopClock().virtual():
        sends = []
        for partition in partitions:
            sends.append(asyncio.create_task(timed(partition)))
            await asyncio.sleep(0.01)
        waits = [await send for send, partition in zip(sends, partitions, strict=True) if partition != 9]
        await stream.close()
        await asyncio.gather(*sends, return_exceptions=True)
    return max(waits)


async def test_producer_keeps_up_with_a_node_that_reads_ten_stream_messages_a_second() -> None:
    node = SlowReader(0.1)
    assert await longest_wait_s(node, [0, 1] * 500) < 2  # without joining, the last would wait for 90 s
    sent = [one for message in node.messages for one in (message, *message.more)]
    assert [one.correlation_id for one in sent if one.produce.partition == 0] == [*range(1, 1000, 2)]


async def test_produce_requests_are_not_joined_for_an_older_node() -> None:
    node = SlowReader(0.1, accepts_more=False)
    await longest_wait_s(node, [0] * 200)
    assert len(node.messages) == 200


async def test_produce_requests_are_not_delayed_while_the_node_keeps_up() -> None:
    assert await longest_wait_s(SlowReader(0.005), [0] * 200) == pytest.approx(0.005)


@pytest.mark.parametrize("size", [400, 10_000, 29_000])
async def test_joined_produce_messages_stay_within_the_size_limit_of_a_node(size: int) -> None:
    node = SlowReader(0.5)
    await longest_wait_s(node, [*range(8)] * 50, size)
    assert any(message.more for message in node.messages)
    assert max(message.ByteSize() for message in node.messages) <= JOINED_BYTES_MAX


async def test_stuck_partition_delays_another_by_at_most_one_wait_for_requests_to_join() -> None:
    assert await longest_wait_s(SlowReader(0), [0, *[9] * 60, 0]) <= COLLECT_MAX_S


@pytest.mark.parametrize(("size", "timeout_ms"), [(JOINED_BYTES_MAX, 60_000), (1, 60)])
async def test_large_or_urgent_request_ends_the_wait_for_requests_to_join(size: int, timeout_ms: int) -> None:
    stream = ProduceStream(lambda: cast("Call", SlowReader(0)), never)
    loop = asyncio.get_running_loop()
    with LoopClock().virtual():
        await begin(stream, 0)
        stuck = []
        for pause_s in (1, 1, 1, 0.01, 0.01):
            stuck.append(begin(stream, 9))
            await asyncio.sleep(pause_s)
        began = loop.time()
        await stream.produce(request(bytes(size)), timeout_ms=timeout_ms)
        assert loop.time() - began < 0.006
        await stream.close()
        await asyncio.gather(*stuck, return_exceptions=True)
