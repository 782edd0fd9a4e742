"""Orders the steps (writes, decisions and markers) of a transactional producer, so that a backup can compare how far
each log has followed that producer.

A producer runs one transaction at a time, and starts the next one only after every participant (a partition or a
consumer group) has the marker of the previous one. Each commit or abort moves the producer to a new
`TransactionBoundary`. Its steps therefore happen in this order, whichever logs they are written to::

    position 1                              position 2
    ... SETTLED < OPENED < WROTE  <  DECIDED < MARKED < SETTLED < OPENED < WROTE  <  ...
        coordinator        participants     |  participants   coordinator
                                       coordinator
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.partition.producer_state import ProducerState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.state_machine_factory import LogMachine
from raftmq.core.transactions.transaction import State, Transaction

Participant = TopicPartition | str
"""A partition, or the name of a consumer group."""


class TransactionBoundary(NamedTuple):
    """Identifies the point between two consecutive transactions of a producer, by the producer epoch and a counter of
    commits and aborts.

    A commit or abort either raises the epoch or, for Kafka's older clients, keeps the epoch and raises the counter
    `number` (see ``transactions.transaction.End``).
    """

    epoch: int
    number: int


class Phase(IntEnum):
    """The stages of a transactional producer's cycle, in order: a commit or abort is decided, reaches the participants
    and completes, and then the next transaction opens and writes.
    """

    DECIDED = 0
    """The coordinator has logged the commit or abort that leads to this position."""
    MARKED = 1
    """A participant has the marker of that commit or abort."""
    SETTLED = 2
    """The coordinator knows that all participants have the marker."""
    OPENED = 3
    """The coordinator has enlisted the first participant of the transaction that starts at this position."""
    WROTE = 4
    """A participant has records, offsets or acknowledgements of that transaction."""


class TransactionStep(NamedTuple):
    """A point in the history of a transactional producer. Later steps compare as greater."""

    position: TransactionBoundary
    phase: Phase


def partition_step(state: ProducerState) -> TransactionStep:
    """Return how far a transactional producer has progressed, as seen by one partition.

    A partition sees only the commits and aborts of transactions that it took part in, so the number of a WROTE step is
    a lower bound.
    """
    return TransactionStep(
        TransactionBoundary(state.epoch, state.last_end), Phase.MARKED if state.transaction is None else Phase.WROTE
    )


def group_step(machine: GroupsMachine, name: str, producer_id: ProducerId) -> TransactionStep:
    """Return how far a transactional producer has progressed, as seen by one consumer group. For an open transaction
    the result is a lower bound, because the group sees only the transactions that it takes part in.
    """
    state = machine.producers[name, producer_id]
    group = machine.groups.get(name)
    is_open = group is not None and bool(group.pending.for_producer(producer_id))
    return TransactionStep(TransactionBoundary(state.epoch, state.last_end), Phase.WROTE if is_open else Phase.MARKED)


def participant_steps(
    machine: LogMachine, key: TopicPartition
) -> Iterator[tuple[Participant, ProducerId, TransactionStep]]:
    """Yield each producer's latest transaction progress in the partition `key` or, if that belongs to a group
    coordinator, in each of its consumer groups.
    """
    if isinstance(machine, GroupsMachine):
        for name, producer_id in machine.producers:
            yield name, producer_id, group_step(machine, name, producer_id)
    elif isinstance(machine, PartitionMachine):
        is_used = machine.transactions.began is not None
        for producer_id, state in machine.producers:
            if is_used or state.transaction is not None:
                yield key, producer_id, partition_step(state)


def coordinator_steps(row: Transaction) -> dict[ProducerId, TransactionStep]:
    """Return the progress that the transaction coordinator has recorded for a transactional id, keyed by producer id.
    The previous producer id is included if it was just replaced because it ran out of epochs.
    """
    end = row.ended
    phase = Phase.DECIDED if row.state.is_ending else Phase.SETTLED
    steps = (
        {}
        if end is None
        else {end.producer_id: TransactionStep(TransactionBoundary(end.epoch_after, end.number), phase)}
    )
    number = end.number if end is not None and end.belongs_to(row.producer_id, row.epoch) else 0
    steps[row.producer_id] = TransactionStep(
        TransactionBoundary(row.epoch, number), Phase.OPENED if row.state is State.OPEN else phase
    )
    return steps


def participants(row: Transaction) -> frozenset[Participant]:
    """Return the participants of a transaction that is open or ending."""
    return row.partitions | row.groups
