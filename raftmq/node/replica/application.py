"""What the replicas call in the layer above them, which gives their logs a meaning."""

from __future__ import annotations

from typing import Protocol

from raftmq.common.ids import GroupId, Tick
from raftmq.core.records.state_machine import StateMachine, TopicKind
from raftmq.node.replica.in_sync import InSyncSet
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.replica import Replica


class Application(Protocol):
    """Supplies the state machines of a node's replicas, and proposes the commands that keep their logs short.

    ``ReplicaManager`` calls it synchronously, often in the middle of a round. ``node.partition`` implements it.
    """

    def create_machine(self, group: GroupId, kind: TopicKind) -> StateMachine:
        """Return an empty state machine for a Raft group. This may be called on any thread."""

    def add_replica(self, replica: Replica) -> None:
        """Take note of a replica that was opened or created."""

    def remove_replica(self, group: GroupId) -> None:
        """Forget a replica that was removed, or is about to be opened again."""

    def begin_term(self, replica: Replica, in_sync: InSyncSet, now: Tick) -> Leadership:
        """Return the state for the term that `replica` has just won."""

    def prepare_transfer(self, replica: Replica, now: Tick, wall_ms: int) -> None:
        """Propose what the next leader has to know, because `replica` is about to transfer its leadership."""

    def note_progress(self, replica: Replica) -> None:
        """Handle entries that were persisted, committed or applied."""

    def next_deadline(self) -> Tick:
        """Return when ``propose_due_commands`` must be called next."""

    def propose_due_commands(self, now: Tick, wall_ms: int) -> list[GroupId]:
        """Propose the periodic commands that are due, and return their Raft groups."""
