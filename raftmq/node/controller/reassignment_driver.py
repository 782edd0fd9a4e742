"""Runs cluster operations, such as adding or draining a node, on the controller leader by moving replicas step by step.
The decisions are made in ``metadata.cluster_operations``.

    learner added ──> caught up ──> kept copies verified ──> joint consensus ──> new configuration alone ──> done

Before each step, the driver asks the Raft group's leader how far the previous step has come, because another node may
have driven it.

The same steps restore the votes of replicas whose partitions were recovered without a majority. ``repair-node``
replaces the disks that a recovery abandoned. It fills their places in each replica set (*vacant seats*) with ordinary
replica moves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import fields
from functools import partial

import structlog

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, ReplicaId, StoreId, Tick
from raftmq.core.metadata import cluster_operations, replication_factor
from raftmq.core.metadata.balance import BalancePlan
from raftmq.core.metadata.cluster_operations import MOVES_AT_ONCE, SMALL_MOVES_AT_ONCE
from raftmq.core.metadata.events import Event, OperationKind
from raftmq.core.metadata.host_grouping import host_of, node_with_host_processes
from raftmq.core.metadata.image import (
    MetadataImage,
    OperationRecord,
    OperationState,
    PartitionRecord,
    existing_replicas,
    is_vacant,
)
from raftmq.core.metadata.immutable_maps import differences
from raftmq.core.metadata.move_estimates import MoveEstimate, estimate_moves, moves_of
from raftmq.core.raft.forced_reconfiguration import recovery_era
from raftmq.core.raft.membership import majority
from raftmq.core.raft.types import Membership
from raftmq.errors import NotLeader, PreconditionFailed, RaftmqError, UnknownOperation
from raftmq.node.controller.balancing import Balancer, down_nodes
from raftmq.node.controller.cluster_bootstrap import Identify, identify_request
from raftmq.node.controller.control_loop import MetadataGroup
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.kept_copies import KeptReplicaVerifier
from raftmq.node.controller.load_meter import LoadMeter
from raftmq.node.controller.raft_group_admin import RaftGroupAdmin
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.membership import Configuration, format_nodes, nodes_missing_for_quorum

_log = structlog.get_logger(__name__)

INTERVAL_S = 0.25
BUSY_INTERVAL_S = 0.05
"""The pause after a round that took a step."""
CALL_TIMEOUT_MS = 3_000
IDENTIFY_WITHIN_S = 2.0
SIZES_VALID_MS = 30_000
"""The replicas are measured again after this long, because a small one may have grown."""


class Operations:
    """Starts, tracks and runs cluster operations, such as adding, draining or repairing a node. Every node has an
    instance, but only that of the controller leader acts.
    """

    def __init__(
        self,
        controller: Controller,
        replicas: LocalReplicas,
        groups: RaftGroupAdmin,
        kept_copies: KeptReplicaVerifier,
        metadata_group: MetadataGroup,
        identify: Identify,
        clock: Clock,
        measuring: LoadMeter,
        snapshot_bytes_per_s: int,
    ) -> None:
        self._controller = controller
        self._replicas = replicas
        self._groups = groups
        self._kept_copies = kept_copies
        self._metadata_group = metadata_group
        self._identify = identify
        self._clock = clock
        self._load_meter = measuring
        self._estimate_moves = partial(
            estimate_moves, bytes_per_s=snapshot_bytes_per_s, verify_bytes_per_s=kept_copies.bytes_per_s
        )
        self._balancer = Balancer(replicas, measuring, clock, snapshot_bytes_per_s)
        self._waiting_reasons: dict[int, str] = {}
        self._has_made_progress = False
        self._outdated_config_indexes: dict[tuple[int, GroupId], LogIndex] = {}
        """For the moves that ``_removal_rollback_step`` rolls back, by operation and group, the configuration that must
        be replaced.
        """
        self._sizes: tuple[Tick, Mapping[GroupId, int]] | None = None
        """When the replicas were last measured for the running operations, and their sizes."""

    # -- requests ----------------------------------------------------------------------------------------------------

    async def add_node(
        self, node: NodeId, peer_host: str, peer_port: int, timeout_ms: int, *, validate_only: bool = False
    ) -> OperationRecord:
        """Start adding a node. Without an address, a drained node is put back into service.

        Raises the errors of ``operations.add_node``, and PreconditionFailed if the node does not respond.
        """
        node_record = self._controller.image.nodes.get(node)
        if not peer_host and not peer_port and node_record is not None:
            peer_host = node_record.peer_host
            peer_port = node_record.peer_port
        cluster_operations.check_address(peer_host, peer_port)
        answered = await self._identify_node(peer_host, peer_port, "peer_host")
        return await self._start_operation(
            lambda image, now: cluster_operations.add_node(image, node, answered, peer_host, peer_port, now),
            timeout_ms,
            validate_only,
        )

    async def drain_node(self, node: NodeId, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        in_sync = await self._in_sync_after_elections()
        return await self._start_operation(
            lambda image, now: cluster_operations.drain_node(image, node, in_sync(image), now),
            timeout_ms,
            validate_only,
        )

    async def remove_node(self, node: NodeId, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        return await self._start_operation(
            lambda image, now: cluster_operations.remove_node(image, node, now), timeout_ms, validate_only
        )

    async def move_replica(
        self,
        topic: str,
        partition: int,
        source: NodeId,
        target: NodeId,
        timeout_ms: int,
        *,
        validate_only: bool = False,
    ) -> OperationRecord:
        def decide(image: MetadataImage, now: int) -> Sequence[Event]:
            return cluster_operations.move_replica(
                image, topic, partition, source, target, self._in_sync_by_group(image), now
            )

        return await self._start_operation(decide, timeout_ms, validate_only)

    async def reassign(
        self, topic: str, partition: int, nodes: Sequence[NodeId], timeout_ms: int, *, validate_only: bool = False
    ) -> OperationRecord:
        def decide(image: MetadataImage, now: int) -> Sequence[Event]:
            return cluster_operations.reassign(image, topic, partition, nodes, self._in_sync_by_group(image), now)

        return await self._start_operation(decide, timeout_ms, validate_only)

    async def change_replication_factor(
        self, topic: str, factor: int, timeout_ms: int, *, validate_only: bool = False
    ) -> OperationRecord:
        in_sync = await self._in_sync_after_elections()
        return await self._start_operation(
            lambda image, now: replication_factor.change(image, topic, factor, in_sync(image), now),
            timeout_ms,
            validate_only,
        )

    async def repair_node(self, node: NodeId, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        """Start rebuilding the replicas of a node and its additional processes on their new disks.

        Raises the errors of ``operations.repair_node``, and PreconditionFailed if the node does not respond.
        """
        answered = {
            node_record.id.node: await self._identify_node(node_record.peer_host, node_record.peer_port, "node_id")
            for node_record in node_with_host_processes(self._controller.image, node)
        }
        in_sync = await self._in_sync_after_elections()
        return await self._start_operation(
            lambda image, now: cluster_operations.repair_host(image, node, answered, in_sync(image), now),
            timeout_ms,
            validate_only,
        )

    async def balance(self, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        """Start rebalancing replicas and leaders across the nodes. If nothing needs to move, return a finished
        operation without an id instead.

        Raises PreconditionFailed if a balance is already in progress.
        """
        self._controller.preview(lambda image: cluster_operations.start_rebalance(image, 0, 0))
        image, now = self._controller.image, self._clock.wall_ms()
        plan, measured = await self._balancer.plan(image)
        if not (plan.moves or plan.preferences):
            return _already_balanced_result(plan, now)
        if validate_only:
            preview = self._controller.preview(
                lambda image: cluster_operations.start_rebalance(image, len(plan.moves), now)
            )
            foreseen = self._estimate_moves(image, plan.moves, measured.size, preferences=plan.preferences, at_once=1)
            return _to_dry_run(preview.operations[image.next_operation_id], foreseen)
        begun = await self._start_operation(
            lambda image, now: cluster_operations.start_rebalance(image, len(plan.moves), now), timeout_ms
        )
        self._balancer.set_plan(begun.id, plan, measured, down_nodes(image))
        return begun

    async def cancel(self, operation: int, timeout_ms: int) -> OperationRecord:
        await self._controller.decide(lambda image: cluster_operations.cancel(image, operation), timeout_ms)
        return self._controller.image.operations[operation]

    def get(self, operation: int) -> OperationRecord:
        """Return the cluster operation (such as a node drain) with this id. Raises UnknownOperation."""
        operation_record = self._controller.image.operations.get(operation)
        if operation_record is None:
            raise UnknownOperation(f"there is no cluster operation {operation}", field="operation_id")
        return operation_record

    def waiting_reason_of(self, operation: OperationRecord) -> str:
        """Return what a running cluster operation was last seen waiting for, or why a finished operation ended."""
        if operation.is_over:
            return operation.reason
        return self._waiting_reasons.get(operation.id, "the controller has not checked its progress yet")

    def moves_left(self, operation: OperationRecord) -> int:
        """Return how many replicas a cluster operation, such as a node drain, has yet to move."""
        image = self._controller.image
        if operation.is_over:
            return 0
        if operation.kind is OperationKind.BALANCE:
            return self._balancer.moves_left(image, operation)
        if operation.kind is OperationKind.CHANGE_REPLICATION_FACTOR:
            return replication_factor.moves_left(image, operation)
        left = len(cluster_operations.partitions_left_to_move(image, operation))
        return left * operation.moves if operation.kind is OperationKind.MOVE_REPLICA else left

    async def _identify_node(self, host: str, port: int, field: str) -> ReplicaId:
        """Return the node and disk that answer at an address. Raises PreconditionFailed."""
        me = self._replicas.me
        try:
            request = identify_request(self._controller.cluster_name, me)
            answer = await self._identify(host, port, request, IDENTIFY_WITHIN_S)
        except RaftmqError as error:
            raise PreconditionFailed(
                f"no node answers at {host}:{port} ({error.message}): is it started, and is its peer port right?",
                field=field,
            ) from None
        if answer.cluster_id not in ("", self._controller.cluster_id):
            raise PreconditionFailed(
                f"the node at {host}:{port} belongs to another cluster, {answer.cluster_id}", field=field
            )
        return ReplicaId(NodeId(answer.me.node), StoreId(answer.me.store))

    async def _start_operation(
        self, decide: Callable[[MetadataImage, int], Sequence[Event]], timeout_ms: int, validate_only: bool = False
    ) -> OperationRecord:
        now = self._clock.wall_ms()
        if validate_only:
            number = self._controller.image.next_operation_id
            preview = self._controller.preview(lambda image: decide(image, now))
            operation = preview.operations[number]
            begun = [started for started in preview.running_operations() if started.id >= number]
            in_sync = self._in_sync_by_group(preview)
            moves = [move for started in begun for move in moves_of(preview, started, in_sync)]
            size = (await self._load_meter.measure_all_nodes(preview)).size if moves else {}
            return _to_dry_run(operation, self._estimate_moves(preview, moves, size))
        decided = await self._controller.decide(lambda image: decide(image, now), timeout_ms)
        started = decided[0]
        operation = self._controller.image.operations[started.operation]  # type: ignore[union-attr]
        _log.info("operation began", operation=operation.id, kind=operation.kind.name, node=operation.node)
        return operation

    def _in_sync_by_group(self, image: MetadataImage) -> dict[GroupId, tuple[NodeId, ...]]:
        return {
            group: self._replicas.in_sync(group)
            for group in image.groups
            if self._replicas.leader_of(group) is not None
        }

    async def _in_sync_after_elections(self) -> Callable[[MetadataImage], cluster_operations.InSync]:
        """Wait for leader elections in progress, then return a function that reports each partition's in-sync replicas.

        Where applications create queues all the time, some partition is always in its first election, and must not
        block an operation on a whole node. So a partition that is created during the wait counts as in sync on the
        nodes that are up. It is empty, and a move waits for its leader anyway.
        """
        first_new = self._controller.image.next_group_id
        await self._controller.wait_for_leaders()

        def in_sync(image: MetadataImage) -> cluster_operations.InSync:
            in_sync_by_group = self._in_sync_by_group(image)
            up = {node.id for node in image.nodes.values() if not node.fenced}
            for group in map(GroupId, range(first_new, image.next_group_id)):
                if not in_sync_by_group.get(group) and (topic_and_partition := image.partition(group)) is not None:
                    in_sync_by_group[group] = tuple(
                        replica.node for replica in topic_and_partition[1].replicas if replica in up
                    )
            return in_sync_by_group

        return in_sync

    # -- driving -----------------------------------------------------------------------------------------------------

    @property
    def _step_timeout_ms(self) -> int:
        """The time allowed for one step. It grows with the delays of overloaded nodes, or no step would ever end."""
        replicas = self._replicas
        return int(CALL_TIMEOUT_MS * replicas.adaptive_timeout.timeout_factor(replicas.me.node))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(BUSY_INTERVAL_S if self._has_made_progress else INTERVAL_S)
            self._has_made_progress = False
            while not self._replicas.leads(CONTROLLER_GROUP) or not self._controller.image.running_operations():
                self._waiting_reasons.clear()
                self._outdated_config_indexes.clear()
                self._sizes = None
                self._balancer.forget()
                await self._controller.change()
            try:
                await self._run_round()
            except RaftmqError as error:
                _log.info("operations wait", reason=error.reason, detail=error.message)

    async def _run_round(self) -> None:
        await self._replicas.barrier(CONTROLLER_GROUP, self._step_timeout_ms)
        image = self._controller.image
        running = image.running_operations()
        waits = await asyncio.gather(
            *(self._step_status(self._advance_operation(image, operation)) for operation in running)
        )
        self._waiting_reasons = {operation.id: reason for operation, reason in zip(running, waits, strict=True)}

    async def _step_status(self, work: Awaitable[str]) -> str:
        """Await one step of a cluster operation, and return its status text: what it is waiting for, or its error
        message. Raises NotLeader if this node no longer leads the controller.
        """
        try:
            return await work
        except NotLeader:
            if not self._replicas.leads(CONTROLLER_GROUP):
                raise
            return "a leader is being elected"
        except RaftmqError as error:
            return error.message

    async def _advance_operation(self, image: MetadataImage, operation: OperationRecord) -> str:
        """Advance a cluster operation as far as is possible now, and return a description of what it is waiting for."""
        is_balance = operation.kind is OperationKind.BALANCE
        moving = image.moving_partitions(operation.id)
        if operation.state is OperationState.RUNNING and await self._begin_moves(image, operation, len(moving)):
            return "starting replica moves"
        if moving:
            waits = await asyncio.gather(
                *(self._step_status(self._advance_move(image, operation, partition)) for partition in moving)
            )
            reasons = [
                f"{image.groups[partition.group][0]}/{partition.partition}: {reason}"
                for partition, reason in zip(moving, waits, strict=True)
                if reason
            ]
            more = reasons[MOVES_AT_ONCE:]
            return "; ".join(reasons[:MOVES_AT_ONCE]) + (f"; and {len(more)} more" if more else "")
        if operation.state is OperationState.CANCELLING:
            await self._end_operation(operation, is_cancelled=True)
            return ""
        if is_balance:
            waits_for = await self._balancer.replan(image, operation)
            if not waits_for:
                reason = self._balancer.abandonment_reason(image, operation)
                await self._end_operation(operation, is_cancelled=bool(reason), reason=reason)
            return waits_for
        if left := cluster_operations.partitions_left_to_move(image, operation):
            topic, partition = left[0]
            return f"no live node can take the replica of {topic.name}/{partition.partition}, or it is being moved"
        is_resize = operation.kind is OperationKind.CHANGE_REPLICATION_FACTOR
        if operation.kind is OperationKind.MOVE_REPLICA or (is_resize and operation.group not in image.groups):
            await self._end_operation(operation, is_cancelled=True, reason="the topic was deleted")
            return ""
        if is_resize and replication_factor.moves_left(image, operation):
            why = "the remaining partitions lack live nodes or in-sync replicas, or are being moved"
            awaited = replication_factor.find_blocking_nodes(image, operation, self._in_sync_by_group(image))
            return why + _waiting_for_nodes_text(awaited)
        if not is_resize and (waits_for := self._waiting_reason(image, operation)):
            return waits_for
        is_leaving = operation.kind in (OperationKind.DRAIN_NODE, OperationKind.REMOVE_NODE)
        if is_leaving and (waits_for := await self._verify_metadata(image, operation)):
            return f"the metadata: {waits_for}"
        await self._end_operation(operation)
        return ""

    async def _begin_moves(self, image: MetadataImage, operation: OperationRecord, moving: int) -> bool:
        """Start the replica moves that there is room for beside the `moving` ones, and return whether there were any.

        Finding them takes a pass over all partitions, so this waits for room for half of the small moves.
        """
        if moving > SMALL_MOVES_AT_ONCE // 2:
            return False
        next_moves: Callable[[MetadataImage, OperationRecord], list[Event]] = self._balancer.next_moves
        if operation.kind is not OperationKind.BALANCE:
            size = await self._partition_sizes(image) if operation.moves > MOVES_AT_ONCE else None
            next_moves = partial(cluster_operations.next_moves, size=size)
            if operation.kind is OperationKind.CHANGE_REPLICATION_FACTOR:
                next_moves = partial(replication_factor.next_moves, in_sync=self._in_sync_by_group(image), size=size)
        if not next_moves(image, operation):
            return False
        self._balancer.note_moves_started(
            operation, await self._commit_change(lambda image: next_moves(image, operation))
        )
        return True

    async def _partition_sizes(self, image: MetadataImage) -> Mapping[GroupId, int]:
        now = self._clock.tick()
        if self._sizes is None or now - self._sizes[0] >= SIZES_VALID_MS:
            self._sizes = now, (await self._load_meter.measure_all_nodes(image)).size
        return self._sizes[1]

    async def _advance_move(self, image: MetadataImage, operation: OperationRecord, partition: PartitionRecord) -> str:
        """Advance one partition's replica move by one Raft membership change, and return a description of what the move
        is waiting for.

        A move to a lost disk would never end. It is rolled back, and restarted with another disk if its operation still
        needs it.
        """
        before = existing_replicas(partition.replicas)
        after = existing_replicas(partition.replicas_after)
        try:
            configuration = await self._groups.configuration(partition.group, self._step_timeout_ms)
        except RaftmqError:
            if down := _missing_voters(image, before) or _missing_voters(image, after):
                return (
                    f"the partition has no quorum without node {format_nodes(down)}: start it, or run 'raftmq cluster "
                    "recover' if it is lost for good"
                )
            raise
        if not _must_roll_back(image, operation, partition):
            step = next_membership_step(configuration, after)
            is_final = step.target is not None and step.target.voters == frozenset(after)
            if is_final and (waits_for := await self._verify_kept_replicas(image, operation, partition, configuration)):
                return waits_for
        elif set(after) < set(before) and configuration.membership.voters != frozenset(after):
            step = self._removal_rollback_step(operation, partition, configuration)
        else:
            step = rollback_step(configuration, before, after)
        if step.target is not None:
            self._has_made_progress = True
            if step.target.voters != configuration.membership.voters and not await self._is_move_still_wanted(
                operation, partition
            ):
                return "the move has changed"
            await self._groups.change(partition.group, configuration.index, step.target, self._step_timeout_ms)
            return "the group's membership is changing"
        if not step.arrived:
            return step.waits
        self._has_made_progress = True
        has_moved = configuration.membership.voters == frozenset(after)
        await self._commit_change(
            lambda image: _move_outcome_events(image, operation, partition, has_moved, self._clock.wall_ms())
        )
        self._outdated_config_indexes.pop((operation.id, partition.group), None)
        return ""

    async def _verify_kept_replicas(
        self, image: MetadataImage, operation: OperationRecord, partition: PartitionRecord, configuration: Configuration
    ) -> str:
        """Return what a move waits for before it may remove replicas, or "". A lost disk holds no copy to protect."""
        before = set(filter(image.is_member_or_joining, partition.replicas))
        after = set(filter(image.is_member_or_joining, partition.replicas_after))
        if before <= after:
            return ""
        return await self._kept_copies.verify(
            image,
            operation.id,
            partition.group,
            configuration,
            after,
            is_reduced=len(after) < len(before),
            added=after - before,
            timeout_ms=self._step_timeout_ms,
        )

    async def _verify_metadata(self, image: MetadataImage, operation: OperationRecord) -> str:
        """Return what a drain or removal waits for before the operator may empty the node's disk, or ""."""
        configuration = await self._groups.configuration(CONTROLLER_GROUP, self._step_timeout_ms)
        voters = set(filter(image.is_member_or_joining, configuration.membership.voters))
        return await self._kept_copies.verify(
            image,
            operation.id,
            CONTROLLER_GROUP,
            configuration,
            voters,
            is_reduced=False,
            timeout_ms=self._step_timeout_ms,
        )

    async def _is_move_still_wanted(self, operation: OperationRecord, partition: PartitionRecord) -> bool:
        """Return whether the newest metadata still wants this move to go on. Call it after reading the configuration.

        The configuration then belongs to this move, even if this process was paused for long. Otherwise a stale command
        could remove the voters that a later move has added.
        """
        await self._replicas.barrier(CONTROLLER_GROUP, self._step_timeout_ms)
        image = self._controller.image
        topic_and_partition = image.partition(partition.group)
        current = image.operations.get(operation.id)
        if topic_and_partition is None or current is None or topic_and_partition[1] != partition:
            return False
        is_shrinking = set(existing_replicas(partition.replicas_after)) < set(partition.replicas)
        return not (is_shrinking and _must_roll_back(image, current, partition))

    def _removal_rollback_step(
        self, operation: OperationRecord, partition: PartitionRecord, configuration: Configuration
    ) -> MembershipStep:
        """Return the next step in rolling back a move that only removes replicas, and has not removed them yet.

        There is nothing to undo, but the command that removes them may be in flight. Committing the same configuration
        again makes the group's leader reject it.
        """
        if not configuration.is_settled:
            return _wait_for_commit_step(configuration)
        outdated = self._outdated_config_indexes.setdefault((operation.id, partition.group), configuration.index)
        return (
            MembershipStep(arrived=True)
            if configuration.index > outdated
            else MembershipStep(Membership(configuration.membership.voters))
        )

    def _waiting_reason(self, image: MetadataImage, operation: OperationRecord) -> str:
        """Return what an operation that adds, drains or repairs a node still waits for, such as the node joining or
        leaving the metadata Raft group. Return "" if there is nothing.
        """
        members = self._metadata_group.membership
        node = operation.node
        waits = self._metadata_group.waits
        node_record = image.nodes.get(node)
        is_non_member = node_record is not None and not is_vacant(node_record.id) and node_record.id not in members.all
        if operation.kind is OperationKind.ADD_NODE:
            if node_record is None or node_record.id != operation.replica:
                return f"node {node} has not registered yet: it must be running and able to reach this cluster"
            return waits if is_non_member else ""
        if operation.kind is OperationKind.DRAIN_NODE:
            if any(node in (voter.node, host_of(image, voter.node)) for voter in members.all_voters):
                return waits or f"node {node} is still a voter of the controller"
            # A node that has given up its vote is briefly not a member of the group. If it were removed from the
            # cluster then, it would never learn of that.
            return f"node {node} is still replicating the metadata" if is_non_member else ""
        for other in image.running_operations():  # the repairs of a host's processes were started together
            if other.kind is operation.kind and other.node != node and host_of(image, other.node) == node:
                return f"operation {other.id} is in progress for process {other.node}"
        stale = {replica for replica in members.all if replica.node == node and not image.is_member_or_joining(replica)}
        if is_non_member:
            return f"node {node} has not caught up with the metadata yet"
        return waits or ("removing the old disk from the controller's group" if stale else "")

    async def _end_operation(self, operation: OperationRecord, *, is_cancelled: bool = False, reason: str = "") -> None:
        self._has_made_progress = True
        wall_ms = self._clock.wall_ms()

        def end(image: MetadataImage) -> Sequence[Event]:
            explain = cluster_operations.cancellation_message if is_cancelled else cluster_operations.completion_hint
            why = reason or explain(image, operation)
            preferences = [] if is_cancelled else self._balancer.preferred_leader_events(image, operation)
            ended = cluster_operations.end_operation(
                image, operation.id, wall_ms, is_cancelled=is_cancelled, reason=why
            )
            if ended and operation.kind is OperationKind.ADD_NODE and not is_cancelled:
                factor = self._controller.redundant_replication_factor
                ended += replication_factor.grow_internal_topics(image, factor, wall_ms)
            return [*preferences, *ended]

        await self._commit_change(end)
        self._balancer.forget(operation.id)
        state = "CANCELLED" if is_cancelled else "DONE"
        _log.info("operation is over", operation=operation.id, kind=operation.kind.name, state=state)

    async def _commit_change(self, decide: Callable[[MetadataImage], Sequence[Event]]) -> Sequence[Event]:
        self._has_made_progress = True
        return await self._controller.decide(decide, self._step_timeout_ms)


