"""InitProducer allocates producer ids. DescribeProducers pages through the producer state of the partition leaders."""

from __future__ import annotations

from typing import cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import GroupId, LogIndex, Offset, ProducerId, Term, WallMs
from raftmq.core.partition.producer_state import EXPIRY_MS, LogPosition, advance
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import CheckedBatch, check_batch, make_batch
from raftmq.errors import NoLeader
from raftmq.node.broker.broker_service import _ProducerPage
from raftmq.node.replica.replica import Replica
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import Node, rejection
from tests.node.broker.fakes import TERM, FakeGroup, FakeMachine

pytestmark = pytest.mark.extended

Pair = tuple[Node, Node]


def batch_of(producer: int, epoch: int, first_sequence: int, count: int) -> CheckedBatch:
    made = make_batch(
        [types_pb2.Record(value=b"v")] * count,
        producer_id=ProducerId(producer),
        producer_epoch=epoch,
        first_sequence=first_sequence,
    )
    return check_batch(made, max_batch_bytes=1 << 20)


def machine_of(*producers: int) -> PartitionMachine:
    """Return a partition with two batches from each of `producers`. The first producer is the least recently used."""
    machine = PartitionMachine()
    machine.log_tick = 1_000
    for number, producer in enumerate(producers):
        state = None
        for first, count in ((0, 3), (3, 2)):
            placement = LogPosition(
                Offset(10 * number + first), LogIndex(number + 1), Term(7), WallMs(1_700_000_000_000), 900
            )
            state = advance(state, batch_of(producer, 4, first, count), placement)
        assert state is not None
        machine.producers.put(ProducerId(producer), state)
    return machine


def hold(node: Node, group: int, machine: PartitionMachine) -> None:
    node.host.replicas.held[GroupId(group)] = cast(Replica, FakeGroup(cast(FakeMachine, machine)))


def set_producers(pair: Pair, *knows: tuple[int, ...]) -> None:
    """Set the producers of each partition of "orders". Node 2 leads the second partition."""
    for number, producers in enumerate(knows):
        hold(pair[number % 2], number + 1, machine_of(*producers))


def describe_request(**wish: object) -> broker_pb2.DescribeProducersRequest:
    return broker_pb2.DescribeProducersRequest(topic="orders", **wish)  # type: ignore[arg-type]


def ids(answer: broker_pb2.DescribeProducersResponse) -> list[tuple[int, list[int]]]:
    return [
        (partition.partition, [info.producer_id for info in partition.producers]) for partition in answer.partitions
    ]


async def test_describe_producers_reports_epoch_sequences_and_expiry(pair: Pair) -> None:
    set_producers(pair, (5,), (), ())
    answer = await pair[0].broker.DescribeProducers(describe_request(partitions=[0]))
    [partition] = answer.partitions
    assert (partition.partition, partition.leader_epoch) == (0, TERM)
    [info] = partition.producers
    assert (info.producer_id, info.producer_epoch, info.first_sequence, info.last_sequence) == (5, 4, 0, 4)
    assert info.last_offset == 4
    assert info.last_appended.ToMilliseconds() == 1_700_000_000_000
    assert info.expires_in.ToMilliseconds() == EXPIRY_MS - 100
    assert not answer.HasField("next")


async def test_describe_producers_merges_all_leaders_in_order_on_any_node(pair: Pair) -> None:
    set_producers(pair, (9, 2), (7,), ())
    for node in pair:
        assert ids(await node.broker.DescribeProducers(describe_request())) == [(0, [2, 9]), (1, [7]), (2, [])]
        assert ids(await node.broker.DescribeProducers(describe_request(producer_id=7))) == [(0, []), (1, [7]), (2, [])]


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 6, 7])
@pytest.mark.parametrize("asked_first", [0, 1])
async def test_describe_producers_pages_list_each_producer_once(pair: Pair, size: int, asked_first: int) -> None:
    set_producers(pair, (4, 2, 3), (8, 2), (2,))
    found: list[tuple[int, int]] = []
    request = describe_request(page_size=size)
    pages = 0
    while True:
        answer = await pair[asked_first].broker.DescribeProducers(request)
        listed = [(number, one) for number, ones in ids(answer) for one in ones]
        assert len(listed) <= size
        found = found + listed
        pages = pages + 1
        if not answer.HasField("next"):
            break
        assert (answer.next.partition, answer.next.producer_id) == found[-1], "a page ends with a producer"
        request.after.CopyFrom(answer.next)
    assert found == [(0, 2), (0, 3), (0, 4), (1, 2), (1, 8), (2, 2)]
    assert pages == -(-6 // size)


@settings(max_examples=200)
@given(
    st.lists(st.sets(st.integers(1, 9), max_size=5), max_size=4),
    st.lists(st.booleans(), min_size=4, max_size=4),
    st.integers(1, 6),
)
def test_describe_producers_page_merged_from_several_leaders_equals_that_of_one_leader(
    known: list[set[int]], elsewhere: list[bool], size: int
) -> None:
    """However the leaders are placed, cutting each leader's page at the same size loses nothing from the
    merged page."""
    page = _ProducerPage(size, ProducerId(0), 0, 0)
    partitions = [
        broker_pb2.PartitionProducers(
            partition=number, producers=[broker_pb2.ProducerInfo(producer_id=one) for one in sorted(ones)]
        )
        for number, ones in enumerate(known)
    ]
    far = [one for one in partitions if elsewhere[one.partition]]
    cut, end = page.split_at_limit(far, False)
    behind = [] if end is None else [one.partition for one in far if one.partition > end.partition]
    merged = sorted(
        [
            *(one for one in partitions if not elsewhere[one.partition]),
            *cut,
            *(broker_pb2.PartitionProducers(partition=number) for number in behind),
        ],
        key=lambda one: one.partition,
    )
    whole, whole_end = page.split_at_limit(partitions, False)
    parts, parts_end = page.split_at_limit(merged, end is not None)
    assert parts_end == whole_end
    assert [list(part.producers) for part in parts if part.producers] == [
        list(one.producers) for one in whole if one.producers
    ]


async def test_describe_producers_retries_after_a_no_leader_error_and_rejects_an_invalid_page_cursor(
    pair: Pair,
) -> None:
    set_producers(pair, (1,), (2,), (3,))
    pair[1].host.errors = [NoLeader("elected a moment ago")]
    assert [number for number, _ in ids(await pair[0].broker.DescribeProducers(describe_request()))] == [0, 1, 2]
    error = await rejection(
        pair[0].broker.DescribeProducers(describe_request(after=broker_pb2.ProducerPosition(partition=3)))
    )
    assert (error.reason, error.field) == ("UNKNOWN_PARTITION", "after.partition")


async def test_init_producer_allocates_several_ids_in_one_call(node: Node) -> None:
    answer = await node.broker.InitProducer(broker_pb2.InitProducerRequest(count=1000))
    assert (answer.producer_id, answer.producer_epoch, answer.count) == (1001, 0, 1000)
    one = await node.broker.InitProducer(broker_pb2.InitProducerRequest())
    assert (one.producer_id, one.count) == (2001, 1)
