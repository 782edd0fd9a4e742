"""Partition depth limits: how depth is measured and what each overflow policy does, in isolation and on simulated
nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.metadata.topics import CreateTopic
from raftmq.core.partition import commands
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import CheckedBatch, check_batch, make_batch
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import MessageTooLarge, NoLeader, Outcome, OverflowDropped, Overloaded, QueueFull
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.leader.backlog_size import Depth, measure_depth, start_offset_within_limit
from raftmq.node.partition.leader.depth_limits import DepthContext, DepthLimiter, Overflows
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.replica.log import Extents, Proposal
from raftmq.settings import DepthLimit, Overflow, TopicSettings
from raftmq.testing.sim.invariants import log
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.node.storage.build import LogBuilder, sealed
from tests.support.replica.appends import append, extents_of
from tests.support.replica.depth import SIZE, batch
from tests.support.replica.host import GROUP, Partition, error

pytestmark = pytest.mark.extended


def entries(counts: list[int], wall_ms: int = 0) -> list[LogEntry]:
    """Entries with the given numbers of records, one millisecond apart."""
    made: list[LogEntry] = []
    for position, count in enumerate(counts):
        kind = EntryKind.DATA if count else EntryKind.COMMAND
        payload = b"x" * SIZE * count
        before = made[-1] if made else None
        made.append(sealed(before, kind=kind, count=count, wall_ms=wall_ms + position, payload=payload))
    return made


# -- measuring ---------------------------------------------------------------------------------------------------------


def test_partition_backlog_is_measured_from_the_first_unconsumed_offset() -> None:
    log = entries([1, 2, 0, 3])
    extents = extents_of(log)
    whole = measure_depth(extents, Offset(0), Offset(6), 0, wall_ms=50)
    assert whole == Depth(6, sum(entry.stored_bytes for entry in log if entry.count), 50)
    rest = measure_depth(extents, Offset(3), Offset(8), 7, wall_ms=50)
    assert rest == Depth(5, log[3].stored_bytes + 7, 47)
    assert measure_depth(extents, Offset(6), Offset(6), 0, wall_ms=50) == Depth(0, 0, 0)


def test_partition_backlog_bytes_count_only_the_unread_part_of_a_batch() -> None:
    """Entries without records never count, because a queue writes several grants and settlements per message."""
    log = entries([100, *[0] * 500])
    extents = extents_of(log)
    assert measure_depth(extents, Offset(99), Offset(100), 0, wall_ms=0).bytes == -(-log[0].stored_bytes // 100)
    limit = DepthLimit(max_bytes=log[0].stored_bytes // 2, overflow=Overflow.DROP_OLDEST)
    start = start_offset_within_limit(limit, extents, Offset(0), Offset(100), 0, wall_ms=0)
    assert 50 <= start <= 53


@given(
    counts=st.lists(st.integers(0, 4), min_size=1, max_size=400),
    low=st.integers(0, 100),
    max_records=st.integers(0, 60),
    max_bytes=st.integers(0, 8_000),
    max_age_ms=st.integers(0, 80),
)
def test_drop_oldest_leaves_a_backlog_within_all_limits(
    counts: list[int], low: int, max_records: int, max_bytes: int, max_age_ms: int
) -> None:
    log = entries(counts)
    limit = DepthLimit(max_records, max_bytes, max_age_ms, Overflow.DROP_OLDEST)
    end = log[-1].next_offset
    low_offset = Offset(min(low, end))
    extents = extents_of(log)
    start = start_offset_within_limit(limit, extents, low_offset, end, 0, wall_ms=len(counts))
    assert low_offset <= start <= max(end, low_offset)
    left = measure_depth(extents, start, end, 0, wall_ms=len(counts))
    assert left.exceeded_limit(limit) is None, (start, left)
    if not limit:
        assert start == low_offset


def test_estimated_size_and_age_of_a_small_backlog_are_accurate_in_a_long_log() -> None:
    """A week of log, of which the last ten seconds are unread: 1,000 records in as many entries."""
    log = LogBuilder()
    extents = Extents()
    old = b"x" * 6_000
    new = b"x"
    now = 0
    for _ in range(7 * 24 * 60):
        now += 60_000
        extents.add(log.data(1, payload=old, wall_ms=now))
    for _ in range(3_000):
        now += 10
        extents.add(log.data(1, payload=new, wall_ms=now))
    end = Offset(log.next_offset)
    size = log.entries[-1].stored_bytes
    depth = measure_depth(extents, Offset(end - 1_000), end, 0, now)
    assert 7_000 <= depth.age_ms <= 10_000
    assert 1_000 * size <= depth.bytes <= 1_300 * size


def test_backlog_age_of_restored_records_counts_from_the_restore() -> None:
    """Otherwise a backup that is older than the limit would be dropped at once, or would block writes to its topic."""
    log = LogBuilder()
    extents = Extents()
    extents.add(log.data(1, wall_ms=1_000))
    extents.restored_ms = 90_000
    limit = DepthLimit(max_age_ms=5_000, overflow=Overflow.DROP_OLDEST)
    assert measure_depth(extents, Offset(0), Offset(1), 0, wall_ms=95_000).age_ms == 5_000
    assert start_offset_within_limit(limit, extents, Offset(0), Offset(1), 0, wall_ms=95_000) == 0
    assert start_offset_within_limit(limit, extents, Offset(0), Offset(1), 0, wall_ms=95_001) == 1


# -- policies ----------------------------------------------------------------------------------------------------------


class FullPartition:
    """A partition with ten records and a default limit of ten."""

    def __init__(self, overflow: Overflow, max_records: int = 10, low: int | None = None, **limits: int) -> None:
        self.overflows = Overflows()
        limit = DepthLimit(max_records=max_records, overflow=overflow, **limits)
        self.room = DepthContext(limit, None if low is None else Offset(low), self.overflows)
        self.gate = DepthLimiter(GROUP)
        self.extents = extents_of(entries([1] * 10))

    def admit(self, asked: CheckedBatch, log_start: int = 0, end: int = 10) -> Offset | None:
        return self.gate.admit(asked, self.room, self.extents, Offset(log_start), Offset(end), LogIndex(10), 10)


@pytest.mark.parametrize("overflow", [Overflow.REJECT, Overflow.BLOCK])
def test_full_partition_raises_queue_full_with_the_exceeded_limit(overflow: Overflow) -> None:
    full = FullPartition(overflow)
    with pytest.raises(QueueFull) as refused:
        full.admit(batch())
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert refused.value.retriable
    assert refused.value.retry_after_ms > 0
    expected = {"measure": "records", "depth": "11", "limit": "10", "overflow": overflow.name}
    assert refused.value.metadata == expected
    assert full.overflows.refused == {(GROUP, overflow): 1}
    assert full.admit(batch(), log_start=1) is None
    assert full.admit(batch(3), log_start=3) is None


def test_consumed_records_do_not_count_toward_the_depth_limit() -> None:
    assert FullPartition(Overflow.REJECT, low=1).admit(batch()) is None
    with pytest.raises(QueueFull):
        FullPartition(Overflow.REJECT, low=0).admit(batch())


@pytest.mark.parametrize("overflow", list(Overflow))
def test_full_partition_rejects_produces_instead_of_dropping_while_consumer_offsets_are_unknown(
    overflow: Overflow,
) -> None:
    full = FullPartition(overflow, sample_one_in=2 if overflow is Overflow.SAMPLE else 0)
    full.room = replace(full.room, is_known=False)
    with pytest.raises(QueueFull):
        full.admit(batch())
    assert not full.overflows.dropped
    assert full.admit(batch(), log_start=6) is None


def test_drop_oldest_overflow_rejects_a_produce_rather_than_drop_records_that_a_queue_still_needs() -> None:
    full = FullPartition(Overflow.DROP_OLDEST, max_records=8)
    full.room = replace(full.room, kept_from=Offset(2))
    with pytest.raises(QueueFull):
        full.admit(batch())
    assert not full.overflows.dropped
    full.room = replace(full.room, kept_from=Offset(3))
    assert full.admit(batch()) == 3


def test_in_flight_bytes_count_toward_the_depth_limit() -> None:
    full = FullPartition(Overflow.REJECT, max_records=0, max_bytes=10 * 172 + 300)
    first = batch()
    assert full.admit(first) is None
    full.gate.note_appended(LogIndex(11), first)
    with pytest.raises(QueueFull) as refused:
        full.admit(batch(), end=11)
    assert refused.value.metadata["measure"] == "bytes"


def test_depth_age_limit_applies_to_the_oldest_unconsumed_record() -> None:
    with pytest.raises(QueueFull) as refused:
        FullPartition(Overflow.REJECT, max_records=0, max_age_ms=9).admit(batch())
    assert refused.value.metadata["measure"] == "age_ms"
    assert FullPartition(Overflow.REJECT, max_records=0, max_age_ms=9, low=1).admit(batch()) is None


@pytest.mark.parametrize("overflow", list(Overflow))
def test_batch_larger_than_the_depth_limit_is_rejected_as_too_large(overflow: Overflow) -> None:
    with pytest.raises(MessageTooLarge) as refused:
        FullPartition(overflow, low=10).admit(batch(11))
    assert not refused.value.retriable


def test_drop_oldest_trims_slightly_more_than_needed_and_counts_each_dropped_record_once() -> None:
    full = FullPartition(Overflow.DROP_OLDEST, max_records=8)
    assert full.admit(batch()) == 3
    assert full.overflows.dropped == {(GROUP, Overflow.DROP_OLDEST): 3}
    # The trim is in progress, so its records are not dropped a second time.
    assert full.admit(batch(), end=11) == 4
    assert full.overflows.dropped == {(GROUP, Overflow.DROP_OLDEST): 4}
    large = FullPartition(Overflow.DROP_OLDEST, max_records=320)
    assert large.admit(batch(), end=320) == 11


def test_full_partition_with_the_sample_overflow_policy_admits_one_batch_in_n_and_drops_the_rest() -> None:
    full = FullPartition(Overflow.SAMPLE, sample_one_in=3)
    for turn in range(1, 10):
        if turn % 3:
            with pytest.raises(OverflowDropped) as dropped:
                full.admit(batch())
            assert dropped.value.outcome is Outcome.NOT_APPLIED
            assert not dropped.value.retriable
        else:
            full.admit(batch())
    assert full.overflows.dropped == {(GROUP, Overflow.SAMPLE): 6}
    with pytest.raises(QueueFull):
        full.admit(batch(), end=20)


@pytest.mark.parametrize(("priority", "taken_up_to"), [(0, 11), (4, 15), (8, 19), (9, 20)])
def test_filling_partition_drops_incoming_low_priority_batches_before_high_priority_ones(
    priority: int, taken_up_to: int
) -> None:
    full = FullPartition(Overflow.DROP_LOWEST_PRIORITY, max_records=20)
    assert full.admit(batch(priority=priority), end=taken_up_to - 1) is None
    with pytest.raises(QueueFull if priority == 9 else OverflowDropped):
        full.admit(batch(priority=priority), end=taken_up_to)


@pytest.mark.parametrize("limits", [{"max_records": 1}, {"max_records": 0, "max_bytes": 200}])
def test_empty_partition_accepts_a_low_priority_record_at_any_depth_limit(limits: dict[str, int]) -> None:
    full = FullPartition(Overflow.DROP_LOWEST_PRIORITY, **limits)
    assert full.admit(batch(), log_start=10) is None
    with pytest.raises(OverflowDropped):
        full.admit(batch(), log_start=9)


def test_drop_lowest_priority_admits_a_large_low_priority_batch_only_to_an_empty_partition() -> None:
    full = FullPartition(Overflow.DROP_LOWEST_PRIORITY, max_records=10)
    assert full.admit(batch(10), log_start=10) is None
    with pytest.raises(OverflowDropped):
        full.admit(batch(6), log_start=9)


# -- on nodes ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def partition(monkeypatch: pytest.MonkeyPatch) -> Iterator[Partition]:
    # Limits come with the calls here. That of the topic is never reached; L13 would hold the log to it, but by it the
    # leader asks who reads.
    monkeypatch.setattr(log, "_is_trimmed_only_by_limits", lambda _image, _topic: False)
    with formed(Partition()) as cluster:
        leader = cluster.leader()
        wish = CreateTopic(
            "orders", partitions=1, replication_factor=3, settings=TopicSettings(max_depth_records=1 << 40)
        )
        cluster.do(leader, cluster.at(leader).create_topic(wish, 20_000))
        yield cluster


def produce(partition: Partition, limit: DepthLimit, asked: CheckedBatch, timeout_ms: int = 5_000) -> Ack:
    lead = partition.lead
    work = append(partition.host(lead), GROUP, asked, Acks.ALL, 2, timeout_ms, None, limit)
    return partition.do(lead, work)


def is_known(partition: Partition) -> bool:
    """Return whether the leader knows the consumers' positions."""
    lead = partition.lead
    return partition.host(lead).maintenance.consumed_positions.is_known(GROUP, partition.process(lead).clock.tick())


