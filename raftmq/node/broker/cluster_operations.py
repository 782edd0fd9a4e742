"""Operator calls that change or copy replicas: node changes, rebalancing, disaster recovery and backups."""

from __future__ import annotations

from contextlib import aclosing
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId
from raftmq.core.metadata.events import OperationKind
from raftmq.core.metadata.image import MetadataImage, OperationRecord, PartitionRecord, existing_replicas
from raftmq.core.metadata.move_estimates import MoveEstimate
from raftmq.errors import InvalidArgument, NotReady, PreconditionFailed, UnknownPartition
from raftmq.internal.v1 import repair_pb2
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, fan_out, successful_responses
from raftmq.node.broker.dispatch.method_table import (
    DECISION_LIMIT_MS,
    FanOut,
    LeaderTarget,
    MethodHandler,
    StreamHandler,
    SubRequest,
    controller_handler,
    unary,
)
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.controller.reassignment_driver import DryRunOperation, Operations
from raftmq.node.controller.recovery import LostGroup, QuorumRecovery
from raftmq.node.io_interfaces import StorageError
from raftmq.node.replica.repair.repairer import Repairer
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.backup_reader import BackupReader
from raftmq.node.transport.codec import NUMBER_MAX
from raftmq.node.transport.snapshot_codec import encode_part
from raftmq.v1 import backup_pb2, cluster_pb2

_RESPONSES: dict[type[Any], type[Any]] = {
    cluster_pb2.AddNodeRequest: cluster_pb2.AddNodeResponse,
    cluster_pb2.DrainNodeRequest: cluster_pb2.DrainNodeResponse,
    cluster_pb2.RemoveNodeRequest: cluster_pb2.RemoveNodeResponse,
    cluster_pb2.RepairNodeRequest: cluster_pb2.RepairNodeResponse,
    cluster_pb2.MoveReplicaRequest: cluster_pb2.MoveReplicaResponse,
    cluster_pb2.ChangeReplicationFactorRequest: cluster_pb2.ChangeReplicationFactorResponse,
    cluster_pb2.BalanceRequest: cluster_pb2.BalanceResponse,
}


