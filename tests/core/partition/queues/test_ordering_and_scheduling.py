"""Key ordering, lanes, priorities, scheduled delivery, expiry, retries, drain rates and the circuit breaker."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import LeaseId, Offset
from raftmq.core.partition.queues.commands import (
    DONE,
    CancelScheduled,
    Configure,
    DeliveryOptions,
    Rejected,
    RejectReason,
    SettleKind,
)
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.partition.queues.settings import Ordering, QueueSettings
from tests.core.partition.queues.build import GROUP, Partition

pytestmark = pytest.mark.extended

PLAIN = QueueSettings(lease_ms=1000, backoff_first_ms=100, backoff_max_ms=1000, backoff_jitter_percent=0)
BY_KEY = replace(PLAIN, ordering=Ordering.KEY)


def partition_with(settings: QueueSettings, count: int, **known: Any) -> Partition:
    partition = Partition(settings)
    partition.publish(count)
    partition.introduce(0, count, **known)
    return partition


# -- order by key ------------------------------------------------------------------------------------------------------


@pytest.mark.quick
def test_key_ordering_blocks_only_later_records_of_the_same_key() -> None:
    partition = partition_with(BY_KEY, 6, keys=(1, 1, 2, 0, 1, 0))
    granted = partition.grant()
    assert granted.offsets == [0, 2, 3, 5]
    assert list(partition.grant().offsets) == []
    partition.ack(granted.lease, 0)
    assert partition.grant().offsets == [1]


@pytest.mark.parametrize("verdict", [SettleKind.RELEASE, SettleKind.RETRY])
def test_requeued_record_stays_first_in_its_keys_order(verdict: SettleKind) -> None:
    partition = partition_with(BY_KEY, 2, keys=(1, 1))
    partition.settle(partition.grant().lease, verdict, 0)
    partition.restart()
    partition.wait(100)
    assert partition.grant().offsets == [0]


def test_dead_lettering_unblocks_an_ordered_key_and_the_redriven_record_is_delivered_next() -> None:
    partition = partition_with(BY_KEY, 3, keys=(1, 1, 1))
    partition.settle(partition.grant().lease, SettleKind.PARK, 0)
    second = partition.grant()
    assert second.offsets == [1]
    partition.redrive(0)
    assert list(partition.grant().offsets) == []
    partition.ack(second.lease, 1)
    assert partition.grant().offsets == [0]


def test_expired_lease_redelivers_the_same_record_of_an_ordered_key() -> None:
    partition = partition_with(BY_KEY, 2, keys=(1, 1))
    partition.grant()
    assert partition.grant(elapsed=1000).offsets == [0]


def test_key_ordering_can_be_turned_off_and_on() -> None:
    partition = partition_with(BY_KEY, 3, keys=(1, 1, 1))
    partition.ask(Configure(GROUP, QueueSettings(version=2), Offset(0)))
    first = partition.grant(2)
    assert first.offsets == [0, 1]
    partition.ask(Configure(GROUP, QueueSettings(version=3, ordering=Ordering.KEY), Offset(0)))
    assert list(partition.grant().offsets) == []
    partition.ack(first.lease, 0)
    assert list(partition.grant().offsets) == []
    partition.ack(first.lease, 1)
    assert partition.grant().offsets == [2]


# -- lanes and priorities ----------------------------------------------------------------------------------------------


def test_fair_queue_delivers_round_robin_across_tenants() -> None:
    partition = partition_with(QueueSettings(is_fair=True), 8, lanes=(1, 1, 1, 1, 1, 2, 3, 1))
    assert partition.grant(4).offsets == [0, 5, 6, 1]
    partition.restart()
    assert partition.grant(4).offsets == [2, 3, 4, 7]


def test_fair_queue_continues_with_the_next_tenant_after_a_restart() -> None:
    partition = partition_with(QueueSettings(is_fair=True), 4, lanes=(1, 1, 2, 2))
    assert partition.grant(1).offsets == [0]
    partition.restart()
    assert partition.grant(1).offsets == [2]


def test_highest_priority_record_is_delivered_first() -> None:
    specials = [
        DeliveryOptions(Offset(1), priority=5),
        DeliveryOptions(Offset(3), priority=9),
        DeliveryOptions(Offset(4), priority=5),
    ]
    partition = partition_with(PLAIN, 5, options=specials)
    assert partition.grant(2).offsets == [3, 1]
    partition.restart()
    assert partition.grant().offsets == [4, 0, 2]


# -- time --------------------------------------------------------------------------------------------------------------


def test_scheduled_record_is_not_delivered_early() -> None:
    partition = Partition(PLAIN)
    partition.publish(2)
    at = partition.log.wall + 50
    partition.introduce(0, 2, options=[DeliveryOptions(Offset(0), deliver_at_ms=at)])
    assert partition.machine.queues.next_deadlines().wall_ms == at
    assert partition.grant().offsets == [1]
    partition.wait(49)
    partition.restart()
    assert partition.group.ready == 0
    partition.wait(1)
    assert partition.grant().offsets == [0]


def test_a_scheduled_record_can_be_cancelled_until_it_is_due() -> None:
    partition = Partition(PLAIN)
    partition.publish(3)
    at = partition.log.wall + 50
    specials = [DeliveryOptions(Offset(offset), deliver_at_ms=at) for offset in (0, 1)]
    partition.introduce(0, 2, options=specials)
    assert partition.ask(CancelScheduled(GROUP, Offset(0))) == DONE
    assert partition.ask(CancelScheduled(GROUP, Offset(0))) == Rejected(RejectReason.NOT_WAITING)
    assert partition.ask(CancelScheduled(GROUP, Offset(2))) == Rejected(RejectReason.UNKNOWN_RECORD)
    partition.wait(50)
    assert partition.ask(CancelScheduled(GROUP, Offset(1))) == Rejected(RejectReason.NOT_WAITING)
    assert partition.grant().offsets == [1]
    assert partition.group.counters[QueueCounter.CANCELLED] == 1


@pytest.mark.quick
def test_record_waiting_for_a_retry_cannot_be_cancelled() -> None:
    """A worker has already received it, so it must not be discarded and reported as cancelled."""
    partition = Partition(PLAIN, 1)
    partition.settle(partition.grant().lease, SettleKind.RETRY, 0, delay_ms=500)
    assert partition.ask(CancelScheduled(GROUP, Offset(0))) == Rejected(RejectReason.NOT_WAITING)
    assert partition.grant(elapsed=500).offsets == [0]


def test_expired_record_is_not_delivered() -> None:
    partition = Partition(PLAIN)
    partition.publish(3)
    over = partition.log.wall + 50
    partition.introduce(0, 3, options=[DeliveryOptions(Offset(offset), expires_at_ms=over) for offset in (0, 1)])
    lease = partition.grant(1).lease
    partition.wait(50)
    assert partition.grant().offsets == [2]
    assert partition.group.counters[QueueCounter.EXPIRED] == 1
    # Who has it may finish it. Nobody else gets it.
    partition.settle(lease, SettleKind.RELEASE, 0)
    assert list(partition.grant().offsets) == []
    assert partition.group.counters[QueueCounter.EXPIRED] == 2


@pytest.mark.quick
def test_retries_back_off_and_end_in_a_dead_letter() -> None:
    partition = Partition(replace(PLAIN, attempts_max=3, lease_ms=9000), 1)
    for failures, wait in ((1, 100), (2, 200)):
        granted = partition.grant()
        assert (granted.attempt(0), granted.failures(0)) == (failures, failures - 1)
        partition.settle(granted.lease, SettleKind.RETRY, 0)
        partition.restart()
        partition.wait(wait - 1)
        assert list(partition.grant().offsets) == []
        partition.wait(1)
    partition.settle(partition.grant().lease, SettleKind.RETRY, 0, error="no")
    parked = partition.group.parked.get(0)
    assert parked is not None
    assert (parked.reason, parked.error, parked.log_tick) == ("TOO_MANY_FAILURES", "no", 300)


def test_retry_jitter_is_bounded_and_deterministic() -> None:
    settings = QueueSettings(backoff_first_ms=1000, backoff_max_ms=60_000, backoff_jitter_percent=20)
    delays = [settings.backoff_ms(1, salt) for salt in range(200)]
    assert min(delays) >= 800
    assert max(delays) <= 1000
    assert len(set(delays)) > 50
    assert delays[:4] == [settings.backoff_ms(1, salt) for salt in range(4)]
    assert replace(settings, backoff_jitter_percent=0).backoff_ms(99, 1) == 60_000


# -- what holds a group back -------------------------------------------------------------------------------------------


def test_queue_rate_limit_caps_deliveries_per_second_and_allows_a_small_burst() -> None:
    partition = Partition(QueueSettings(drain_per_s=100), 1000)
    partition.wait(10_000)
    assert len(partition.grant(500).offsets) == 10
    assert partition.group.next_grantable_tick(partition.now.log_tick) == 10_010
    assert len(partition.grant(500, elapsed=9).offsets) == 0
    partition.restart()
    assert len(partition.grant(500, elapsed=1).offsets) == 1
    assert sum(len(partition.grant(500, elapsed=20).offsets) for _ in range(50)) == 100


@pytest.mark.parametrize(("rate", "parts"), [(10, 3), (1, 12), (7, 7), (2_000, 3)])
def test_queue_rate_limit_split_across_partitions_adds_up_to_the_configured_rate(rate: int, parts: int) -> None:
    """Rounding up in each partition would turn 10 per second over three partitions, or 1 per second over twelve, into
    12."""
    seconds = 12 if rate < 100 else 3
    settings = QueueSettings(drain_per_s=rate, drain_parts=parts)
    partitions = [Partition(settings, rate * seconds) for _ in range(parts)]
    for partition in partitions:
        partition.restart()
    handed_out = 0
    for _ in range(seconds * 20):
        handed_out += sum(len(partition.grant(5_000, elapsed=50).offsets) for partition in partitions)
    assert seconds * rate - parts <= handed_out <= seconds * rate + 1


def test_queue_rate_limit_update_is_rejected_as_stale_if_it_has_a_lower_partition_count() -> None:
    partition = Partition(QueueSettings(drain_per_s=10, drain_parts=2), 1)
    fewer, more = (QueueSettings(drain_per_s=10, drain_parts=parts) for parts in (1, 3))
    assert partition.ask(Configure(GROUP, fewer, Offset(0))) == Rejected(RejectReason.STALE)
    assert partition.ask(Configure(GROUP, more, Offset(0))) == DONE
    partition.restart()
    assert partition.group.settings == more


def test_circuit_breaker_opens_on_consecutive_failures_and_closes_on_an_ack() -> None:
    settings = QueueSettings(breaker_failures=3, breaker_pause_ms=500, attempts_max=0, lease_ms=9000)
    partition = Partition(settings, 10)
    lease = partition.grant(4).lease
    partition.settle(lease, SettleKind.RETRY, 0, 1)
    assert len(partition.grant(1).offsets) == 1
    partition.settle(lease, SettleKind.RETRY, 2)
    assert partition.group.counters[QueueCounter.BREAKER_OPENED] == 1
    assert partition.group.next_grantable_tick(0) == 500
    partition.settle(lease, SettleKind.RELEASE, 3)
    assert list(partition.grant(elapsed=499).offsets) == []
    partition.restart()
    partition.settle(LeaseId(2), SettleKind.RELEASE, 4)
    probe = partition.grant(elapsed=1)
    assert len(probe.offsets) == 1
    assert list(partition.grant().offsets) == []
    partition.ack(probe.lease, *probe.offsets)
    assert len(partition.grant().offsets) > 1


def test_redriven_dead_letters_of_a_leased_key_are_delivered_in_order() -> None:
    partition = Partition(QueueSettings(ordering=Ordering.KEY))
    partition.publish(3)
    partition.introduce(0, 3, keys=(5, 5, 5))
    for offset in (0, 1):
        partition.settle(partition.grant().lease, SettleKind.PARK, offset)
    held = partition.grant()
    assert list(held.offsets) == [2]
    partition.redrive(1)
    partition.redrive(0)
    partition.settle(held.lease, SettleKind.ACK, 2)
    for offset in (0, 1):
        granted = partition.grant()
        assert list(granted.offsets) == [offset]
        partition.settle(granted.lease, SettleKind.ACK, offset)