def bounds(partition: Partition, number: int) -> tuple[int, int]:
    machine = partition.group(number, GROUP).machine
    return machine.log_start_offset, machine.next_offset


def trim(partition: Partition, to: int) -> None:
    """Trim the log as retention does."""
    body = commands.encode(commands.TrimCommand(Offset(to)))
    lead = partition.lead
    partition.do(lead, partition.node_core(lead).replicas.command(GROUP, Proposal(commands.VERSION, 0, body), 5_000))


@pytest.mark.quick
def test_uncommitted_records_count_toward_the_depth_limit(partition: Partition) -> None:
    limit = DepthLimit(max_records=3)
    lead = partition.lead
    host = partition.host(lead)
    partition.hang_followers()

    def begin() -> asyncio.Task[Ack]:
        task = partition.process(lead).loop.create_task(append(host, GROUP, batch(), Acks.ALL, 2, 60_000, None, limit))
        partition.process(lead)._schedule_turn()
        partition.run(1_000)
        return task

    tasks = [begin() for _ in range(4)]
    assert [task.done() for task in tasks] == [False, False, False, True]
    assert isinstance(error(tasks[3]), QueueFull)
    partition.hang_followers(hung=False)
    partition.until(lambda: all(task.done() for task in tasks))
    assert [task.result().base_offset for task in tasks[:3]] == [0, 1, 2]
    with pytest.raises(QueueFull):
        produce(partition, limit, batch())
    assert bounds(partition, lead) == (0, 3)
    assert host.held_bytes == 0
    trim(partition, 1)
    assert produce(partition, limit, batch()).base_offset == 3
    partition.until(lambda: {bounds(partition, number) for number in (1, 2, 3)} == {(1, 4)})


