"""Decides how the transactions that are open in a backup end in the restored cluster.

**A backup with a consistent cut** (see ``consistent_cut``) needs only its coordinators' states. An open transaction is
committed if its coordinator has decided so, and aborted otherwise.

**Other backups** were taken from a disk, or by an older release. Their logs end at unrelated moments, so the decisions
are collected from the coordinators' logs and from the markers, too.

- A transaction that some participant has committed is committed in the others. A commit cannot be undone, because its
  acknowledgements may have removed the messages that it consumed.
- A transaction that only its coordinator has committed is committed if that happened before the backup began and every
  participant has it open. Otherwise it is aborted everywhere.
- If one participant has committed a transaction and another one has no trace of it, the backup cannot be made
  consistent. The transaction is reported as partial.

No log says how many batches a transaction has. If a lagging replica has only the first ones, this cannot be detected,
so transactions that are completed from such a backup are reported as unverified.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import PartitionId, ProducerId
from raftmq.core.consumer_groups import commands as group_commands
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftmq.core.partition.producer_state import EXPIRY_MS
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import FLAG_COMMIT, FLAG_CONTROL, TRANSACTION_VERSION, partition_for_key
from raftmq.core.records.state_machine import TopicKind
from raftmq.core.transactions import commands
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import Transaction
from raftmq.node.backup.backup_reader import Backup, PartitionContents, open_backup, read_entries, rebuild_state_machine
from raftmq.node.backup.transaction_progress import (
    Participant,
    Phase,
    TransactionBoundary,
    TransactionStep,
    coordinator_steps,
    participant_steps,
    participants,
)
from raftmq.v1 import types_pb2


@frozen
class Outcomes:
    """How the transactions that are open in a backup end in the restored cluster."""

    commits: Mapping[tuple[Participant, ProducerId], TransactionBoundary] = field(default_factory=dict)
    """The open transactions to commit, each with the position of its marker. All others are aborted."""
    outdated: frozenset[str] = frozenset()
    """The transactional ids whose coordinator disagrees with the participants. They start afresh."""
    partial: tuple[str, ...] = ()
    """The transactional ids with a committed transaction that some participant lacks, sorted."""
    unverified: tuple[str, ...] = ()
    """The transactional ids with a transaction that is committed without proof that it is complete, sorted."""


@dataclass(slots=True)
class _Decision:
    """A transaction that its coordinator has committed or aborted."""

    epoch: int
    end: TransactionBoundary
    commit: bool
    participants: set[Participant]
    wall_ms: int


@dataclass(slots=True)
class _Producer:
    """Everything that a backup knows of one transactional producer."""

    name: str = ""
    """The transactional id. It is empty if no coordinator in the backup knows the producer."""
    coordinator: TransactionStep | None = None
    steps: dict[Participant, TransactionStep] = field(default_factory=dict)
    decisions: list[_Decision] = field(default_factory=list)
    """The coordinator's decisions, oldest first."""
    markers: dict[TransactionBoundary, bool] = field(default_factory=dict)
    """Whether each marker commits. They are only collected for producers with an open transaction."""

    @property
    def open_by_participant(self) -> dict[Participant, TransactionBoundary]:
        return {where: step.position for where, step in self.steps.items() if step.phase is Phase.WROTE}

    def has_applied_decision(self, where: Participant, decision: _Decision) -> bool:
        step = self.steps.get(where)
        # Cluster version 10 does not number the commits and aborts that keep the epoch.
        if decision.end == (decision.epoch, 0):
            return step is not None and (step.position > decision.end or step.phase is Phase.MARKED)
        return step is not None and step.position >= decision.end


def resolve(backup: Backup) -> Outcomes:
    """Decide the outcomes. Every host comes to the same result. Raises DamagedBackup."""
    if TRANSACTIONS_TOPIC not in backup.metadata.image.topics:
        return Outcomes()
    if backup.excluded and not backup.manifest.has_consistent_cut:
        backup = open_backup(backup.directory)  # An excluded topic may have the only commit marker.
    return _Resolver(backup).run()


