"""Finds a consistent cut: an index in each log, such that the prefixes contain every transaction whole or not at all.

A backup reads the states of partitions and coordinators at different moments, while transactions keep committing. One
state can show a commit whose records another state lacks. A state cannot be rolled back, but it can be rolled forward:
the backup reads the *tail* of each log, the entries after its state, and keeps as much of it as these rules require.

1. If the cut contains a step of a producer, it contains all earlier steps of that producer (see
   ``transaction_progress``).
2. If the cut contains offsets that a transaction committed, it contains the records below these offsets, and the
   markers that made them readable. A chain of transactional programs therefore still processes each record once.

**Atomicity.** By rule 1, a marker in the cut implies that the decision is in the cut, and the decision implies that all
writes are. A transaction that is still open in a participant is therefore either its coordinator's latest decided one,
and complete, or undecided, and committed nowhere. ``transaction_outcomes`` commits or aborts it accordingly. It does
not matter that a coordinator remembers only the latest transaction of an id: if it has moved on, all earlier markers
are in the cut. A write belongs to a transaction if it was acknowledged before the commit was requested.

**Durability.** A coordinator's state is read after the backup began, so it contains every decision that was
acknowledged before. The cut never moves backwards.

**Completeness.** The rules can only be applied to entries that have been read. The cut is final once a whole round of
reading has added no step to it, and no entry that the round itself has read. That round started after every entry in
the cut was committed, so it saw all earlier steps, and the copies of all moved messages (``late_batches``).

**Termination.** Let T be the moment at which the last state was read. The rules only add entries that were committed
before an entry of the cut, so the cut never passes T, however busy the cluster is. The first round reads beyond T, and
the second one confirms the result. If a state is read later than the others, one round brings all logs up to that time
(`catch_up`), and T is the end of that round.

This module does no I/O.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from operator import itemgetter

from raftmq.common.ids import LogIndex, ProducerId
from raftmq.core.consumer_groups import commands as group_commands
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.partition import commands as partition_commands
from raftmq.core.partition.queues.commands import AckInTransaction, QueueCommand
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import TRANSACTION_VERSION
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.state_machine_factory import LogMachine
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import State, Transaction
from raftmq.node.backup.late_batches import is_plain_batch
from raftmq.node.backup.transaction_progress import (
    Participant,
    Phase,
    TransactionBoundary,
    TransactionStep,
    coordinator_steps,
    group_step,
    participant_steps,
    participants,
    partition_step,
)
from raftmq.v1 import types_pb2


@dataclass(slots=True)
class _LoggedStep:
    index: LogIndex
    producer_id: ProducerId
    step: TransactionStep
    participant: Participant = ""


class Tail:
    """The entries of one log that follow its state snapshot. It replays them and records where transactional writes,
    commits and offset commits occur, so that the backup can end between transactions.

    `machine` is modified.
    """

    def __init__(self, key: TopicPartition, machine: LogMachine) -> None:
        self.key = key
        self.machine = machine
        self.start = self.cut = machine.applied_index
        self.read_before_round = self.start
        """The last index that had been read when the current round began."""
        self.steps = deque[_LoggedStep]()
        """The steps that are not in the cut yet, ordered by index. Steps from the state snapshot have the index
        `start`."""
        self.writes: dict[tuple[ProducerId, Participant], list[_LoggedStep]] = {}
        """The WROTE steps whose number is still a lower bound."""
        self.offsets = deque[tuple[LogIndex, TopicPartition, int]]()
        """The offsets that transactions committed, by index."""
        self.stable: list[tuple[int, LogIndex]] = []
        """Each last stable offset of a partition, with the index at which it was reached."""
        self.last_plain_batch = self.start
        """The index of the last batch that a restore would keep although it follows the cut."""
        self.producers: dict[ProducerId, TransactionStep] = {}
        """The latest step of each producer that a transaction coordinator knows."""
        self.enlisted: dict[ProducerId, dict[TransactionBoundary, frozenset[Participant]]] = {}
        """The participants of a coordinator's transactions, by the position at which each transaction started."""
        for participant, producer_id, step in participant_steps(machine, key):
            self._record_step(producer_id, step, participant)
        if isinstance(machine, TransactionsMachine):
            for row in machine.transactions.values():
                self._record_coordinator_steps(row)
        elif isinstance(machine, PartitionMachine):
            self.stable.append((machine.last_stable_offset, self.start))

    def apply(self, entry: LogEntry) -> None:
        """Replay the next entry. Raises PoisonEntry."""
        match self.machine:
            case PartitionMachine():
                self._apply_to_partition(self.machine, entry)
            case GroupsMachine():
                self._apply_to_groups(self.machine, entry)
            case TransactionsMachine():
                for result in self.machine.apply(entry):
                    if isinstance(result, Transaction):
                        self._record_coordinator_steps(result)

    def _apply_to_partition(self, machine: PartitionMachine, entry: LogEntry) -> None:
        producer_ids: set[ProducerId] = set()
        if entry.kind is EntryKind.DATA and entry.version == TRANSACTION_VERSION:
            producer_ids.add(ProducerId(types_pb2.BatchHeader.FromString(entry.inline).producer_id))
        elif is_plain_batch(entry):
            self.last_plain_batch = entry.index
        elif entry.kind is EntryKind.COMMAND:
            command = partition_commands.decode(entry.inline, entry.version)
            ops = command.ops if isinstance(command, QueueCommand) else ()
            producer_ids.update(op.producer_id for op in ops if isinstance(op, AckInTransaction))
        before = {number: machine.producers.get(number, entry.log_tick) for number in sorted(producer_ids)}
        machine.apply(entry)
        for producer_id, old in before.items():
            state = machine.producers.get(producer_id, entry.log_tick)
            if state is not None and state is not old:  # A rejected request never counts as a step.
                self._record_step(producer_id, partition_step(state), self.key)
        if machine.last_stable_offset > self.stable[-1][0]:
            self.stable.append((machine.last_stable_offset, entry.index))

    def _apply_to_groups(self, machine: GroupsMachine, entry: LogEntry) -> None:
        command = group_commands.decode(entry.inline, entry.version) if entry.kind is EntryKind.COMMAND else None
        changes = [
            (name, change, machine.producers.get((name, change.producer_id)))
            for name, change in (command.changes if isinstance(command, group_commands.Changes) else ())
            if isinstance(change, group_commands.Commit | group_commands.EndTransaction) and change.producer_id
        ]
        machine.apply(entry)
        for name, change, old in changes:
            state = machine.producers.get((name, change.producer_id))
            if state is None or state is old:
                continue
            position, _ = group_step(machine, name, change.producer_id)
            if isinstance(change, group_commands.Commit):
                self._record_step(change.producer_id, TransactionStep(position, Phase.WROTE), name)
                self.offsets += [(entry.index, key, committed.offset) for key, committed in change.offsets]
            else:
                self._record_step(change.producer_id, TransactionStep(position, Phase.MARKED), name)

    def _record_coordinator_steps(self, row: Transaction) -> None:
        steps = coordinator_steps(row)
        for producer_id, step in steps.items():
            if self.producers.get(producer_id) != step:
                self.producers[producer_id] = step
                self._record_step(producer_id, step)
        epoch, number = steps[row.producer_id].position
        if row.state is State.OPEN or (row.state.is_ending and number):
            start = TransactionBoundary(epoch, number - row.state.is_ending)
            self.enlisted.setdefault(row.producer_id, {})[start] = participants(row)

    def _record_step(self, producer_id: ProducerId, step: TransactionStep, participant: Participant = "") -> None:
        self.steps.append(_LoggedStep(self.machine.applied_index, producer_id, step, participant))
        if step.phase is Phase.WROTE:
            self.writes.setdefault((producer_id, participant), []).append(self.steps[-1])
        elif step.phase is Phase.MARKED and step.position.number:
            for write in self.writes.pop((producer_id, participant), ()):
                write.step = TransactionStep(
                    TransactionBoundary(step.position.epoch, step.position.number - 1), Phase.WROTE
                )


