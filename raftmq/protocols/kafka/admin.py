"""Kafka admin requests for records, offsets, log directories, configs and the cluster."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftmq.common.ids import NodeId
from raftmq.common.schema import Value
from raftmq.config import NodeConfig
from raftmq.errors import GroupNotEmpty, InvalidArgument, RaftmqError, UnknownPartition, UnknownTopic
from raftmq.node.broker import rpc
from raftmq.node.net.fairness import in_turn
from raftmq.protocols.kafka import topic_configs
from raftmq.protocols.kafka.errors import ErrorCode, code_of, coordinator_code
from raftmq.protocols.kafka.records import each_partition
from raftmq.protocols.kafka.session import Address, Response, Session
from raftmq.protocols.kafka.topics import brokers_of, controller_of, metadata_of, respond_each, topic_code
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2, groups_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka import requests


TOPIC, BROKER = 2, 4
"""The resource types that have configs."""
SET, DELETE = 0, 1
"""The supported operations of IncrementalAlterConfigs. The others modify parts of lists."""
BROKER_ENDPOINTS = 1
"""The endpoint type that DescribeCluster supports. The other type is for Kafka's controllers."""
END = -1
"""The offset in DeleteRecords that means all records."""
DELETE_WAIT_MAX_MS = 60_000
_RESOURCE = ("resource_type", "resource_name")


class AdminHandlers:
    """Handles the admin requests. `address_of` returns a node's Kafka address, if it has one."""

    def __init__(self, config: NodeConfig, address_of: Callable[[NodeId], Address | None]) -> None:
        self._address_of = address_of
        self._data = config.data_directory
        self._configs = _node_configs(config)
        self._node = config.node_id
        self._protocol = "PLAINTEXT" if config.cluster.tls is None else "SSL"

    # -- records and logs --------------------------------------------------------------------------------------------

    async def delete_records(self, request: requests.DeleteRecords, _version: int, session: Session) -> Response:
        within_ms = min(max(request.timeout_ms, 1_000), DELETE_WAIT_MAX_MS)

        async def delete(topic: str, partition: requests.DeleteRecordsTopicPartition) -> Response:
            index, before = partition.partition_index, partition.offset
            response: dict[str, Any] = {"partition_index": index, "low_watermark": -1}
            if before < END:
                return response | {"error_code": ErrorCode.OFFSET_OUT_OF_RANGE}
            try:
                if before == END:
                    bounds = broker_pb2.ListOffsetsRequest(topic=topic, partitions=[index])
                    before = (await session.call(rpc.LIST_OFFSETS, bounds)).partitions[0].high_watermark
                deletion = admin_pb2.DeleteRecordsRequest(topic=topic, partition=index, before_offset=before)
                deletion.timeout.FromMilliseconds(within_ms)
                done = await session.call(rpc.DELETE_RECORDS, deletion, within_ms + 1_000)
            except RaftmqError as error:
                return response | {"error_code": topic_code(error)}
            return response | {"low_watermark": done.log_start_offset}

        return {"topics": await each_partition(request.topics, "partitions", delete)}

    async def describe_log_dirs(self, request: requests.DescribeLogDirs, _version: int, session: Session) -> Response:
        """Describe this node's data directory. Tools query each node separately."""
        wanted = None
        if request.topics is not None:
            wanted = {(topic.topic, partition) for topic in request.topics for partition in topic.partitions or ()}
        names = [] if request.topics is None else sorted({topic.topic for topic in request.topics})
        try:
            listed = await session.call(rpc.LIST_REPLICAS, cluster_pb2.ListReplicasRequest(topics=names))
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
        disk = await asyncio.to_thread(shutil.disk_usage, self._data)
        directory = {
            "log_dir": str(self._data),
            "topics": [{"name": name, "partitions": partitions} for name, partitions in sorted(topics.items())],
            "total_bytes": disk.total,
            "usable_bytes": disk.free,
        }
        return {"results": [directory]}

    async def offset_delete(self, request: requests.OffsetDelete, _version: int, session: Session) -> Response:
        topics = []
        async for topic in in_turn(request.topics):
            numbers = [partition.partition_index for partition in topic.partitions or ()]
            code = ErrorCode.NONE
            if numbers:
                of_topic = groups_pb2.TopicPartitions(topic=topic.name, partitions=numbers)
                delete = groups_pb2.DeleteOffsetsRequest(group=request.group_id, topic=of_topic)
                try:
                    await session.call(rpc.DELETE_OFFSETS, delete)
                except GroupNotEmpty:
                    code = ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
                except (UnknownTopic, UnknownPartition):
                    code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
                except RaftmqError as error:
                    return {"error_code": coordinator_code(error)}
            responses = [{"partition_index": number, "error_code": code} for number in numbers]
            topics.append({"name": topic.name, "partitions": responses})
        return {"topics": topics}

    # -- nodes -------------------------------------------------------------------------------------------------------

    async def describe_cluster(self, request: requests.DescribeCluster, _version: int, session: Session) -> Response:
        if request.endpoint_type != BROKER_ENDPOINTS:
            return {
                "error_code": ErrorCode.UNSUPPORTED_ENDPOINT_TYPE,
                "error_message": "every node takes requests of all kinds: ask for brokers",
                "endpoint_type": request.endpoint_type,
            }
        known = await metadata_of(session)
        brokers = brokers_of(known, self._address_of, fenced=request.include_fenced_brokers)
        reached = {broker["node_id"] for broker in brokers if not broker["is_fenced"]}
        return {
            "cluster_id": known.header.cluster_id,
            "controller_id": controller_of(known, reached),
            "brokers": [{"broker_id": broker["node_id"], **broker} for broker in brokers],
        }

    # -- settings ----------------------------------------------------------------------------------------------------

    async def describe_configs(self, request: requests.DescribeConfigs, _version: int, session: Session) -> Response:
        async def describe(resource: requests.DescribeConfigsResource) -> Response:
            wanted = resource.configuration_keys
            found = [
                config if request.include_documentation else config | {"documentation": None}
                for config in await self._configs_of(resource, session)
                if wanted is None or config["name"] in wanted
            ]
            return {"configs": found}

        return {"results": await respond_each(request.resources, _RESOURCE, describe)}

    async def _configs_of(self, resource: requests.DescribeConfigsResource, session: Session) -> list[dict[str, Any]]:
        """Return the configs of a resource. Raise InvalidArgument if its type has none."""
        if resource.resource_type == TOPIC:
            describe = admin_pb2.DescribeTopicRequest(name=resource.resource_name)
            return topic_configs.describe((await session.call(rpc.DESCRIBE_TOPIC, describe)).topic)
        if resource.resource_type != BROKER:
            raise InvalidArgument("topics and brokers have settings here, and nothing else")
        session.authorize(rpc.DESCRIBE_CLUSTER, cluster_pb2.DescribeClusterRequest())
        if resource.resource_name not in ("", self._configs["node.id"]):
            raise InvalidArgument(f"this is node {self._configs['node.id']}: ask node {resource.resource_name}")
        host, port = self._address_of(self._node) or ("", 0)
        listener = {"advertised.listeners": f"{self._protocol}://{host}:{port}"}
        return [topic_configs.fixed(name, value) for name, value in {**self._configs, **listener}.items()]

    async def alter_configs(self, request: requests.AlterConfigs, _version: int, session: Session) -> Response:
        """Replace all configs. Those that are not named return to their defaults, as in Kafka."""
        defaults = {setting.name: setting.default for setting in TOPIC_SETTINGS if setting.alterable}
        del defaults["amqp_settings"], defaults["sqs_settings"]  # these are hidden from Kafka tools
        return await _alter(request, session, lambda config: config.value, defaults)

    async def incremental_alter_configs(
        self, request: requests.IncrementalAlterConfigs, _version: int, session: Session
    ) -> Response:
        def value_of(config: requests.IncrementalAlterConfigsResourceConfig) -> str | None:
            if config.config_operation not in (SET, DELETE):
                raise InvalidArgument(f"set {config.name} as a whole, or delete it to have the default")
            return config.value if config.config_operation == SET else None

        return await _alter(request, session, value_of, {})


