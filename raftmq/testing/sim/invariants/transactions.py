"""Invariants of the decisions of transaction coordinators, and of the transactions in partitions.

``raftmq.testing.history.properties`` checks that clients see transactions as atomic (T1). ``transaction_history``
checks that no two processes get the same producer id and epoch (T2), and that a process is fenced when another takes
over its transactional id (T3).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import FLAG_COMMIT, FLAG_CONTROL, TRANSACTION_VERSION
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import Transaction
from raftmq.testing.history.history import Outcome
from raftmq.testing.sim.invariants.base import FinalState, Invariant, ReplicaObservation
from raftmq.testing.sim.models.client_history import ClientTransaction, Partition
from raftmq.testing.sim.models.queue_model import replay
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLogs
from raftmq.v1 import types_pb2


@dataclass(slots=True)
class _PartitionTransactions:
    """The transactions of a partition, derived directly from its committed log."""

    ends: list[Offset] = field(default_factory=lambda: [Offset(0)])
    """The last stable offset after each log index."""
    open: dict[int, Offset] = field(default_factory=dict)
    """Maps each producer to the first offset of its open transaction."""


class LastStableOffsetCorrect(Invariant):
    """T4: on every replica, the last stable offset is the start of the first open transaction, so it never decreases.

    No exception.
    """

    name = "T4 stable end"

    def __init__(self) -> None:
        self._partitions: dict[GroupId, _PartitionTransactions] = {}

    def on_commit(self, observation: ReplicaObservation, entry: LogEntry) -> None:
        partition = self._partitions.setdefault(observation.group_id, _PartitionTransactions())
        if entry.kind is EntryKind.DATA and entry.version == TRANSACTION_VERSION:
            header = types_pb2.BatchHeader.FromString(entry.inline)
            if header.flags & FLAG_CONTROL:
                partition.open.pop(header.producer_id, None)
            else:
                partition.open.setdefault(header.producer_id, entry.base_offset)
        partition.ends.append(min(partition.open.values(), default=entry.next_offset))
        if partition.ends[-1] < partition.ends[-2]:
            self.raise_violation(
                f"group {observation.group_id}: entry {entry.index} moves the last stable offset back to "
                f"{partition.ends[-1]}"
            )

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        partition = self._partitions.get(observation.group_id)
        if (
            partition is None
            or not isinstance(machine, PartitionMachine)
            or machine.applied_index >= len(partition.ends)
        ):
            return
        stable = partition.ends[machine.applied_index]
        if machine.last_stable_offset != stable:
            self.raise_violation(
                f"{observation} has the last stable offset {machine.last_stable_offset} at applied index "
                f"{machine.applied_index}; expected {stable}"
            )


class MarkersMatchDecisions(Invariant):
    """T5: a transaction is decided once, by an entry in its coordinator's log, and every marker in a partition agrees
    with that decision.

    Transactions that share an epoch are distinguished by the numbers of their markers. No exception.
    """

    name = "T5 decisions"

    def __init__(self, histories: CommittedLogs) -> None:
        self._histories = histories
        self._replayed_coordinators: dict[GroupId, TransactionsMachine] = {}
        """The coordinators' state machines, replayed from their committed logs."""
        self._commit_decisions: dict[tuple[int, int, int], bool] = {}
        """Whether each transaction was committed, keyed by producer, epoch and number."""
        self._ends: set[tuple[int, int, int, bool]] = set()
        """The markers that partitions may receive: the producer, its next epoch, the number, and whether it commits."""
        self._found_markers: dict[tuple[int, int, int, bool], str] = {}
        """The markers found in partitions, each with its first location."""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        if not isinstance(observation.group.machine, TransactionsMachine):
            return
        machine = self._replayed_coordinators.setdefault(observation.group_id, TransactionsMachine())
        history = self._histories.for_group(observation.group_id)
        for index in range(machine.applied_index + 1, len(history.chains)):
            for result in machine.apply(history.entry(LogIndex(index))):
                if isinstance(result, Transaction) and result.ended is not None and result.state.is_ending:
                    self._record_decision(result)

    def _record_decision(self, transaction: Transaction) -> None:
        last = transaction.ended
        assert last is not None
        self._ends.add((last.producer_id, last.epoch_after, last.number, last.commit))
        if last.epoch_after > last.epoch or last.number:
            first = self._commit_decisions.setdefault((last.producer_id, last.epoch, last.number), last.commit)
            self.require(first == last.commit, f"{last} contradicts an earlier decision for this transaction")

    def on_commit(self, observation: ReplicaObservation, entry: LogEntry) -> None:
        if entry.kind is EntryKind.DATA and entry.version == TRANSACTION_VERSION:
            header = types_pb2.BatchHeader.FromString(entry.inline)
            if header.flags & FLAG_CONTROL:
                end = header.producer_id, header.producer_epoch, header.first_sequence, bool(header.flags & FLAG_COMMIT)
                self._found_markers.setdefault(end, f"entry {entry.index} of group {observation.group_id}")

    def check_final(self, final: FinalState) -> None:
        for end, where in self._found_markers.items():
            self.require(end in self._ends, f"{where} ends a transaction as {end}, but no coordinator decided that")


