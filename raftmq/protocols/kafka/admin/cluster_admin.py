"""Kafka admin requests for records, offsets, log directories and the cluster."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.ids import NodeId
from raftmq.config import NodeConfig
from raftmq.errors import GroupNotEmpty, RaftmqError, UnknownPartition, UnknownTopic
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.admin.topics import advertised_controller_id, brokers_of, fetch_metadata, topic_error_code
from raftmq.protocols.kafka.authorized_operations import authorized_operations
from raftmq.protocols.kafka.each_partition import map_partitions
from raftmq.protocols.kafka.session import Address, KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, code_of, coordinator_error_code
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2, groups_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


BROKER_ENDPOINTS = 1
"""The endpoint type that DescribeCluster supports. The other type is for Kafka's controllers."""
END = -1
"""The offset in DeleteRecords that means all records."""
DELETE_WAIT_MAX_MS = 60_000


class AdminHandlers:
    """Handles the admin requests. `address_of` returns a node's Kafka address, if it has one."""

    def __init__(self, config: NodeConfig, address_of: Callable[[NodeId], Address | None]) -> None:
        self._address_of = address_of
        self._data_directory = config.data_directory

    # -- records and logs --------------------------------------------------------------------------------------------

    async def delete_records(
        self, request: request_types.DeleteRecords, _version: int, session: KafkaSession
    ) -> Response:
        within_ms = min(max(request.timeout_ms, 1_000), DELETE_WAIT_MAX_MS)

        async def delete(topic: str, partition: request_types.DeleteRecordsTopicPartition) -> Response:
            index = partition.partition_index
            before = partition.offset
            response: dict[str, Any] = {"partition_index": index, "low_watermark": -1}
            if before < END:
                return response | {"error_code": ErrorCode.OFFSET_OUT_OF_RANGE}
            try:
                if before == END:
                    bounds = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                    before = (await session.call(rpc_methods.LIST_OFFSETS, bounds)).partitions[0].high_watermark
                deletion = admin_pb2.DeleteRecordsRequest(topic=topic, partition=index, before_offset=before)
                deletion.timeout.FromMilliseconds(within_ms)
                done = await session.call(rpc_methods.DELETE_RECORDS, deletion, within_ms + 1_000)
            except RaftmqError as error:
                return response | {"error_code": topic_error_code(error)}
            return response | {"low_watermark": done.log_start_offset}

        return {"topics": await map_partitions(request.topics, "partitions", delete)}

    async def describe_log_dirs(
        self, request: request_types.DescribeLogDirs, _version: int, session: KafkaSession
    ) -> Response:
        """Describe this node's data directory. Tools query each node separately."""
        wanted = None
        if request.topics is not None:
            wanted = {(topic.topic, partition) for topic in request.topics for partition in topic.partitions or ()}
        names = [] if request.topics is None else sorted({topic.topic for topic in request.topics})
        try:
            listed = await session.call(rpc_methods.LIST_REPLICAS, cluster_pb2.ListReplicasRequest(topics=names))
        except RaftmqError as error:
            return {"error_code": code_of(error)}
        topics: dict[str, list[Response]] = {}
        for replica in listed.replicas:
            if replica.topic and (wanted is None or (replica.topic, replica.partition) in wanted):
                size = {
                    "partition_index": replica.partition,
                    "partition_size": replica.log_bytes,
                    "offset_lag": max(0, replica.high_watermark - replica.log_end_offset),
                }
                topics.setdefault(replica.topic, []).append(size)
        disk = await asyncio.to_thread(shutil.disk_usage, self._data_directory)
        directory = {
            "log_dir": str(self._data_directory),
            "topics": [{"name": name, "partitions": partitions} for name, partitions in sorted(topics.items())],
            "total_bytes": disk.total,
            "usable_bytes": disk.free,
        }
        return {"results": [directory]}

    async def offset_delete(
        self, request: request_types.OffsetDelete, _version: int, session: KafkaSession
    ) -> Response:
        topics = []
        async for topic in iterate_with_pauses(request.topics):
            numbers = [partition.partition_index for partition in topic.partitions or ()]
            code = ErrorCode.NONE
            if numbers:
                of_topic = groups_pb2.TopicPartitions(topic=topic.name, partitions=numbers)
                delete = groups_pb2.DeleteOffsetsRequest(group=request.group_id, topic=of_topic)
                try:
                    await session.call(rpc_methods.DELETE_OFFSETS, delete)
                except GroupNotEmpty:
                    code = ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
                except UnknownTopic, UnknownPartition:
                    code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
                except RaftmqError as error:
                    return {"error_code": coordinator_error_code(error)}
            responses = [{"partition_index": number, "error_code": code} for number in numbers]
            topics.append({"name": topic.name, "partitions": responses})
        return {"topics": topics}

    # -- nodes -------------------------------------------------------------------------------------------------------

    async def describe_cluster(
        self, request: request_types.DescribeCluster, _version: int, session: KafkaSession
    ) -> Response:
        if request.endpoint_type != BROKER_ENDPOINTS:
            return {
                "error_code": ErrorCode.UNSUPPORTED_ENDPOINT_TYPE,
                "error_message": "raftmq has no separate controller endpoints: request the broker endpoints",
                "endpoint_type": request.endpoint_type,
            }
        metadata = await fetch_metadata(session)
        brokers = brokers_of(metadata, self._address_of, fenced=request.include_fenced_brokers)
        reached = {broker["node_id"] for broker in brokers if not broker["is_fenced"]}
        return {
            "cluster_id": metadata.header.cluster_id,
            "controller_id": advertised_controller_id(metadata, reached),
            "brokers": [{"broker_id": broker["node_id"], **broker} for broker in brokers],
            "cluster_authorized_operations": authorized_operations(
                session, Resource.CLUSTER, requested=request.include_cluster_authorized_operations
            ),
        }
