"""The controller makes decisions one at a time, each on an image that includes all earlier decisions, whatever their
outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

import pytest

from raftmq.core.metadata import nodes, topics
from raftmq.core.metadata.events import Event, TopicDeleted
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import (
    AlreadyExists,
    DeadlineExceeded,
    LeadershipLost,
    NoLeader,
    NotLeader,
    Outcome,
    RaftmqError,
    UnknownTopic,
)
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.producer_id_ranges import id_offset
from raftmq.node.controller.producer_ids import ALLOCATE_PRODUCER_IDS
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.decisions_in_order import allocating

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running() as nodes:
        yield nodes


def first_ids(decided: list[Sequence[Event]]) -> list[int]:
    return [events[0].first for events in decided]  # type: ignore[union-attr]


def test_concurrent_controller_changes_are_serialized_and_allocate_distinct_producer_ids(cluster: Nodes) -> None:
    leader = cluster.leader()

    async def many() -> list[Sequence[Event]]:
        return await asyncio.gather(*(cluster.at(leader).decide(allocating, 10_000) for _ in range(20)))

    given = first_ids(cluster.do(leader, many()))
    assert given == sorted(set(given))
    assert cluster.image(leader).next_producer_id == given[-1] + nodes.PRODUCER_ID_BLOCK


def test_invalid_metadata_event_fails_its_caller_without_halting_replicas(cluster: Nodes) -> None:
    leader = cluster.leader()
    with pytest.raises(PoisonEntry):
        cluster.do(leader, cluster.at(leader).decide(lambda _: [TopicDeleted(99)], 10_000))
    cluster.create_topic("orders")


def test_only_one_of_concurrent_creations_of_a_topic_succeeds(cluster: Nodes) -> None:
    leader = cluster.leader()
    spec = topics.CreateTopic("orders", partitions=2)

    async def race() -> list[object]:
        each = (cluster.at(leader).create_topic(spec, 10_000) for _ in range(5))
        return await asyncio.gather(*each, return_exceptions=True)

    answers = cluster.do(leader, race())
    assert [type(answer) for answer in answers].count(AlreadyExists) == 4
    assert cluster.image(leader).next_topic_id == 2


def test_controller_does_not_reuse_producer_ids_of_a_timed_out_proposal_that_commits_later(cluster: Nodes) -> None:
    """It was appended and may commit later, so a decision on an image without it would allocate ids twice."""
    leader = cluster.leader()
    cluster.pass_time(3)  # every node has ids in stock
    before = cluster.image(leader).next_producer_id
    for other in cluster.others(leader):
        cluster.nodes[other].speed.hung = True
    with pytest.raises(DeadlineExceeded) as first:
        cluster.do(leader, cluster.at(leader).decide(allocating, 200))
    assert first.value.outcome is Outcome.UNKNOWN
    with pytest.raises(DeadlineExceeded) as second:
        cluster.do(leader, cluster.at(leader).decide(allocating, 200))
    assert second.value.outcome is Outcome.NOT_APPLIED, "it was never proposed"
    assert cluster.image(leader).next_producer_id == before
    for other in cluster.others(leader):
        cluster.nodes[other].speed.hung = False
    (third,) = first_ids([cluster.do(leader, cluster.at(leader).decide(allocating, 10_000))])
    assert third == before + nodes.PRODUCER_ID_BLOCK
    assert cluster.image(leader).next_producer_id == before + 2 * nodes.PRODUCER_ID_BLOCK


@pytest.mark.quick
def test_metadata_change_still_commits_if_its_caller_is_cancelled_and_does_not_block_the_next(cluster: Nodes) -> None:
    leader = cluster.leader()

    async def go_away() -> None:
        task = asyncio.ensure_future(cluster.at(leader).decide(allocating, 10_000))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    before = cluster.image(leader).next_producer_id
    cluster.do(leader, go_away())
    (given,) = first_ids([cluster.do(leader, cluster.at(leader).decide(allocating, 10_000))])
    assert given == before + nodes.PRODUCER_ID_BLOCK, "what was proposed is decided, whoever waits for it"


def test_uncommitted_metadata_change_of_an_isolated_controller_is_discarded(cluster: Nodes) -> None:
    old = cluster.leader()
    before = cluster.image(old).next_producer_id
    cluster.cut_off(old)
    with pytest.raises(LeadershipLost) as lost:
        cluster.do(old, cluster.at(old).decide(allocating, 20_000))
    assert lost.value.outcome is Outcome.UNKNOWN
    with pytest.raises(NotLeader):
        cluster.do(old, cluster.at(old).decide(allocating, 1_000))
    cluster.until(lambda: any(cluster.group(number).can_serve() for number in cluster.others(old)))
    new = next(number for number in cluster.others(old) if cluster.group(number).can_serve())
    (given,) = first_ids([cluster.do(new, cluster.at(new).decide(allocating, 10_000))])
    assert given == before, "the isolated leader's decision was never made"
    cluster.network.heal_all()
    cluster.until(lambda: len({cluster.image(number).digest() for number in (1, 2, 3)}) == 1)
    assert cluster.image(old).next_producer_id == before + nodes.PRODUCER_ID_BLOCK


def test_queued_metadata_change_fails_with_not_leader_when_the_controller_loses_leadership(cluster: Nodes) -> None:
    """The second caller waits for the first one's entry, and learns immediately that this node no longer leads."""
    old = cluster.leader()
    cluster.cut_off(old)

    async def both() -> list[object]:
        each = (cluster.at(old).decide(allocating, 20_000) for _ in range(2))
        return await asyncio.gather(*each, return_exceptions=True)

    first, second = cluster.do(old, both(), seconds=5)
    assert isinstance(first, LeadershipLost)
    assert isinstance(second, NotLeader)
    assert second.outcome is Outcome.NOT_APPLIED