def test_full_partition_is_logged_once_with_its_topic_and_partition(partition: Partition) -> None:
    overflows = partition.host(partition.lead).backpressure.overflows
    with capture_logs() as logs:
        for _ in range(2):
            overflows.refuse(GROUP, Overflow.REJECT, 5)
    assert [(line["topic"], line["partition"], line["group"]) for line in logs] == [("orders", 0, GROUP)]


def test_blocked_producers_are_admitted_in_fifo_order(partition: Partition) -> None:
    limit = DepthLimit(max_records=2, overflow=Overflow.BLOCK)
    produce(partition, limit, batch(2))
    lead = partition.lead
    host = partition.host(lead)
    loop = partition.process(lead).loop
    waiting = [loop.create_task(append(host, GROUP, batch(n), Acks.ALL, 2, 30_000, None, limit)) for n in (2, 1, 1)]
    partition.pass_time(5)
    assert not any(task.done() for task in waiting)
    assert host.held_bytes > 0
    trim(partition, 1)
    partition.pass_time(1)
    assert not any(task.done() for task in waiting), "the first needs room for two, the others stand behind it"
    trim(partition, 2)
    partition.until(lambda: waiting[0].done())
    trim(partition, 4)
    partition.until(lambda: all(task.done() for task in waiting))
    assert [task.result().base_offset for task in waiting] == [2, 4, 5]


