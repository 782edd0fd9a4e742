"""ProduceStream pipelines batches and returns each result when it is ready. No failed batch ends the stream."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, cast

import pytest
from grpc import aio
from grpc.aio import EOF  # type: ignore[attr-defined]
from structlog.testing import capture_logs

from raftmq.common import grpc_status
from raftmq.common.ids import GroupId, LogIndex, NodeId, Offset, Term
from raftmq.core.records.batch import CheckedBatch, make_batch
from raftmq.errors import (
    InvalidArgument,
    MemoryPressure,
    MessageTooLarge,
    NoLeader,
    NotEnoughReplicas,
    NotLeader,
    Outcome,
    OutOfOrderSequence,
    RaftmqError,
    ShuttingDown,
    Unavailable,
    UnknownPartition,
    UnknownProducer,
    UnknownTopic,
)
from raftmq.node.broker import ClientServer
from raftmq.node.broker.dispatch import dispatcher
from raftmq.node.broker.dispatch.deadlines import LEADER_WAIT_MS
from raftmq.node.broker.produce_stream import IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX, JOINED_BYTES_MAX
from raftmq.node.partition.leader.append import Ack, AppendRequest
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2
from tests.node.broker.cluster import MAX_MESSAGE_BYTES, Node, open_streams, rejection, running
from tests.support.broker.produce_and_fetch import keys_of

pytestmark = pytest.mark.extended

METHOD = "/raftmq.v1.Broker/ProduceStream"
Request = broker_pb2.ProduceStreamRequest
Response = broker_pb2.ProduceStreamResponse


def produce(value: bytes = b"v", *, topic: str = "orders", partition: int = 0) -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(
        topic=topic, partition=partition, batch=make_batch([types_pb2.Record(value=value)])
    )


def keyed(*keys: bytes) -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(topic="orders", records=[types_pb2.Record(key=key) for key in keys])


def requests(*produces: broker_pb2.ProduceRequest) -> list[Request]:
    return [Request(correlation_id=100 + n, produce=one) for n, one in enumerate(produces)]


async def results(node: Node, asked: Iterable[Request]) -> dict[int, Response]:
    """Return all responses by correlation id. The stream must end without an error."""
    found: dict[int, Response] = {}
    async for response in node.broker.ProduceStream(iter(asked)):
        assert response.correlation_id not in found
        found[response.correlation_id] = response
    return found


def opened(node: Node) -> Any:
    """Open a stream for reading and writing. The stubs require an iterator of requests, but gRPC does not."""
    return cast(Any, node.broker.ProduceStream)()


def error_in(response: Response) -> RaftmqError:
    assert response.WhichOneof("result") == "error", response
    return grpc_status.from_message(response.error)


async def test_produce_stream_acks_every_batch_in_partition_order(node: Node) -> None:
    found = await results(node, requests(*(produce(b"%d" % n, partition=n % 2 * 2) for n in range(50))))
    assert sorted(found) == list(range(100, 150))
    for n in range(50):
        receipt = found[100 + n].response.receipt
        assert (receipt.partition, receipt.base_offset, receipt.count) == (n % 2 * 2, n // 2, 1)


async def test_produce_stream_requests_count_against_the_memory_limit_until_they_are_answered(node: Node) -> None:
    """This includes requests for a hanging leader on another node, which nothing else accounts for."""
    budget = MemoryBudget(1_000_000)
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES, budget=budget)
    port = await server.start()
    node.host.stuck = True
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = cast(Any, broker_pb2_grpc.BrokerStub(channel)).ProduceStream()
        for request in requests(*(produce(bytes(600_000)) for _ in range(2))):
            await call.write(request)
        refused = await call.read()
        assert (refused.correlation_id, type(error_in(refused))) == (101, MemoryPressure)
        assert budget.used_bytes > 600_000
        call.cancel()
        await open_streams(node, 0)
        assert budget.used_bytes == 0
        node.host.stuck = False
        call = cast(Any, broker_pb2_grpc.BrokerStub(channel)).ProduceStream()
        for request in requests(*(produce(bytes(600_000)) for _ in range(3))):
            await call.write(request)
            assert (await call.read()).HasField("response")
        await call.done_writing()
        assert await call.read() is EOF
    await server.stop(0)
    assert budget.used_bytes == 0


async def test_empty_produce_stream_ends_without_an_error(node: Node) -> None:
    assert await results(node, []) == {}
    assert node.server.counts.snapshot() == {(METHOD, "OK"): 1}


async def test_invalid_batch_on_a_produce_stream_fails_only_that_batch(node: Node) -> None:
    wrong = produce()
    wrong.batch.header.crc32c ^= 1
    bad = [
        (wrong, "CORRUPT_BATCH", "batch.header.crc32c"),
        (produce(topic=""), "INVALID_ARGUMENT", "topic"),
        (produce(partition=9), "UNKNOWN_PARTITION", "partition"),
        (broker_pb2.ProduceRequest(), "INVALID_ARGUMENT", "topic"),
        (produce(bytes(5000), topic="single"), "MESSAGE_TOO_LARGE", "batch"),
    ]
    asked = [one for case in bad for one in (produce(), case[0])]
    found = await results(node, [*requests(*asked), Request(correlation_id=1)])
    for n, (_, reason, field) in enumerate(bad):
        assert found[100 + 2 * n].response.receipt.base_offset == n
        error = error_in(found[101 + 2 * n])
        assert (error.reason, error.field, error.outcome) == (reason, field, Outcome.NOT_APPLIED)
    assert error_in(found[1]).field == "topic", "a message without a request is a request for nothing"
    assert len(node.host.produced) == len(bad)


async def test_unknown_topic_on_a_produce_stream_fails_only_that_batch(node: Node) -> None:
    found = await results(node, requests(produce(topic="nope"), produce()))
    assert type(error_in(found[100])) is UnknownTopic
    assert found[101].response.receipt.count == 1


async def test_produce_stream_batches_waiting_for_topic_metadata_keep_order_and_block_no_other_topic(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dispatcher, "UNKNOWN_NAME_WAIT_MS", LEADER_WAIT_MS)
    async with running(1, leaders={1: 1, 4: 1}) as (node,):
        known = node.cluster.image
        single = {name: topic for name, topic in known.topics.items() if name == "single"}
        node.cluster.image = replace(known, topics=single)
        call = opened(node)
        sent = [produce(b"%d" % number) for number in range(5)]
        for request in requests(*sent, produce(topic="single")):
            await call.write(request)
        assert (await call.read()).correlation_id == 105
        node.cluster.image = known
        answers = [await call.read() for _ in sent]
        assert [(answer.correlation_id, answer.response.receipt.base_offset) for answer in answers] == [
            (100 + number, number) for number in range(5)
        ]


async def test_multi_partition_request_keeps_its_order_on_a_produce_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both requests wait for the first one, which is looking up its topic, and resume at the same time."""
    monkeypatch.setattr(dispatcher, "UNKNOWN_NAME_WAIT_MS", LEADER_WAIT_MS)
    async with running(1, leaders={1: 1, 2: 1, 3: 1}) as (node,):
        known = node.cluster.image
        node.cluster.image = replace(known, topics={})
        mine = keys_of(0, 1)[0]
        other = keys_of(1, 1)[0]
        call = opened(node)
        await call.write(Request(produce=keyed(mine)))
        await call.write(Request(correlation_id=1))
        assert (await call.read()).correlation_id == 1, "the first one is looking"
        node.cluster.image = known
        await call.write(Request(correlation_id=2, produce=keyed(mine, other)))
        await call.write(Request(correlation_id=3, produce=keyed(mine)))
        answers = {answer.correlation_id: answer.response for answer in [await call.read() for _ in range(3)]}
        assert answers[2].results[0].receipt.base_offset == 1
        assert answers[3].receipt.base_offset == 2


