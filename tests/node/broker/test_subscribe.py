"""Subscribe pushes batches in order and without gaps, within the client's credit, through any node."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, cast

import pytest
from grpc.aio import EOF  # type: ignore[attr-defined]

from raftmq.common import rpc_methods
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.records.batch import decode_records, make_batch
from raftmq.errors import (
    InvalidArgument,
    NoLeader,
    NotLeader,
    OffsetOutOfRange,
    RaftmqError,
    ShuttingDown,
    UnknownPartition,
    UnknownTopic,
)
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import Node, open_streams, rejection
from tests.node.broker.fakes import FakeHost, image_of, topic_record

pytestmark = pytest.mark.extended

METHOD = "/raftmq.v1.Broker/Subscribe"
Request = broker_pb2.SubscribeRequest
PLENTY = 2**40


@pytest.fixture(autouse=True)
def long_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    original = FakeHost.__init__

    def wait_for_leader(host: FakeHost, me: int, leaders: dict[int, int]) -> None:
        original(host, me, leaders)
        host.polls = True

    monkeypatch.setattr(FakeHost, "__init__", wait_for_leader)


def opened(node: Node) -> Any:
    """Open a stream for reading and writing. The stubs require an iterator of requests, but gRPC does not."""
    return cast(Any, node.broker.Subscribe)()


def subscription(partition: int = 0, offset: int = 0, *, no_forward: bool = False) -> broker_pb2.Subscription:
    return broker_pb2.Subscription(topic="orders", partition=partition, offset=offset, no_forward=no_forward)


async def subscribed(node: Node, wanted: broker_pb2.Subscription, **credit: int) -> Any:
    call = opened(node)
    await call.write(Request(subscription=wanted, **credit))
    return call


async def fill(node: Node, batches: int, *, size: int = 3, partition: int = 0, padding: int = 0) -> None:
    """Produce the given number of batches, each with the given number of records."""
    for number in range(batches):
        records = [types_pb2.Record(value=b"%d.%d" % (number, place) + bytes(padding)) for place in range(size)]
        request = broker_pb2.ProduceRequest(topic="orders", partition=partition, batch=make_batch(records))
        await node.broker.Produce(request)


async def take(call: Any, batches: int) -> list[types_pb2.StoredBatch]:
    """Read the next batches, which must be consecutive."""
    taken: list[types_pb2.StoredBatch] = []
    while len(taken) < batches:
        answer = await call.read()
        assert isinstance(answer, broker_pb2.SubscribeResponse)
        assert answer.next_offset == answer.batches[-1].base_offset + answer.batches[-1].header.count
        taken += answer.batches
    assert len(taken) == batches
    return taken


def offsets(batches: Sequence[types_pb2.StoredBatch]) -> list[int]:
    return [batch.base_offset for batch in batches]


async def assert_waits_for_credit(node: Node, call: Any, asked: int) -> None:
    """Assert that the server has stopped reading its log and is waiting for credit."""
    for _ in range(3):
        await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
    assert len(node.host.asked) == asked
    assert not call.done()


def test_subscribe_response_has_the_fields_of_a_fetch_response() -> None:
    """The bytes of a fetch response are sent as a subscribe response."""
    fields = [
        [(field.number, field.name, field.type, field.is_repeated) for field in message.DESCRIPTOR.fields]
        for message in (broker_pb2.FetchResponse, broker_pb2.SubscribeResponse)
    ]
    assert fields[0] == [*fields[1], *fields[0][-2:]]  # plain records, and what was aborted, are only fetched


async def test_subscription_pushes_batches_as_they_become_visible(node: Node) -> None:
    await fill(node, 2)
    call = await subscribed(node, subscription(), records=PLENTY, bytes=PLENTY)
    first = await take(call, 2)
    assert [record.value for record in decode_records(first[0].header, first[0].records)] == [b"0.0", b"0.1", b"0.2"]
    for number in range(3):
        await fill(node, 1)
        assert offsets(await take(call, 1)) == [6 + 3 * number]
    call.cancel()


async def test_subscription_starts_at_the_batch_that_contains_the_offset(node: Node) -> None:
    await fill(node, 3)
    call = await subscribed(node, subscription(offset=4), records=PLENTY, bytes=PLENTY)
    assert offsets(await take(call, 2)) == [3, 6]
    call.cancel()


async def test_subscription_record_credit_accumulates_and_is_consumed(node: Node) -> None:
    await fill(node, 10)
    call = await subscribed(node, subscription(), records=4, bytes=PLENTY)
    assert offsets(await take(call, 2)) == [0, 3]  # 4, 1, -2
    await assert_waits_for_credit(node, call, asked=1)
    await call.write(Request(records=2))  # 0
    await call.write(Request(records=1))  # 1, -2
    assert offsets(await take(call, 1)) == [6]
    await call.write(Request(records=9))  # 7, 4, 1, -2
    assert offsets(await take(call, 3)) == [9, 12, 15]
    call.cancel()


async def test_subscription_byte_credit_accumulates_and_is_consumed(node: Node) -> None:
    await fill(node, 10, size=1, padding=100)
    size = len(make_batch([types_pb2.Record(value=b"0.0" + bytes(100))]).records)
    call = await subscribed(node, subscription(), records=PLENTY, bytes=2 * size + 1)
    assert offsets(await take(call, 3)) == [0, 1, 2]
    await call.write(Request(bytes=size - 1))  # 0
    await call.write(Request(bytes=1))
    assert offsets(await take(call, 1)) == [3]
    call.cancel()


async def test_subscription_delivers_a_batch_larger_than_its_credit(node: Node) -> None:
    await fill(node, 2, size=1000, padding=100)
    call = await subscribed(node, subscription(), records=1, bytes=1)
    [batch] = await take(call, 1)
    assert batch.header.count == 1000
    assert len(batch.records) > 100_000
    await assert_waits_for_credit(node, call, asked=1)
    await call.write(Request(records=1000, bytes=len(batch.records)))
    assert offsets(await take(call, 1)) == [1000]
    call.cancel()


async def test_subscription_reads_no_more_from_the_log_than_its_credit(node: Node) -> None:
    """A client that grants one record at a time must not cost the node a mebibyte for each."""
    await fill(node, 20, size=1, padding=100)
    call = await subscribed(node, subscription(), records=1)
    await take(call, 1)
    for credit in (1, 1, 10):
        await call.write(Request(records=credit))
        await take(call, credit)
    assert [asked.max_bytes // 100 for asked in node.host.asked] == [10, 1, 1, 13]
    call.cancel()


async def test_subscription_fails_when_its_topic_is_recreated(node: Node) -> None:
    """Continuing would skip the new topic's records below the current offset."""
    await fill(node, 2)
    call = await subscribed(node, subscription(), records=4)
    await take(call, 2)
    node.cluster.image = image_of(topic_record("orders", [1, 2, 3], topic_id=9))
    await fill(node, 1)
    await call.write(Request(records=4))
    error = await rejection(call.read())
    assert (type(error), error.field) == (UnknownTopic, "subscription.topic")