async def _alter(
    request: requests.AlterConfigs | requests.IncrementalAlterConfigs,
    session: Session,
    value_of: Callable[[Any], str | None],
    others: Mapping[str, Value],
) -> Response:
    """Alter topic configs.

    `value_of` returns a config's new value, or None for its default. `others` has the values for the settings that the
    request does not name.
    """

    async def alter(resource: requests.AlterConfigsResource | requests.IncrementalAlterConfigsResource) -> Response:
        if resource.resource_type != TOPIC:
            raise InvalidArgument("only topics have settings that can be altered; nodes have cluster.yml")
        named = [(config.name, value_of(config)) for config in resource.configs or ()]
        describe = admin_pb2.DescribeTopicRequest(name=resource.resource_name)
        topic = (await session.call(rpc.DESCRIBE_TOPIC, describe)).topic
        before = "" if "kafka_settings" in others else topic.kafka_settings
        changes = {**others, **topic_configs.read(named, topic.replication_factor, before)}
        alteration = admin_pb2.AlterTopicRequest(name=topic.name, validate_only=request.validate_only)
        if changes.get("kafka_settings", before) != before:
            alteration.expected_version = topic.version  # they share one field, so prevent a lost update
        TOPIC_SETTINGS.write(changes, alteration)
        await topic_configs.write(session, rpc.ALTER_TOPIC, alteration)
        return {}

    resources: Sequence[requests.AlterConfigsResource | requests.IncrementalAlterConfigsResource] = request.resources
    return {"responses": await respond_each(resources, _RESOURCE, alter)}


def _node_configs(config: NodeConfig) -> dict[str, str]:
    """Return the broker configs that Kafka tools look for, under Kafka's names."""
    cluster = config.cluster
    return {
        "node.id": str(config.node_id),
        "broker.id": str(config.node_id),
        "broker.rack": config.rack,
        "log.dirs": str(config.data_directory),
        "auto.create.topics.enable": str(cluster.kafka_create_topics).lower(),
        "num.partitions": str(cluster.defaults.partitions),
        "default.replication.factor": str(cluster.replication_factor),
        "min.insync.replicas": str(cluster.min_in_sync_replicas),
        "message.max.bytes": str(cluster.limits.max_batch_bytes),
        "log.retention.ms": str(cluster.defaults.retention_ms or -1),
        "log.retention.bytes": "-1",
    }
