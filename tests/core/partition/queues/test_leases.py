"""Granting, extending and settling leases."""

from __future__ import annotations

from array import array

import pytest

from raftmq.common.ids import LeaseId, Offset, QueueId
from raftmq.core.partition.queues.commands import (
    DONE,
    ChangeLeaseDeadline,
    Configure,
    Enqueue,
    Grant,
    LeaseExtended,
    Rejected,
    RejectReason,
    Remove,
    Settle,
    Settled,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.partition.queues.leases import SETTLED_MAX, Lease, Leases
from raftmq.core.partition.queues.settings import QueueSettings
from tests.core.partition.queues.build import GROUP, SECRET, Partition

OK = Status.OK
DUPLICATE = Status.DUPLICATE
LATE = Status.LEASE_EXPIRED
SETTINGS = QueueSettings(lease_ms=1000)


def test_records_are_leased_once_each_in_offset_order() -> None:
    partition = Partition(SETTINGS, 10)
    first = partition.grant(4)
    second = partition.grant(100)
    third = partition.grant()
    assert first.offsets == [0, 1, 2, 3]
    assert second.offsets == [4, 5, 6, 7, 8, 9]
    assert (first.lease, second.lease, first.deadline) == (1, 2, 1000)
    assert (list(third.offsets), third.lease) == ([], 0)
    assert (first.attempt(2), first.failures(2)) == (1, 0)


def test_acknowledged_records_are_not_redelivered() -> None:
    partition = Partition(SETTINGS, 10)
    lease = partition.grant(4).lease
    assert partition.ack(lease, 1, 3) == (OK, OK)
    depth = partition.machine.queues.depth(GROUP)
    assert (depth.floor, depth.closed, depth.leased, depth.ready) == (0, 2, 2, 6)
    assert partition.ack(lease, 0) == (OK,)
    assert partition.group.ack_floor == 2
    partition.wait(2000)
    assert partition.grant().offsets == [2, 4, 5, 6, 7, 8, 9]
    assert partition.group.counters[QueueCounter.ACKED] == 3


def test_one_ack_settles_thousands_of_records_of_a_lease_and_repeating_it_is_a_duplicate() -> None:
    partition = Partition(SETTINGS, 5000)
    granted = partition.grant(4500)
    assert set(partition.ack(granted.lease, *granted.offsets)) == {OK}
    assert partition.group.ack_floor == 4500
    assert set(partition.ack(granted.lease, *granted.offsets)) == {DUPLICATE}


def test_ack_after_lease_expiry_fails_without_affecting_other_leases() -> None:
    partition = Partition(SETTINGS, 2)
    first = partition.grant(1)
    second = partition.grant(1, lease_ms=5000)
    answers = partition.ask_all(
        Settle(GROUP, first.lease, SECRET, SettleKind.ACK, (0,)),
        Settle(GROUP, second.lease, SECRET, SettleKind.ACK, (1,)),
        elapsed=1000,
    )
    assert answers == (Settled((LATE,)), Settled((OK,)))
    assert partition.grant().offsets == [0]


def test_leased_record_is_not_redelivered_and_can_be_acked_until_the_lease_deadline() -> None:
    partition = Partition(SETTINGS, 1)
    lease = partition.grant().lease
    partition.wait(999)
    assert partition.machine.queues.next_deadlines().log_tick == 1000
    assert list(partition.grant().offsets) == []
    assert partition.ack(lease, 0) == (OK,)
    assert partition.machine.queues.next_deadlines() == (None, None)


def test_expired_lease_is_redelivered_with_a_higher_attempt_count() -> None:
    partition = Partition(SETTINGS, 2)
    partition.grant(1)
    again = partition.grant(elapsed=1000)
    assert again.offsets == [0, 1]
    assert (again.attempt(0), again.failures(0), again.attempt(1)) == (2, 1, 1)


def test_appending_a_record_after_a_lease_deadline_requeues_the_leased_record() -> None:
    partition = Partition(SETTINGS, 1)
    partition.grant()
    partition.machine.apply(partition.log.data(1, elapsed=1000))
    assert partition.group.ready == 1


def test_repeated_ack_or_nack_is_a_duplicate_and_a_conflicting_one_is_rejected() -> None:
    partition = Partition(SETTINGS, 4)
    lease = partition.grant().lease
    for offset, verdict in enumerate((SettleKind.ACK, SettleKind.RELEASE, SettleKind.RETRY, SettleKind.PARK)):
        assert partition.settle(lease, verdict, offset) == (OK,)
    before = partition.machine.all_rows()
    for offset, verdict in enumerate((SettleKind.ACK, SettleKind.RELEASE, SettleKind.RETRY, SettleKind.PARK)):
        assert partition.settle(lease, verdict, offset) == (DUPLICATE,)
        other = SettleKind.PARK if verdict is SettleKind.ACK else SettleKind.ACK
        assert partition.settle(lease, other, offset) == (LATE,)
    assert partition.machine.all_rows()[1:] == before[1:]


def test_queue_ack_with_a_wrong_lease_secret_lease_id_or_offset_is_rejected() -> None:
    partition = Partition(SETTINGS, 4)
    lease = partition.grant(2).lease
    assert partition.ack(lease, 0, secret=bytes(16)) == (LATE,)
    assert partition.ack(LeaseId(99), 0) == (LATE,)
    assert partition.ack(lease, 3, 1, 7) == (LATE, OK, LATE)
    assert partition.group.leases.outstanding == 1


def test_offset_repeated_in_one_ack_is_settled_once() -> None:
    partition = Partition(SETTINGS, 2)
    assert partition.ack(partition.grant().lease, 0, 0, 1) == (OK, DUPLICATE, OK)


def test_released_record_is_redelivered_without_counting_a_failure() -> None:
    partition = Partition(QueueSettings(attempts_max=1), 1)
    for attempt in range(1, 5):
        granted = partition.grant()
        assert (granted.attempt(0), granted.failures(0)) == (attempt, 0)
        assert partition.settle(granted.lease, SettleKind.RELEASE, 0) == (OK,)


def test_a_lease_can_be_extended_and_never_gets_shorter() -> None:
    partition = Partition(SETTINGS, 1)
    lease = partition.grant().lease
    assert partition.extend(lease, 1000, elapsed=900) == LeaseExtended(1900)
    assert partition.extend(lease, 10) == LeaseExtended(1900)
    partition.wait(999)
    assert partition.group.ready == 0
    assert partition.extend(lease, 1000, elapsed=1) == Rejected(RejectReason.LEASE_EXPIRED)
    assert partition.group.ready == 1


def test_queue_group_start_offset_is_clamped_to_the_log() -> None:
    partition = Partition(records=5)
    for group, start, begins in ((1, 0, 0), (2, 3, 3), (3, 99, 5)):
        partition.ask(Configure(QueueId(group), SETTINGS, Offset(start)))
        assert partition.machine.queues.groups[QueueId(group)].frontier == begins


def test_queue_loads_log_offsets_only_if_they_are_committed_and_directly_follow_those_it_has() -> None:
    partition = Partition(SETTINGS, 5)
    partition.publish(5)
    stale = Rejected(RejectReason.STALE)
    assert [partition.introduce(*span) for span in ((4, 6), (6, 7), (5, 11))] == [stale] * 3
    assert partition.introduce(5, 10) == DONE
    assert partition.group.frontier == 10


def test_operations_on_an_unknown_queue_group_are_rejected() -> None:
    partition = Partition(SETTINGS, 2)
    before = partition.machine.all_rows()[1:]
    unknown = QueueId(99)
    ops = (Grant(unknown, "w", 1, SECRET), Remove(unknown), Enqueue(unknown, Offset(0), Offset(1)))
    assert partition.ask_all(*ops) == (Rejected(RejectReason.UNKNOWN_GROUP),) * 3
    assert partition.machine.all_rows()[1:] == before


def test_queue_settings_update_is_rejected_unless_its_version_is_newer_than_the_current_one() -> None:
    partition = Partition(QueueSettings(version=3), 1)
    assert partition.ask(Configure(GROUP, QueueSettings(version=3), Offset(0))) == Rejected(RejectReason.STALE)
    partition.ask(Configure(GROUP, QueueSettings(version=4, lease_ms=7), Offset(0)))
    assert partition.grant().deadline == 7


def test_removing_a_queue_group_deletes_all_its_stored_state() -> None:
    partition = Partition(SETTINGS, 300)
    granted = partition.grant()
    partition.settle(granted.lease, SettleKind.RETRY, 0)
    partition.settle(granted.lease, SettleKind.PARK, 1, reason="r")
    partition.flush()
    partition.ask(Remove(GROUP))
    partition.restart()
    assert len(partition.disk) == 1


@pytest.mark.parametrize("is_flushed", [False, True])
def test_leases_retries_and_dead_letters_survive_a_restart(is_flushed: bool) -> None:
    partition = Partition(SETTINGS, 20)
    first = partition.grant(5)
    second = partition.grant(5)
    if is_flushed:
        partition.restart()
    partition.ack(first.lease, 0, 1)
    partition.settle(first.lease, SettleKind.RETRY, 2, delay_ms=50)
    partition.settle(first.lease, SettleKind.PARK, 3, reason="bad", error="it broke")
    partition.restart()
    assert partition.ack(first.lease, 0, 4) == (DUPLICATE, OK)
    assert partition.ack(second.lease, *second.offsets) == (OK,) * 5
    assert partition.grant(100, elapsed=50).offsets == [2, *range(10, 20)]
    parked = partition.group.parked.get(3)
    assert parked is not None
    assert (parked.reason, parked.error) == ("bad", "it broke")


def test_lease_table_keeps_a_bounded_number_of_worker_names_as_leases_expire() -> None:
    """A client can use any number of worker names."""
    leases = Leases()
    for number in range(1, 3 * SETTLED_MAX):
        leases.add(LeaseId(number), Lease(f"worker-{number}", SECRET, number, array("Q", [number])))
        leases.expire(number, most=1)
        assert len(leases._workers) <= SETTLED_MAX + 1


def test_record_with_an_extended_visibility_timeout_can_be_acked_after_a_restart() -> None:
    partition = Partition(QueueSettings(), records=2)
    lease = partition.grant(lease_ms=100).lease
    partition.ask(ChangeLeaseDeadline(GROUP, lease, SECRET, [0], 1_000))
    partition.restart()
    assert partition.ack(lease, 0, elapsed=500) == (Status.OK,)


def test_queue_that_allows_late_acks_accepts_them_after_lease_expiry_only_for_delivered_records() -> None:
    partition = Partition(QueueSettings(late_acks=True), records=2)
    lease = partition.grant(1, lease_ms=100).lease
    assert partition.ack(lease, 0, 1, elapsed=500) == (Status.OK, Status.LEASE_EXPIRED)
    assert partition.grant().offsets == [1]