async def test_subscription_sends_nothing_without_credit(node: Node) -> None:
    await fill(node, 1)
    call = await subscribed(node, subscription())
    await assert_waits_for_credit(node, call, asked=0)
    call.cancel()


@pytest.mark.parametrize("credit", [{"records": 4}, {"bytes": 30}])
async def test_subscription_given_only_record_credit_or_only_byte_credit_delivers_up_to_that_credit(
    node: Node, credit: dict[str, Any]
) -> None:
    await fill(node, 10)
    call = await subscribed(node, subscription(), **credit)
    assert offsets(await take(call, 2)) == [0, 3]
    await assert_waits_for_credit(node, call, asked=1)
    await call.write(Request(**credit))
    assert offsets(await take(call, 1)) == [6]
    call.cancel()


async def test_subscription_credit_saturates_instead_of_overflowing(node: Node) -> None:
    await fill(node, 1)
    call = opened(node)
    most = 2**64 - 1
    await call.write(Request(subscription=subscription(), records=most, bytes=most))
    await call.write(Request(records=most, bytes=most))
    assert offsets(await take(call, 1)) == [0]
    call.cancel()


async def test_half_closed_subscription_uses_up_its_credit_and_ends(node: Node) -> None:
    await fill(node, 5)
    call = await subscribed(node, subscription(), records=6, bytes=PLENTY)
    await call.done_writing()
    assert offsets(await take(call, 2)) == [0, 3]
    assert await call.read() is EOF
    assert node.server.counts.snapshot()[METHOD, "OK"] == 1


async def test_empty_subscribe_stream_ends_without_an_error(node: Node) -> None:
    call = opened(node)
    await call.done_writing()
    assert await call.read() is EOF


REFUSED = [
    (Request(), InvalidArgument, "subscription"),
    (Request(records=1, bytes=1), InvalidArgument, "subscription"),
    (broker_pb2.Subscription(), InvalidArgument, "subscription.topic"),
    (broker_pb2.Subscription(topic="nope", partition=0, offset=0), UnknownTopic, "subscription.topic"),
    (broker_pb2.Subscription(topic="orders", offset=0), InvalidArgument, "subscription.partition"),
    (broker_pb2.Subscription(topic="orders", partition=7, offset=0), UnknownPartition, "subscription.partition"),
    (broker_pb2.Subscription(topic="orders", partition=0), InvalidArgument, "subscription.offset"),
    (broker_pb2.Subscription(topic="orders", partition=0, offset=2**63), InvalidArgument, "subscription.offset"),
    (
        broker_pb2.Subscription(topic="orders", partition=0, offset=0, isolation=7),  # type: ignore[arg-type]
        InvalidArgument,
        "subscription.isolation",
    ),
]