class OperationService:
    """The methods of the Cluster service for quorum recovery and for long-running operations, such as draining a node.

    The controller leader drives operations and knows what they are waiting for. Any surviving node can run a recovery,
    because there may be no leader at all.
    """

    def __init__(
        self, view: MetadataView, operations: Operations, recovery: QuorumRecovery, repairer: Repairer
    ) -> None:
        self._view = view
        self._operations = operations
        self._quorum_recovery = recovery
        self._repairer = repairer

    def entries(self) -> list[MethodHandler]:
        return [
            controller_handler(rpc_methods.ADD_NODE, self.begin, node_id="node"),
            controller_handler(rpc_methods.DRAIN_NODE, self.begin, node_id="node"),
            controller_handler(rpc_methods.REMOVE_NODE, self.begin, node_id="node"),
            controller_handler(rpc_methods.REPAIR_NODE, self.begin, node_id="node"),
            unary(rpc_methods.MOVE_REPLICA, self.begin, target=_route_replica_move),
            controller_handler(rpc_methods.CHANGE_REPLICATION_FACTOR, self.begin),
            controller_handler(rpc_methods.BALANCE, self.begin),
            controller_handler(rpc_methods.LIST_OPERATIONS, self.list_operations),
            controller_handler(rpc_methods.GET_OPERATION, self.get_operation, operation_id="operation"),
            controller_handler(rpc_methods.CANCEL_OPERATION, self.cancel_operation, operation_id="operation"),
            unary(rpc_methods.RECOVER, self.recover),
            unary(rpc_methods.RESTORE_LOST_RECORDS, self.restore_lost_records),
            unary(rpc_methods.GIVE_UP_LOST_RECORDS, self.give_up_lost_records),
        ]

    async def begin(self, request: Any, context: CallContext) -> Any:
        """Start a long-running cluster operation, such as adding or draining a node, or only describe it in a
        dry run.
        """
        operations = self._operations
        validate_only = request.validate_only
        timeout_ms = context.cap_to_remaining(DECISION_LIMIT_MS)
        match request:
            case cluster_pb2.AddNodeRequest(node_id=node, peer_host=host, peer_port=port):
                begun = operations.add_node(NodeId(node), host, port, timeout_ms, validate_only=validate_only)
            case cluster_pb2.DrainNodeRequest(node_id=node):
                begun = operations.drain_node(NodeId(node), timeout_ms, validate_only=validate_only)
            case cluster_pb2.RemoveNodeRequest(node_id=node):
                begun = operations.remove_node(NodeId(node), timeout_ms, validate_only=validate_only)
            case cluster_pb2.RepairNodeRequest(node_id=node):
                begun = operations.repair_node(NodeId(node), timeout_ms, validate_only=validate_only)
            case cluster_pb2.BalanceRequest():
                begun = operations.balance(timeout_ms, validate_only=validate_only)
            case cluster_pb2.ChangeReplicationFactorRequest(topic=topic, replication_factor=factor):
                begun = operations.change_replication_factor(topic, factor, timeout_ms, validate_only=validate_only)
            case cluster_pb2.MoveReplicaRequest(topic=topic, partition=partition, node_ids=nodes) if nodes:
                wanted = list(map(NodeId, nodes))
                begun = operations.reassign(topic, partition, wanted, timeout_ms, validate_only=validate_only)
            case _:
                source = NodeId(request.from_node_id)
                target = NodeId(request.to_node_id)
                begun = operations.move_replica(
                    request.topic, request.partition, source, target, timeout_ms, validate_only=validate_only
                )
        operation = self._describe_operation(await begun)
        if validate_only:
            operation.ClearField("operation_id")
            if not operation.HasField("ended"):
                operation.ClearField("reason")
        return _RESPONSES[type(request)](header=self._view.controller_header(), operation=operation)

    async def list_operations(
        self, _request: cluster_pb2.ListOperationsRequest, _context: CallContext
    ) -> cluster_pb2.ListOperationsResponse:
        operations = [
            self._describe_operation(operation) for _, operation in sorted(self._view.image.operations.items())
        ]
        return cluster_pb2.ListOperationsResponse(header=self._view.controller_header(), operations=operations)

    async def get_operation(
        self, request: cluster_pb2.GetOperationRequest, _context: CallContext
    ) -> cluster_pb2.GetOperationResponse:
        operation = self._describe_operation(self._operations.get(request.operation_id))
        return cluster_pb2.GetOperationResponse(header=self._view.controller_header(), operation=operation)

    async def cancel_operation(
        self, request: cluster_pb2.CancelOperationRequest, context: CallContext
    ) -> cluster_pb2.CancelOperationResponse:
        cancelled = await self._operations.cancel(request.operation_id, context.cap_to_remaining(DECISION_LIMIT_MS))
        operation = self._describe_operation(cancelled)
        return cluster_pb2.CancelOperationResponse(header=self._view.controller_header(), operation=operation)

    async def recover(self, request: cluster_pb2.RecoverRequest, _context: CallContext) -> cluster_pb2.RecoverResponse:
        made = self._quorum_recovery.execute_plan(request.plan_id) if request.plan_id else self._quorum_recovery.plan()
        plan, survey = await made
        replaced = survey.replaced | survey.emptied
        return cluster_pb2.RecoverResponse(
            header=self._view.controller_header(),
            plan_id=plan.id,
            given_up=[
                cluster_pb2.GivenUpDisk(node_id=disk.node, store_id=disk.store, replaced=disk.node in replaced)
                for disk in plan.given_up
            ],
            groups=[self._describe_group_recovery(group) for group in plan.groups],
            done=bool(request.plan_id),
        )

    async def restore_lost_records(
        self, request: cluster_pb2.RestoreLostRecordsRequest, _context: CallContext
    ) -> cluster_pb2.RestoreLostRecordsResponse:
        partition = self._view.partition(self._view.topic(request.topic), request.partition)
        copies = [repair_pb2.EntryCopy(row=entry.header, payload=entry.payload) for entry in request.entries]
        restored = await self._repairer.restore(partition.group, _replica_nodes(partition), copies)
        return cluster_pb2.RestoreLostRecordsResponse(header=self._view.header(), offsets=restored)

    async def give_up_lost_records(
        self, request: cluster_pb2.GiveUpLostRecordsRequest, _context: CallContext
    ) -> cluster_pb2.GiveUpLostRecordsResponse:
        partition = self._view.partition(self._view.topic(request.topic), request.partition)
        if not request.first_offset <= request.last_offset < NUMBER_MAX:
            raise InvalidArgument("must be an offset, and not below first_offset", field="last_offset")
        offsets = range(request.first_offset, request.last_offset + 1)
        if not (
            given_up := await self._repairer.abandon_lost_records(partition.group, _replica_nodes(partition), offsets)
        ):
            raise PreconditionFailed(
                "these offsets contain no whole range of lost records: 'raftmq cluster status' lists those ranges"
            )
        return cluster_pb2.GiveUpLostRecordsResponse(header=self._view.header(), offsets=given_up)

    # -- conversion to API messages ----------------------------------------------------------------------------------

    def _describe_operation(self, operation: OperationRecord) -> cluster_pb2.Operation:
        image = self._view.image
        is_resize = operation.kind is OperationKind.CHANGE_REPLICATION_FACTOR
        kind = (
            OperationKind.MOVE_REPLICA if is_resize else operation.kind.stored_kind
        )  # older clients know no more kinds
        is_move = kind is OperationKind.MOVE_REPLICA
        topic, partition = image.groups.get(operation.group, ("", 0)) if is_move else ("", 0)
        described = cluster_pb2.Operation(
            operation_id=operation.id,
            kind=cluster_pb2.OperationKind.ValueType(kind),
            state=cluster_pb2.OperationState.ValueType(operation.state),
            node_id=operation.node,
            topic=topic,
            partition=partition,
            to_node_id=operation.to_node,
            moves=operation.moves,
            moves_left=self._operations.moves_left(operation),
            reason=self._operations.waiting_reason_of(operation),
            replication_factor=operation.replication_factor if is_resize else 0,
        )
        described.started.FromMilliseconds(operation.wall_ms)
        if operation.is_over:
            described.ended.FromMilliseconds(operation.ended_ms)
        if isinstance(operation, DryRunOperation) and operation.outlook is not None:
            described.plan.CopyFrom(_operation_plan_to_proto(operation.outlook, image))
        return described

    def _describe_group_recovery(self, lost: LostGroup) -> cluster_pb2.GroupRecovery:
        topic, partition = self._view.image.groups.get(lost.group, ("", 0))
        best = lost.best
        described = cluster_pb2.GroupRecovery(
            topic=topic,
            partition=partition,
            group_id=lost.group,
            leader_node_id=0 if lost.is_recreated else best.replica.node,
            left_node_ids=[replica.node for replica in lost.left if replica != best.replica],
            lost_node_ids=[replica.node for replica in lost.gone],
            high_watermark=best.high_watermark,
            log_end_offset=best.end_offset,
            damaged=[cluster_pb2.DamagedCopy(node_id=node, end_offset=end) for node, end in lost.damaged],
        )
        if best.wall_ms:
            described.newest_entry.FromMilliseconds(best.wall_ms)
        return described


