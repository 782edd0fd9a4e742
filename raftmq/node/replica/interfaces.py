"""The narrow interfaces through which a replica's parts see the replica, and a replica sees its manager.

With them, imports in this package go one way: from the manager to the replica, and from the replica to its parts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from raftmq.common.ids import Generation, GroupId, LogIndex, Offset, ReplicaId, Term, Tick
from raftmq.core.raft.node import RaftNode
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.state_machine import StateMachine
from raftmq.errors import RaftmqError
from raftmq.node.io_interfaces import ReplicaRow, WriteOp
from raftmq.node.replica.log import Extents, Proposal, Stamp
from raftmq.node.replica.status import ReplicaStatus


class ReplicaState(Protocol):
    """What a replica's parts may read of it. ``Replica`` explains the members."""

    id: GroupId
    me: ReplicaId
    node: RaftNode
    machine: StateMachine
    row: ReplicaRow
    extents: Extents
    status: ReplicaStatus
    generation: Generation

    @property
    def is_leader(self) -> bool: ...


class LeadingReplica(ReplicaState, Protocol):
    """A replica as the state of its leadership sees it, which also appends to its log."""

    commands: dict[LogIndex, tuple[Term, Callable[[object | RaftmqError], None]]]

    @property
    def end_offset(self) -> Offset: ...
    def can_serve(self) -> bool: ...
    def voters(self) -> tuple[ReplicaId, ...]: ...
    def stamp(self, now: Tick, wall_ms: int) -> Stamp: ...
    def propose(self, kind: EntryKind, draft: Proposal) -> LogIndex: ...


class RoundScheduler(Protocol):
    """Schedules work and writes for a node's next round. ``ReplicaManager`` explains the members."""

    me: ReplicaId

    def touch(self, group_id: GroupId) -> None: ...
    def new_generation(self) -> Generation: ...
    def queued_ops(self) -> list[WriteOp]: ...
    def write(
        self, ops: Iterable[WriteOp], written: Callable[[], None] | None = None, *, must_sync: bool = False
    ) -> None: ...
