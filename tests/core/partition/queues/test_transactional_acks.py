"""A message that is acknowledged in a transaction is reserved until the transaction ends, and is completed exactly
once."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LeaseId, Offset
from raftmq.core.partition.commands import required_entry_version
from raftmq.core.partition.producer_state import OpenTransaction
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    Enqueue,
    Granted,
    QueueCommand,
    Rejected,
    RejectReason,
    Seek,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.delivery_state import GroupCounts, QueueCounter, RecordState
from raftmq.core.partition.queues.settings import RULES, Ordering, QueueRetention, QueueSettings
from tests.core.partition.queues.build import GROUP, SECRET, Partition

pytestmark = pytest.mark.extended

OK = Status.OK
DUPLICATE = Status.DUPLICATE
LATE = Status.LEASE_EXPIRED
PLAIN = QueueSettings(lease_ms=50)


def counts(partition: Partition) -> GroupCounts:
    return GroupCounts.of(partition.group)


@pytest.mark.parametrize("ordering", Ordering)
def test_transactional_acks_take_effect_on_commit(ordering: Ordering) -> None:
    partition = Partition(QueueSettings(lease_ms=50, ordering=ordering), records=5)
    granted = partition.grant(3)
    assert partition.reserve(granted.lease, 0, 2) == (OK, OK)
    assert (counts(partition).leased, counts(partition).closed) == (3, 0)
    partition.end(commit=True)
    assert (counts(partition).leased, list(partition.group.open)) == (1, [1, 3, 4])
    assert counts(partition).counters[QueueCounter.ACKED] == 2


@pytest.mark.parametrize("ordering", Ordering)
def test_aborted_transactional_acks_requeue_without_counting_a_failure(ordering: Ordering) -> None:
    partition = Partition(QueueSettings(lease_ms=50, ordering=ordering, attempts_max=1), records=2)
    partition.reserve(partition.grant().lease, 0, 1)
    partition.end(commit=False)
    again = partition.grant()
    assert (list(again.offsets), again.attempt(0), again.failures(0)) == ([0, 1], 2, 0)


def test_message_acked_in_an_open_transaction_cannot_be_redelivered_settled_or_extended() -> None:
    partition = Partition(PLAIN, records=2)
    first = partition.grant(2)
    partition.reserve(first.lease, 0, 1)
    partition.wait(10_000)
    assert counts(partition).leased == 2
    assert not partition.grant().offsets
    for lease in (first.lease, LeaseId(first.lease + 1)):
        for kind in SettleKind:
            assert partition.settle(lease, kind, 0) == (LATE,)
        assert partition.extend(lease, 1_000) == Rejected(RejectReason.LEASE_EXPIRED)
    assert partition.machine.queues.next_deadlines() == (None, None)
    partition.end(commit=True)
    assert not partition.group.open


def test_repeated_transactional_ack_is_a_duplicate_until_the_transaction_ends() -> None:
    partition = Partition(PLAIN, records=2)
    first = partition.grant(1)
    assert partition.reserve(first.lease, 0, 0, 7) == (OK, DUPLICATE, LATE)
    assert partition.reserve(first.lease, 0) == (DUPLICATE,)
    assert partition.reserve(first.lease, 0, producer=2) == (LATE,), "it is another one's"
    partition.end(commit=False)
    assert partition.reserve(first.lease, 0, epoch=1) == (LATE,), "somebody else may have it by now"


def test_transactional_ack_from_a_stale_or_future_epoch_is_fenced() -> None:
    partition = Partition(PLAIN, records=3)
    granted = partition.grant(3)
    partition.reserve(granted.lease, 0)
    refused = AckInTransaction(GROUP, granted.lease, SECRET, (1,), 1, 5)  # type: ignore[arg-type]
    assert partition.ask(refused) == Rejected(RejectReason.FENCED)
    partition.end(epoch=1)
    assert partition.reserve(granted.lease, 1, epoch=0) == ()
    assert partition.reserve(granted.lease, 1, epoch=1) == (OK,)


def test_open_transaction_with_only_acks_does_not_hold_back_the_last_stable_offset() -> None:
    partition = Partition(PLAIN, records=1)
    partition.reserve(partition.grant().lease, 0)
    machine = partition.machine
    state = machine.producers.get(1, machine.log_tick)  # type: ignore[arg-type]
    assert state is not None
    assert state.transaction == OpenTransaction(None)
    assert machine.last_stable_offset == machine.next_offset, "readers do not wait for it"
    partition.restart()
    partition.end()
    assert not partition.group.open


def test_ordered_key_is_blocked_until_the_acking_transaction_ends() -> None:
    partition = Partition(QueueSettings(lease_ms=50, ordering=Ordering.KEY))
    partition.publish(2)
    partition.introduce(0, 2, keys=(7, 7))
    partition.reserve(partition.grant().lease, 0)
    assert not partition.grant().offsets
    partition.end(commit=False)
    assert list(partition.grant().offsets) == [0], "before the next one of its key"


def test_circuit_breaker_closes_only_when_a_transactional_ack_commits() -> None:
    settings = QueueSettings(lease_ms=1_000, breaker_failures=1, breaker_pause_ms=10, backoff_first_ms=0)
    partition = Partition(settings, records=3)
    first = partition.grant(1)
    partition.settle(first.lease, SettleKind.RETRY, 0)
    trial = partition.grant(3, elapsed=10)
    assert len(trial.offsets) == 1, "one at a time"
    partition.reserve(trial.lease, *trial.offsets)
    assert not partition.grant(3).offsets
    partition.end(commit=True)
    assert len(partition.grant(3).offsets) == 2


def test_queue_seek_redelivers_records_even_if_their_pending_transactional_acks_commit() -> None:
    partition = Partition(PLAIN, records=2)
    partition.reserve(partition.grant().lease, 0, 1)
    partition.ask(Seek(GROUP, Offset(0)))
    partition.introduce(0, 2)
    partition.end(commit=True)
    assert list(partition.grant().offsets) == [0, 1]


def test_trim_keeps_transactionally_acked_records_until_the_commit() -> None:
    settings = QueueSettings(lease_ms=50, retention=QueueRetention.DELETE_ON_ACK)
    partition = Partition(settings, records=3)
    granted = partition.grant(3)
    partition.ack(granted.lease, 0)
    partition.reserve(granted.lease, 1, 2)
    assert partition.trim(3) == 1
    partition.end(commit=True)
    assert partition.trim(3) == 3


def test_queue_neither_delivers_invisible_transactional_offsets_nor_counts_them_as_processed() -> None:
    partition = Partition(PLAIN)
    partition.publish(6)
    partition.introduce(0, 6, hidden=(0, 2, 3, 5))
    assert list(partition.group.open) == [1, 4]
    assert (counts(partition).closed, counts(partition).finished_count) == (4, 0)
    granted = partition.grant()
    assert list(granted.offsets) == [1, 4]
    partition.ack(granted.lease, 1, 4)
    assert counts(partition).finished_count == 2
    partition.restart()
    assert counts(partition).finished_count == 2
    partition.ask(Seek(GROUP, Offset(4)))
    partition.introduce(4, 6, hidden=(5,))
    assert (counts(partition).finished_count, counts(partition).ready) == (0, 1)


def test_queue_raft_commands_use_a_newer_format_version_only_if_transactional() -> None:
    plain = Enqueue(GROUP, Offset(0), Offset(2))
    assert required_entry_version(QueueCommand((plain,))) == 2
    assert required_entry_version(QueueCommand((plain, Enqueue(GROUP, Offset(2), Offset(3), hidden=(2,))))) == 7
    assert required_entry_version(QueueCommand((AckInTransaction(GROUP, LeaseId(1), SECRET, (1,), 1, 0),))) == 7  # type: ignore[arg-type]


class Workers:
    """Workers that lease messages and acknowledge them directly or in transactions, release them, or let their leases
    expire."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        settings = QueueSettings(
            lease_ms=rng.choice((30, 200)),
            ordering=rng.choice((*Ordering,)),
            is_fair=rng.random() < 0.3,
            attempts_max=0,
            drain_per_s=rng.choice((0, 0, 2_000)),
            breaker_failures=rng.choice((0, 0, 4)),
            breaker_pause_ms=20,
            backoff_first_ms=5,
            rules=RULES,
        )
        self.partition = Partition(settings)
        self.epochs = {1: 0, 2: 0}
        self.leases: list[Granted] = []
        self.messages: set[int] = set()
        self.done: set[int] = set()
        """For good."""
        self.reserved: dict[int, set[int]] = {1: set(), 2: set()}
        """By producer."""

    def step(self) -> None:
        what = self.rng.choice(
            ("publish", "take", "take", "reserve", "reserve", "ack", "let go", "end", "wait", "restart")
        )
        match what:
            case "publish":
                self._publish()
            case "take":
                self._take()
            case "end":
                producer = self.rng.choice((1, 2))
                is_committed = self.rng.random() < 0.5
                self.epochs[producer] += 1
                self.partition.end(producer, self.epochs[producer], commit=is_committed)
                if is_committed:
                    self.done |= self.reserved[producer]
                self.reserved[producer] = set()
            case "wait":
                self.partition.wait(self.rng.choice((1, 10, 60)))
            case "restart":
                self.partition.restart()
            case _ if self.leases:
                self._settle(what)

    def _publish(self) -> None:
        """Publish and enqueue records. Some offsets, including those written meanwhile, are transaction markers or
        aborted records."""
        partition = self.partition
        rng = self.rng
        partition.publish(rng.randint(1, 6))
        first = partition.group.frontier
        after = partition.machine.next_offset
        hidden = tuple(at for at in range(first, after) if rng.random() < 0.3)
        hashes = tuple(0 if at in hidden else rng.randint(0, 3) for at in range(first, after))
        partition.introduce(first, after, keys=hashes, lanes=hashes, hidden=hidden)
        self.messages |= set(range(first, after)) - set(hidden)

    def _take(self, most: int = 5) -> Granted:
        granted = self.partition.grant(self.rng.randint(1, most))
        assert self.messages.issuperset(granted.offsets)
        assert not self.done.union(*self.reserved.values()) & set(granted.offsets), "each has one fate"
        if granted.offsets:
            self.leases.append(granted)
        return granted

    def _settle(self, what: str) -> None:
        granted = self.rng.choice(self.leases)
        rng = self.rng
        offsets = rng.sample(list(granted.offsets), rng.randint(1, len(granted.offsets)))
        if what == "reserve":
            producer = rng.choice((1, 2))
            is_late = rng.random() < 0.2
            epoch = self.epochs[producer] - is_late
            if epoch >= 0:
                statuses = self.partition.reserve(granted.lease, *offsets, producer=producer, epoch=epoch)
                assert is_late is (statuses == ())
                self.reserved[producer] |= {at for at, status in zip(offsets, statuses, strict=False) if status is OK}
        else:
            kind = SettleKind.ACK if what == "ack" else rng.choice((SettleKind.RELEASE, SettleKind.RETRY))
            statuses = self.partition.settle(granted.lease, kind, *offsets)
            if kind is SettleKind.ACK:
                self.done |= {at for at, status in zip(offsets, statuses, strict=True) if status is OK}

    def finish(self) -> None:
        """All transactions end, and somebody takes what is left."""
        for producer, epoch in self.epochs.items():
            self.partition.end(producer, epoch + 1, commit=False)
            self.reserved[producer] = set()
        for _ in range(1_000):
            if not self.partition.group.open:
                break
            self.partition.wait(250)
            granted = self._take(100)
            self.done.update(granted.offsets)
            self.partition.ack(granted.lease, *granted.offsets)
        assert self.done == self.messages
        assert counts(self.partition).finished_count == len(self.messages)


@pytest.mark.parametrize("seed", range(60))
def test_each_message_is_acked_exactly_once_under_random_transactions(seed: int) -> None:
    workers = Workers(seed)
    for _ in range(120):
        workers.step()
        leased = set(workers.partition.group.offsets_in_state(RecordState.LEASED))
        assert leased.issuperset(set().union(*workers.reserved.values())), "people see them as leased"
    workers.finish()