async def test_produce_stream_resumes_pipelining_once_the_topic_is_known() -> None:
    async with running(1, leaders={1: 1, 4: 1}) as (node,):
        known = node.cluster.image
        original = node.host.append
        node.cluster.image = replace(known, topics={})
        entered = asyncio.Semaphore(0)
        first = asyncio.Event()
        others = asyncio.Event()

        async def slow(*args: object) -> object:
            entered.release()
            await (others if node.host.produced else first).wait()
            return await original(*args)  # type: ignore[arg-type]

        node.host.append = slow  # type: ignore[method-assign, assignment]
        call = opened(node)
        await call.write(requests(produce(b"0"))[0])
        await open_streams(node, 1)
        node.cluster.image = known
        await entered.acquire()
        for number in range(1, 4):
            await call.write(Request(correlation_id=number, produce=produce(b"%d" % number)))
        first.set()
        for _ in range(3):
            await entered.acquire()
        others.set()
        assert [(await call.read()).response.receipt.base_offset for _ in range(4)] == [0, 1, 2, 3]


@pytest.mark.parametrize(
    "error",
    [
        NotEnoughReplicas("1 of 2", metadata={"in_sync": "1"}, retry_after_ms=70),
        NotLeader("node 2 leads", metadata={"leader_node": "2", "leader_epoch": "8"}),
        Unavailable("later", outcome=Outcome.UNKNOWN),
    ],
)
async def test_produce_stream_returns_the_leaders_error_unchanged(node: Node, error: RaftmqError) -> None:
    node.host.errors = [error]
    found = await results(node, requests(produce(), produce()))
    decoded = error_in(found[100])
    assert type(decoded) is type(error)
    assert (decoded.message, decoded.outcome, decoded.metadata, decoded.retry_after_ms) == (
        error.message, error.outcome, error.metadata, error.retry_after_ms,
    )  # fmt: skip
    assert found[101].response.receipt.base_offset == 0