def test_rejected_metadata_change_appends_no_raft_entry_and_does_not_block_the_next(cluster: Nodes) -> None:
    leader = cluster.leader()
    last = cluster.group(leader).node.last_index
    with pytest.raises(UnknownTopic):
        cluster.do(leader, cluster.at(leader).delete_topic("nothing", 5_000))
    assert cluster.group(leader).node.last_index == last
    assert cluster.create_topic("orders").topic_id == 1


def test_create_topic_returns_once_its_partitions_have_leaders(cluster: Nodes) -> None:
    topic = cluster.create_topic("orders", partitions=3)
    leader = cluster.leader()
    assert all(cluster.node_core(leader).replicas.in_sync(partition.group) for partition in topic.partitions)
    led = {cluster.leader(partition.group) for partition in topic.partitions}
    assert led == {1, 2, 3}, "each first replica leads at once"


def test_create_topic_with_validate_only_creates_nothing(cluster: Nodes) -> None:
    leader = cluster.leader()
    spec = topics.CreateTopic("orders", partitions=2)
    would_be = cluster.do(leader, cluster.at(leader).create_topic(spec, 5_000, validate_only=True))
    assert len(would_be.partitions) == 2
    assert not cluster.image(leader).topics


# -- producer ids ----------------------------------------------------------------------------------------------------


def test_producer_ids_are_unique_over_nodes_and_restarts(cluster: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "PRODUCER_ID_BLOCK", 5)
    given: list[int] = []

    async def some(number: int) -> list[int]:
        return await asyncio.gather(*(cluster.at(number).producer_ids.allocate(1, 10_000) for _ in range(12)))

    for _ in range(3):
        for number in (1, 2, 3):
            given += cluster.do(number, some(number))
            cluster.restart(number)
            cluster.settle()
    assert len(set(given)) == len(given) == 108
    assert min(given) > 0


def test_producer_id_ranges_are_contiguous_and_disjoint(cluster: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "PRODUCER_ID_BLOCK", 5)
    given: list[int] = []
    for number, count in ((1, 1), (1, 5), (2, 3), (1, 4), (2, 3), (1, 1), (2, 2), (1, 5)):
        first = cluster.do(number, cluster.at(number).producer_ids.allocate(count, 10_000))
        given += range(first, first + count)
    assert len(set(given)) == len(given) == 24
    last = max(given) - id_offset(cluster.at(1).cluster_id)
    assert last <= 30, "what a block had left was given before the next one was asked for, where it was enough"


def test_producer_id_allocation_waits_for_a_controller_election(cluster: Nodes) -> None:
    old = cluster.leader()
    other = cluster.others(old)[0]
    cluster.stop(old)
    assert cluster.do(other, cluster.at(other).producer_ids.allocate(1, 20_000)) > 0


def test_producer_id_allocation_times_out_without_a_controller(cluster: Nodes) -> None:
    for number in (2, 3):
        cluster.stop(number)
    cluster.pass_time(3)
    began = cluster.agenda.now
    with pytest.raises(NoLeader):
        cluster.do(1, cluster.at(1).producer_ids.allocate(1, 2_000))
    assert cluster.agenda.now - began < 3_000_000


def test_unregistered_node_gets_a_retriable_error_for_producer_ids(cluster: Nodes) -> None:
    leader = cluster.leader()
    request = storage_pb2.ProducerIdsAllocated(node=9).SerializeToString()
    with pytest.raises(RaftmqError) as refused:
        cluster.do(leader, cluster.at(leader).peer_methods.call(ALLOCATE_PRODUCER_IDS.name, request, 1_000))
    assert refused.value.retriable
