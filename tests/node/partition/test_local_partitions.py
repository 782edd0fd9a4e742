"""Produce, fetch and leadership calls of ``LocalPartitions``: outcomes, deadlines, long polls and memory. The nodes are
simulated and have one partition."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import NodeId, Offset
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    NotEnoughReplicas,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
    Outcome,
    Overloaded,
    PreconditionFailed,
    RaftmqError,
    UnexpectedOffset,
)
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.replica.log import EntryCache
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import SECOND, formed
from tests.support.replica.appends import append
from tests.support.replica.host import GROUP, Partition, batch, error

KIB = 1024


@pytest.fixture
def partition() -> Iterator[Partition]:
    with formed(Partition()) as cluster:
        cluster.create_topic("orders")
        yield cluster


# -- produce -----------------------------------------------------------------------------------------------------------


def test_produce_ack_has_the_offset_and_the_replicas(partition: Partition) -> None:
    lead = partition.lead
    assert partition.produce(lead, b"a", b"b").replicas == (1, 2, 3)
    assert partition.produce(lead, b"c", acks=Acks.QUORUM).base_offset == 2
    assert partition.fetch(lead, 0).bounds.high_watermark == 3


def test_produce_on_a_follower_raises_not_leader(partition: Partition) -> None:
    lead = partition.lead
    with pytest.raises(NotLeader) as refused:
        partition.produce(partition.others(lead)[0], b"a")
    assert refused.value.outcome is Outcome.NOT_APPLIED


def test_produce_timeout_reports_outcome_unknown_if_uncommitted_and_applied_if_committed(partition: Partition) -> None:
    lead = partition.lead
    partition.pass_time(3)
    partition.hang_followers()
    with pytest.raises(DeadlineExceeded) as unknown:
        partition.produce(lead, b"a", timeout_ms=300)
    assert unknown.value.outcome is Outcome.UNKNOWN
    partition.nodes[partition.others(lead)[0]].speed.hung = False
    with pytest.raises(DeadlineExceeded) as applied:
        partition.produce(lead, b"b", timeout_ms=600)
    assert applied.value.outcome is Outcome.APPLIED
    assert applied.value.metadata["base_offset"] == "1"


def test_deposed_leader_fails_a_pending_produce_with_an_unknown_outcome(partition: Partition) -> None:
    lead = partition.lead
    partition.cut_off(lead)
    task = partition.begin(lead, b"a")
    partition.until(task.done, seconds=5)
    assert isinstance(error(task), LeadershipLost)
    assert error(task).outcome is Outcome.UNKNOWN


def test_deleting_a_topic_fails_pending_produces_and_fetches(partition: Partition) -> None:
    lead = partition.lead
    partition.pass_time(3)
    waiting = partition.begin_fetch(lead, 0, max_wait_ms=50_000)
    # One that is in sync and hangs: the commit does not need it, ALL does.
    slow = next(other for other in partition.others(lead) if other != partition.leader())
    partition.nodes[slow].speed.hung = True
    producing = partition.begin(lead, b"a")
    partition.until(lambda: partition.group(lead, GROUP).machine.next_offset == 1)
    polling = partition.begin_fetch(lead, 1, max_wait_ms=50_000)
    assert waiting.done()
    partition.delete_topic()
    partition.until(lambda: producing.done() and polling.done(), seconds=1)
    assert isinstance(error(producing), LeadershipLost)
    assert isinstance(error(polling), NotLeader)


def test_produce_is_not_applied_with_too_few_in_sync_replicas(partition: Partition) -> None:
    lead = partition.lead
    for other in partition.others(lead):
        partition.stop(other)
    partition.run(100_000)
    with pytest.raises(NotEnoughReplicas) as refused:
        partition.produce(lead, b"a")
    assert refused.value.outcome is Outcome.NOT_APPLIED


def test_produce_with_acks_none_does_not_wait_for_followers(partition: Partition) -> None:
    partition.hang_followers()
    began = partition.agenda.now
    assert partition.produce(partition.lead, b"a", acks=Acks.NONE).base_offset == 0
    assert partition.agenda.now - began < SECOND // 10


# -- memory ------------------------------------------------------------------------------------------------------------


def test_produce_is_rejected_when_unacked_batches_exceed_the_memory_limit(partition: Partition) -> None:
    lead = partition.lead
    host = partition.host(lead)
    host.memory_bytes = 100 * KIB
    partition.hang_followers()
    tasks = [partition.begin(lead, b"x" * (30 * KIB), timeout_ms=10_000) for _ in range(3)]
    with pytest.raises(Overloaded) as refused:
        partition.produce(lead, b"x" * (30 * KIB))
    assert refused.value.outcome is Outcome.NOT_APPLIED
    partition.hang_followers(hung=False)
    partition.until(lambda: all(task.done() for task in tasks))
    assert host.held_bytes == 0
    assert partition.produce(lead, b"x" * (30 * KIB)).base_offset == 3


def test_single_batch_may_exceed_the_producer_memory_limit(partition: Partition) -> None:
    partition.host(partition.lead).memory_bytes = 1
    assert partition.produce(partition.lead, b"x" * KIB).base_offset == 0


def test_cancelled_produce_holds_its_memory_until_the_batch_completes(partition: Partition) -> None:
    lead = partition.lead
    host = partition.host(lead)
    partition.hang_followers()
    task = partition.begin(lead, b"x" * (30 * KIB))
    task.cancel()
    partition.process(lead)._schedule_turn()
    partition.until(task.done)
    assert host.held_bytes > 30 * KIB
    partition.hang_followers(hung=False)
    partition.until(lambda: host.held_bytes == 0)


def test_rejected_batch_holds_no_producer_memory(partition: Partition) -> None:
    lead = partition.lead
    for other in partition.others(lead):
        partition.stop(other)
    partition.run(100_000)
    with pytest.raises(NotEnoughReplicas):
        partition.produce(lead, b"a")
    assert partition.host(lead).held_bytes == 0


# -- fetch -------------------------------------------------------------------------------------------------------------


def test_long_poll_returns_as_soon_as_a_record_commits(partition: Partition) -> None:
    lead = partition.lead
    poll = partition.begin_fetch(lead, 0, max_wait_ms=30_000)
    partition.pass_time(5)
    assert not poll.done()
    began = partition.agenda.now
    partition.produce(lead, b"a")
    partition.until(poll.done)
    assert partition.agenda.now - began < SECOND // 10
    assert [row.base_offset for row in poll.result().batches] == [0]
    assert partition.watches(lead) == 0


def test_long_poll_returns_empty_after_max_wait(partition: Partition) -> None:
    lead = partition.lead
    began = partition.agenda.now
    assert partition.fetch(lead, 0, max_wait_ms=2_000).batches == []
    assert 2 * SECOND <= partition.agenda.now - began < 2.2 * SECOND
    assert partition.watches(lead) == 0


def test_long_poll_waits_for_min_bytes(partition: Partition) -> None:
    lead = partition.lead
    work = partition.host(lead).fetch(GROUP, Offset(0), 1 << 20, 3 * KIB, 30_000)
    poll = partition.process(lead).loop.create_task(work)
    for _ in range(2):
        partition.produce(lead, b"x" * KIB)
        assert not poll.done()
    partition.produce(lead, b"x" * KIB)
    partition.until(poll.done)
    assert len(poll.result().batches) == 3


def test_long_poll_returns_early_if_the_next_batch_exceeds_max_bytes(partition: Partition) -> None:
    """There are three batches of 3 KiB and the limit is 8 KiB, so waiting gains nothing."""
    lead = partition.lead
    for _ in range(3):
        partition.produce(lead, b"x" * 3 * KIB)
    began = partition.agenda.now
    fetched = partition.do(lead, partition.host(lead).fetch(GROUP, Offset(0), 8 * KIB, 8 * KIB, 30_000))
    assert [row.base_offset for row in fetched.batches] == [0, 1]
    assert partition.agenda.now - began < SECOND // 10


def test_long_poll_reads_each_batch_only_once(partition: Partition, monkeypatch: pytest.MonkeyPatch) -> None:
    lead = partition.lead
    read: list[int] = []
    batches = EntryCache.batches

    def counted(self: EntryCache, offset: Offset, end: Offset, max_bytes: int) -> list[LogEntry] | None:
        found = batches(self, offset, end, max_bytes)
        read.extend(entry.base_offset for entry in found or ())
        return found

    monkeypatch.setattr(EntryCache, "batches", counted)
    work = partition.host(lead).fetch(GROUP, Offset(0), 1 << 20, 20 * KIB, 30_000)
    poll = partition.process(lead).loop.create_task(work)
    for _ in range(20):
        partition.produce(lead, b"x" * KIB)
    partition.until(poll.done)
    assert [row.base_offset for row in poll.result().batches] == [*range(20)]
    assert read == [*range(20)]


def test_cancelled_long_poll_removes_its_watch(partition: Partition) -> None:
    lead = partition.lead
    poll = partition.begin_fetch(lead, 0, max_wait_ms=30_000)
    assert partition.watches(lead) == 1
    poll.cancel()
    partition.process(lead)._schedule_turn()
    partition.until(poll.done)
    assert partition.watches(lead) == 0


def test_long_poll_fails_when_leadership_is_lost(partition: Partition) -> None:
    lead = partition.lead
    poll = partition.begin_fetch(lead, 0, max_wait_ms=30_000)
    partition.cut_off(lead)
    partition.until(poll.done, seconds=5)
    assert isinstance(error(poll), NotLeader)
    assert partition.watches(lead) == 0


def test_out_of_range_fetch_reports_the_log_bounds(partition: Partition) -> None:
    lead = partition.lead
    partition.produce(lead, b"a")
    assert partition.fetch(lead, 1).batches == []
    with pytest.raises(OffsetOutOfRange) as refused:
        partition.fetch(lead, 2)
    assert refused.value.metadata == {"log_start_offset": "0", "high_watermark": "1"}


def test_deposed_leader_raises_not_leader_instead_of_offset_out_of_range(partition: Partition) -> None:
    """It has not seen the records that its successor acknowledged, and an out-of-range error is fatal to a consumer."""
    old = partition.lead
    partition.produce(old, b"a")
    partition.cut_off(old)
    process = partition.process(old)
    process.pause()
    partition.until(lambda: any(partition.group(n, GROUP).can_serve() for n in partition.others(old)))
    new = next(n for n in partition.others(old) if partition.group(n, GROUP).can_serve())
    partition.produce(new, b"b", b"c", acks=Acks.QUORUM)
    asked = process.loop.create_task(partition.host(old).fetch(GROUP, Offset(3), 1 << 20, 1, 0))
    process.resume()
    partition.until(asked.done)
    assert isinstance(error(asked), NotLeader)


def test_fetch_returns_only_committed_records(partition: Partition) -> None:
    lead = partition.lead
    partition.produce(lead, b"a")
    partition.hang_followers()
    partition.begin(lead, b"b")
    assert partition.group(lead, GROUP).end_offset == 2
    fetched = partition.fetch(lead, 0)
    assert (len(fetched.batches), fetched.bounds.high_watermark) == (1, 1)


@pytest.mark.parametrize("evicted", [False, True])
def test_offset_for_time_is_the_first_committed_record_at_or_after_the_time(
    partition: Partition, evicted: bool
) -> None:
    """The result is the same whether the batches are in memory or only on disk."""
    lead = partition.lead
    stamps = []
    for number in range(4):
        stamps.append(partition.produce(lead, b"%d" % number).wall_ms)
        partition.run(700_000)
    group = partition.group(lead, GROUP)
    if evicted:
        group.tail.evict(0, group.node.persisted_index)
    asked = [0, *(stamp + late for stamp in stamps for late in (0, 1))]
    found = [partition.do(lead, partition.host(lead).offset_at(GROUP, at)) for at in asked]
    assert found == [0, 0, 1, 1, 2, 2, 3, 3, 4]
    partition.hang_followers()
    partition.begin(lead, b"not committed")
    assert partition.do(lead, partition.host(lead).offset_at(GROUP, stamps[-1] + 1)) == 4
    other = partition.others(lead)[0]
    with pytest.raises(NotLeader):
        partition.do(other, partition.host(other).offset_at(GROUP, 0))


def test_conditional_append_requires_the_expected_offset(partition: Partition) -> None:
    lead = partition.lead

    def expecting(expected: int, *, producer_id: int = 0, sequence: int = 0) -> Ack:
        made = make_batch([types_pb2.Record(value=b"v")] * 2, producer_id=producer_id, first_sequence=sequence)
        checked = check_batch(made, max_batch_bytes=1 << 20)
        return partition.do(lead, append(partition.host(lead), GROUP, checked, Acks.ALL, 2, 5_000, Offset(expected)))

    assert expecting(0).base_offset == 0
    for wrong in (0, 1, 3):
        with pytest.raises(UnexpectedOffset) as refused:
            expecting(wrong)
        assert (refused.value.outcome, refused.value.metadata) == (Outcome.NOT_APPLIED, {"log_end_offset": "2"})
    # The refused ones took no number; a retry of an accepted one is a duplicate, not a surprise.
    with pytest.raises(UnexpectedOffset):
        expecting(7, producer_id=5)
    for duplicate in (False, True):
        ack = expecting(2, producer_id=5)
        assert (ack.base_offset, ack.duplicate) == (2, duplicate)
    assert expecting(4, producer_id=5, sequence=2).base_offset == 4


def test_only_one_of_two_concurrent_conditional_appends_succeeds(partition: Partition) -> None:
    """In-flight records count, whether they are committed or not."""
    lead = partition.lead
    partition.hang_followers()
    first = partition.begin(lead, b"a")
    with pytest.raises(UnexpectedOffset):
        partition.do(lead, append(partition.host(lead), GROUP, batch(b"b"), Acks.ALL, 2, 5_000, Offset(0)))
    partition.hang_followers(False)
    partition.until(first.done)
    assert first.result().base_offset == 0


def test_waiting_for_a_high_watermark_returns_once_it_is_reached_or_raises_not_ready(partition: Partition) -> None:
    lead = partition.lead
    partition.produce(lead, b"a")
    partition.do(lead, partition.host(lead).wait_for_offset(GROUP, Offset(1), 100))
    with pytest.raises(NotReady):
        partition.do(lead, partition.host(lead).wait_for_offset(GROUP, Offset(2), 100))
    assert partition.watches(lead) == 0
    waiting = partition.process(lead).loop.create_task(partition.host(lead).wait_for_offset(GROUP, Offset(3), 60_000))
    partition.process(lead)._schedule_turn()
    partition.produce(lead, b"b")
    assert not waiting.done()
    partition.produce(lead, b"c")
    partition.until(waiting.done)
    waiting.result()


# -- bounds, barriers, transfers ---------------------------------------------------------------------------------------


def test_reading_the_latest_offset_requires_a_quorum(partition: Partition) -> None:
    lead = partition.lead
    partition.produce(lead, b"a")
    assert partition.do(lead, partition.host(lead).bounds(GROUP, 1_000)).high_watermark == 1
    partition.cut_off(lead)
    with pytest.raises((DeadlineExceeded, NotLeader)) as refused:
        partition.do(lead, partition.host(lead).bounds(GROUP, 200))
    assert refused.value.outcome is Outcome.NOT_APPLIED


def test_paused_former_leader_does_not_return_a_stale_latest_offset(partition: Partition) -> None:
    old = partition.lead
    partition.produce(old, b"a")
    process = partition.process(old)
    process.pause()
    partition.until(lambda: any(partition.group(n, GROUP).can_serve() for n in partition.others(old)))
    new = next(n for n in partition.others(old) if partition.group(n, GROUP).can_serve())
    partition.produce(new, b"b", acks=Acks.QUORUM)
    asked = process.loop.create_task(partition.host(old).bounds(GROUP, 5_000))
    process.resume()
    partition.until(asked.done)
    assert isinstance(asked.exception(), NotLeader)


def test_leadership_transfers_only_to_an_in_sync_replica(partition: Partition) -> None:
    lead = partition.lead
    partition.produce(lead, b"a")
    gone, other = partition.others(lead)
    partition.stop(gone)
    partition.run(100_000)
    with pytest.raises(PreconditionFailed):
        partition.node_core(lead).replicas.transfer(GROUP, NodeId(gone))
    with pytest.raises(PreconditionFailed, match=f"node {lead} is already the leader"):
        partition.node_core(lead).replicas.transfer(GROUP, NodeId(lead))
    assert partition.node_core(lead).replicas.transfer(GROUP, None) == other
    partition.until(lambda: partition.group(other, GROUP).can_serve(), seconds=2)
    with pytest.raises(NotLeader):
        partition.node_core(lead).replicas.transfer(GROUP, None)


def test_produce_during_a_leadership_transfer_fails_retriably(partition: Partition) -> None:
    lead = partition.lead
    target = partition.node_core(lead).replicas.transfer(GROUP, None)
    with pytest.raises(RaftmqError) as refused:
        partition.produce(lead, b"a")
    assert refused.value.retriable
    assert refused.value.outcome is Outcome.NOT_APPLIED
    partition.until(lambda: partition.group(target, GROUP).can_serve())
    assert partition.produce(target, b"a").base_offset == 0


def test_stopping_node_transfers_all_its_leaderships(partition: Partition) -> None:
    lead = partition.lead
    partition.do(lead, partition.node_core(lead).transfer_leaderships())
    assert partition.node_core(lead).replicas.led_groups() == []
    assert partition.lead != lead