class ConsistentCut:
    """Chooses the index at which the backup of each log ends, so that every transaction is included whole or not at
    all. The module docstring has the rules."""

    def __init__(self) -> None:
        self.tails: dict[TopicPartition, Tail] = {}
        self._latest_producer_steps: dict[ProducerId, TransactionStep] = {}
        """The latest step of each producer in the cut."""
        self._required_offsets: dict[TopicPartition, set[int]] = {}
        """The offsets that rule 2 requires, and that no tail has reached yet."""

    @property
    def has_transactions(self) -> bool:
        return bool(self._latest_producer_steps)

    @property
    def precedes_round(self) -> bool:
        """Whether all entries in the cut had been read before the current round began."""
        return all(tail.cut <= tail.read_before_round for tail in self.tails.values())

    def begin_round(self) -> None:
        for tail in self.tails.values():
            tail.read_before_round = tail.machine.applied_index

    def catch_up(self) -> bool:
        """Move the cut to the end of what has been read, and return whether it has moved."""
        behind = [tail for tail in self.tails.values() if tail.cut < tail.machine.applied_index]
        for tail in behind:
            tail.cut = tail.machine.applied_index
        return bool(behind)

    def advance(self, *, has_all_coordinators: bool) -> bool:
        """Move the cut forward as far as transactions require, and return whether that has added a step or an entry.

        Call this after each round that has read the new entries of all logs, stage by stage.
        """
        tails = list(self.tails.values())
        before = dict(self._latest_producer_steps), [tail.cut for tail in tails]
        self._assign_writes_to_transactions(tails)
        producer_ids = {producer_id for tail in tails for producer_id in tail.producers}
        if has_all_coordinators:
            # The coordinators were read last. A producer that they do not know has been replaced, and has finished.
            for tail in tails:
                tail.cut = max([tail.cut, *(step.index for step in tail.steps if step.producer_id not in producer_ids)])
        while True:
            cuts = [tail.cut for tail in tails]
            for tail in tails:
                self._record_dependencies(tail)
            for tail in tails:
                tail.cut = max(tail.cut, self._index_required_by_steps(tail), self._index_required_by_offsets(tail))
            if cuts == [tail.cut for tail in tails]:
                return (self._latest_producer_steps, cuts) != before

    @staticmethod
    def _assign_writes_to_transactions(tails: Sequence[Tail]) -> None:
        """Determine the transaction of each transactional write whose commit or abort marker has not identified it yet.

        That is the producer's first transaction that enlisted the written participant and is not before the write's
        lowest possible position.
        """
        enlisted = {producer_id: enlistments for tail in tails for producer_id, enlistments in tail.enlisted.items()}
        starts = {producer_id: sorted(enlistments) for producer_id, enlistments in enlisted.items()}
        for tail in tails:
            for write in chain.from_iterable(tail.writes.values()):
                bound = write.step.position
                candidates = starts.get(write.producer_id, [])
                for at in range(bisect_left(candidates, bound), bisect_left(candidates, (bound.epoch + 1, 0))):
                    if write.participant in enlisted[write.producer_id][candidates[at]]:
                        write.step = TransactionStep(candidates[at], Phase.WROTE)
                        break
            tail.writes.clear()

    def _record_dependencies(self, tail: Tail) -> None:
        """Record which entries of other partitions the backup needs to stay consistent with the entries just included
        from this log: earlier transaction steps of the same producers, and records below consumer groups' committed
        offsets.
        """
        while tail.steps and tail.steps[0].index <= tail.cut:
            tail_step = tail.steps.popleft()
            self._latest_producer_steps[tail_step.producer_id] = max(
                tail_step.step, self._latest_producer_steps.get(tail_step.producer_id, tail_step.step)
            )
        while tail.offsets and tail.offsets[0][0] <= tail.cut:
            _, key, offset = tail.offsets.popleft()
            self._required_offsets.setdefault(key, set()).add(offset)

    def _index_required_by_steps(self, tail: Tail) -> LogIndex:
        """Return the index up to which the backup must include this log, so that no producer has a step of a
        transaction, such as a write or a commit, in the backup without its earlier steps (rule 1 in the module
        docstring).
        """
        earlier = (
            tail_step
            for tail_step in reversed(tail.steps)
            if tail_step.step < self._latest_producer_steps.get(tail_step.producer_id, tail_step.step)
        )
        return next((tail_step.index for tail_step in earlier), tail.cut)

    def _index_required_by_offsets(self, tail: Tail) -> LogIndex:
        """Return the index up to which the backup must include this log to contain the records below committed consumer
        offsets (rule 2 in the module docstring). A client can commit any offset, so some may never be reached.
        """
        required = self._required_offsets.get(tail.key, set())
        reached = {offset for offset in required if tail.stable and offset <= tail.stable[-1][0]}
        required -= reached
        return tail.stable[bisect_left(tail.stable, max(reached), key=itemgetter(0))][1] if reached else tail.cut