async def test_produce_stream_survives_an_internal_error_and_reveals_only_its_id(node: Node) -> None:
    node.host.errors = [KeyError("inside")]
    with capture_logs() as logs:
        found = await results(node, requests(produce(), produce()))
    error = error_in(found[100])
    [logged] = logs
    assert (error.reason, error.outcome) == ("INTERNAL", Outcome.UNKNOWN)
    assert logged["error_id"] in error.message
    assert "inside" not in error.message
    assert found[101].response.receipt.count == 1


async def test_produce_stream_forwards_each_batch_to_its_leader(pair: tuple[Node, Node]) -> None:
    first, second = pair
    found = await results(first, requests(*(produce(partition=n % 2) for n in range(6))))
    assert [found[100 + n].response.header.node_id for n in range(6)] == [1, 2] * 3
    assert len(first.hops) == len(second.host.produced) == len(first.host.produced) == 3


async def test_idempotent_batches_reordered_by_forwarding_are_retried(
    pair: tuple[Node, Node],
) -> None:
    """Each forwarded batch travels in its own call. Here they all arrive out of order."""
    first, second = pair
    original = second.host.append
    arrived = 0
    count = 5
    all_there = asyncio.Event()

    async def produce_in_order(group: GroupId, request: AppendRequest, timeout_ms: int) -> object:
        nonlocal arrived
        batch = cast(CheckedBatch, request.records)
        arrived += 1
        if arrived == count:
            all_there.set()
        if batch.first_sequence == 0:
            await all_there.wait()
        if batch.first_sequence != len(second.host.produced):
            raise OutOfOrderSequence("one in between is missing") if second.host.produced else UnknownProducer("who?")
        return await original(group, request, timeout_ms)

    second.host.append = produce_in_order  # type: ignore[method-assign, assignment]
    numbered = [
        broker_pb2.ProduceRequest(
            topic="orders", partition=1,
            batch=make_batch([types_pb2.Record(value=b"%d" % n)], producer_id=7, first_sequence=n),
        )
        for n in (*range(count), count + 1)
    ]  # fmt: skip
    found = await results(first, requests(*numbered))
    assert [found[100 + n].response.receipt.base_offset for n in range(count)] == list(range(count))
    assert type(error_in(found[100 + count])) is OutOfOrderSequence, "one is missing, wherever that may be"


async def test_no_forward_batch_on_a_produce_stream_fails_with_the_leader_id(pair: tuple[Node, Node]) -> None:
    asked = produce(partition=1)
    asked.no_forward = True
    error = error_in((await results(pair[0], requests(asked)))[100])
    assert (type(error), error.metadata["leader_node"]) == (NotLeader, "2")
    assert pair[0].hops == []


async def test_produce_stream_does_not_wait_for_a_missing_leader() -> None:
    async with running(1, leaders={0: 1, 1: 1}) as [node]:
        found = await results(node, requests(produce(partition=2), produce()))
        assert type(error_in(found[100])) is NoLeader
        assert found[101].response.receipt.count == 1


