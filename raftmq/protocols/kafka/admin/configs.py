"""DescribeConfigs, AlterConfigs and IncrementalAlterConfigs, for topics, brokers and share groups."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.config import NodeConfig
from raftmq.errors import InvalidArgument, PermissionDenied, UnexpectedVersion, UnknownTopic
from raftmq.protocols.kafka.admin import topic_configs
from raftmq.protocols.kafka.admin.config_catalog import STORED
from raftmq.protocols.kafka.admin.topics import default_policy, respond_per_item, warn_of_two_replicas
from raftmq.protocols.kafka.session import Address, KafkaSession, Response
from raftmq.protocols.kafka.share import share_configs
from raftmq.protocols.kafka.share.share_store import ShareGroupStore
from raftmq.protocols.kafka.wire.errors import ErrorCode, share_group_error_fields
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


TOPIC, BROKER, GROUP = 2, 4, 32
"""The resource types that have configs."""
ALTER_ATTEMPTS, ALTER_PAUSE_S = 20, 0.05
"""How often a change is tried while others change the same topic, and the pause between the attempts."""
_RESOURCE = ("resource_type", "resource_name")

Changes = dict[str, str | None]
"""The new values of configs by name. None selects the default."""


class ConfigOperation(IntEnum):
    """The operations of IncrementalAlterConfigs. The last two add items to a list and remove them."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class ConfigHandlers:
    """Handles the requests for configs. `address_of` returns a node's Kafka address, if it has one."""

    def __init__(
        self, config: NodeConfig, address_of: Callable[[NodeId], Address | None], share_groups: ShareGroupStore
    ) -> None:
        self._share_groups = share_groups
        self._address_of = address_of
        self._broker_configs = _node_configs(config)
        self._default_topic_policy = default_policy(config.cluster)
        self._node_id = config.node_id
        self._security_protocol = "PLAINTEXT" if config.cluster.tls is None else "SSL"

    async def describe_configs(
        self, request: request_types.DescribeConfigs, _version: int, session: KafkaSession
    ) -> Response:
        def format_config(config: dict[str, Any]) -> Response:
            if request.include_synonyms:
                config["synonyms"] = [config | {"source": config["config_source"]}]
            return config if request.include_documentation else config | {"documentation": None}

        async def describe(resource: request_types.DescribeConfigsResource) -> Response:
            wanted = resource.configuration_keys
            configs = await self._configs_of(resource, session)
            return {"configs": [format_config(config) for config in configs if not wanted or config["name"] in wanted]}

        return {"results": await _respond_per_resource(request.resources, describe)}

    async def _configs_of(
        self, resource: request_types.DescribeConfigsResource, session: KafkaSession
    ) -> list[dict[str, Any]]:
        """Return the configs of a resource. Raise InvalidArgument if its type has none."""
        if resource.resource_type == TOPIC:
            return topic_configs.describe(await _topic(resource.resource_name, session), self._default_topic_policy)
        if resource.resource_type == GROUP:
            return await self._share_groups.describe_configs(resource.resource_name, session)
        if resource.resource_type != BROKER:
            raise InvalidArgument("only topics, brokers and groups have configs")
        session.authorize(rpc_methods.DESCRIBE_CLUSTER, cluster_pb2.DescribeClusterRequest())
        if resource.resource_name not in ("", self._broker_configs["node.id"]):
            raise InvalidArgument(
                f"the request is for node {resource.resource_name}, but it reached node "
                f"{self._broker_configs['node.id']}: send it to the broker whose configs it asks for"
            )
        host, port = self._address_of(self._node_id) or ("", 0)
        listener = {"advertised.listeners": f"{self._security_protocol}://{host}:{port}"}
        return [
            topic_configs.read_only_config(name, value) for name, value in {**self._broker_configs, **listener}.items()
        ]

    async def alter_configs(
        self, request: request_types.AlterConfigs, _version: int, session: KafkaSession
    ) -> Response:
        """Handle AlterConfigs. As in Kafka, the Kafka configs that the request omits return to their defaults.

        Settings that only raftmq has stay, because the client does not know them. So do the retention and size limits
        of an AMQP or SQS queue, which belong to its declaration.
        """

        def changes_of(resource: request_types.AlterConfigsResource, topic: broker_pb2.TopicInfo) -> Changes:
            is_queue = topic.amqp_settings or topic.sqs_settings
            changes: Changes = dict.fromkeys(STORED if is_queue else [*STORED, *topic_configs.NAMES])
            return changes | {config.name: config.value for config in resource.configs or ()}

        def group_changes_of(resource: request_types.AlterConfigsResource) -> Changes:
            return dict.fromkeys(share_configs.DEFAULTS) | {
                config.name: config.value for config in resource.configs or ()
            }

        return await _alter_each_resource(request, session, changes_of, group_changes_of, self._share_groups)

    async def incremental_alter_configs(
        self, request: request_types.IncrementalAlterConfigs, _version: int, session: KafkaSession
    ) -> Response:
        def changes_of(resource: request_types.IncrementalAlterConfigsResource, topic: broker_pb2.TopicInfo) -> Changes:
            present = {config["name"]: config["value"] for config in topic_configs.describe(topic)}
            return {
                config.name: _value_after_change(config, present.get(config.name, ""))
                for config in resource.configs or ()
            }

        def group_changes_of(resource: request_types.IncrementalAlterConfigsResource) -> Changes:
            return {config.name: _value_after_change(config, "") for config in resource.configs or ()}

        return await _alter_each_resource(request, session, changes_of, group_changes_of, self._share_groups)