def test_blocked_producer_gets_queue_full_before_its_deadline(partition: Partition) -> None:
    limit = DepthLimit(max_records=2, overflow=Overflow.BLOCK)
    produce(partition, limit, batch(2))
    began = partition.agenda.now
    with pytest.raises(QueueFull) as refused:
        produce(partition, limit, batch(), timeout_ms=2_000)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert 1_000_000 < partition.agenda.now - began <= 2_000_000
    assert partition.host(partition.lead).held_bytes == 0


def test_drop_oldest_trims_all_replicas_to_the_same_offset(partition: Partition) -> None:
    limit = DepthLimit(max_records=10, overflow=Overflow.DROP_OLDEST)
    partition.until(lambda: is_known(partition))  # nothing is dropped before it is known that nobody wants it
    for number in range(30):
        assert produce(partition, limit, batch()).base_offset == number
        start, end = bounds(partition, partition.lead)
        assert end - start <= 10
    partition.until(lambda: {bounds(partition, number) for number in (1, 2, 3)} == {(20, 30)})
    overflows = partition.host(partition.lead).backpressure.overflows
    assert overflows.dropped == {(GroupId(GROUP), Overflow.DROP_OLDEST): 20}


def test_drop_oldest_drops_nothing_if_the_append_fails(partition: Partition) -> None:
    limit = DepthLimit(max_records=3, overflow=Overflow.DROP_OLDEST)
    lead = partition.lead
    host = partition.host(lead)
    partition.until(lambda: is_known(partition))
    for _ in range(3):
        produce(partition, limit, batch())
    partition.hang_followers()
    partition.node_core(lead).replicas.transfer(GROUP, None)
    with pytest.raises(NoLeader):
        produce(partition, limit, batch(), timeout_ms=50)
    assert not host.backpressure.overflows.dropped
    partition.hang_followers(hung=False)
    partition.pass_time(2)
    assert bounds(partition, partition.lead) == (0, 3)