async def test_produce_stream_returns_results_in_completion_order(node: Node) -> None:
    original = node.host.append
    held = asyncio.Event()

    async def slow(group: GroupId, *rest: object) -> object:
        if group == 1:
            await held.wait()
        return await original(group, *rest)  # type: ignore[arg-type]

    node.host.append = slow  # type: ignore[method-assign, assignment]
    call = node.broker.ProduceStream(iter(requests(produce(partition=0), produce(partition=2))))
    first = await anext(aiter(call))
    assert first.correlation_id == 101
    held.set()
    assert (await anext(aiter(call))).correlation_id == 100


@pytest.mark.parametrize(
    ("count", "size", "most"),
    [
        (500, 10, IN_FLIGHT_MAX),
        (60, 1024 * 1024 - 1000, IN_FLIGHT_BYTES_MAX // (1024 * 1024 - 1000)),
    ],
)
async def test_produce_stream_limits_batches_and_bytes_in_flight(
    node: Node, count: int, size: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next request is not read before there is room, however much the client has sent."""
    original = node.host.append
    held = asyncio.Event()
    full = asyncio.Event()
    in_flight = 0
    peak = 0

    async def slow(*args: object) -> object:
        nonlocal in_flight, peak
        in_flight += 1
        peak = max(peak, in_flight)
        if in_flight == most:
            full.set()
        await held.wait()
        in_flight -= 1
        return await original(*args)  # type: ignore[arg-type]

    node.host.append = slow  # type: ignore[method-assign, assignment]

    async def release() -> None:
        await full.wait()
        # Other calls get through meanwhile: the bound is each stream's own, and the loop is not starved.
        await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
        assert in_flight == most
        held.set()

    found, _ = await asyncio.gather(results(node, requests(*(produce(bytes(size)) for _ in range(count)))), release())
    assert len(found) == count
    assert peak == most


async def test_unparsable_message_ends_a_produce_stream_after_earlier_results(node: Node) -> None:
    call: Any = node.channel.stream_stream(METHOD, request_serializer=None, response_deserializer=None)
    stream = call(iter([requests(produce())[0].SerializeToString(), b"\xff", b""]))
    first = await stream.read()
    assert Response.FromString(first).response.receipt.count == 1
    error = await rejection(stream.read())
    assert (type(error), error.outcome) == (InvalidArgument, Outcome.NOT_APPLIED)
    await results(node, requests(produce()))
    assert node.server.counts.snapshot() == {(METHOD, "INVALID_ARGUMENT"): 1, (METHOD, "OK"): 1}


async def test_shutdown_answers_produce_stream_requests_in_flight_then_raises_shutting_down(node: Node) -> None:
    original = node.host.append
    entered = asyncio.Event()
    leave = asyncio.Event()

    async def slow(*args: object) -> object:
        entered.set()
        await leave.wait()
        return await original(*args)  # type: ignore[arg-type]

    node.host.append = slow  # type: ignore[method-assign, assignment]
    call = opened(node)
    await call.write(requests(produce())[0])
    await entered.wait()
    stopping = asyncio.create_task(node.server.stop(30))
    await asyncio.sleep(0)
    leave.set()
    answer = await call.read()
    assert isinstance(answer, Response)
    assert answer.response.receipt.count == 1
    error = await rejection(call.read())
    assert (type(error), error.retriable) == (ShuttingDown, True)
    await stopping


def plain(value: bytes = b"v") -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(topic="orders", partition=0, records=[types_pb2.Record(value=value)])


def settled(offset: int) -> Ack:
    return Ack(Offset(offset), 1, Term(3), LogIndex(9), 0, (NodeId(1), NodeId(2)), False, 0, 0, 0)


async def wait_until_appends_started(node: Node, count: int) -> None:
    """Wait until the node has started `count` appends."""
    while len(node.host.begun) < count:
        await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())


@pytest.mark.parametrize("joins", [False, True])
async def test_produce_stream_appends_without_a_task_per_request_and_batches_responses_if_asked_to(
    node: Node, joins: bool
) -> None:
    node.host.begins = True
    call = opened(node)
    for n in range(4):
        await call.write(Request(correlation_id=n, produce=plain(b"%d" % n), join_results=joins))
    await wait_until_appends_started(node, 4)
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "produce-stream-batch"]
    for offset, (_, done) in enumerate(node.host.begun):  # all in one pass of the loop
        done(NotEnoughReplicas("one only") if offset == 2 else settled(offset))
    messages = [await call.read() for _ in range(1 if joins else 4)]
    found = [one for message in messages for one in (message, *message.more)]
    assert [one.correlation_id for one in found] == [0, 1, 2, 3]
    assert [one.response.receipt.base_offset for one in found if one.HasField("response")] == [0, 1, 3]
    assert type(error_in(found[2])) is NotEnoughReplicas
    await call.done_writing()
    assert await call.read() is cast(Any, aio).EOF


async def test_produce_stream_keeps_its_order_behind_a_waiting_batch_and_then_needs_no_tasks(node: Node) -> None:
    """The leader keeps the order in which the appends reach it, as `test_append_order.py` shows."""
    original = node.host.append
    held = asyncio.Event()
    begun_before = []

    async def slow(*args: object) -> object:
        begun_before.append(len(node.host.begun))
        await held.wait()
        return await original(*args)  # type: ignore[arg-type]

    node.host.append = slow  # type: ignore[method-assign, assignment]
    node.host.begins = True
    call = opened(node)
    await call.write(joined(produce(b"first"), plain(b"second"), plain(b"third")))
    while len(begun_before) + len(node.host.begun) < 3:
        await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
    held.set()
    assert begun_before == [0]
    assert [b"second" in records.payload for records, _ in node.host.begun] == [True, False]
    assert (await call.read()).correlation_id == 100
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "produce-stream-batch"]
    call.cancel()


async def test_cancelled_produce_stream_leaves_no_tasks(node: Node) -> None:
    node.host.stuck = True
    entered = asyncio.Event()
    node.host.on_leader_asked = lambda group: entered.set()
    call = opened(node)
    await call.write(requests(produce())[0])
    await entered.wait()
    call.cancel()
    await open_streams(node, 0)
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("produce-stream")]
    assert (METHOD, "OK") not in node.server.counts.snapshot()


def test_error_embedded_in_a_stream_response_decodes_to_the_same_exception_as_its_grpc_status() -> None:
    for error in [
        UnknownPartition("no", field="partition"),
        NotEnoughReplicas("é" * 400, retry_after_ms=1500, metadata={"in_sync": "1"}),
        Unavailable("?", outcome=Outcome.APPLIED),
    ]:
        wire = grpc_status.encode(error)
        by_status = grpc_status.decode(wire.code, wire.message, wire.trailers)
        by_message = grpc_status.from_message(
            types_pb2.Error.FromString(grpc_status.to_message(error).SerializeToString())
        )
        assert vars(by_message) == vars(by_status)
        assert type(by_message) is type(by_status) is type(error)


def test_unknown_error_reason_falls_back_to_the_class_of_its_status_code() -> None:
    later = types_pb2.Error(code=14, reason="TOO_MUCH_RAIN", message="wet")
    decoded = grpc_status.from_message(later)
    assert (type(decoded), decoded.outcome, decoded.metadata) == (
        Unavailable,
        Outcome.UNKNOWN,
        {"reason": "TOO_MUCH_RAIN"},
    )
    assert type(grpc_status.from_message(types_pb2.Error(code=9999, reason="X"))) is RaftmqError


def joined(*produces: broker_pb2.ProduceRequest) -> Request:
    first, *others = requests(*produces)
    for other in others:
        first.more.add(correlation_id=other.correlation_id, produce=other.produce)
    return first


async def test_joined_produce_requests_are_appended_in_order_and_fail_separately(node: Node) -> None:
    found = await results(node, [joined(produce(partition=99), *(produce() for _ in range(IN_FLIGHT_MAX - 1)))])
    assert next(iter(found.values())).accepts_more
    assert type(error_in(found.pop(100))) is UnknownPartition
    assert [found[number].response.receipt.base_offset for number in sorted(found)] == [*range(IN_FLIGHT_MAX - 1)]


@pytest.mark.parametrize(("count", "size"), [(IN_FLIGHT_MAX + 1, 1), (2, JOINED_BYTES_MAX // 2)])
async def test_joined_produce_message_beyond_its_limits_ends_the_stream_and_stores_nothing(
    node: Node, count: int, size: int
) -> None:
    error = await rejection(results(node, [joined(*(produce(bytes(size)) for _ in range(count)))]))
    assert (type(error), error.field) == (MessageTooLarge, "more")
    assert (await node.broker.Produce(produce())).receipt.base_offset == 0
