"""ListOffsets asks every leader and merges the responses."""

from __future__ import annotations

import pytest

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.records.batch import make_batch
from raftmq.errors import NoLeader, NotLeader, Outcome, PreconditionFailed, Unavailable
from raftmq.v1 import broker_pb2, types_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import LEADER_WAIT_S, Node, rejection
from tests.node.broker.fakes import TERM

pytestmark = pytest.mark.extended

Pair = tuple[Node, Node]


def list_offsets_request(*partitions: int) -> broker_pb2.ListOffsetsRequest:
    return broker_pb2.ListOffsetsRequest(topic="orders", partitions=partitions)


def high_watermarks(answer: broker_pb2.ListOffsetsResponse) -> list[tuple[int, int, int]]:
    return [(partition.partition, partition.high_watermark, partition.leader_epoch) for partition in answer.partitions]


async def fill(node: Node, partition: int, count: int) -> None:
    batch = make_batch([types_pb2.Record(value=b"v")] * count)
    await node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", partition=partition, batch=batch))


async def test_list_offsets_merges_the_responses_of_several_leaders(pair: Pair) -> None:
    first, second = pair
    for partition, count in ((0, 4), (1, 5), (2, 6)):
        await fill(first, partition, count)
    first.hops.clear()
    for node in pair:
        assert high_watermarks(await node.broker.ListOffsets(list_offsets_request())) == [
            (0, 4, TERM),
            (1, 5, TERM),
            (2, 6, TERM),
        ]
    assert [broker_pb2.ListOffsetsRequest.FromString(body) for _, _, body in first.hops] == [list_offsets_request(1)]
    assert [broker_pb2.ListOffsetsRequest.FromString(body) for _, _, body in second.hops] == [
        list_offsets_request(0, 2)
    ]


async def test_list_offsets_returns_each_requested_partition_once(pair: Pair) -> None:
    assert high_watermarks(await pair[0].broker.ListOffsets(list_offsets_request(2, 2, 0))) == [
        (0, 0, TERM),
        (2, 0, TERM),
    ]


async def test_forwarded_list_offsets_is_not_forwarded_again(pair: Pair) -> None:
    second = pair[1]
    request = list_offsets_request(0, 1).SerializeToString()
    with pytest.raises(NotLeader) as caught:
        await second.calls.serve("/raftmq.v1.Broker/ListOffsets", request, None, ANONYMOUS, forwarded=True)
    assert caught.value.metadata["leader_node"] == "1"
    assert second.hops == []


async def test_list_offsets_retries_only_the_leader_that_failed(pair: Pair) -> None:
    first, second = pair
    second.host.errors = [Unavailable("cut off", outcome=Outcome.UNKNOWN), NoLeader("elected a moment ago")]
    assert [number for number, _, _ in high_watermarks(await first.broker.ListOffsets(list_offsets_request()))] == [
        0,
        1,
        2,
    ]
    assert len(first.hops) == 3


async def test_list_offsets_fails_after_waiting_for_a_missing_leader(pair: Pair, clock: LoopClock) -> None:
    first = pair[0]
    del first.host.leaders[GroupId(3)]
    first.host.on_leader_asked = clock.at_call(6, LEADER_WAIT_S)
    error = await rejection(first.broker.ListOffsets(list_offsets_request()))
    assert (type(error), error.outcome) == (NoLeader, Outcome.NOT_APPLIED)


async def test_list_offsets_stops_waiting_on_a_permanent_error(pair: Pair) -> None:
    first, second = pair
    del first.host.leaders[GroupId(3)]
    second.host.errors = [PreconditionFailed("never")]
    error = await rejection(first.broker.ListOffsets(list_offsets_request()))
    assert type(error) is PreconditionFailed
    assert len(first.hops) == 1


async def test_list_offsets_retries_after_a_local_not_leader_error(pair: Pair) -> None:
    first = pair[0]
    first.host.errors = [NotLeader("just deposed")]
    assert len(high_watermarks(await first.broker.ListOffsets(list_offsets_request(0)))) == 1
    assert first.host.leaders[GroupId(1)] == NodeId(1)


def at(seconds: int, nanos: int = 0) -> broker_pb2.ListOffsetsRequest:
    request = list_offsets_request()
    request.appended_at.seconds = seconds
    request.appended_at.nanos = nanos
    return request


async def test_list_offsets_by_timestamp_combines_the_results_of_all_partition_leaders(pair: Pair) -> None:
    """The fakes append every record at 1,700,000,000,000 ms."""
    first, second = pair
    for partition in (0, 1):
        await fill(first, partition, 4)
    for request, found in [
        (at(0), [0, 0, 0]),
        (at(-62_135_596_800), [0, 0, 0]),
        (at(1_700_000_000), [0, 0, 0]),
        (at(1_699_999_999, 999_999_999), [0, 0, 0]),
        (at(1_700_000_000, 1), [4, 4, 0]),
        (at(253_402_300_799, 999_999_999), [4, 4, 0]),
    ]:
        for node in (first, second):
            answer = await node.broker.ListOffsets(request)
            assert [partition.offset_appended_at for partition in answer.partitions] == found
    unasked = await first.broker.ListOffsets(list_offsets_request())
    assert not any(partition.HasField("offset_appended_at") for partition in unasked.partitions)
