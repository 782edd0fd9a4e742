"""The base class of invariants, and the observations that they check."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, NoReturn

from raftmq.common.ids import Generation, GroupId, LogIndex, Offset, Term
from raftmq.core.raft.messages import Message
from raftmq.core.raft.types import Role
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.replica.replica import Replica
from raftmq.testing.history.history import History
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.sim.models.client_history import Operation, OperationRecorder, Partition
from raftmq.testing.sim.models.queue_model import DeadLetterOrigin, DeadLetterRecord, QueueOutcome
from raftmq.testing.sim.scenarios.retention_scenario import BacklogLimitPlan

if TYPE_CHECKING:
    from raftmq.testing.sim.world.node import NodeProcess, SimNode


class Violated(AssertionError):
    """An invariant does not hold."""


@dataclass(slots=True)
class ReplicaObservation:
    """The state of one replica after an iteration of its node's event loop, linked to the previous observation."""

    process: NodeProcess
    group: Replica
    before: ReplicaObservation | None
    chains: list[bytes]
    """The cumulative checksum of the log at each index. Index 0 is the value before the first entry."""
    terms: list[Term]
    kept: LogIndex = LogIndex(0)
    """The index up to which the log is unchanged since the previous turn."""
    entries: tuple[LogEntry, ...] = ()
    """The new entries, after ``kept`` and up to ``last``."""
    shown: tuple[object, ...] = ()
    """A summary of the observed state, for detecting changes."""
    group_id: GroupId = field(init=False)
    role: Role = field(init=False)
    term: Term = field(init=False)
    last: LogIndex = field(init=False)
    commit: LogIndex = field(init=False)
    is_suspect: bool = field(init=False)
    start: LogIndex = field(init=False)
    """The index of the first entry on the replica's disk. ``chains`` and ``terms`` also cover the removed ones."""
    generation: Generation = field(init=False)
    log_start: Offset = field(init=False)
    applied: tuple[object, LogIndex] = field(init=False)
    """The state machine and its applied index."""

    def __post_init__(self) -> None:
        replica = self.group
        raft = self.group.node
        self.applied, self.log_start = (
            (replica.machine, replica.machine.applied_index),
            replica.machine.log_start_offset,
        )
        self.group_id, self.generation, self.start = replica.id, replica.generation, replica.row.raft_start
        self.role, self.term, self.is_suspect = raft.role, raft.term, replica.row.suspect
        self.last, self.commit = raft.last_index, raft.commit_index

    def __str__(self) -> str:
        return f"group {self.group_id} on {self.group.me}"

    @property
    def has_applied_new_entries(self) -> bool:
        """Whether the replica has applied any log entry since the previous observation."""
        return self.before is None or self.before.applied != self.applied

    @property
    def was_leader(self) -> bool:
        """Whether the replica was already the leader in the same term at the previous observation."""
        return self.before is not None and self.before.role is Role.LEADER and self.before.term == self.term


@dataclass(slots=True)
class FinalState:
    """The cluster's state at the end of a run, after it has recovered from all faults and all data has been read."""

    nodes: list[SimNode]
    oracle: OperationRecorder
    read: dict[Partition, list[tuple[int, bytes, int]]] = field(default_factory=dict)
    """The (offset, value, leader epoch) of every readable record, preceded by the removed ones."""
    logs: dict[Partition, list[list[LogEntry]]] = field(default_factory=dict)
    """Every replica's log, preceded by its removed entries."""
    starts: dict[Partition, int] = field(default_factory=dict)
    """The first offset of each partition that could still be read."""
    queues: list[QueueOutcome] = field(default_factory=list)
    """The outcome of every queue group."""
    lives: History = field(default_factory=History)
    """The histories of the queue groups, split wherever a reset or a redrive allows a message to be delivered again."""
    letters: dict[DeadLetterOrigin, list[DeadLetterRecord]] = field(default_factory=dict)
    """The contents of the dead-letter topic."""
    depth: BacklogLimitPlan | None = None
    refused: int = 0
    """The number of records that all nodes together rejected because of a backlog limit."""
    calls_refused: int = 0
    """The number of calls rejected for that reason, counted on each of at most two hops: from the leader to a
    forwarding node, and from there to the client.
    """
    dropped: int = 0
    """The number of records that all nodes together dropped under the topic's overflow policy."""
    forgets: bool = False
    """Whether records may also be removed for other reasons."""
    may_lease_end_early: bool = False
    """Whether some node's clock ran faster than the workers' clocks."""


class Invariant:
    """One property that must always hold.

    Each method is a hook. A subclass overrides the hooks that it needs and raises ``Violated``. ``name`` identifies the
    invariant in a failure.
    """

    name: ClassVar[str] = ""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        """Called when a replica's log, persisted state, applied state or known leader has changed (see
        ``invariant_checker``)."""

    def on_commit(self, observation: ReplicaObservation, entry: LogEntry) -> None:
        """Called once for each committed entry of a partition, in order, when the first replica knows of the commit."""

    def on_survey(self, observation: ReplicaObservation) -> None:
        """Run expensive checks on a replica. This is called periodically and at the end, even if nothing changed."""

    def on_boot(self, process: NodeProcess) -> None:
        """Called when a process has started and has read its replicas from disk."""

    def on_send(self, process: NodeProcess, group: GroupId, message: Message) -> None:
        """Called when a node sends a message."""

    def on_operation_ended(self, operation: Operation) -> None:
        """Called when a send completes, when a read is rejected, and at both the start and the end of a topic creation
        or deletion.
        """

    def check_final(self, final: FinalState) -> None:
        """Called at the end of the run."""

    def require(self, condition: object, what: str) -> None:
        """Raise Violated unless `condition`."""
        if not condition:
            self.raise_violation(what)

    def require_no_findings(self, findings: Findings) -> None:
        """Raise Violated for the first of the violations that a check of ``testing.history.properties`` has found."""
        for violation in findings.violations:
            self.raise_violation(violation)

    def raise_violation(self, what: str) -> NoReturn:
        """Raise Violated. Frequent checks call this so that they format a message only on failure."""
        raise Violated(f"{self.name}: {what}")
