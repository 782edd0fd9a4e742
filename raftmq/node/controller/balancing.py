"""Rebalances the cluster, by moving replicas until they are spread evenly across the nodes. This runs on the controller
leader.

    measure nodes ──> plan ──> moves, a few at a time ──> measure and plan again ──nothing to move──> preferred leaders

The metadata log records only that a balance is running, and which moves it has started. The rest of the plan is in
memory, so the next controller leader makes a new plan from the current placement. The same leader also plans again when
nodes have gone down or topics were deleted, and its plan cannot continue. A balance that a node's failure has cut short
ends as cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftmq.common.ids import GroupId, NodeId, Tick
from raftmq.core.metadata.balance import BalancePlan, Measurements, PlannedMove, movable_replicas, plan_balance
from raftmq.core.metadata.cluster_operations import MoveSlots
from raftmq.core.metadata.events import AssignmentChanged, Event, MoveBegun
from raftmq.core.metadata.host_grouping import node_sharing_target_host
from raftmq.core.metadata.image import MetadataImage, OperationRecord
from raftmq.node.controller.load_meter import LoadMeter
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.local_replicas import LocalReplicas


@dataclass(slots=True)
class _BalanceRun:
    plan: BalancePlan
    size: Mapping[GroupId, int]
    resumes: Tick
    """The earliest time at which the next move may start."""
    down_at_start: frozenset[NodeId] = frozenset()
    """The nodes that the balance was meant to leave out. A later controller leader does not know them."""


class Balancer:
    """Plans the replica moves that rebalance the cluster, and throttles them to an average of at most `bytes_per_s`
    across the whole cluster.
    """

    def __init__(self, replicas: LocalReplicas, measuring: LoadMeter, clock: Clock, bytes_per_s: int) -> None:
        self._replicas = replicas
        self._load_meter = measuring
        self._clock = clock
        self._bytes_per_s = bytes_per_s
        self._runs_by_operation: dict[int, _BalanceRun] = {}

    async def plan(self, image: MetadataImage) -> tuple[BalancePlan, Measurements]:
        """Measure the load on each node, and plan the replica moves that rebalance the cluster."""
        measured = await self._load_meter.measure_all_nodes(image)
        in_sync = {group: self._replicas.in_sync(group) for group in image.groups}
        # With thousands of partitions this would block the event loop long enough to delay heartbeats.
        return await asyncio.to_thread(plan_balance, image, measured, in_sync), measured

    def set_plan(
        self, operation: int, plan: BalancePlan, measured: Measurements, down: frozenset[NodeId] = frozenset()
    ) -> None:
        """Set or replace the plan of replica moves that a running cluster rebalance carries out. With the first plan,
        pass the nodes that are `down`."""
        if (course := self._runs_by_operation.get(operation)) is None:
            self._runs_by_operation[operation] = _BalanceRun(plan, measured.size, self._clock.tick(), down)
        else:
            course.plan, course.size = plan, measured.size
            course.down_at_start |= down

    def abandonment_reason(self, image: MetadataImage, operation: OperationRecord) -> str:
        """Return why a rebalance that has nothing left to move has missed its goal, or "" if it has reached it."""
        course = self._runs_by_operation.get(operation.id)
        failed = down_nodes(image) - (frozenset() if course is None else course.down_at_start)
        if not failed:
            return ""
        nodes = f"node {min(failed)} is" if len(failed) == 1 else f"nodes {', '.join(map(str, sorted(failed)))} are"
        return f"the balance stopped early, because {nodes} down; 'raftmq cluster balance' moves the rest later"

    def forget(self, operation: int | None = None) -> None:
        """Discard the planned replica moves of the finished rebalance `operation`. Without `operation`, discard those
        of all rebalances, for example after this node has lost the controller leadership.
        """
        if operation is None:
            self._runs_by_operation.clear()
        else:
            self._runs_by_operation.pop(operation, None)

    def moves_left(self, image: MetadataImage, operation: OperationRecord) -> int:
        """Return how many replica moves a cluster rebalance has left, as far as this node knows."""
        course = self._runs_by_operation.get(operation.id)
        return operation.moves if course is None else min(operation.moves, len(_pending_moves(image, course.plan)))

    def next_moves(self, image: MetadataImage, operation: OperationRecord) -> list[Event]:
        """Return the events that start as many moves as the concurrency limit and the snapshot rate limit allow."""
        course = self._runs_by_operation.get(operation.id)
        if course is None or self._clock.tick() < course.resumes:
            return []
        begun: dict[GroupId, Event] = {}
        slots = MoveSlots(image, operation, course.size)
        size = 0
        for move in _pending_moves(image, course.plan):
            if size > self._bytes_per_s:
                break
            if not slots.has_room_for(move.group):
                continue
            topic_and_partition = image.partition(move.group)
            assert topic_and_partition is not None, "the move is due"
            if move.group not in begun and move.source in movable_replicas(
                topic_and_partition[1], self._replicas.in_sync(move.group)
            ):
                begun[move.group] = MoveBegun(operation.id, move.group, move.source, move.target)
                slots.take(move.group)
                size += course.size.get(move.group, 0)
        return list(begun.values())

    def note_moves_started(self, operation: OperationRecord, events: Sequence[Event]) -> None:
        """Record that replica moves have started, and delay the next ones long enough to stay within the rate limit."""
        course = self._runs_by_operation.get(operation.id)
        if course is not None:
            size = sum(course.size.get(event.group, 0) for event in events if isinstance(event, MoveBegun))
            course.resumes = Tick(max(self._clock.tick(), course.resumes) + 1000 * size // self._bytes_per_s)

    async def replan(self, image: MetadataImage, operation: OperationRecord) -> str:
        """Recompute which replicas a cluster rebalance must move, when no move is in progress and none could start.

        Return what the balance is waiting for, or "" if the cluster is balanced.
        """
        course = self._runs_by_operation.get(operation.id)
        wait_ms = 0 if course is None else course.resumes - self._clock.tick()
        if course is not None and wait_ms > 0 and _pending_moves(image, course.plan):
            return f"the next move waits {-(-wait_ms // 1000)} s because of limits.snapshot_bytes_per_s"
        plan, measured = await self.plan(image)
        self.set_plan(operation.id, plan, measured)
        return "planning the next moves" if plan.moves else ""

    def preferred_leader_events(self, image: MetadataImage, operation: OperationRecord) -> list[Event]:
        """Return the metadata events that change the preferred leaders of partitions according to the rebalancing plan.

        Only partitions whose replicas are all in sync are changed, because these replicas are known to exist. A replica
        that is created after any change of the assignment does not get the group's initial configuration.
        """
        course = self._runs_by_operation.get(operation.id)
        changes: list[Event] = []
        for group, replicas in () if course is None else course.plan.preferences.items():
            topic_and_partition = image.partition(group)
            if (
                topic_and_partition is None
                or topic_and_partition[1].move is not None
                or set(topic_and_partition[1].replicas) != set(replicas)
            ):
                continue
            if {replica.node for replica in replicas} <= set(self._replicas.in_sync(group)):
                changes.append(AssignmentChanged(group, replicas))
        return changes


def down_nodes(image: MetadataImage) -> frozenset[NodeId]:
    return frozenset(number for number, node in image.nodes.items() if node.fenced and not node.leaving)


def _pending_moves(image: MetadataImage, plan: BalancePlan) -> list[PlannedMove]:
    """Return the planned moves that are in progress or can still be made."""
    due: list[PlannedMove] = []
    for move in plan.moves:
        topic_and_partition = image.partition(move.group)
        to = image.nodes.get(move.target.node)
        if topic_and_partition is None or to is None or to.id != move.target or to.fenced or to.leaving:
            continue
        replicas = topic_and_partition[1].replicas
        if move.source in replicas and not node_sharing_target_host(
            image, replicas, move.source.node, move.target.node
        ):
            due.append(move)
    return due