@frozen
class DryRunOperation(OperationRecord):
    """The result of a dry run: a cluster operation that was validated but not started."""

    outlook: MoveEstimate | None = None


def _to_dry_run(operation: OperationRecord, foreseen: MoveEstimate) -> DryRunOperation:
    return DryRunOperation(
        **{field.name: getattr(operation, field.name) for field in fields(operation)}, outlook=foreseen
    )


def _already_balanced_result(plan: BalancePlan, wall_ms: int) -> OperationRecord:
    """Return the result of balancing a cluster in which nothing needs to move."""
    why = "the cluster is balanced"
    if plan.unmoved:
        why += f"; skipped: {plan.unmoved} partitions with replicas that are not in sync, or are being moved"
    nobody = NodeId(0)
    nothing = GroupId(0)
    return OperationRecord(
        0, OperationKind.BALANCE, nobody, None, nothing, nobody, "", 0, 0, wall_ms, OperationState.DONE, why, wall_ms
    )


def _must_roll_back(image: MetadataImage, operation: OperationRecord, partition: PartitionRecord) -> bool:
    """Return whether a partition's replica move must be abandoned: it was cancelled, or a disk that it depends on was
    replaced or removed.

    An operation that chooses nodes freely also abandons new ones that are down or drained, since others can take the
    replica. For a move that only removes replicas, the answer never changes back to False.
    """
    added = [replica for replica in partition.replicas_after if replica not in partition.replicas]
    needed = added or existing_replicas(partition.replicas_after)
    if operation.state is OperationState.CANCELLING or not all(map(image.is_member_or_joining, needed)):
        return True
    nodes = filter(None, (image.nodes.get(replica.node) for replica in added))
    is_free = operation.kind in (OperationKind.BALANCE, OperationKind.CHANGE_REPLICATION_FACTOR)
    return is_free and any(node.fenced or node.leaving for node in nodes)


