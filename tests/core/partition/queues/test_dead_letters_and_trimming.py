"""The state that queues keep (parked records, processed keys, held records), what a trim may remove, and resets."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator

import pytest

from raftmq.common.ids import LeaseId, Offset, QueueId
from raftmq.core.partition.queues.commands import (
    DONE,
    Configure,
    DeliveryOptions,
    Drop,
    Enqueue,
    Grant,
    HoldRecordCopy,
    MarkDeadLettersRouted,
    OverflowDropped,
    QueueCommand,
    Rejected,
    RejectReason,
    Seek,
    SeekResult,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter
from raftmq.core.partition.queues.leases import Lease, Leases
from raftmq.core.partition.queues.settings import Ordering, QueueRetention, QueueSettings, RetriesExhaustedAction
from raftmq.core.partition.queues.state_machine import LogBounds, Queues
from raftmq.core.records.state_machine import StateKind
from tests.core.partition.queues.build import GROUP, SECRET, Partition

SETTINGS = QueueSettings(lease_ms=1000)
NOT_NEEDED = Rejected(RejectReason.NOT_NEEDED)


def parked(count: int, settings: QueueSettings = SETTINGS) -> Partition:
    partition = Partition(settings, count)
    granted = partition.grant()
    partition.settle(granted.lease, SettleKind.PARK, *granted.offsets, reason="bad", error="it broke")
    return partition


def test_redriven_dead_letter_is_delivered_again() -> None:
    partition = parked(3)
    partition.wait(10_000)
    assert list(partition.grant().offsets) == []
    answer = partition.redrive(1, 9)
    assert (answer.offsets, answer.not_parked) == ((1,), (9,))
    granted = partition.grant()
    assert (granted.offsets, granted.attempt(1), granted.failures(1)) == ([1], 2, 0)
    assert list(partition.group.parked.offsets) == [0, 2]


def test_expired_dead_letter_is_delivered_again_when_redriven() -> None:
    """It must not be discarded while it counts as redriven."""
    partition = Partition(SETTINGS)
    partition.publish(1)
    expires = partition.now.wall_ms + 5_000
    partition.introduce(0, 1, options=(DeliveryOptions(Offset(0), expires_at_ms=expires),))
    partition.settle(partition.grant().lease, SettleKind.PARK, 0)
    partition.wait(10_000)
    assert partition.redrive(0).offsets == (0,)
    partition.restart()
    partition.settle(partition.grant().lease, SettleKind.RELEASE, 0)
    assert partition.grant().offsets == [0]
    assert partition.group.counters[QueueCounter.EXPIRED] == 0


def test_dead_letters_survive_a_restart() -> None:
    partition = parked(3)
    partition.restart()
    assert list(partition.group.parked.offsets) == [0, 1, 2]
    record = partition.group.parked.get(1)
    assert record is not None
    assert (record.reason, record.error) == ("bad", "it broke")


def test_dead_letter_is_not_redriven_more_often_than_the_configured_maximum() -> None:
    partition = parked(1, QueueSettings(redrives_max=2))
    for _ in range(2):
        assert partition.redrive(0).offsets == (0,)
        partition.restart()
        partition.settle(partition.grant().lease, SettleKind.PARK, 0)
    assert partition.redrive(0).looping == (0,)


def test_record_is_dropped_after_its_last_attempt_if_so_configured() -> None:
    partition = Partition(QueueSettings(attempts_max=1, at_end=RetriesExhaustedAction.DROP), 1)
    assert partition.settle(partition.grant().lease, SettleKind.RETRY, 0) == (Status.DROPPED,)
    assert partition.group.counters[QueueCounter.DROPPED] == 1
    assert partition.group.ack_floor == 1


def test_ack_with_a_seen_idempotency_key_reports_already_processed_and_old_keys_are_evicted() -> None:
    partition = Partition(QueueSettings(processed_keys_max=2), 4)
    lease = partition.grant().lease
    assert partition.ack(lease, 0, 1, processed_keys=(b"a", b"b")) == (Status.OK, Status.OK)
    partition.restart()
    assert partition.ack(lease, 2, processed_keys=(b"a",)) == (Status.ALREADY_PROCESSED,)
    assert partition.ack(lease, 3, processed_keys=(b"c",)) == (Status.OK,)
    partition.restart()
    assert [key for _, key in partition.group.processed.items()] == [b"b", b"c"]


def test_queue_seek_redelivers_from_the_target_offset_and_invalidates_earlier_leases() -> None:
    partition = Partition(SETTINGS, 10)
    lease = partition.grant(5).lease
    partition.ack(lease, 0, 1)
    partition.settle(lease, SettleKind.PARK, 2)
    partition.restart()
    assert partition.ask(Seek(GROUP, Offset(1))) == SeekResult(Offset(1))
    partition.restart()
    assert partition.ack(lease, 3) == (Status.LEASE_EXPIRED,)
    assert partition.group.frontier == 1
    partition.introduce(1, 10)
    granted = partition.grant()
    assert granted.offsets == list(range(1, 10))
    assert granted.lease > lease


def test_retention_deletes_in_flight_delayed_or_dead_lettered_records_only_after_saving_a_copy() -> None:
    partition = Partition(SETTINGS, 10)
    first = partition.grant(2)
    second = partition.grant(2)
    partition.ack(first.lease, 0)
    partition.settle(second.lease, SettleKind.RETRY, 2)
    partition.settle(second.lease, SettleKind.PARK, 3)
    assert partition.machine.queues.pinned_offsets(Offset(5), 10) == [1, 2, 3]
    assert partition.trim(5) == 1
    assert partition.group.ready == 5, "what nobody has had is skipped, and does not wait for the others"
    for offset in (1, 2, 3):
        assert partition.ask(HoldRecordCopy(Offset(offset), b"record")) == DONE
    assert partition.ask(HoldRecordCopy(Offset(3), b"record")) == NOT_NEEDED
    assert partition.ask(HoldRecordCopy(Offset(0), b"record")) == NOT_NEEDED
    partition.restart()
    assert partition.trim(6) == 6
    assert partition.group.counters[QueueCounter.SKIPPED] == 2
    partition.restart()
    assert partition.grant(100, elapsed=5000).offsets == [1, 2, 6, 7, 8, 9]
    assert partition.machine.queues.held.bytes == 18


def test_copy_of_an_unacked_record_saved_from_retention_is_deleted_when_the_record_is_acked() -> None:
    partition = Partition(SETTINGS, 2)
    other = QueueId(8)
    partition.ask(Configure(other, SETTINGS, Offset(0)))
    granted = partition.grant()
    partition.ask(HoldRecordCopy(Offset(0), b"record"))
    partition.ack(granted.lease, 0)
    assert not partition.machine.queues.held.records
    partition.flush()
    assert not [key for key in partition.disk if key[0] is StateKind.QUEUE_HELD]


def test_retention_keeps_delayed_messages_and_records_that_the_queue_has_not_loaded_from_the_log() -> None:
    """A trim must not skip records that the group has not seen, because they may be scheduled."""
    partition = Partition(SETTINGS, 2)
    partition.publish(6)
    assert partition.trim(6) == 2
    far = partition.now.wall_ms + 1_000_000
    partition.introduce(2, 8, options=(DeliveryOptions(Offset(4), deliver_at_ms=far),))
    assert partition.trim(6) == 4
    assert partition.ask(HoldRecordCopy(Offset(4), b"record")) == DONE
    assert partition.trim(6) == 6
    partition.restart()
    assert partition.group.counters[QueueCounter.SKIPPED] == 5
    assert partition.grant(elapsed=1_000_000).offsets == [4, 6, 7]


def test_retention_keeps_a_scheduled_record_that_waits_behind_another_with_the_same_key() -> None:
    partition = Partition(QueueSettings(ordering=Ordering.KEY))
    partition.publish(4)
    far = partition.now.wall_ms + 1_000_000
    partition.introduce(0, 4, keys=(5, 5, 5, 5), options=(DeliveryOptions(Offset(1), deliver_at_ms=far),))
    assert list(partition.group.waiting) == [1, 2, 3]
    assert partition.ask(Drop(GROUP, Offset(3), (3,))) == OverflowDropped(3)
    assert partition.machine.queues.pinned_offsets(Offset(3), 9) == [1]
    assert partition.trim(3) == 1
    assert list(partition.group.delayed) == [1]


def test_queue_skips_undelivered_records_past_retention_even_if_a_leased_one_blocks_log_deletion() -> None:
    """Otherwise the worker would lease another old record each time that its last one is held."""
    partition = Partition(SETTINGS, 10)
    partition.grant(1)
    assert partition.trim(8) == 0
    assert partition.grant(1).offsets == [8]
    partition.ask(HoldRecordCopy(Offset(0), b"record"))
    assert partition.trim(8) == 8


def test_queue_skips_records_deleted_to_free_disk_space_even_if_it_has_not_loaded_them_yet() -> None:
    partition = Partition(SETTINGS, 4)
    partition.publish(6)
    partition.trim(8, makes_room=True)
    partition.restart()
    depth = partition.machine.queues.depth(GROUP)
    assert (depth.frontier, depth.closed, depth.counters[QueueCounter.SKIPPED]) == (8, 8, 8)


def test_log_of_a_delete_on_ack_queue_is_trimmed_only_up_to_the_first_unacked_record() -> None:
    partition = Partition(QueueSettings(retention=QueueRetention.DELETE_ON_ACK), 10)
    granted = partition.grant(4)
    partition.ack(granted.lease, 0, 1, 2)
    assert partition.machine.queues.first_needed_offset() == 4
    assert partition.trim(4) == 3
    partition.ack(granted.lease, 3)
    assert partition.trim(10) == 4
    assert partition.machine.raft_start == 1


def test_dead_letter_needs_no_second_copy_to_the_dead_letter_topic_unless_redriven_and_failed_again() -> None:
    partition = Partition(QueueSettings(), 3)
    lease = partition.grant(3).lease
    partition.settle(lease, SettleKind.PARK, 0, 1, 2)
    assert partition.group.parked.unrouted_offsets(0, 9) == [0, 1, 2]
    assert partition.ask(MarkDeadLettersRouted(GROUP, (0, 1, 7), False)) == DONE
    assert partition.ask(MarkDeadLettersRouted(GROUP, (0,), False)) == DONE
    assert partition.group.counters[QueueCounter.ROUTED] == 2
    partition.restart()
    assert partition.group.parked.unrouted_offsets(0, 9) == [2]
    assert partition.machine.queues.depth(GROUP).routed == 2
    partition.redrive(0)
    lease = partition.grant(1).lease
    partition.settle(lease, SettleKind.PARK, 0)
    assert partition.group.parked.unrouted_offsets(0, 1) == [0]
    assert partition.group.parked.unrouted_offsets(1, 9) == [2]


@pytest.mark.parametrize("remove", [False, True])
def test_stale_dead_letter_forwarding_ack_is_ignored_if_the_record_was_redriven_and_failed_again(remove: bool) -> None:
    partition = Partition(QueueSettings(), 2)
    partition.settle(partition.grant(2).lease, SettleKind.PARK, 0, 1, elapsed=5)
    first = partition.now.log_tick
    partition.redrive(0)
    partition.settle(partition.grant(1).lease, SettleKind.PARK, 0, elapsed=3)
    second = partition.now.log_tick
    assert partition.ask(MarkDeadLettersRouted(GROUP, (0, 1), remove, (first, first))) == DONE
    assert partition.group.parked.unrouted_offsets(0, 9) == [0]
    partition.restart()
    assert partition.ask(MarkDeadLettersRouted(GROUP, (0,), remove, (second,))) == DONE
    assert partition.group.parked.unrouted_offsets(0, 9) == []
    assert partition.group.counters[QueueCounter.ROUTED] == 2
    assert len(list(partition.group.parked.offsets)) == (0 if remove else 2)


@pytest.mark.parametrize("ordering", list(Ordering))
def test_dead_letter_moved_to_the_dead_letter_topic_is_removed_from_its_queue_group(ordering: Ordering) -> None:
    partition = Partition(QueueSettings(ordering=ordering))
    partition.publish(2)
    partition.introduce(0, 2, keys=(5, 5) if ordering is Ordering.KEY else ())
    lease = partition.grant(1).lease
    partition.settle(lease, SettleKind.PARK, 0)
    assert partition.ask(MarkDeadLettersRouted(GROUP, (0,), True)) == DONE
    assert partition.ask(MarkDeadLettersRouted(GROUP, (0,), True)) == DONE
    depth = partition.machine.queues.depth(GROUP)
    assert (depth.parked, depth.routed, depth.closed, depth.ready) == (0, 0, 1, 1)
    partition.restart()
    assert partition.machine.queues.depth(GROUP) == depth


def test_log_trim_finds_leased_records_without_scanning_all_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 100,000 leases, a scan would take every replica a fifth of a second per trim."""
    partition = Partition(QueueSettings(), records=50)
    for _ in range(20):
        partition.grant(1)

    def looked(_: Leases) -> Iterator[tuple[LeaseId, Lease]]:
        raise AssertionError("at every lease")

    queues = partition.machine.queues
    with monkeypatch.context() as patched:
        patched.setattr(Leases, "__iter__", looked)
        assert queues.pinned_offsets(Offset(50), 100) == list(range(20))
        assert queues.pinned_offsets(Offset(9), 5) == list(range(5))
        assert queues.deletable_below(Offset(40)) == 0


def test_trimming_millions_of_ready_records_needs_little_memory() -> None:
    """When the retention of a long log is shortened, a list of the records would take 50 bytes for each on every
    replica."""
    count = 2_000_000
    queues = Queues()
    now = Now(1, 1)
    bounds = LogBounds(Offset(0), Offset(count))
    known = Enqueue(GROUP, Offset(0), Offset(count))
    queues.apply(QueueCommand((Configure(GROUP, SETTINGS, Offset(0)), known)), now, bounds)
    queues.apply(QueueCommand((Grant(GROUP, "w", 3, SECRET),)), now, bounds)
    queues.apply(QueueCommand((HoldRecordCopy(Offset(1), b"record"),)), now, bounds)
    tracemalloc.start()
    try:
        assert queues.trim(Offset(count - 5), now, makes_room=False) == 0
        assert tracemalloc.get_traced_memory()[1] < count
    finally:
        tracemalloc.stop()
    queues.check(now)
    group = queues.groups[GROUP]
    assert list(group.open) == [0, 1, 2, *range(count - 5, count)]
    assert group.counters[QueueCounter.SKIPPED] == group.closed == count - 8
