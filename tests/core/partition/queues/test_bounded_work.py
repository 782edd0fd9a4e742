"""One entry processes a bounded part of the work that is due at once, and no response claims otherwise."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from raftmq.common.ids import LeaseId, Offset, QueueId
from raftmq.core.partition.queues import state_machine
from raftmq.core.partition.queues.commands import (
    Cause,
    Configure,
    DeliveryOptions,
    Drop,
    Enqueue,
    SettleKind,
    Status,
    Sweep,
)
from raftmq.core.partition.queues.delivery_index import TimerQueue
from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.queues.record_state import WIDTH
from raftmq.core.partition.queues.settings import DUE_RULES, RULES, Ordering, QueueSettings, RetriesExhaustedAction
from tests.core.partition.queues.build import GROUP, Partition

pytestmark = pytest.mark.extended

STEPWISE = QueueSettings(rules=RULES, lease_ms=50)


@pytest.fixture(autouse=True)
def _three_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "DUE_MAX", 3)


def scheduled(**times: int) -> Partition:
    """Ten records with the same time, 10 ms from now."""
    partition = Partition(STEPWISE)
    partition.publish(10)
    known = {name: partition.log.wall + after for name, after in times.items()}
    partition.introduce(0, 10, options=[DeliveryOptions(Offset(at), **known) for at in range(10)])
    return partition


def test_queue_activates_simultaneously_due_delayed_messages_a_few_per_raft_entry() -> None:
    partition = scheduled(deliver_at_ms=10)
    for ready in (3, 6, 9, 10):
        partition.wait(10)
        assert list(partition.group.dispatch.ready) == list(range(ready))
        assert partition.machine.queues.next_deadlines().is_over(partition.now) == (ready < 10), (
            "a leader goes on at once"
        )
        partition.restart()


def test_queue_does_not_deliver_expired_records_that_still_await_cleanup() -> None:
    partition = scheduled(expires_at_ms=10)
    partition.wait(10)
    assert partition.group.ready == 7
    assert not partition.grant().offsets
    assert partition.group.counters[QueueCounter.EXPIRED] == 10


def test_expired_lease_rejects_acks_before_its_records_are_requeued() -> None:
    partition = Partition(STEPWISE, 8)
    first = partition.grant(4).lease
    second = partition.grant(4).lease
    partition.wait(50)
    assert (partition.group.ready, partition.group.leases.outstanding) == (4, 4), "a lease goes back as a whole"
    assert partition.group.leases.get(second) is not None
    assert partition.machine.queues.groups[GROUP].leases.get(first) is None
    partition.restart()
    assert partition.ack(LeaseId(second), 4, elapsed=0) == (Status.LEASE_EXPIRED,)
    assert partition.group.ready == 8


def test_limit_on_delayed_messages_activated_per_raft_entry_is_shared_by_a_partitions_queue_groups() -> None:
    partition = scheduled(deliver_at_ms=10)
    other = QueueId(GROUP + 1)
    due = partition.log.wall + 10
    specials = [DeliveryOptions(Offset(at), deliver_at_ms=due) for at in range(10)]
    partition.ask_all(Configure(other, STEPWISE, Offset(0)), Enqueue(other, Offset(0), Offset(10), options=specials))
    ready = []
    for _ in range(7):
        partition.wait(10)
        ready.append(sum(group.ready for group in partition.machine.queues.groups.values()))
        partition.restart()
    assert ready == [3, 6, 9, 12, 15, 18, 20]


def test_fair_queue_frees_the_state_of_tenants_whose_records_were_all_dropped() -> None:
    """They must not wait for their turn, which never comes in a group without workers."""
    partition = Partition(QueueSettings(is_fair=True))
    partition.publish(1_000)
    partition.introduce(0, 1_000, lanes=range(1, 1_001))
    partition.ask(Drop(GROUP, Offset(999)))
    (lanes,) = partition.group.dispatch._lanes.values()
    assert len(lanes) < 2
    assert len(lanes._sorted_lanes) < 100
    assert partition.grant().offsets == [999]


def test_delayed_message_timer_index_frees_obsolete_timers_even_if_an_earlier_one_is_still_pending() -> None:
    """Otherwise one record that expires early would keep the timers of all records behind it until their times."""
    schedule = TimerQueue(lambda offset, time: offset == 0)
    schedule.add(5, 0)
    for page in range(1, 1_000):
        for offset in range(page * WIDTH, (page + 1) * WIDTH):
            schedule.add(1_000_000 + offset, offset)
        schedule.forget(page)
    assert len(schedule._pages) == 1
    assert len(schedule._first_timers_heap) <= WIDTH + 2
    assert schedule.next() == (5, 0)


def test_expired_lease_of_plain_messages_is_requeued_without_work_for_each(monkeypatch):
    partition = Partition(STEPWISE, 10_000)
    partition.grant(10_000)
    monkeypatch.delattr(QueueGroup, "requeue")
    partition.wait(50)
    assert partition.group.ready == 10_000


def rows_after_expiries(seed):
    """Return the stored rows after each of several leases, which are partly settled and then expire.

    Seed 0 has only plain messages.
    """
    rng = random.Random(seed)
    rows = []
    rare = {
        "ordering": Ordering.KEY,
        "is_fair": True,
        "breaker_failures": 50,
        "expiry_is_failure": False,
        "attempts_max": 3,
        "deliveries_max": 3,
        "at_end": RetriesExhaustedAction.DROP,
    }
    chosen = {name: value for name, value in rare.items() if seed and rng.random() < 0.2}
    partition = Partition(replace(STEPWISE, rules=RULES if seed % 4 == 3 else DUE_RULES, **chosen))
    partition.publish(700)
    soon = partition.log.wall + 120
    kinds = [{"priority": 1}, {"deliver_at_ms": soon}, {"expires_at_ms": soon}]
    options = [DeliveryOptions(Offset(at), **rng.choice(kinds)) for at in (200, 600) if seed and rng.random() < 0.3]
    partition.introduce(0, 700, options=options, keys=[rng.randrange(400) for _ in range(700)])
    for _ in range(6):
        granted = partition.grant(rng.choice((2, 10, 11, 300, 700)))
        if settled := [offset for offset in granted.offsets if rng.random() < 0.01]:
            partition.settle(granted.lease, rng.choice(list(SettleKind)), *settled)
        if rng.random() < 0.1:
            partition.ask(Sweep(GROUP, Cause.EXPIRED, Offset(100)))
        partition.wait(50)
        partition.flush()
        rows.append((dict(partition.disk), list(partition.group.dispatch.peek_upcoming())))
    return rows


@pytest.mark.parametrize("seed", range(25))
def test_requeueing_an_expired_lease_in_bulk_gives_the_same_state_as_one_by_one(monkeypatch, seed):
    in_bulk = rows_after_expiries(seed)
    monkeypatch.setattr(QueueGroup, "have_default_attributes", lambda *_: False)
    assert in_bulk == rows_after_expiries(seed)