def _operation_plan_to_proto(outlook: MoveEstimate, image: MetadataImage) -> cluster_pb2.OperationPlan:
    plan = cluster_pb2.OperationPlan()
    plan.duration.FromMilliseconds(outlook.duration_ms)
    for move in outlook.moves:
        topic, partition = image.groups.get(move.group, ("", 0))
        plan.moves.add(
            topic=topic,
            partition=partition,
            from_node_id=move.source.node if move.source else 0,
            to_node_id=move.target.node if move.target else 0,
            bytes=outlook.size[move.group],
        )
    for node, before in outlook.before.items():
        after = outlook.after[node]
        plan.shares.add(
            node_id=node,
            replicas=before.replicas,
            replicas_after=after.replicas,
            leaders=before.leaders,
            leaders_after=after.leaders,
            bytes=before.size,
            bytes_after=after.size,
        )
    return plan


def _route_replica_move(request: cluster_pb2.MoveReplicaRequest) -> LeaderTarget:
    if request.node_ids and (request.from_node_id or request.to_node_id):
        raise InvalidArgument("cannot be combined with from_node_id or to_node_id", field="node_ids")
    for field in ("topic",) if request.node_ids else ("topic", "from_node_id", "to_node_id"):
        if not getattr(request, field):
            raise InvalidArgument("is required", field=field)
    return LeaderTarget(CONTROLLER_GROUP, DECISION_LIMIT_MS)


