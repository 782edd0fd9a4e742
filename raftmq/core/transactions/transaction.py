"""One transactional id: who may use it, what belongs to its open transaction, and how the last one ended.

    EMPTY ──enlist──> OPEN ──end──> COMMITTING, ABORTING ──all parts know──> COMMITTED, ABORTED ──enlist──> OPEN

``end`` is the decision. Before it nothing of the transaction counts, wherever it lies; after it all of it does, or
nothing: the parts only have yet to hear of it. Its user may die at any moment, and so may the coordinator: what it has
to go on with is this state.

Each end gives the user the next epoch, and so does taking the id over. Whatever names an earlier epoch is refused, here
and in the parts: that is what keeps a process that was taken for dead from doing anything more.

Every function here returns the next state, or raises what refuses the change, which has changed nothing then.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import IntEnum
from typing import NamedTuple

from raftmq.common.frozen import frozen
from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.errors import FencedProducer, NotReady, PreconditionFailed, TransactionAborted

EPOCH_MAX = 32_767
"""Kafka's clients have two bytes for it. Who reaches it gets another producer id."""
PARTS_MAX = 10_000
"""Partitions of one transaction."""
GROUPS_MAX = 100
"""Consumer groups whose offsets one transaction commits."""
RETRY_MS = 5
"""When to ask again while the last end is on its way."""


class State(IntEnum):
    """Numbers as in ``raftmq.v1.TransactionState``; they are on disk."""

    EMPTY = 1
    OPEN = 2
    COMMITTING = 3
    ABORTING = 4
    COMMITTED = 5
    ABORTED = 6

    @property
    def is_ending(self) -> bool:
        """Decided, and not all parts know."""
        return self in (State.COMMITTING, State.ABORTING)


class Moment(NamedTuple):
    """The stamps of the entry that brings a change."""

    log_tick: int
    wall_ms: int


@frozen
class End:
    """How a transaction ended."""

    producer_id: ProducerId
    epoch: int
    """Of the transaction."""
    commit: bool
    epoch_after: int
    """In which its producer is from there on: what the parts are told."""
    number: int = 0
    """Which of the ends that keep this epoch it is, from 1. 0: it does not keep it, or the cluster was too old.

    An end is told again where an answer is lost, and by every new coordinator, so it can reach a part at any later
    time. Each part writes the number down before it answers, also where it has nothing open, and the next transaction
    begins only once all have answered. So wherever a later transaction is open, an earlier end is known by its number,
    and ends nothing."""

    def is_of(self, producer_id: int, epoch: int) -> bool:
        return (self.producer_id, self.epoch) == (producer_id, epoch)


@frozen
class Transaction:
    """An id. `producer_id` and `epoch` are those of its next, or open, transaction."""

    producer_id: ProducerId
    epoch: int
    timeout_ms: int
    state: State = State.EMPTY
    partitions: frozenset[TopicPartition] = frozenset()
    groups: frozenset[str] = frozenset()
    """Consumer groups."""
    started_tick: int = 0
    """When the open, or last, transaction began; log tick."""
    started_ms: int = 0
    used_tick: int = 0
    """Log tick of the last change."""
    ended: End | None = None

    def is_of(self, producer_id: int, epoch: int) -> bool:
        return (self.producer_id, self.epoch) == (producer_id, epoch)

    def is_overdue(self, log_tick: int) -> bool:
        """It is open for longer than its user wanted."""
        return self.state is State.OPEN and log_tick - self.started_tick >= self.timeout_ms


def take_over(
    known: Transaction | None, expected: tuple[int, int] | None, new_id: ProducerId, timeout_ms: int, now: Moment
) -> Transaction:
    """A user begins with the id, or begins anew. `expected`: only if the id still has this producer and epoch, or has
    had them last, and nobody has taken it over since: whoever was not told how its transaction ended goes on so.
    `new_id`: in case that another producer id is needed. Raises NotReady while something is open, or about to end: that
    has to be aborted before."""
    if known is None:
        if expected is not None:
            raise FencedProducer("this id has no such producer (any more)", field="producer_id")
        return Transaction(new_id, 0, timeout_ms, used_tick=now.log_tick)
    last = known.ended
    goes_on = expected is not None and last is not None and last.is_of(*expected)
    if known.state is State.EMPTY and goes_on:
        return known  # the same call again, whose answer was lost
    if expected is not None and not goes_on and not known.is_of(*expected):
        raise FencedProducer("another process has taken this id over", field="producer_id")
    if known.state is State.OPEN or known.state.is_ending:
        raise NotReady("the transaction before is being ended", retry_after_ms=RETRY_MS)
    producer_id, epoch = _after(known.producer_id, known.epoch, new_id)
    if not goes_on:
        # A former user that asks for its last end again must not be told who the new one is, or it goes on as that one.
        last = None if expected is None else End(known.producer_id, known.epoch, False, epoch)
    return replace(
        known, producer_id=producer_id, epoch=epoch, timeout_ms=timeout_ms, state=State.EMPTY, used_tick=now.log_tick,
        ended=last,
    )  # fmt: skip