def _value_after_change(config: request_types.IncrementalAlterConfigsResourceConfig, present: str) -> str | None:
    """Return the value of a config after an incremental change, or None for its default."""
    operation = config.config_operation
    if operation in (ConfigOperation.SET, ConfigOperation.DELETE):
        return config.value if operation == ConfigOperation.SET else None
    if operation not in (ConfigOperation.APPEND, ConfigOperation.SUBTRACT) or not topic_configs.is_list_config(
        config.name
    ):
        raise InvalidArgument(f"unsupported operation on {config.name}: use SET, or DELETE to restore the default")
    items = topic_configs.split_list_value(present)
    named = topic_configs.split_list_value(config.value or "")
    if operation == ConfigOperation.APPEND:
        return ",".join(dict.fromkeys([*items, *named]))
    return ",".join(item for item in items if item not in named)


async def _alter_each_resource(
    request: request_types.AlterConfigs | request_types.IncrementalAlterConfigs,
    session: KafkaSession,
    changes_of: Callable[[Any, broker_pb2.TopicInfo], Changes],
    group_changes_of: Callable[[Any], Changes],
    share_groups: ShareGroupStore,
) -> Response:
    """Apply an AlterConfigs or IncrementalAlterConfigs request to each topic and group in it. `changes_of` computes a
    topic's new config values from the request's entry and the current topic, and `group_changes_of` those of a group.

    A change is computed from this node's metadata, so it names the topic's version, and is repeated if that is stale.
    """

    async def attempt(
        resource: request_types.AlterConfigsResource | request_types.IncrementalAlterConfigsResource,
    ) -> Response:
        topic = await _topic(resource.resource_name, session)
        changes = changes_of(resource, topic)
        alteration = admin_pb2.AlterTopicRequest(
            name=topic.name, validate_only=request.validate_only, expected_version=topic.version
        )
        settings = topic_configs.read(changes.items(), topic.replication_factor, topic.kafka_settings)
        TOPIC_SETTINGS.write(settings, alteration)
        await session.call(rpc_methods.ALTER_TOPIC, alteration)
        if not request.validate_only:
            warn_of_two_replicas(topic.name, topic.replication_factor, changes)
        return {}

    async def alter(
        resource: request_types.AlterConfigsResource | request_types.IncrementalAlterConfigsResource,
    ) -> Response:
        if resource.resource_type == GROUP:
            changes = group_changes_of(resource)
            await share_groups.alter_configs(
                resource.resource_name, changes, session, validate_only=request.validate_only
            )
            return {}
        if resource.resource_type != TOPIC:
            raise InvalidArgument(
                "only the configs of topics and groups can be altered; configure nodes in cluster.yml"
            )
        for _ in range(ALTER_ATTEMPTS - 1):
            try:
                return await attempt(resource)
            except UnexpectedVersion:
                await asyncio.sleep(ALTER_PAUSE_S)
        return await attempt(resource)

    resources: Sequence[request_types.AlterConfigsResource | request_types.IncrementalAlterConfigsResource] = (
        request.resources
    )
    return {"responses": await _respond_per_resource(resources, alter)}


async def _respond_per_resource(resources: Sequence[Any], work: Callable[[Any], Awaitable[Response]]) -> list[Response]:
    """Like ``respond_per_item``, with the error codes that clients expect for groups."""

    async def respond(resource: Any) -> Response:
        try:
            return await work(resource)
        except (PermissionDenied, UnknownTopic) as error:
            if resource.resource_type != GROUP:
                raise
            code = (
                ErrorCode.INVALID_CONFIG
                if isinstance(error, UnknownTopic)
                else share_group_error_fields(error)["error_code"]
            )
            return {"error_code": code, "error_message": error.message}

    return await respond_per_item(resources, _RESOURCE, respond)


async def _topic(name: str, session: KafkaSession) -> broker_pb2.TopicInfo:
    return (await session.call(rpc_methods.DESCRIBE_TOPIC, admin_pb2.DescribeTopicRequest(name=name))).topic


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
        "socket.request.max.bytes": str(cluster.limits.kafka_request_bytes),
        "transaction.max.timeout.ms": str(cluster.timeouts.transaction_timeout_max_ms),
        "log.retention.ms": str(cluster.defaults.retention_ms or -1),
        "log.retention.bytes": "-1",
    }