def _missing_voters(image: MetadataImage, voters: Collection[ReplicaId]) -> list[NodeId]:
    """Return the nodes of `voters` that are down, if the others are no majority."""
    up = {node.id for node in image.nodes.values() if not node.fenced}
    down = {voter.node for voter in voters if voter not in up}
    return nodes_missing_for_quorum((voter.node for voter in voters), down.__contains__)


def _move_outcome_events(
    image: MetadataImage, operation: OperationRecord, partition: PartitionRecord, has_moved: bool, wall_ms: int
) -> list[Event]:
    """Return the metadata events that complete or abandon a replica move. If the operation consists of this one move,
    the events end the operation too.
    """
    topic_and_partition = image.partition(partition.group)
    if topic_and_partition is None or topic_and_partition[1] != partition:
        return []
    end_move = cluster_operations.complete_move if has_moved else cluster_operations.abandon_move
    decided = end_move(image, partition.group)
    if operation.kind is OperationKind.MOVE_REPLICA:
        was_late = has_moved and operation.state is OperationState.CANCELLING
        reason = "it had progressed too far to be rolled back" if was_late else ""
        if not has_moved and operation.state is OperationState.RUNNING:
            reason = "the target disk no longer belongs to the node"
        decided += cluster_operations.end_operation(
            image, operation.id, wall_ms, is_cancelled=not has_moved, reason=reason
        )
    return decided


