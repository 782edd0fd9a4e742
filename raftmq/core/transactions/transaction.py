"""The state of one transactional id: its producer, the participants of its open transaction, and the last outcome.

    EMPTY ──enlist──> OPEN ──end──> COMMITTING, ABORTING ──finish──> COMMITTED, ABORTED ──enlist──> OPEN

The participants are partitions and consumer groups. ``end`` is the commit point. Before it, nothing of the transaction
takes effect anywhere. After it, all or nothing does, and the participants only have to be notified. The producer and
the coordinator may crash at any moment, and this state is all that a new coordinator has to continue from.

Each commit or abort (an *end*) moves the producer to the next epoch, and so does taking over the id. The coordinator
and the participants reject requests with an earlier epoch, which fences a zombie producer.

Every function here returns the next state, or raises the error that rejects the change and changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import IntEnum
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.errors import FencedProducer, NotReady, PreconditionFailed, TransactionAborted

EPOCH_MAX = 32_767
"""Kafka clients store the epoch in two bytes. A producer that reaches the limit gets a new producer id."""
PARTS_MAX = 10_000
"""The maximum number of partitions in one transaction."""
GROUPS_MAX = 100
"""The maximum number of consumer groups whose offsets one transaction commits."""
RETRY_MS = 5
"""The retry delay while the previous transaction is still ending."""
ID_EXPIRED = "id_expired"
"""A key in the metadata of FencedProducer. It means that the id was forgotten, and no other producer has it."""


class State(IntEnum):
    """The state of a transactional id. The numbers are those of ``raftmq.v1.TransactionState``, and are on disk."""

    EMPTY = 1
    OPEN = 2
    COMMITTING = 3
    ABORTING = 4
    COMMITTED = 5
    ABORTED = 6

    @property
    def is_ending(self) -> bool:
        """Whether the outcome is decided but not all participants know it yet."""
        return self in (State.COMMITTING, State.ABORTING)


class EntryTimestamps(NamedTuple):
    """The timestamps of the log entry that changes a transaction's state."""

    log_tick: int
    wall_ms: int


@frozen
class End:
    """How a transaction ended."""

    producer_id: ProducerId
    epoch: int
    """The epoch of the transaction."""
    commit: bool
    epoch_after: int
    """The producer's epoch from then on, which is sent to the participants."""
    number: int = 0
    """The position of this end, from 1, among those that keep this epoch. It is 0 if the end does not keep the epoch,
    or if the cluster version was too old.

    An end is resent when a response is lost, and by every new coordinator, so it can reach a participant at any later
    time. Each participant logs the number before it responds, even if it has nothing open, and the next transaction
    begins only after all have responded. So wherever a later transaction is open, an earlier end is recognized by its
    number and ends nothing.
    """

    def belongs_to(self, producer_id: int, epoch: int) -> bool:
        return (self.producer_id, self.epoch) == (producer_id, epoch)


@frozen
class Transaction:
    """The state of a transactional id. `producer_id` and `epoch` are those of its open or next transaction."""

    producer_id: ProducerId
    epoch: int
    timeout_ms: int
    state: State = State.EMPTY
    partitions: frozenset[TopicPartition] = frozenset()
    groups: frozenset[str] = frozenset()
    """The consumer groups that are enlisted in the transaction."""
    started_tick: int = 0
    """The log tick at which the open transaction, or else the last one, began."""
    started_ms: int = 0
    used_tick: int = 0
    """Log tick of the last change."""
    ended: End | None = None

    def is_of(self, producer_id: int, epoch: int) -> bool:
        return (self.producer_id, self.epoch) == (producer_id, epoch)

    def is_overdue(self, log_tick: int) -> bool:
        """Return whether the transaction has been open for longer than its timeout."""
        return self.state is State.OPEN and log_tick - self.started_tick >= self.timeout_ms


def take_over(
    current: Transaction | None,
    expected: tuple[int, int] | None,
    new_id: ProducerId,
    timeout_ms: int,
    now: EntryTimestamps,
) -> Transaction:
    """Assign the transactional id to a producer that starts or restarts.

    With `expected`, this succeeds only if the id has that producer and epoch, or had them last and no other producer
    has taken it over since. That lets a producer continue when it never learned how its transaction ended. `new_id` is
    used if another producer id is needed.

    Raises NotReady while a transaction is open or ending. An open one must be aborted first.
    """
    if current is None:
        if expected is not None:
            raise FencedProducer(
                "the transactional id has expired, or was never assigned to this producer id",
                field="producer_id",
                metadata={ID_EXPIRED: "true"},
            )
        return Transaction(new_id, 0, timeout_ms, used_tick=now.log_tick)
    last = current.ended
    goes_on = expected is not None and last is not None and last.belongs_to(*expected)
    if current.state is State.EMPTY and goes_on:
        return current  # a retry after a lost response
    if expected is not None and not goes_on and not current.is_of(*expected):
        raise FencedProducer("another process has taken over this transactional id", field="producer_id")
    if current.state is State.OPEN or current.state.is_ending:
        raise NotReady("the previous transaction is still being committed or aborted", retry_after_ms=RETRY_MS)
    producer_id, epoch = _bump_epoch(current.producer_id, current.epoch, new_id)
    if not goes_on:
        # A fenced producer that repeats its last commit or abort must not learn the new epoch, or it would continue
        # with it.
        last = None if expected is None else End(current.producer_id, current.epoch, False, epoch)
    return replace(
        current, producer_id=producer_id, epoch=epoch, timeout_ms=timeout_ms, state=State.EMPTY, used_tick=now.log_tick,
        ended=last,
    )  # fmt: skip


