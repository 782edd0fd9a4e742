"""Kafka admin requests that start, cancel and list partition reassignments.

A reassignment is raftmq's replica move, which is stored in the cluster metadata and survives any restart. A
reassignment that only changes the order of the replicas is ignored, because raftmq balances leaders automatically.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.core.metadata.events import OperationKind
from raftmq.core.metadata.image import PartitionRecord
from raftmq.errors import PreconditionFailed, RaftmqError, UnknownNode
from raftmq.node.client_context import CATCH_UP_MS, NodeAccess
from raftmq.protocols.kafka.each_partition import map_partitions
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, admin_error_fields
from raftmq.v1 import cluster_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


class ReassignmentHandlers:
    """Handles AlterPartitionReassignments and ListPartitionReassignments."""

    def __init__(self, node: NodeAccess) -> None:
        self._cluster = node.cluster

    async def alter_partition_reassignments(
        self, request: request_types.AlterPartitionReassignments, _version: int, session: KafkaSession
    ) -> Response:
        try:
            session.authorize(rpc_methods.MOVE_REPLICA, cluster_pb2.MoveReplicaRequest())
        except RaftmqError as error:
            return admin_error_fields(error)
        await self._cluster.catch_up(CATCH_UP_MS)

        async def alter(topic: str, wanted: request_types.AlterPartitionReassignmentsTopicPartition) -> Response:
            result = await self._start_or_cancel_move(
                topic, wanted, session, may_resize=request.allow_replication_factor_change
            )
            return {"partition_index": wanted.partition_index, **result}

        return {
            "allow_replication_factor_change": request.allow_replication_factor_change,
            "responses": await map_partitions(request.topics, "partitions", alter),
        }

    async def _start_or_cancel_move(
        self,
        name: str,
        wanted: request_types.AlterPartitionReassignmentsTopicPartition,
        session: KafkaSession,
        *,
        may_resize: bool,
    ) -> Response:
        topic = self._cluster.image.topics.get(name) if name and session.may_see(Resource.TOPIC, name) else None
        if topic is None or not 0 <= wanted.partition_index < len(topic.partitions):
            return _error_response(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "there is no such topic or partition")
        partition = topic.partitions[wanted.partition_index]
        try:
            if wanted.replicas is None:
                return await self._cancel_move(partition, session)
            return await _start_replica_move(name, partition, wanted.replicas, session, may_resize=may_resize)
        except (PreconditionFailed, UnknownNode) as error:
            return _error_response(ErrorCode.INVALID_REPLICA_ASSIGNMENT, error.message)
        except RaftmqError as error:
            return admin_error_fields(error)

    async def _cancel_move(self, partition: PartitionRecord, session: KafkaSession) -> Response:
        if partition.move is None:
            return _error_response(ErrorCode.NO_REASSIGNMENT_IN_PROGRESS, "no replica of this partition is being moved")
        number = partition.move.operation
        operation = self._cluster.image.operations.get(number)
        if operation is not None and operation.kind is not OperationKind.MOVE_REPLICA:
            return _error_response(
                ErrorCode.INVALID_REQUEST,
                f"this move is part of operation {number}, which also moves other partitions: "
                f"'raftmq cluster operations cancel {number}' cancels all of it",
            )
        await session.call(rpc_methods.CANCEL_OPERATION, cluster_pb2.CancelOperationRequest(operation_id=number))
        return {}

    async def list_partition_reassignments(
        self, request: request_types.ListPartitionReassignments, _version: int, session: KafkaSession
    ) -> Response:
        """List the replica moves in progress, including those of drains and balancing."""
        try:
            session.authorize(rpc_methods.GET_OPERATION, cluster_pb2.GetOperationRequest())
        except RaftmqError as error:
            return admin_error_fields(error)
        await self._cluster.catch_up(CATCH_UP_MS)
        wanted = {(topic.name, index) for topic in request.topics or () for index in topic.partition_indexes or ()}
        moving: dict[str, list[Response]] = {}
        for topic, partition in self._cluster.image.partitions():
            is_wanted = request.topics is None or (topic.name, partition.partition) in wanted
            if partition.move is not None and is_wanted and session.may_see(Resource.TOPIC, topic.name):
                moving.setdefault(topic.name, []).append(_describe_reassignment(partition))
        return {"topics": [{"name": name, "partitions": partitions} for name, partitions in sorted(moving.items())]}


async def _start_replica_move(
    topic: str, partition: PartitionRecord, nodes: Sequence[int], session: KafkaSession, *, may_resize: bool
) -> Response:
    """Start reassigning a partition's replicas to `nodes`, unless they are already there or are being moved there."""
    wanted = set(nodes)
    present = {int(replica.node) for replica in partition.replicas}
    if len(wanted) < len(nodes) or min(wanted, default=0) < 1:
        return _error_response(ErrorCode.INVALID_REPLICA_ASSIGNMENT, "the replicas must be distinct node ids")
    if wanted == {replica.node for replica in partition.replicas_after}:
        return {}
    if partition.move is not None:
        return _error_response(ErrorCode.REASSIGNMENT_IN_PROGRESS, "a replica of this partition is already being moved")
    if len(wanted) != len(present) and not may_resize:
        return _error_response(
            ErrorCode.INVALID_REPLICATION_FACTOR, f"the partition must keep its {len(present)} replicas"
        )
    move = cluster_pb2.MoveReplicaRequest(topic=topic, partition=partition.partition)
    if len(wanted - present) == len(present - wanted) == 1:  # this works in every cluster version
        (move.from_node_id,), (move.to_node_id,) = present - wanted, wanted - present
    else:
        move.node_ids.extend(nodes)
    await session.call(rpc_methods.MOVE_REPLICA, move)
    return {}


def _describe_reassignment(partition: PartitionRecord) -> Response:
    before, after = ({replica.node for replica in side} for side in (partition.replicas, partition.replicas_after))
    return {
        "partition_index": partition.partition,
        "replicas": sorted(before | after),
        "adding_replicas": sorted(after - before),
        "removing_replicas": sorted(before - after),
    }


def _error_response(code: ErrorCode, message: str) -> Response:
    return {"error_code": code, "error_message": message}