@frozen
class MembershipStep:
    """The next action in changing a Raft group's membership: propose a configuration, wait, or finish.

    ``target`` is the configuration to propose now, and ``arrived`` is true when no step is left. Otherwise ``waits``
    says what the move is waiting for.
    """

    target: Membership | None = None
    arrived: bool = False
    waits: str = ""


def _waiting_for_nodes_text(nodes: Sequence[NodeId]) -> str:
    return f": waiting for node {format_nodes(nodes)}" if nodes else ""


def _lagging_replicas_text(configuration: Configuration, replicas: Iterable[ReplicaId]) -> str:
    return _waiting_for_nodes_text(
        sorted({replica.node for replica in replicas if replica not in configuration.caught_up})
    )


def _wait_for_commit_step(configuration: Configuration) -> MembershipStep:
    late = _lagging_replicas_text(configuration, configuration.membership.all_voters)
    return MembershipStep(waits=f"a change of the group's membership is being committed{late}")


def next_membership_step(configuration: Configuration, wanted: Collection[ReplicaId]) -> MembershipStep:
    """Return the next Raft membership change that leads to a configuration with exactly the voters `wanted` and no
    learners, or what to wait for first.
    """
    if not configuration.is_settled:
        return _wait_for_commit_step(configuration)
    goal = frozenset(wanted)
    now = configuration.membership
    newcomers = goal - now.voters
    if not newcomers <= now.learners:
        return MembershipStep(Membership(now.voters, learners=newcomers))
    if late := sorted(newcomers - frozenset(configuration.caught_up)):
        behind = configuration.last_index - configuration.match_index.get(late[0], 0)
        return MembershipStep(waits=f"the replica on node {late[0].node} is catching up: {behind} entries behind")
    if len(goal) < len(now.voters) and len(goal.intersection(configuration.caught_up)) < majority(len(goal)):
        return MembershipStep(
            waits=f"too few of the replicas that stay are in sync{_lagging_replicas_text(configuration, goal)}"
        )
    if now.voters != goal or now.learners:
        return MembershipStep(Membership(goal))
    return MembershipStep(arrived=True)


