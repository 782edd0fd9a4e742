"""Value objects of the consensus core."""

from __future__ import annotations

from dataclasses import field
from enum import Enum, IntEnum
from functools import lru_cache

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, ReplicaId, Term, Tick


def earlier_deadline(first: Tick | None, second: Tick | None) -> Tick | None:
    """Return the earlier of two deadlines. None stands for no deadline."""
    return first if second is None or (first is not None and first <= second) else second


class Role(Enum):
    """The current Raft role of a replica (Raft, section 5.1; pre-candidate: dissertation, section 9.6)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class EntryKind(IntEnum):
    """The type of a Raft log entry. The numbers are on disk and on the wire: never change or reuse one."""

    NOOP = 1
    """First entry of a leader's term (Raft, section 8)."""
    DATA = 2
    """A record batch. The core does not look inside."""
    COMMAND = 3
    """A command for the group's state machine. The core does not look inside."""
    MEMBERSHIP = 4
    """A new configuration; takes effect when it is appended (dissertation, section 4.1)."""


@frozen
class Membership:
    """The voters and learners of a Raft group. ``outgoing`` is set only in a joint configuration (Raft, section 6).

    Invariant: learners are disjoint from voters and from outgoing.
    """

    voters: frozenset[ReplicaId]
    outgoing: frozenset[ReplicaId] = frozenset()
    learners: frozenset[ReplicaId] = frozenset()

    def __post_init__(self) -> None:
        assert not self.learners & (self.voters | self.outgoing), "a learner must not vote"

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def all(self) -> frozenset[ReplicaId]:
        """All members that receive the log, including learners."""
        return self.voters | self.outgoing | self.learners if self.outgoing or self.learners else self.voters

    @property
    def all_voters(self) -> frozenset[ReplicaId]:
        """All voters, including the outgoing ones of a joint configuration."""
        return self.voters | self.outgoing if self.outgoing else self.voters

    @property
    def voters_in_order(self) -> tuple[ReplicaId, ...]:
        """The members of ``all_voters``, in a deterministic order."""
        return _in_order(self.all_voters)


@lru_cache(maxsize=1_000)
def _in_order(members: frozenset[ReplicaId]) -> tuple[ReplicaId, ...]:
    return tuple(sorted(members))


@frozen
class HardState:
    """The Raft state that must be on disk before any reply that depends on it is sent (Raft, figure 2)."""

    term: Term = Term(0)
    vote: ReplicaId | None = None


@frozen
class Entry:
    """A Raft log entry as the consensus core sees it: its index, term and other metadata, and an opaque payload.

    ``size`` is the entry's size in a network frame, in bytes, which counts against the in-flight window. ``membership``
    is set if and only if the kind is ``EntryKind.MEMBERSHIP``.
    """

    index: LogIndex
    term: Term
    kind: EntryKind
    payload: object = None
    size: int = 0
    membership: Membership | None = None


@frozen
class SnapshotMeta:
    """Describes a snapshot, which covers the log up to and including ``index``."""

    index: LogIndex
    term: Term
    membership: Membership


@frozen
class InitialState:
    """The Raft state with which a replica starts, loaded from disk or set when the group is created.

    ``runs`` are the log's term runs in order: (term, first index of the run). The log covers
    ``start_index`` .. ``last_index`` (empty: last_index == start_index - 1); ``start_term`` is the term of the
    entry before ``start_index`` (0 if there never was one).

    ``memberships`` are (log index, configuration) pairs, ascending: first the newest one at or below
    ``commit_index`` (index 0: the configuration the group was created with), then every later one in the log.

    ``suspect`` means that this disk may have lost synced entries. The host has already raised ``hard_state.term`` above
    every term in which this replica may have voted or acknowledged; see ``RaftNode``.
    """

    hard_state: HardState
    memberships: tuple[tuple[LogIndex, Membership], ...]
    start_index: LogIndex = LogIndex(1)
    start_term: Term = Term(0)
    last_index: LogIndex = LogIndex(0)
    runs: tuple[tuple[Term, LogIndex], ...] = ()
    commit_index: LogIndex = LogIndex(0)
    applied_index: LogIndex = LogIndex(0)
    suspect: bool = False


@frozen
class PeerStatus:
    """The leader's view of one member's replication progress, for status output."""

    match_index: LogIndex
    next_index: LogIndex
    state: str
    in_flight: int
    suspect: bool
    is_learner: bool


@frozen
class RaftStatus:
    """A consistent copy of one replica's Raft status, which is cheap to create and safe to keep."""

    role: Role
    term: Term
    vote: ReplicaId | None
    leader: ReplicaId | None
    last_index: LogIndex
    persisted_index: LogIndex
    commit_index: LogIndex
    applied_index: LogIndex
    membership: Membership
    membership_index: LogIndex
    suspect: bool
    transfer_target: ReplicaId | None = None
    peers: dict[ReplicaId, PeerStatus] = field(default_factory=dict)
