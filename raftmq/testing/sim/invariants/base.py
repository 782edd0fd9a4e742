"""The base class of invariants, and the observations that they check."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, NoReturn

from raftmq.common.ids import Generation, GroupId, LogIndex, Offset, Term
from raftmq.core.raft.messages import Message
from raftmq.core.raft.types import Role
from raftmq.core.records.entry import LogEntry
from raftmq.node.replica.replica import Replica
from raftmq.testing.history.history import History
from raftmq.testing.history.properties.findings import Findings
from raftmq.testing.sim.oracle import Operation, Oracle, Partition
from raftmq.testing.sim.queue_truth import Letter, LetterOf, QueueOutcome
from raftmq.testing.sim.retaining import DepthPlan

if TYPE_CHECKING:
    from raftmq.testing.sim.world.node import NodeProcess, SimNode


class Violated(AssertionError):
    """An invariant does not hold."""


@dataclass(slots=True)
class ReplicaObservation:
    """The state of one replica after a turn of its process, linked to the previous observation."""

    process: NodeProcess
    group: Replica
    before: ReplicaObservation | None
    chains: list[bytes]
    """Chain hash by log index; [0] is the hash before the first entry."""
    terms: list[Term]
    kept: LogIndex = LogIndex(0)
    """Up to here the log is as it was the turn before."""
    entries: tuple[LogEntry, ...] = ()
    """New since then: after ``kept``, up to ``last``."""
    shown: tuple[object, ...] = ()
    """All that was looked at, in a form that shows whether anything has changed."""
    group_id: GroupId = field(init=False)
    role: Role = field(init=False)
    term: Term = field(init=False)
    last: LogIndex = field(init=False)
    commit: LogIndex = field(init=False)
    is_suspect: bool = field(init=False)
    start: LogIndex = field(init=False)
    """First entry that is on its disk; ``chains`` and ``terms`` go back to the beginning all the same."""
    generation: Generation = field(init=False)
    log_start: Offset = field(init=False)
    applied: tuple[object, LogIndex] = field(init=False)
    """The state machine, and up to where it has applied the log."""

    def __post_init__(self) -> None:
        replica, raft = self.group, self.group.node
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
    def has_applied(self) -> bool:
        """Something, since the turn before."""
        return self.before is None or self.before.applied != self.applied

    @property
    def was_leader(self) -> bool:
        """It led the same term the turn before."""
        return self.before is not None and self.before.role is Role.LEADER and self.before.term == self.term


@dataclass(slots=True)
class Final:
    """The final state of the cluster, after it has been healed, has become idle, and has been read in full."""

    nodes: list[SimNode]
    oracle: Oracle
    read: dict[Partition, list[tuple[int, bytes, int]]] = field(default_factory=dict)
    """(offset, value, leader epoch) of everything that a client could read, behind what was removed."""
    logs: dict[Partition, list[list[LogEntry]]] = field(default_factory=dict)
    """Every replica's log, behind what was removed."""
    starts: dict[Partition, int] = field(default_factory=dict)
    """First offset that could still be read."""
    queues: list[QueueOutcome] = field(default_factory=list)
    """What became of every queue group."""
    lives: History = field(default_factory=History)
    """Their histories, life by life: see ``queue_truth``."""
    letters: dict[LetterOf, list[Letter]] = field(default_factory=dict)
    """The contents of the dead-letter topic."""
    depth: DepthPlan | None = None
    refused: int = 0
    """The number of records that all nodes together rejected because of a depth limit."""
    calls_refused: int = 0
    """The number of calls rejected for that reason, counted on each of at most two hops: from the leader to a
    forwarding node, and from there to the client.
    """
    dropped: int = 0
    """The number of records that all nodes together dropped under the topic's overflow policy."""
    forgets: bool = False
    """Records may go for other reasons, too."""
    may_lease_end_early: bool = False
    """Some node's clock ran faster than that of the workers."""


class Invariant:
    """One property that must always hold.

    Each method is a hook. A subclass overrides the hooks that it needs and raises ``Violated``. ``name`` identifies the
    invariant in a failure.
    """

    name: ClassVar[str] = ""

    def saw(self, sight: ReplicaObservation) -> None:
        """A replica has changed in what it shows of itself: its log, row and applied state, and whom it takes for its
        leader (see ``checker``)."""

    def committed(self, sight: ReplicaObservation, entry: LogEntry) -> None:
        """`entry` of a partition is committed, as the first replica to know it shows. Asked once for each, in order."""

    def surveyed(self, sight: ReplicaObservation) -> None:
        """Run expensive checks on a replica. This is called periodically and at the end, even if nothing changed."""

    def booted(self, process: NodeProcess) -> None:
        """A process has started, and its replicas have been read from disk."""

    def sent(self, process: NodeProcess, group: GroupId, message: Message) -> None:
        """A message leaves a node."""

    def ended(self, operation: Operation) -> None:
        """A client's operation has ended."""

    def final(self, final: Final) -> None:
        """The run is over."""

    def require(self, condition: object, what: str) -> None:
        """Raise Violated unless `condition`."""
        if not condition:
            self.violated(what)

    def expect_none(self, found: Findings) -> None:
        """Raise Violated for the first of the violations that a check of ``testing.history.properties`` has found."""
        for violation in found.violations:
            self.violated(violation)

    def violated(self, what: str) -> NoReturn:
        """Raise Violated. Frequent checks call this so that they format a message only on failure."""
        raise Violated(f"{self.name}: {what}")
