"""The Metadata request, and the admin requests that create, grow and delete topics."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from itertools import batched, chain
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from uuid import UUID

import structlog

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.core.metadata.cross_protocol_queues import KAFKA
from raftmq.core.metadata.topics import TopicPolicy
from raftmq.core.records.kafka_batch import EPOCH_MAX
from raftmq.errors import AlreadyExists, InvalidArgument, PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.node.client_context import SIDE_BY_SIDE
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.admin import topic_configs
from raftmq.protocols.kafka.authorized_operations import authorized_operations
from raftmq.protocols.kafka.session import Address, KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, code_of
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, broker_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


_log = structlog.get_logger(__name__)

KAFKA_INTERNAL_TOPICS = ("__consumer_offsets", "__transaction_state", "__share_group_state")
"""The topics in which Kafka keeps its own state. They are never created automatically: a monitor would read an empty
one, and report that all is well."""
CREATE_WAIT_MAX_MS = 60_000
DELETIONS_AT_ONCE = 500
"""Deletions wait for no election, so more of them than of creations can run concurrently."""
POLLS_MAX, POLL_S = 100, 0.1
"""The number of checks for a live broker, and the pause between them."""


class TopicHandlers:
    """Handles Metadata and topic administration.

    `address_of` returns a node's Kafka address, if it has one. `policy` has the defaults for topics. With
    `creates`, Metadata creates missing topics unless the client opts out.
    """

    def __init__(self, address_of: Callable[[NodeId], Address | None], policy: TopicPolicy, *, creates: bool) -> None:
        self._address_of = address_of
        self._policy = policy
        self._auto_creates_topics = creates

    async def metadata(self, request: request_types.Metadata, version: int, session: KafkaSession) -> Response:
        wants_all = request.topics is None or (version == 0 and not request.topics)
        cluster_metadata = await fetch_metadata(
            session, None if wants_all else _requested_topic_names(request.topics or (), session)
        )
        by_name = {topic.name: topic for topic in cluster_metadata.topics if not topic.internal}
        brokers = brokers_of(cluster_metadata, self._address_of)
        if session.node.is_out_of_touch:  # A client keeps asking the same broker for as long as that is listed.
            brokers = [broker for broker in brokers if broker["node_id"] != session.node.cluster.node_id] or brokers
        reached = {broker["node_id"] for broker in brokers}

        def describe_topic(topic: broker_pb2.TopicInfo) -> Response:
            requested = request.include_topic_authorized_operations
            operations = authorized_operations(session, Resource.TOPIC, topic.name, requested=requested)
            return {**_topic(topic, reached), "topic_authorized_operations": operations}

        if wants_all:
            topics = [describe_topic(topic) async for topic in iterate_with_pauses(by_name.values())]
        else:
            by_id = {_uuid(topic): topic for topic in by_name.values()}
            topics = []
            async for wanted in iterate_with_pauses(request.topics):
                existing_topic = by_name.get(wanted.name) if wanted.name is not None else by_id.get(wanted.topic_id)
                if existing_topic is not None:
                    topics.append(describe_topic(existing_topic))
                else:
                    code = await self._create_or_report_missing(wanted.name, request.allow_auto_topic_creation, session)
                    topics.append({"error_code": code, "name": wanted.name or "", "topic_id": wanted.topic_id})
        return {
            "brokers": brokers,
            "cluster_id": cluster_metadata.header.cluster_id,
            "controller_id": advertised_controller_id(cluster_metadata, reached),
            "topics": topics,
            "cluster_authorized_operations": authorized_operations(
                session, Resource.CLUSTER, requested=request.include_cluster_authorized_operations
            ),
        }

    async def _create_or_report_missing(self, name: str | None, may_create: bool, session: KafkaSession) -> ErrorCode:
        """Return the error code for a missing topic, after creating it if that is enabled."""
        if name is None:
            return ErrorCode.UNKNOWN_TOPIC_ID
        if not (name and may_create and self._auto_creates_topics) or name in KAFKA_INTERNAL_TOPICS:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        try:
            await session.call(rpc_methods.CREATE_TOPIC, admin_pb2.CreateTopicRequest(name=name))
        except AlreadyExists:
            pass
        except RaftmqError as error:
            return topic_error_code(error)
        return ErrorCode.LEADER_NOT_AVAILABLE  # the client asks once more, and finds it

    # -- administration ----------------------------------------------------------------------------------------------

    async def create_topics(
        self, request: request_types.CreateTopics, _version: int, session: KafkaSession
    ) -> Response:
        within_ms = min(max(request.timeout_ms, 1_000), CREATE_WAIT_MAX_MS)
        counts = Counter(topic.name for topic in request.topics or ())
        wanted = list({topic.name: topic for topic in request.topics or ()}.values())

        async def create_or_exists(topic: request_types.CreateTopicsTopic) -> Response:
            if counts[topic.name] > 1:
                return {"error_code": ErrorCode.INVALID_REQUEST, "error_message": "the request names this topic twice"}
            try:
                return await create(topic)
            except InvalidArgument:
                # Programs create their topics at every start. If these exist, the rest of the request does not matter.
                bare = admin_pb2.CreateTopicRequest(name=topic.name, validate_only=True)
                try:
                    await session.call(rpc_methods.CREATE_TOPIC, bare)
                except AlreadyExists:
                    raise
                except RaftmqError:
                    pass  # the first error is more useful
                raise

        async def create(topic: request_types.CreateTopicsTopic) -> Response:
            creation = _to_create_request(topic)
            creation.validate_only = request.validate_only
            configs = {config.name: config.value for config in topic.configs or ()}
            replicas = creation.replication_factor or self._policy.replication_factor
            TOPIC_SETTINGS.write(topic_configs.read(configs.items(), replicas), creation)
            creation.timeout.FromMilliseconds(within_ms)
            created = (await session.call(rpc_methods.CREATE_TOPIC, creation, within_ms + 1_000)).topic
            if not request.validate_only:
                warn_of_two_replicas(topic.name, replicas, configs)
            return {
                "topic_id": UUID(int=0) if request.validate_only else _uuid(created),
                "num_partitions": len(created.partitions),
                "replication_factor": created.replication_factor,
                "configs": topic_configs.describe(created, self._policy),
            }

        return {"topics": await _respond_concurrently(wanted, ("name",), create_or_exists, SIDE_BY_SIDE)}

    async def create_partitions(
        self, request: request_types.CreatePartitions, _version: int, session: KafkaSession
    ) -> Response:
        within_ms = min(max(request.timeout_ms, 1_000), CREATE_WAIT_MAX_MS)

        async def create(topic: request_types.CreatePartitionsTopic) -> Response:
            describe = admin_pb2.DescribeTopicRequest(name=topic.name)
            present = len((await session.call(rpc_methods.DESCRIBE_TOPIC, describe)).topic.partitions)
            if topic.count == present:  # the broker would succeed, but Kafka tools expect an error
                raise InvalidArgument(f"topic {topic.name} already has {present} partitions", field="partitions")
            alter = admin_pb2.AlterTopicRequest(
                name=topic.name, partitions=max(topic.count, 0), validate_only=request.validate_only
            )
            alter.assignments.extend(_to_replica_assignments(topic.assignments or ()))
            await session.call(rpc_methods.ALTER_TOPIC, alter, within_ms + 1_000)
            return {}

        return {"results": await _respond_concurrently(request.topics or (), ("name",), create, SIDE_BY_SIDE)}

    async def delete_topics(
        self, request: request_types.DeleteTopics, _version: int, session: KafkaSession
    ) -> Response:
        """Delete topics by name or, from version 6 on, by id."""
        wanted = [SimpleNamespace(name=name, topic_id=UUID(int=0)) for name in request.topic_names or ()]
        wanted += [SimpleNamespace(name=topic.name, topic_id=topic.topic_id) for topic in request.topics or ()]
        names: dict[UUID, str] = {}
        if any(topic.name is None for topic in wanted):
            metadata = await fetch_metadata(session, _requested_topic_names(wanted, session))
            names = {_uuid(topic): topic.name for topic in metadata.topics if not topic.internal}

        async def delete(topic: SimpleNamespace) -> Response:
            deletion = admin_pb2.DeleteTopicRequest(name=topic.name, protocol=KAFKA)
            if topic.name is None:
                if topic.topic_id not in names:
                    raise UnknownTopic("there is no topic with this id", field="topic_id")
                deletion.name, deletion.topic_id = names[topic.topic_id], topic.topic_id.int
            await session.call(rpc_methods.DELETE_TOPIC, deletion)
            return {"name": deletion.name}

        return {"responses": await _respond_concurrently(wanted, ("name", "topic_id"), delete, DELETIONS_AT_ONCE)}


def default_policy(cluster: ClusterConfig) -> TopicPolicy:
    """Return the settings that a topic gets if its creator names none."""
    return TopicPolicy(
        replication_factor=cluster.replication_factor,
        min_in_sync_replicas=cluster.min_in_sync_replicas,
        max_batch_bytes=cluster.limits.max_batch_bytes,
    )


def warn_of_two_replicas(topic: str, replicas: int, configs: Mapping[str, str | None]) -> None:
    """Log a warning if a client asks for a topic with two replicas and ``min.insync.replicas=1``, because Raft needs
    both replicas for a majority.

    A response has no place for a warning, and an error would stop applications that work while all nodes are up.
    """
    if replicas == 2 and configs.get(topic_configs.MIN_IN_SYNC) == "1":
        _log.warning("a topic with two replicas tolerates no node failure", topic=topic)


def _to_create_request(topic: request_types.CreateTopicsTopic) -> admin_pb2.CreateTopicRequest:
    """Translate a topic in Kafka's CreateTopics to raftmq's request, with its name, partition count, replication factor
    and replica assignment. This can raise InvalidArgument.
    """
    if not topic.assignments:
        partitions = max(topic.num_partitions, 0)
        replicas = max(topic.replication_factor, 0)
        return admin_pb2.CreateTopicRequest(name=topic.name, partitions=partitions, replication_factor=replicas)
    ordered = sorted(topic.assignments, key=lambda assignment: assignment.partition_index)
    if [assignment.partition_index for assignment in ordered] != list(range(len(ordered))):
        raise InvalidArgument("the partitions must be numbered from 0, without gaps", field="assignments")
    assignments = _to_replica_assignments(ordered)
    return admin_pb2.CreateTopicRequest(
        name=topic.name,
        partitions=len(assignments),
        replication_factor=len(set(assignments[0].node_ids)),
        assignments=assignments,
    )


def _to_replica_assignments(
    wanted: Iterable[request_types.CreateTopicsTopicAssignment | request_types.CreatePartitionsTopicAssignment],
) -> list[admin_pb2.ReplicaAssignment]:
    """Translate Kafka's replica assignments to raftmq's. A negative broker id becomes 0, which is also invalid but fits
    the unsigned field.
    """
    return [
        admin_pb2.ReplicaAssignment(node_ids=[max(node, 0) for node in assignment.broker_ids or ()])
        for assignment in wanted
    ]


def _requested_topic_names(
    topics: Iterable[request_types.MetadataTopic | SimpleNamespace], session: KafkaSession
) -> list[str]:
    """Return the names of the requested topics. An unknown topic id has the empty name."""
    return [session.node.topic_name(topic.topic_id.int) if topic.name is None else topic.name for topic in topics]


async def fetch_metadata(session: KafkaSession, topics: Sequence[str] | None = ()) -> broker_pb2.GetMetadataResponse:
    """Return the nodes and the named topics as this node knows them, or all topics for None.

    Wait while it knows no live node, as during a cluster start, because a client that gets an empty broker list asks
    again only after minutes.
    """
    request = broker_pb2.GetMetadataRequest()
    if topics is not None:
        request.topics.extend(topics or [""])  # An empty list would ask for all.
    for _ in range(POLLS_MAX):
        metadata = await session.call(rpc_methods.GET_METADATA, request)
        if not all(node.fenced for node in metadata.nodes):
            break
        await asyncio.sleep(POLL_S)
    return metadata


def brokers_of(
    metadata: broker_pb2.GetMetadataResponse, address_of: Callable[[NodeId], Address | None], *, fenced: bool = False
) -> list[dict[str, Any]]:
    """List the nodes that have a Kafka address as Kafka brokers. Fenced nodes are included only if `fenced` is set."""
    brokers: list[dict[str, Any]] = []
    for node in metadata.nodes:
        address = address_of(NodeId(node.node_id)) if fenced or not node.fenced else None
        if address is not None:
            host, port = address
            broker = {"node_id": node.node_id, "host": host, "port": port, "rack": node.rack or None}
            brokers.append(broker | {"is_fenced": node.fenced})
    return brokers


def advertised_controller_id(metadata: broker_pb2.GetMetadataResponse, reached: Collection[int]) -> int:
    """Return the node id to advertise as the Kafka controller. Any node will do, because all forward controller
    requests.

    While nodes start there may be no controller, and some clients would then wait for minutes.
    """
    return metadata.controller_node_id if metadata.controller_node_id in reached else min(reached, default=-1)


async def respond_per_item[ItemT](
    items: Iterable[ItemT] | None,
    names: Sequence[str],
    work: Callable[[ItemT], Awaitable[Response]],
) -> list[Response]:
    """Run `work` for each topic or resource of a request in turn, and return one response for each. A response holds
    the result or the error, plus the fields listed in `names`, which are copied from the request item.

    While there is no controller, the code is NOT_CONTROLLER, which Java clients retry.
    """
    responses: list[Response] = []
    async for item in iterate_with_pauses(items):
        try:
            response = await work(item)
        except RaftmqError as error:
            code = topic_error_code(error)
            if code is ErrorCode.NOT_LEADER_OR_FOLLOWER:
                code = ErrorCode.NOT_CONTROLLER
            response = {"error_code": code, "error_message": error.message}
        responses.append({**{name: getattr(item, name) for name in names}, **response})
    return responses


async def _respond_concurrently[ItemT](
    items: Sequence[ItemT], names: Sequence[str], work: Callable[[ItemT], Awaitable[Response]], at_once: int
) -> list[Response]:
    """Like ``respond_per_item``, but concurrent, so that the changes share the controller's log entries, and new
    partitions elect their leaders together.
    """
    responses: list[Response] = []
    for turn in batched(items, at_once, strict=False):
        responses += chain.from_iterable(
            await asyncio.gather(*(respond_per_item([item], names, work) for item in turn))
        )
    return responses


def topic_error_code(error: RaftmqError) -> ErrorCode:
    """Return the error code that topic admin tools expect."""
    if isinstance(error, UnknownTopic):
        return ErrorCode.UNKNOWN_TOPIC_ID if error.field == "topic_id" else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    code = code_of(error)
    if code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
        return ErrorCode.TOPIC_AUTHORIZATION_FAILED
    if isinstance(error, PreconditionFailed):
        return _BY_FIELD.get(error.field, ErrorCode.POLICY_VIOLATION)
    return _BY_FIELD.get(error.field, ErrorCode.INVALID_CONFIG) if code is ErrorCode.INVALID_REQUEST else code


_BY_FIELD = {
    "name": ErrorCode.INVALID_TOPIC,
    "partitions": ErrorCode.INVALID_PARTITIONS,
    "replication_factor": ErrorCode.INVALID_REPLICATION_FACTOR,
    "assignments": ErrorCode.INVALID_REPLICA_ASSIGNMENT,
}


def _uuid(topic: broker_pb2.TopicInfo) -> UUID:
    return UUID(int=topic.topic_id)


def _topic(topic: broker_pb2.TopicInfo, reached: set[Any]) -> Response:
    return {
        "error_code": ErrorCode.NONE,
        "name": topic.name,
        "topic_id": _uuid(topic),
        "partitions": [_partition_metadata(partition, reached) for partition in topic.partitions],
    }


def _partition_metadata(partition: broker_pb2.PartitionInfo, reached: set[Any]) -> Response:
    replicas: Sequence[int] = partition.replicas
    leader = partition.leader_node_id if partition.leader_node_id in reached else -1
    return {
        "error_code": ErrorCode.NONE if leader > 0 else ErrorCode.LEADER_NOT_AVAILABLE,
        "partition_index": partition.partition,
        "leader_id": leader,
        "leader_epoch": min(partition.leader_epoch, EPOCH_MAX) or -1,  # 0 would look like an outdated response
        "replica_nodes": replicas,
        "isr_nodes": partition.in_sync or replicas,  # only the leader's node knows them
        "offline_replicas": [node for node in replicas if node not in reached],
    }