def rollback_step(
    configuration: Configuration, before: Collection[ReplicaId], after: Collection[ReplicaId]
) -> MembershipStep:
    """Return the next membership change that reverts a replica move, from the voters `after` back to `before`.

    A move can be reverted only while the new replica is not a voter. Once it is, the steps lead on to `after`, and
    ``arrived`` is true there too. Neither way promotes a replica, so neither waits for one. After a recovery, that is
    left to ``VoterRestorer``.
    """
    if not configuration.is_settled:
        return _wait_for_commit_step(configuration)
    voters = configuration.membership.voters
    if voters <= frozenset(before) and voters != frozenset(after):
        return next_membership_step(configuration, voters)
    return next_membership_step(configuration, after)


REFILL_INTERVAL_S = 0.5
AT_ONCE = 10


class VoterRestorer:
    """Promotes the surviving replicas of a partition back to voters after a quorum recovery. Every node has an
    instance, which acts while the node leads the controller.
    """

    def __init__(self, controller: Controller, replicas: LocalReplicas, groups: RaftGroupAdmin) -> None:
        self._controller = controller
        self._replicas = replicas
        self._groups = groups
        self._last_seen_image: MetadataImage | None = None
        self._partitions_missing_replicas: dict[GroupId, PartitionRecord] = {}
        """The partitions in `_last_seen_image` that have lost replicas and not yet replaced them."""
        self._partitions_missing_voters: dict[GroupId, PartitionRecord] = {}
        """The partitions in `_partitions_missing_replicas` whose other replicas may not be voters yet."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(REFILL_INTERVAL_S)
            if not self._replicas.leads(CONTROLLER_GROUP):
                self._last_seen_image = None
                await self._controller.change()
                continue
            if (
                self._controller.image is self._last_seen_image
                and not self._partitions_missing_voters
                and not self._sole_voter_partitions()
            ):
                await self._controller.change()
                continue
            try:
                await self._run_round()
            except RaftmqError as error:
                _log.info("recovered partitions wait", reason=error.reason, detail=error.message)

    async def _run_round(self) -> None:
        image = self._controller.image
        if image is not self._last_seen_image:
            self._on_metadata_changed(image)
        self._partitions_missing_voters.update(self._sole_voter_partitions())
        if not self._partitions_missing_voters:
            return
        # As in ``Operations``: after the barrier this node knows all earlier decisions, and it reads each group's
        # configuration before each step.
        await self._replicas.barrier(CONTROLLER_GROUP, CALL_TIMEOUT_MS)
        if self._controller.image is not image:
            return
        await asyncio.gather(
            *(
                self._restore_voters(partition)
                for _, partition in sorted(self._partitions_missing_voters.items())[:AT_ONCE]
            )
        )

    def _sole_voter_partitions(self) -> dict[GroupId, PartitionRecord]:
        """Return the recovered partitions whose leader may be their only voter. If their other replicas were damaged
        and not lost, the metadata does not show that."""
        image = self._controller.image
        notices = self._replicas.leaders.values()
        pairs = (
            image.partition(notice.group)
            for notice in notices
            if len(notice.in_sync) == 1 and recovery_era(notice.term)
        )
        partitions = (partition for _, partition in filter(None, pairs))
        return {
            partition.group: partition
            for partition in partitions
            if partition.move is None and len(existing_replicas(partition.replicas)) > 1
        }

    def _on_metadata_changed(self, image: MetadataImage) -> None:
        """Update, from the new metadata `image`, the set of partitions whose lost replicas have not been replaced yet.

        Only changed topics are examined.
        """
        if self._last_seen_image is None:
            self._partitions_missing_replicas = {}
        for old, new in differences(
            {} if self._last_seen_image is None else self._last_seen_image.topics, image.topics
        ):
            for partition in () if old is None else old.partitions:
                self._partitions_missing_replicas.pop(partition.group, None)
            for partition in () if new is None else new.partitions:
                if partition.move is None and 0 < len(existing_replicas(partition.replicas)) < len(partition.replicas):
                    self._partitions_missing_replicas[partition.group] = partition
        self._partitions_missing_voters = dict(self._partitions_missing_replicas)
        self._last_seen_image = image

    async def _restore_voters(self, partition: PartitionRecord) -> None:
        try:
            configuration = await self._groups.configuration(partition.group, CALL_TIMEOUT_MS)
            step = next_membership_step(configuration, existing_replicas(partition.replicas))
            # Fewer voters could only be the goal of outdated metadata.
            if step.target is not None and not step.target.voters < configuration.membership.voters:
                await self._groups.change(partition.group, configuration.index, step.target, CALL_TIMEOUT_MS)
        except RaftmqError as error:
            _log.info("a recovered partition waits", group=partition.group, reason=error.message)
        else:
            if step.arrived:
                self._partitions_missing_voters.pop(partition.group, None)