@pytest.mark.parametrize(("wrong", "kind", "field"), REFUSED)
async def test_invalid_subscription_is_rejected_with_its_field(
    node: Node, wrong: Request | broker_pb2.Subscription, kind: type[RaftmqError], field: str
) -> None:
    request = wrong if isinstance(wrong, Request) else Request(subscription=wrong, records=1, bytes=1)
    error = await rejection(node.broker.Subscribe(iter([request])).read())
    assert (type(error), error.field) == (kind, field)
    assert node.host.asked == []


async def test_second_subscription_on_a_subscribe_stream_ends_it_with_invalid_argument(node: Node) -> None:
    call = await subscribed(node, subscription(), records=1, bytes=1)
    await call.write(Request(subscription=subscription()))
    error = await rejection(call.read())
    assert (type(error), error.field) == (InvalidArgument, "subscription")


async def test_unparsable_message_ends_the_subscribe_stream(node: Node) -> None:
    raw = node.channel.stream_stream(METHOD, request_serializer=None, response_deserializer=None)
    first = Request(subscription=subscription(), records=1, bytes=1).SerializeToString()
    error = await rejection(raw(iter([first, b"\xff"])).read())
    assert type(error) is InvalidArgument


async def test_out_of_range_offset_ends_a_subscription_with_the_log_bounds(node: Node) -> None:
    node.host.errors = [OffsetOutOfRange("gone", field="offset", metadata={"log_start_offset": "7"})]
    error = await rejection(
        node.broker.Subscribe(iter([Request(subscription=subscription(), records=1, bytes=1)])).read()
    )
    assert (type(error), error.field, error.metadata) == (
        OffsetOutOfRange, "subscription.offset", {"log_start_offset": "7"},
    )  # fmt: skip


async def test_follower_serves_a_subscription_by_fetching_from_the_leader(pair: tuple[Node, Node]) -> None:
    first, second = pair
    await fill(second, 3, partition=1)
    call = await subscribed(first, subscription(partition=1), records=PLENTY, bytes=PLENTY)
    answer = await call.read()
    assert isinstance(answer, broker_pb2.SubscribeResponse)
    assert (offsets(answer.batches), answer.header.node_id) == ([0, 3, 6], 2)
    assert {hop[:2] for hop in first.hops} == {(2, rpc_methods.FETCH.path)}
    call.cancel()


async def test_subscription_continues_after_a_leader_change(pair: tuple[Node, Node]) -> None:
    first, second = pair
    await fill(first, 2)
    call = await subscribed(first, subscription(), records=PLENTY, bytes=PLENTY)
    assert offsets(await take(call, 2)) == [0, 3]
    second.host.logs[GroupId(1)] = list(first.host.logs[GroupId(1)])
    for node in pair:
        node.host.leaders[GroupId(1)] = NodeId(2)
    first.host.news.set()
    await fill(second, 1)
    assert offsets(await take(call, 1)) == [6]
    call.cancel()


async def test_no_forward_subscription_ends_with_the_new_leader_id(node: Node) -> None:
    """Leadership is lost first, and the next leader becomes known a moment later."""
    await fill(node, 1)
    call = await subscribed(node, subscription(no_forward=True), records=PLENTY, bytes=PLENTY)
    assert offsets(await take(call, 1)) == [0]
    looked = 0

    def elect(group: GroupId) -> None:
        nonlocal looked
        looked += 1
        if looked == 2:
            node.host.leaders[group] = NodeId(3)

    del node.host.leaders[GroupId(1)]
    node.host.on_leader_asked = elect
    node.host.news.set()
    error = await rejection(call.read())
    assert type(error) is NotLeader
    assert (error.metadata["leader_node"], error.metadata["leader_epoch"]) == ("3", "7")
    assert looked == 2


async def test_no_forward_subscription_fails_without_a_leader(node: Node) -> None:
    node.host.leaders.clear()
    request = Request(subscription=subscription(no_forward=True), records=1, bytes=1)
    error = await rejection(node.broker.Subscribe(iter([request])).read())
    assert type(error) is NoLeader


async def test_shutdown_ends_subscriptions_immediately(node: Node) -> None:
    await fill(node, 1)
    idle = opened(node)
    await idle.write(Request(subscription=subscription(), records=PLENTY, bytes=PLENTY))
    await take(idle, 1)
    without_credit = opened(node)
    await without_credit.write(Request(subscription=subscription()))
    silent = opened(node)
    await open_streams(node, 3)
    stopping = asyncio.create_task(node.server.stop(600))
    for call in (idle, without_credit, silent):
        assert type(await rejection(call.read())) is ShuttingDown
    await stopping


async def test_cancelled_subscription_leaves_no_tasks_or_watchers(node: Node) -> None:
    call = await subscribed(node, subscription(), records=1, bytes=1)
    await node.host.waiting.wait()
    call.cancel()
    await open_streams(node, 0)
    assert node.host.watchers == 0
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "subscribe-credit"]
    assert (METHOD, "OK") not in node.server.counts.snapshot()
