"""Followers serve only committed records, honour a minimum high watermark, and stop serving once they are isolated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import Offset
from raftmq.errors import NotLeader, NotReady, OffsetOutOfRange
from raftmq.node.partition.leader.append import Acks
from raftmq.node.partition.partition_reader import FetchResult
from tests.node.controller.nodes import formed
from tests.support.replica.host import GROUP, Partition

pytestmark = pytest.mark.extended


@pytest.fixture
def partition() -> Iterator[Partition]:
    with formed(Partition()) as cluster:
        cluster.create_topic("orders")
        # Every replica learns the in-sync set.
        cluster.until(lambda: all(cluster.host(n).is_in_sync_follower(GROUP) for n in cluster.others(cluster.lead)))
        yield cluster


def fetch(partition: Partition, number: int, offset: int, least: int = 0, max_wait_ms: int = 0) -> FetchResult:
    work = partition.host(number).fetch_replica(GROUP, Offset(offset), 1 << 20, 1, max_wait_ms, Offset(least))
    return partition.do(number, work)


def test_follower_fetch_waits_for_the_requested_high_watermark(partition: Partition) -> None:
    for count, value in enumerate((b"a", b"b", b"c"), start=1):
        partition.produce(partition.lead, value)
        for follower in partition.others(partition.lead):
            fetched = fetch(partition, follower, 0, least=count)
            assert sum(batch.count for batch in fetched.batches) == count
            assert fetched.bounds.high_watermark == count


def test_follower_fetch_hides_uncommitted_records(partition: Partition) -> None:
    lead = partition.lead
    partition.produce(lead, b"a")
    follower = partition.others(lead)[0]
    assert fetch(partition, follower, 0, least=1).bounds.high_watermark == 1
    partition.hang_followers()  # they have it, and have not made it durable
    partition.begin(lead, b"b", acks=Acks.LEADER)
    fetched = fetch(partition, follower, 1)
    assert (fetched.batches, fetched.bounds.high_watermark) == ([], 1)


def test_follower_long_poll_returns_when_a_record_commits(partition: Partition) -> None:
    lead = partition.lead
    follower = partition.others(lead)[0]
    work = partition.host(follower).fetch_replica(GROUP, Offset(0), 1 << 20, 1, 30_000, Offset(0))
    task = partition.process(follower).loop.create_task(work)
    partition.process(follower)._schedule_turn()
    partition.produce(lead, b"news")
    partition.until(task.done)
    assert [batch.count for batch in task.result().batches] == [1]


def test_follower_fetch_beyond_its_log_end_raises_not_ready(partition: Partition) -> None:
    partition.produce(partition.lead, b"a")
    with pytest.raises(NotReady):
        fetch(partition, partition.others(partition.lead)[0], 99)


def test_follower_fetch_before_the_log_start_is_out_of_range(partition: Partition) -> None:
    follower = partition.others(partition.lead)[0]
    partition.checker.mute()  # that replicas are equal: one of them is given other bounds here
    partition.group(follower, GROUP).machine.log_start_offset = Offset(5)  # type: ignore[misc]
    partition.group(follower, GROUP).machine.next_offset = Offset(9)  # type: ignore[misc]
    with pytest.raises(OffsetOutOfRange):
        fetch(partition, follower, 4)


def test_isolated_follower_serves_stale_reads_briefly_and_then_rejects_fetches(partition: Partition) -> None:
    lead = partition.lead
    stale, other = partition.others(lead)
    partition.produce(lead, b"before")
    assert fetch(partition, stale, 0, least=1).bounds.high_watermark == 1
    partition.cut_off(stale)
    partition.produce(lead, b"after", acks=Acks.QUORUM)
    behind = fetch(partition, stale, 0)
    assert [batch.count for batch in behind.batches] == [1], "committed, if not the newest"
    with pytest.raises((NotReady, NotLeader)):
        fetch(partition, stale, 0, least=2)
    partition.until(lambda: not partition.host(stale).is_in_sync_follower(GROUP))
    with pytest.raises(NotLeader):
        fetch(partition, stale, 0)
    assert fetch(partition, other, 0, least=2).bounds.high_watermark == 2
    partition.network.heal_all()
    partition.until(lambda: partition.host(stale).is_in_sync_follower(GROUP))
    assert fetch(partition, stale, 0, least=2, max_wait_ms=30_000).bounds.high_watermark == 2


def test_out_of_sync_follower_rejects_fetches(partition: Partition) -> None:
    lead = partition.lead
    slow = partition.others(lead)[0]
    partition.nodes[slow].speed.hung = True
    partition.produce(lead, b"a", acks=Acks.QUORUM)
    partition.until(lambda: not partition.host(slow).is_in_sync_follower(GROUP))
    with pytest.raises(NotLeader):
        fetch(partition, slow, 0)