LIMIT_MS = 30_000
LOG_ENDS_MAX = 1_000
LOG_ENDS_LIMIT_MS, QUORUM_LIMIT_MS = 3_000, 2_000
"""How long ListLogEnds waits for a leader's answer, and how long that leader waits for its followers."""
PART_BYTES = 1024 * 1024
PART_BYTES_MAX = 8 * 1024 * 1024


class BackupService:
    def __init__(self, view: MetadataView, copies: BackupReader) -> None:
        self._view = view
        self._backup_reader = copies

    def entries(self) -> list[MethodHandler | StreamHandler]:
        return [
            unary(rpc_methods.GET_LOG_END, self.get_log_end, target=self._route_get_log_end),
            unary(rpc_methods.LIST_LOG_ENDS, self.list_log_ends, target=self._route_list_log_ends),
            unary(rpc_methods.READ_LOG, self.read_log, target=self._route_read_log),
            StreamHandler(rpc_methods.READ_STATE, self.read_state),
        ]

    def _route_get_log_end(self, request: backup_pb2.GetLogEndRequest) -> LeaderTarget:
        return LeaderTarget(self._validate_group_id(request.group_id), LIMIT_MS)

    async def get_log_end(
        self, request: backup_pb2.GetLogEndRequest, context: CallContext
    ) -> backup_pb2.GetLogEndResponse:
        """Return the last applied index of a Raft group. The read is linearizable."""
        group_id = GroupId(request.group_id)
        bounds = await self._view.local_partitions.bounds(group_id, context.cap_to_remaining(LIMIT_MS))
        replica = self._hold_log_after_end(group_id)
        header = self._view.header(group_id, bounds.term)
        return backup_pb2.GetLogEndResponse(header=header, last_index=replica.machine.applied_index)

    def _hold_log_after_end(self, group_id: GroupId) -> Replica:
        """Return the local replica, and keep its next entries for the backup that is about to learn of its end."""
        replica = self._view.replicas.group(group_id)
        if replica is None:
            raise NotReady("the replica has just been removed from this node")
        self._view.local_partitions.hold_for_backup(replica)
        return replica

    def _route_list_log_ends(self, request: backup_pb2.ListLogEndsRequest) -> FanOut:
        if len(request.group_ids) > LOG_ENDS_MAX:
            raise InvalidArgument(f"group_ids must have at most {LOG_ENDS_MAX} elements", field="group_ids")
        led: dict[NodeId, list[GroupId]] = {}
        for group_id in map(GroupId, sorted(set(request.group_ids))):
            if group_id in self._view.image.groups and (leader := self._view.replicas.leader_of(group_id)):
                led.setdefault(leader[0], []).append(group_id)
        parts = [
            SubRequest(
                backup_pb2.ListLogEndsRequest(group_ids=groups), target=LeaderTarget(groups[0], LOG_ENDS_LIMIT_MS)
            )
            for groups in led.values()
        ]

        def merge(answers: Answers[Any, backup_pb2.ListLogEndsResponse]) -> backup_pb2.ListLogEndsResponse:
            ends = [end for response in successful_responses(answers) for end in response.ends]
            return backup_pb2.ListLogEndsResponse(header=self._view.header(), ends=ends)

        return FanOut(parts, merge, LOG_ENDS_LIMIT_MS)

    async def list_log_ends(
        self, request: backup_pb2.ListLogEndsRequest, context: CallContext
    ) -> backup_pb2.ListLogEndsResponse:
        """Return the ends of those requested logs that this node leads. Each read is linearizable."""

        async def end_of(group_id: GroupId) -> backup_pb2.LogEnd:
            await self._view.local_partitions.bounds(group_id, context.cap_to_remaining(QUORUM_LIMIT_MS))
            replica = self._hold_log_after_end(group_id)
            try:
                last = replica.header(replica.machine.applied_index)
            except StorageError as error:
                raise NotReady("the end of the log cannot be read") from error
            return backup_pb2.LogEnd(group_id=group_id, last_index=last.index, checksum=last.chain)

        ends = await fan_out([GroupId(number) for number in request.group_ids], end_of, successful_responses)
        return backup_pb2.ListLogEndsResponse(header=self._view.header(), ends=ends)

    def _route_read_log(self, request: backup_pb2.ReadLogRequest) -> LeaderTarget:
        group_id = self._validate_group_id(request.group_id)
        if not 1 <= request.first_index <= NUMBER_MAX:
            raise InvalidArgument(
                f"{request.first_index} is not a valid log index: a log begins at index 1", field="first_index"
            )
        if not request.first_index <= request.last_index <= NUMBER_MAX:
            raise InvalidArgument(
                f"must be a log index of at least {request.first_index}, but is {request.last_index}",
                field="last_index",
            )
        if request.max_bytes > PART_BYTES_MAX:
            raise InvalidArgument(
                f"max_bytes must be at most {PART_BYTES_MAX}, but is {request.max_bytes}", field="max_bytes"
            )
        return LeaderTarget(group_id, LIMIT_MS, any_replica=True)

    async def read_log(self, request: backup_pb2.ReadLogRequest, _context: CallContext) -> backup_pb2.ReadLogResponse:
        group_id = GroupId(request.group_id)
        first = LogIndex(request.first_index)
        last = LogIndex(request.last_index)
        log_range = await self._backup_reader.entries(group_id, first, last, request.max_bytes or PART_BYTES)
        part = encode_part(log_range.entries).SerializeToString() if log_range.entries.entries else b""
        return backup_pb2.ReadLogResponse(header=self._view.header(group_id), part=part, start_index=log_range.start)

    async def read_state(self, _calls: CallDispatcher, stream: Stream) -> None:
        """Serve a ReadState stream, which takes one request and sends a replica's state back in chunks."""
        request = await stream.await_unless_ended(anext(stream.requests(), None))
        if request is None:
            return
        group_id = self._validate_group_id(request.group_id)
        if request.min_index > NUMBER_MAX:
            raise InvalidArgument(
                f"min_index must be at most {NUMBER_MAX}, but is {request.min_index}", field="min_index"
            )
        async with aclosing(self._backup_reader.state(group_id, LogIndex(request.min_index))) as parts:
            async for part in parts:
                answer = backup_pb2.ReadStateResponse(part=encode_part(part).SerializeToString())
                await stream.await_unless_ended(stream.send(answer))
                await stream.await_unless_ended(stream.allowance.wait_to_read())

    def _validate_group_id(self, number: int) -> GroupId:
        """Validate a Raft group id. Raises UnknownPartition, or NotReady if this node's metadata is not current."""
        group_id = GroupId(number)
        if group_id != CONTROLLER_GROUP and self._view.image.partition(group_id) is None:
            if not self._view.controller.is_current():
                raise NotReady("this node has not yet received the current topics from the controller")
            raise UnknownPartition(f"no partition has the Raft group id {number}", field="group_id")
        return group_id


def _replica_nodes(partition: PartitionRecord) -> set[NodeId]:
    """Return the nodes that may have a replica, except those whose disks were declared lost."""
    return {replica.node for replica in existing_replicas((*partition.replicas, *partition.replicas_after))}