def enlist(
    known: Transaction,
    producer_id: int,
    epoch: int,
    partitions: Iterable[TopicPartition],
    groups: Iterable[str],
    now: Moment,
) -> Transaction:
    """These parts belong to the open transaction, which begins with the first of them."""
    expect_user(known, producer_id, epoch)
    if known.state.is_ending:
        raise NotReady("the transaction before is being ended", retry_after_ms=RETRY_MS)
    if known.state is not State.OPEN:
        known = replace(
            known, state=State.OPEN, partitions=frozenset(), groups=frozenset(), started_tick=now.log_tick,
            started_ms=now.wall_ms,
        )  # fmt: skip
    partitions, groups = known.partitions.union(partitions), known.groups.union(groups)
    if len(partitions) > PARTS_MAX or len(groups) > GROUPS_MAX:
        raise PreconditionFailed(f"a transaction has at most {PARTS_MAX} partitions and {GROUPS_MAX} consumer groups")
    return replace(known, partitions=partitions, groups=groups, used_tick=now.log_tick)


def end(known: Transaction, asked: End, new_id: ProducerId, now: Moment, *, keep_epoch: bool = False) -> Transaction:
    """The transaction is committed, or aborted. `asked.epoch_after` means nothing; `asked.number` is that of
    ``next_number``, or 0.

    The same end once more changes nothing. The other one is refused: it was decided. Raises NotReady where the
    transaction before is about to end."""
    last = known.ended
    if not known.is_of(asked.producer_id, asked.epoch) or known.state is not State.OPEN:
        if last is not None and last.is_of(asked.producer_id, asked.epoch):
            if last.commit == asked.commit:
                return known
            if last.commit:
                raise PreconditionFailed("the transaction was committed", field="transaction")
            raise TransactionAborted("it took too long, or somebody has aborted it", field="transaction")
        expect_user(known, asked.producer_id, asked.epoch)
        if known.state.is_ending:  # this one is empty; the parts of the one before still have to hear of their end
            raise NotReady("the transaction before is being ended", retry_after_ms=RETRY_MS)
    return _decided(known, asked.commit, new_id, now, keep_epoch=keep_epoch, number=asked.number)


def next_number(known: Transaction, *, may_begin: bool) -> int:
    """Of the next end that keeps the epoch. `may_begin`: its coordinator knows that the cluster has numbers. Once an
    end has had one, so have those that follow: the next coordinator may have yet to hear of the cluster's version."""
    last = known.ended
    before = last.number if last is not None and last.is_of(known.producer_id, known.epoch) else 0
    return before + 1 if before or may_begin else 0


def abort(known: Transaction, new_id: ProducerId, now: Moment) -> Transaction:
    """Whatever is open is aborted, and its user can do no more. Unchanged where nothing is."""
    return _decided(known, False, new_id, now, keep_epoch=False) if known.state is State.OPEN else known


def finish(known: Transaction, last: End, now: Moment) -> Transaction:
    """All parts know of `last`. Unchanged if they did."""
    if known.ended != last or not known.state.is_ending:
        return known
    state = State.COMMITTED if known.state is State.COMMITTING else State.ABORTED
    return replace(known, state=state, partitions=frozenset(), groups=frozenset(), used_tick=now.log_tick)


def expect_user(known: Transaction, producer_id: int, epoch: int) -> None:
    """Raises FencedProducer."""
    if not known.is_of(producer_id, epoch):
        raise FencedProducer(
            "another process has taken this transactional id over, or the transaction took too long",
            field="transaction",
        )


def _decided(
    known: Transaction, commit: bool, new_id: ProducerId, now: Moment, *, keep_epoch: bool, number: int = 0
) -> Transaction:
    is_empty = known.state is not State.OPEN
    if is_empty:
        state = State.COMMITTED if commit else State.ABORTED
    else:
        state = State.COMMITTING if commit else State.ABORTING
    after = known.epoch if keep_epoch else known.epoch + 1
    producer_id, epoch = (
        (known.producer_id, known.epoch) if keep_epoch else _after(known.producer_id, known.epoch, new_id)
    )
    last = End(known.producer_id, known.epoch, commit, after, number)
    return replace(
        known, producer_id=producer_id, epoch=epoch, state=state, ended=last, used_tick=now.log_tick,
        partitions=frozenset() if is_empty else known.partitions, groups=frozenset() if is_empty else known.groups,
    )  # fmt: skip


def _after(producer_id: ProducerId, epoch: int, new_id: ProducerId) -> tuple[ProducerId, int]:
    """The last epoch is never a user's: parts are in it once the one before has ended."""
    return (producer_id, epoch + 1) if epoch + 1 < EPOCH_MAX else (new_id, 0)
