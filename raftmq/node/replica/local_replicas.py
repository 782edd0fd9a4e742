"""The interface through which the rest of a node uses its Raft groups, whatever their state machines are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, Term, Tick
from raftmq.core.raft import errors as raft
from raftmq.core.raft.types import Role
from raftmq.errors import (
    DeadlineExceeded,
    NoLeader,
    NotLeader,
    Outcome,
    Overloaded,
    PreconditionFailed,
)
from raftmq.node.background_tasks import complete_future
from raftmq.node.io_interfaces import DiskSpaceLevel
from raftmq.node.replica.log import Proposal
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica

OVERLOAD_RETRY_MS = 50


def propose_command(replica: Replica, draft: Proposal, done: Callable[[object], None]) -> LogIndex:
    """Call ``Replica.propose_command``, and raise its errors as NotLeader or Overloaded."""
    try:
        return replica.propose_command(draft, done)
    except raft.NotLeader:
        raise NotLeader("leadership is being handed over to another node: try again") from None
    except raft.TooMuchUncommitted:
        raise Overloaded(
            "too much uncommitted data is waiting for replication: try again", retry_after_ms=OVERLOAD_RETRY_MS
        ) from None


class LocalReplicas(ReplicaManager):
    """Extends ``ReplicaManager`` with leader lookup, commands, read barriers and leadership transfer.

    Every method runs on the event loop, and errors are ``RaftmqError`` with their outcome. NotLeader is raised if this
    node does not lead the group; routing is the caller's job.
    """

    # -- leader lookup ----------------------------------------------------------------------------------------------

    async def wait_until_coordinating(self, kind: type) -> None:
        """Wait until this node leads an internal Raft group whose state machine has type `kind`. A coordinator's
        background task has no work until then."""
        began = asyncio.Event()
        self.coordinator_callbacks.append(began.set)
        try:
            while not any(isinstance(replica.machine, kind) for replica in self.led_internal_groups.values()):
                began.clear()
                await began.wait()
        finally:
            self.coordinator_callbacks.remove(began.set)

    def leads(self, group_id: GroupId) -> bool:
        """Return whether this node leads the Raft group. The first entry of its term may still be uncommitted."""
        group = self.group(group_id)
        return group is not None and group.is_leader

    def led_term(self, group_id: GroupId) -> Term | None:
        """Return the term in which this node ``leads`` the Raft group, or None if it does not."""
        group = self.group(group_id)
        return group.node.term if group is not None and group.is_leader else None

    def led_groups(self) -> list[GroupId]:
        return [group_id for group_id, group in self.groups.items() if group.node.role is Role.LEADER]

    def leader_of(self, group_id: GroupId) -> tuple[NodeId, Term] | None:
        """Return the Raft group's leader according to the local replica or to a leader announcement, whichever has the
        newer term. A replica that was removed from its group, or only partly added, hears nothing from the leader.
        """
        group = self.group(group_id)
        notice = self.leaders.get(group_id)
        if group is not None and not group.status.is_halted and (notice is None or notice.term <= group.node.term):
            leader = group.node.leader
            return None if leader is None else (leader.node, group.node.term)
        return None if notice is None else (notice.leader, notice.term)

    def in_sync(self, group_id: GroupId) -> tuple[NodeId, ...]:
        """Return the in-sync set that the leader last announced, or an empty tuple if it has announced none."""
        notice = self.leaders.get(group_id)
        return () if notice is None else notice.in_sync

    def disk_level_of(self, node: NodeId) -> DiskSpaceLevel:
        """Return the last known free-space level of a node's disk."""
        heartbeats = self.heartbeats
        return heartbeats.disk if node == self.me.node else heartbeats.peer(node).disk

    def loop_delay_ms_of(self, node: NodeId) -> int:
        """Return the last known event loop delay of a node, in milliseconds."""
        heartbeats = self.heartbeats
        return heartbeats.lateness if node == self.me.node else heartbeats.peer(node).lateness

    # -- calls to the leader ----------------------------------------------------------------------------------------

    def expect_leader(self, group_id: GroupId) -> Replica:
        """Return the local replica if it leads the Raft group. Raises NotLeader otherwise."""
        group = self.group(group_id)
        if group is None or not group.is_leader:
            raise NotLeader("this node does not lead the partition")
        return group

    async def wait_until_serving(self, group_id: GroupId, deadline: Tick) -> Replica:
        """Return the local replica if it leads the Raft group, after waiting until a new leader can serve requests.
        Raises NoLeader after `deadline`.
        """
        while not (group := self.expect_leader(group_id)).can_serve():
            serving: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self.barriers.when_serving(group, partial(complete_future, serving))
            try:
                async with asyncio.timeout(max(1, deadline - self._clock.tick()) / 1000):
                    await serving
            except TimeoutError:
                raise NoLeader("the new leader has not committed its first entry yet: try again") from None
        return group

    async def command(self, group_id: GroupId, draft: Proposal, timeout_ms: int) -> object:
        """Replicate a command and return the state machine's result."""
        answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.begin_command(group_id, draft, partial(complete_future, answer))
        return await _await_with_timeout(answer, timeout_ms, "the command was appended, but not committed in time")

    def begin_command(self, group_id: GroupId, draft: Proposal, done: Callable[[object], None]) -> None:
        """Propose a state machine command without waiting for it to commit. ``done`` receives the result or
        LeadershipLost. Raises NotLeader or Overloaded.
        """
        propose_command(self.expect_leader(group_id), draft, done)
        self.touch(group_id)

    async def barrier(self, group_id: GroupId, timeout_ms: int) -> None:
        """Wait until a quorum has confirmed that this node still leads, and it has applied every write acknowledged
        before the call. Reads after this are linearizable."""
        group = await self.wait_until_serving(group_id, Tick(self._clock.tick() + timeout_ms))
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.barriers.barrier(group, self._clock.tick(), partial(complete_future, confirmed))
        self.touch(group_id)
        if not await _await_with_timeout(
            confirmed, timeout_ms, "no quorum confirmed the read in time", Outcome.NOT_APPLIED
        ):
            raise NotLeader("leadership was lost before a quorum confirmed the read")

    def has_read_errors(self, node: NodeId) -> bool:
        """Return whether the disk of `node` refuses reads, as far as this node knows."""
        return (self.heartbeats if node == self.me.node else self.heartbeats.peer(node)).has_read_errors

    def transfer(self, group_id: GroupId, to: NodeId | None) -> NodeId:
        """Transfer leadership to an in-sync replica: the one on `to`, or else the most up-to-date. Return the target
        node. A node with read errors or on probation is chosen only as a last resort, and the latter cannot be named.

        Raises NotLeader, or PreconditionFailed if no replica qualifies.
        """
        group = self.expect_leader(group_id)
        if to == group.me.node:
            raise PreconditionFailed(f"node {to} is already the leader", field="to_node_id")
        on_probation = self.probation.nodes
        if to in on_probation:
            raise PreconditionFailed(
                f"node {to} keeps falling behind, so it gets no leadership until it is steady", field="to_node_id"
            )
        leadership = self.leadership(group_id)
        members = [] if leadership is None else leadership.in_sync.caught_up(self._clock.tick())
        fit = [member for member in members if member != group.me and to in (None, member.node)]
        if not fit:
            which = "no other replica" if to is None else f"node {to} has no replica that"
            raise PreconditionFailed(f"{which} is in sync, so leadership cannot be transferred", field="to_node_id")
        fit = [member for member in fit if not self.has_read_errors(member.node)] or fit
        steady = [member for member in fit if member.node not in on_probation]
        target: ReplicaId = max(steady or fit, key=lambda member: (group.node.match_index(member), -member.node))
        self._application.prepare_transfer(group, self._clock.tick(), self._clock.wall_ms())
        self.touch(group_id)
        try:
            group.node.transfer_leadership(target, self._clock.tick())
        except raft.RaftError as error:
            raise PreconditionFailed(str(error), field="to_node_id") from None
        return target.node

    def local_wall_ms(self) -> int:
        """Return the time on this node's wall clock, in milliseconds since the Unix epoch."""
        return self._clock.wall_ms()


async def _await_with_timeout[T](
    answer: asyncio.Future[T], timeout_ms: int, late: str, outcome: Outcome = Outcome.UNKNOWN
) -> T:
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            return await answer
    except TimeoutError:
        raise DeadlineExceeded(late, outcome=outcome) from None