def test_blocked_producers_count_toward_the_producer_memory_limit(partition: Partition) -> None:
    limit = DepthLimit(max_records=1, overflow=Overflow.BLOCK)
    produce(partition, limit, batch())
    lead = partition.lead
    host = partition.host(lead)
    host.memory_bytes = 3 * batch().size
    waiting = [partition.process(lead).loop.create_task(_blocked(host, limit)) for _ in range(3)]
    partition.pass_time(1)
    assert host.held_bytes == 3 * batch().size
    with pytest.raises(Overloaded):
        produce(partition, DepthLimit(), batch())
    for task in waiting:
        task.cancel()
    partition.pass_time(1)
    assert host.held_bytes == 0
    produce(partition, DepthLimit(), batch())


def test_producer_blocked_behind_another_times_out_with_queue_full(partition: Partition) -> None:
    limit = DepthLimit(max_records=1, overflow=Overflow.BLOCK)
    produce(partition, limit, batch())
    host = partition.host(partition.lead)
    first = partition.process(partition.lead).loop.create_task(_blocked(host, limit))
    partition.pass_time(0.1)
    with pytest.raises(QueueFull) as caught:
        partition.do(partition.lead, append(host, GROUP, batch(), Acks.ALL, 2, 1_000, None, limit))
    assert caught.value.retry_after_ms
    assert caught.value.metadata["measure"] == "records"
    first.cancel()
    partition.pass_time(1)


def test_duplicate_produce_to_a_full_partition_is_acked_without_waiting_behind_blocked_producers(
    partition: Partition,
) -> None:
    """Otherwise it would be reported as not applied, although it is in the log."""
    limit = DepthLimit(max_records=1, overflow=Overflow.BLOCK)
    named = check_batch(make_batch([types_pb2.Record()], message_id="m"), max_batch_bytes=1 << 20)
    produce(partition, limit, named)
    host = partition.host(partition.lead)
    first = partition.process(partition.lead).loop.create_task(_blocked(host, limit))
    partition.pass_time(0.1)
    again = produce(partition, limit, named, timeout_ms=1_000)
    assert (again.duplicate, again.base_offset) == (True, 0)
    first.cancel()
    partition.pass_time(1)


async def _blocked(local_partitions: LocalPartitions, limit: DepthLimit) -> Ack:
    return await append(local_partitions, GROUP, batch(), Acks.ALL, 2, 30_000, None, limit)