def enlist(
    current: Transaction,
    producer_id: int,
    epoch: int,
    partitions: Iterable[TopicPartition],
    groups: Iterable[str],
    now: EntryTimestamps,
) -> Transaction:
    """Add partitions and consumer groups to the producer's transaction, and open the transaction if it is not
    open yet.
    """
    expect_current_producer(current, producer_id, epoch)
    if current.state.is_ending:
        raise NotReady("the previous transaction is still being committed or aborted", retry_after_ms=RETRY_MS)
    if current.state is not State.OPEN:
        current = replace(
            current, state=State.OPEN, partitions=frozenset(), groups=frozenset(), started_tick=now.log_tick,
            started_ms=now.wall_ms,
        )  # fmt: skip
    partitions = current.partitions.union(partitions)
    groups = current.groups.union(groups)
    if len(partitions) > PARTS_MAX or len(groups) > GROUPS_MAX:
        raise PreconditionFailed(
            f"a transaction can include at most {PARTS_MAX} partitions and {GROUPS_MAX} consumer groups"
        )
    return replace(current, partitions=partitions, groups=groups, used_tick=now.log_tick)


def end(
    current: Transaction, asked: End, new_id: ProducerId, now: EntryTimestamps, *, keep_epoch: bool = False
) -> Transaction:
    """Commit or abort the producer's transaction as `asked` requests, and return the new state of the transactional id.
    `asked.epoch_after` is ignored, and `asked.number` must be the result of ``next_marker_number`` or 0.

    Repeating the same end changes nothing. The opposite end is rejected, because the outcome is decided. Raises
    NotReady while the previous transaction is still ending.
    """
    last = current.ended
    if not current.is_of(asked.producer_id, asked.epoch) or current.state is not State.OPEN:
        if last is not None and last.belongs_to(asked.producer_id, asked.epoch):
            if last.commit == asked.commit:
                return current
            if last.commit:
                raise PreconditionFailed("the transaction was committed, so it cannot be aborted", field="transaction")
            raise TransactionAborted("the transaction timed out or was aborted by another request", field="transaction")
        expect_current_producer(current, asked.producer_id, asked.epoch)
        if current.state.is_ending:  # this one is empty, and the previous one is still notifying its participants
            raise NotReady("the previous transaction is still being committed or aborted", retry_after_ms=RETRY_MS)
    return _with_decision(current, asked.commit, new_id, now, keep_epoch=keep_epoch, number=asked.number)


def next_marker_number(transaction: Transaction, *, may_begin: bool) -> int:
    """Return the sequence number of the producer's next transaction marker, or 0 if markers are not numbered yet. The
    number distinguishes consecutive transactions that share a producer epoch.

    `may_begin` means that the coordinator knows that the cluster version allows numbers. Once an end has had a number,
    all later ones get one too, because the next coordinator may not have learned the cluster version yet.
    """
    last = transaction.ended
    before = last.number if last is not None and last.belongs_to(transaction.producer_id, transaction.epoch) else 0
    return before + 1 if before or may_begin else 0


def abort(current: Transaction, new_id: ProducerId, now: EntryTimestamps) -> Transaction:
    """Abort the open transaction and fence its producer. Nothing changes if none is open."""
    return _with_decision(current, False, new_id, now, keep_epoch=False) if current.state is State.OPEN else current


def finish(current: Transaction, last: End, now: EntryTimestamps) -> Transaction:
    """Record that all participants have applied the commit or abort `last`. Repeating this changes nothing."""
    if current.ended != last or not current.state.is_ending:
        return current
    state = State.COMMITTED if current.state is State.COMMITTING else State.ABORTED
    return replace(current, state=state, partitions=frozenset(), groups=frozenset(), used_tick=now.log_tick)


def expect_current_producer(transaction: Transaction, producer_id: int, epoch: int) -> None:
    """Raise FencedProducer unless this producer id and epoch currently own the transactional id."""
    if not transaction.is_of(producer_id, epoch):
        raise FencedProducer(
            "another process has taken over this transactional id, or the transaction timed out",
            field="transaction",
        )


def _with_decision(
    current: Transaction, commit: bool, new_id: ProducerId, now: EntryTimestamps, *, keep_epoch: bool, number: int = 0
) -> Transaction:
    is_empty = current.state is not State.OPEN
    if is_empty:
        state = State.COMMITTED if commit else State.ABORTED
    else:
        state = State.COMMITTING if commit else State.ABORTING
    after = current.epoch if keep_epoch else current.epoch + 1
    producer_id, epoch = (
        (current.producer_id, current.epoch) if keep_epoch else _bump_epoch(current.producer_id, current.epoch, new_id)
    )
    last = End(current.producer_id, current.epoch, commit, after, number)
    return replace(
        current, producer_id=producer_id, epoch=epoch, state=state, ended=last, used_tick=now.log_tick,
        partitions=frozenset() if is_empty else current.partitions, groups=frozenset() if is_empty else current.groups,
    )  # fmt: skip


def _bump_epoch(producer_id: ProducerId, epoch: int, new_id: ProducerId) -> tuple[ProducerId, int]:
    """Bump the producer epoch, or switch to `new_id` at epoch 0 if the epochs are used up, and return (id, epoch). The
    highest epoch is reserved for the old id's last transaction marker.
    """
    return (producer_id, epoch + 1) if epoch + 1 < EPOCH_MAX else (new_id, 0)