class _Resolver:
    def __init__(self, backup: Backup) -> None:
        self._backup = backup
        self._has_consistent_cut = backup.manifest.has_consistent_cut
        self._producers: dict[ProducerId, _Producer] = {}
        self._last_entry_ms: dict[Participant, int] = {}
        self._commits: dict[tuple[Participant, ProducerId], TransactionBoundary] = {}
        self._outdated_transactional_ids = set[str]()
        self._partly_committed_ids = set[str]()
        self._unverified_commit_ids = set[str]()

    def run(self) -> Outcomes:
        for held in self._backup.partitions:
            machine = rebuild_state_machine(self._backup.directory, held)
            self._last_entry_ms[held.key] = machine.wall_ms
            for where, producer_id, step in participant_steps(machine, held.key):
                self._producer(producer_id).steps[where] = step
            if isinstance(machine, TransactionsMachine):
                if not self._has_consistent_cut:
                    self._read_decisions(held)
                for name, row in machine.transactions.items():
                    self._add_coordinator_state(name, row, machine.wall_ms - (machine.log_tick - row.used_tick))
        if not self._has_consistent_cut:
            self._read_markers()
        for producer_id, producer in self._producers.items():
            self._decide_producer_outcomes(producer_id, producer)
        partial = tuple(sorted(self._partly_committed_ids))
        unverified = tuple(sorted(self._unverified_commit_ids - self._partly_committed_ids))
        return Outcomes(self._commits, frozenset(self._outdated_transactional_ids), partial, unverified)

    def _producer(self, producer_id: int) -> _Producer:
        return self._producers.setdefault(ProducerId(producer_id), _Producer())

    # -- collecting --------------------------------------------------------------------------------------------------

    def _read_decisions(self, held: PartitionContents) -> None:
        """Collect the commit and abort decisions from a transaction coordinator's log.

        The log may have been truncated, so it cannot be replayed. Instead, the first commit or abort after a
        participant was added counts as the decision.
        """
        opened: dict[str, tuple[int, int, set[Participant]]] = {}
        for name, change, wall_ms in self._read_coordinator_changes(held):
            if isinstance(change, commands.Enlist):
                past = self._producer(change.producer_id).decisions
                if not past or change.producer_epoch >= past[-1].end.epoch:
                    if name not in opened or opened[name][:2] < (change.producer_id, change.producer_epoch):
                        opened[name] = change.producer_id, change.producer_epoch, set()
                    opened[name][2].update(change.partitions, change.groups)
            elif isinstance(change, commands.End | commands.Abort) and name in opened:
                producer_id, epoch, enlisted = opened[name]
                if change.producer_id and (change.producer_id, change.producer_epoch) != (producer_id, epoch):
                    continue
                del opened[name]
                producer = self._producer(producer_id)
                end = TransactionBoundary(epoch + 1, 0)
                if isinstance(change, commands.End) and change.keep_epoch:
                    past = producer.decisions
                    number = past[-1].end.number if past and past[-1].epoch == epoch else 0
                    end = TransactionBoundary(epoch, number + 1 if number or change.numbered else 0)
                producer.name = name
                commit = isinstance(change, commands.End) and change.commit
                producer.decisions.append(_Decision(epoch, end, commit, enlisted, wall_ms))

    def _read_coordinator_changes(self, held: PartitionContents) -> Iterator[tuple[str, commands.Change, int]]:
        for entry in read_entries(self._backup.directory, held):
            command = commands.decode(entry.inline, entry.version) if entry.kind is EntryKind.COMMAND else None
            if isinstance(command, commands.Changes):
                yield from ((name, change, entry.wall_ms) for name, change in command.changes)

    def _add_coordinator_state(self, name: str, row: Transaction, used_ms: int) -> None:
        """Add a transactional id's state from the coordinator's snapshot, and use it to correct the commit and abort
        decisions that were inferred from the coordinator's log.
        """
        for producer_id, step in coordinator_steps(row).items():
            producer = self._producer(producer_id)
            producer.name = name
            producer.coordinator = step
        if (end := row.ended) is None:
            return
        decisions = self._producer(end.producer_id).decisions
        position = TransactionBoundary(end.epoch_after, end.number)
        if end.number and decisions and decisions[-1].end.epoch == end.epoch:
            truncated = end.number - decisions[-1].end.number
            for decision in decisions:
                if decision.epoch == end.epoch:
                    decision.end = TransactionBoundary(end.epoch, decision.end.number + truncated)
        if not decisions or decisions[-1].end != position:
            decisions.append(_Decision(end.epoch, position, end.commit, set(), used_ms))
        decisions[-1].commit = end.commit
        if row.state.is_ending:
            decisions[-1].participants = set(participants(row))

    def _read_markers(self) -> None:
        """Collect the commit and abort markers of the producers that have an open transaction in any partition."""
        wanted = {
            producer_id: producer for producer_id, producer in self._producers.items() if producer.open_by_participant
        }
        used = {self._partition_of_participant(where) for producer in wanted.values() for where in producer.steps}
        for held in self._backup.partitions:
            if held.key in used:
                for producer_id, position, commit in _read_transaction_markers(self._backup, held):
                    if producer_id in wanted:
                        wanted[producer_id].markers[position] = commit

    def _partition_of_participant(self, where: Participant) -> Participant:
        """Return the partition whose log stores a transaction participant (a partition or a consumer group)."""
        topic = self._backup.metadata.image.topics.get(GROUPS_TOPIC)
        if not isinstance(where, str) or topic is None:
            return where
        return TopicPartition(topic.topic_id, PartitionId(partition_for_key(where.encode(), len(topic.partitions))))

    # -- deciding ----------------------------------------------------------------------------------------------------

    def _decide_producer_outcomes(self, producer_id: ProducerId, producer: _Producer) -> None:
        name = producer.name or f"producer {producer_id}"
        undecided = producer.open_by_participant
        for decision in producer.decisions:
            waiting = {where for where in decision.participants if not producer.has_applied_decision(where, decision)}
            open_in = {where for where in waiting if where in undecided and undecided[where].epoch == decision.epoch}
            for where in open_in:
                del undecided[where]
            if not producer.markers.get(decision.end, decision.commit):
                continue
            is_applied = waiting != decision.participants
            is_lacking = not self._has_consistent_cut and any(
                self._predates_transaction(where, decision) for where in waiting - open_in
            )
            is_in_time = self._has_consistent_cut or decision.wall_ms <= self._backup.manifest.began_ms
            if is_applied or (is_in_time and not is_lacking):
                self._record_commits(producer_id, name, dict.fromkeys(open_in, decision.end))
                if is_lacking:
                    self._partly_committed_ids.add(name)
            elif waiting and decision is producer.decisions[-1]:
                self._outdated_transactional_ids.add(name)
        self._decide_by_markers(producer_id, name, producer, undecided)
        if producer.coordinator and any(
            step.position > producer.coordinator.position for step in producer.steps.values()
        ):
            self._outdated_transactional_ids.add(name)
            self._unverified_commit_ids.add(name)

    def _decide_by_markers(
        self,
        producer_id: ProducerId,
        name: str,
        producer: _Producer,
        undecided: Mapping[Participant, TransactionBoundary],
    ) -> None:
        """Commit the transactions for which the coordinator's backup has no decision, but another participant has a
        commit marker."""
        decided_ends = {decision.end for decision in producer.decisions if decision.participants}
        for where, (epoch, number) in undecided.items():
            ends = [
                end for end in producer.markers if (epoch, number) < end <= (epoch + 1, 0) and end not in decided_ends
            ]
            if producer.coordinator is not None:
                # If the epoch stays, the ends that the coordinator has passed may be those of earlier transactions.
                ends = [end for end in ends if not end.number or end > producer.coordinator.position]
            if ends and producer.markers[min(ends)]:
                self._record_commits(producer_id, name, {where: min(ends)})

    def _record_commits(
        self, producer_id: ProducerId, name: str, ends: Mapping[Participant, TransactionBoundary]
    ) -> None:
        self._commits.update({(where, producer_id): end for where, end in ends.items()})
        if ends and not self._has_consistent_cut:
            self._unverified_commit_ids.add(name)

    def _predates_transaction(self, where: Participant, decision: _Decision) -> bool:
        """Return whether the backup of a partition or consumer group is missing a transaction's writes, because it was
        taken before they arrived. Call this only for a participant that has no trace of the transaction.

        This is false if the participant was deleted, is reported as missing, or has run long enough since the
        transaction to forget the producer.
        """
        last_entry_ms = self._last_entry_ms.get(self._partition_of_participant(where))
        return last_entry_ms is not None and last_entry_ms < decision.wall_ms + EXPIRY_MS // 2


def _read_transaction_markers(
    backup: Backup, held: PartitionContents
) -> Iterator[tuple[ProducerId, TransactionBoundary, bool]]:
    """Yield the markers in the log of a partition or of a group coordinator, and whether each one commits."""
    for entry in read_entries(backup.directory, held):
        if entry.kind is EntryKind.DATA and entry.version == TRANSACTION_VERSION:
            header = types_pb2.BatchHeader.FromString(entry.inline)
            if header.flags & FLAG_CONTROL:
                position = TransactionBoundary(header.producer_epoch, header.first_sequence)
                yield ProducerId(header.producer_id), position, bool(header.flags & FLAG_COMMIT)
        elif entry.kind is EntryKind.COMMAND and held.topic.kind is TopicKind.CONSUMER_GROUPS:
            command = group_commands.decode(entry.inline, entry.version)
            for _, change in command.changes if isinstance(command, group_commands.Changes) else ():
                if isinstance(change, group_commands.EndTransaction):
                    yield change.producer_id, TransactionBoundary(change.producer_epoch, change.number), change.commit