class TransactionCoordinatorsAgree(Invariant):
    """T6: transaction coordinator replicas that have applied the same entries have the same state for every
    transactional id. Loading another replica's stored state gives that same state.

    No exception.
    """

    name = "T6 equal coordinators"

    def __init__(self) -> None:
        self._states: dict[tuple[GroupId, LogIndex], dict[str, Transaction]] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if (
            not isinstance(machine, TransactionsMachine)
            or machine.applied_index == 0
            or not observation.has_applied_new_entries
        ):
            return
        at = (observation.group_id, machine.applied_index)
        state = dict(machine.transactions)
        if at not in self._states:
            self._states[at] = state
            again = TransactionsMachine()
            rows = machine.all_rows()
            again.restore(rows)
            self.require(
                again.transactions == state
                and sorted(again.unsettled) == sorted(machine.unsettled)
                and again.all_rows() == rows,
                f"{observation} has a different state after saving and restoring it at index {machine.applied_index}",
            )
        else:
            self.require(
                self._states[at] == state, f"{observation} at {machine.applied_index}: {state}, not {self._states[at]}"
            )


class AtomicAcksAndOffsets(Invariant):
    """T7: a transaction's queue acknowledgements and offset commits take effect if and only if its records do.

    At most one committed transaction acknowledges a message. Exceptions: a request without a response may or may not be
    part of the transaction, and the topic's retention may remove a message first.
    """

    name = "T7 one fate"

    def __init__(self, histories: CommittedLogs) -> None:
        self._histories = histories

    def check_final(self, final: FinalState) -> None:
        units = [unit for unit in final.oracle.transactions if unit.acknowledged or unit.offsets]
        if not units:
            return
        stored = {value for records in final.read.values() for _, value, _ in records}
        counting = [unit for unit in units if _is_committed(unit, stored)]
        for partition, logs in final.logs.items():
            final.oracle.counts["messages billed"] += self._check_acknowledged_messages(partition, logs[0], counting)
        counted = self._ever_committed_offsets()
        final.oracle.counts["offsets committed in transactions"] += len(counted)
        for unit in counting:
            lost = [offset for offset, is_sure in unit.offsets.items() if is_sure and offset not in counted]
            self.require(not lost, f"{unit.name} is committed, but its consumer offsets {lost} never were")
        strange = counted.difference(*(unit.offsets for unit in counting))
        self.require(
            not strange, f"the consumer offsets {sorted(strange)} were committed, but their transactions were not"
        )

    def _check_acknowledged_messages(
        self, partition: Partition, log: list[LogEntry], counting: list[ClientTransaction]
    ) -> int:
        """Check the messages that transactions acknowledged, and return their number."""
        truth = replay(log)
        done = {offset for group in truth.groups.values() for offset in group.transacted}
        tried = set[int]()
        billed = dict[int, ClientTransaction]()
        for unit in counting:
            for (where, offset), is_sure in unit.acknowledged.items():
                if where != partition:
                    continue
                tried.add(offset)
                if is_sure:
                    first = billed.setdefault(offset, unit)
                    what = f"{partition} offset {offset}"
                    self.require(first is unit, f"{what} is acknowledged by {first.name}, and by {unit.name}")
                    self.require(
                        offset in done or offset < truth.gone_below, f"{unit.name} is committed, but {what} is not done"
                    )
        self.require(
            done <= tried,
            f"{partition}: offsets {sorted(done - tried)} were acknowledged by transactions that were not committed",
        )
        return len(done)

    def _ever_committed_offsets(self) -> set[int]:
        """Replay the group coordinators' logs, and return every offset that a consumer group ever committed."""
        topic = self._histories.metadata().topics.get(GROUPS_TOPIC)
        counted = set[int]()
        for partition in () if topic is None else topic.partitions:
            history = self._histories.for_group(partition.group)
            machine = GroupsMachine()
            for index in range(1, len(history.chains)):
                machine.apply(history.entry(LogIndex(index)))
                for group in machine.groups.values():
                    counted.update(committed.position.offset for committed in group.offsets.values())
        return counted


def _is_committed(unit: ClientTransaction, stored: set[bytes]) -> bool:
    """Return whether a transaction is committed.

    If its client does not know, this is inferred from its records, of which one was acknowledged.
    """
    if unit.outcome is not Outcome.INFO:
        return unit.outcome is Outcome.OK
    return any(send.value in stored for send, _ in unit.sends)
