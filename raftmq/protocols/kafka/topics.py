"""Metadata, and what Kafka's tools ask and change about topics."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from itertools import chain
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from raftmq.common.ids import NodeId
from raftmq.core.records.kafka import EPOCH_MAX
from raftmq.errors import AlreadyExists, InvalidArgument, PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.node.broker.admin import SIDE_BY_SIDE
from raftmq.node.net.fairness import in_turn
from raftmq.protocols.kafka import topic_configs
from raftmq.protocols.kafka.errors import ErrorCode, code_of
from raftmq.protocols.kafka.session import Address, Answer, Session
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, broker_pb2

CREATE_WAIT_MAX_MS = 60_000
LOOKS_MAX, LOOK_S = 100, 0.1
"""How often this node looks whether it knows of others, and the pause in between."""


class TopicHandlers:
    """`address_of`: where Kafka's clients reach a node; None: nowhere. `replicas`: of topics for which nobody says how
    many. `creates`: a topic that a client asks for is created unless the client says otherwise."""

    def __init__(self, address_of: Callable[[NodeId], Address | None], replicas: int, *, creates: bool) -> None:
        self._address_of = address_of
        self._replicas = replicas
        self._creates = creates

    async def metadata(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        known = await metadata_of(session)
        by_name = {topic.name: topic for topic in known.topics if not topic.internal}
        brokers = brokers_of(known, self._address_of)
        reached = {broker["node_id"] for broker in brokers}
        if request.topics is None or (version == 0 and not request.topics):
            topics = [_topic(topic, reached) for topic in by_name.values()]
        else:
            by_id = {_uuid(topic): topic for topic in by_name.values()}
            topics = []
            async for wanted in in_turn(request.topics):
                found = by_name.get(wanted.name) if wanted.name is not None else by_id.get(wanted.topic_id)
                if found is not None:
                    topics.append(_topic(found, reached))
                else:
                    code = await self._missing(wanted.name, request.allow_auto_topic_creation, session)
                    topics.append({"error_code": code, "name": wanted.name or "", "topic_id": wanted.topic_id})
        return {
            "brokers": brokers,
            "cluster_id": known.header.cluster_id,
            "controller_id": controller_of(known, reached),
            "topics": topics,
        }

    async def _missing(self, name: str | None, may_create: bool, session: Session) -> ErrorCode:
        """What a client is told of a topic that it has asked for, and that is not there."""
        if not (name and may_create and self._creates):
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        try:
            await session.call("Admin.CreateTopic", admin_pb2.CreateTopicRequest(name=name))
        except AlreadyExists:
            pass
        except RaftmqError as error:
            return topic_code(error)
        return ErrorCode.LEADER_NOT_AVAILABLE  # the client asks once more, and finds it

    # -- administration ----------------------------------------------------------------------------------------------

    async def create_topics(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        within_ms = min(max(request.timeout_ms, 1_000), CREATE_WAIT_MAX_MS)

        async def create_or_exists(topic: SimpleNamespace) -> Answer:
            try:
                return await create(topic)
            except InvalidArgument:
                # Programs create their topics at each start. What else they ask for does not matter if these are there.
                bare = admin_pb2.CreateTopicRequest(name=topic.name, validate_only=True)
                try:
                    await session.call("Admin.CreateTopic", bare)
                except AlreadyExists:
                    raise
                except RaftmqError:
                    pass  # the first refusal says more
                raise

        async def create(topic: SimpleNamespace) -> Answer:
            if topic.assignments:
                raise InvalidArgument("replicas are placed by the cluster: name a number of partitions instead")
            creation = admin_pb2.CreateTopicRequest(
                name=topic.name,
                partitions=max(topic.num_partitions, 0),
                replication_factor=max(topic.replication_factor, 0),
                validate_only=request.validate_only,
            )
            configs = [(config.name, config.value) for config in topic.configs or ()]
            replicas = creation.replication_factor or self._replicas
            TOPIC_SETTINGS.write(topic_configs.read(configs, replicas), creation)
            creation.timeout.FromMilliseconds(within_ms)
            created = (await topic_configs.write(session, "Admin.CreateTopic", creation, within_ms + 1_000)).topic
            return {
                "num_partitions": len(created.partitions),
                "replication_factor": created.replication_factor,
                "configs": topic_configs.describe(created),
            }

        # Topics that are asked for side by side share the controller's entries, and elect their leaders together.
        wanted, answers = request.topics or [], list[Answer]()
        for first in range(0, len(wanted), SIDE_BY_SIDE):
            each = (answer_each([topic], ("name",), create_or_exists) for topic in wanted[first : first + SIDE_BY_SIDE])
            answers += chain.from_iterable(await asyncio.gather(*each))
        return {"topics": answers}

    async def create_partitions(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        within_ms = min(max(request.timeout_ms, 1_000), CREATE_WAIT_MAX_MS)

        async def create(topic: SimpleNamespace) -> Answer:
            if topic.assignments:
                raise InvalidArgument("replicas are placed by the cluster: name only a number")
            describe = admin_pb2.DescribeTopicRequest(name=topic.name)
            present = len((await session.call("Admin.DescribeTopic", describe)).topic.partitions)
            if topic.count == present:  # the cluster takes that for done; Kafka's tools expect a refusal
                raise InvalidArgument(f"topic {topic.name} has {present} partitions already", field="partitions")
            alter = admin_pb2.AlterTopicRequest(
                name=topic.name, partitions=max(topic.count, 0), validate_only=request.validate_only
            )
            await session.call("Admin.AlterTopic", alter, within_ms + 1_000)
            return {}

        return {"results": await answer_each(request.topics, ("name",), create)}

    async def delete_topics(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        async def delete(topic: SimpleNamespace) -> Answer:
            await session.call("Admin.DeleteTopic", admin_pb2.DeleteTopicRequest(name=topic.name))
            return {}

        topics = [SimpleNamespace(name=name) for name in request.topic_names or ()]
        return {"responses": await answer_each(topics, ("name",), delete)}


async def metadata_of(session: Session) -> broker_pb2.GetMetadataResponse:
    """What this node knows of topics and nodes. While it knows of no node, as when all are starting, it waits: a client
    that is told of none asks again only after minutes."""
    for _ in range(LOOKS_MAX):
        known: broker_pb2.GetMetadataResponse = await session.call(
            "Broker.GetMetadata", broker_pb2.GetMetadataRequest()
        )
        if not all(node.fenced for node in known.nodes):
            break
        await asyncio.sleep(LOOK_S)
    return known


def brokers_of(
    known: broker_pb2.GetMetadataResponse, address_of: Callable[[NodeId], Address | None], *, fenced: bool = False
) -> list[dict[str, Any]]:
    """The nodes that Kafka's clients reach. `fenced`: also those that are fenced."""
    found: list[dict[str, Any]] = []
    for node in known.nodes:
        address = address_of(NodeId(node.node_id)) if fenced or not node.fenced else None
        if address is not None:
            host, port = address
            broker = {"node_id": node.node_id, "host": host, "port": port, "rack": node.rack or None}
            found.append(broker | {"is_fenced": node.fenced})
    return found


def controller_of(known: broker_pb2.GetMetadataResponse, reached: Collection[int]) -> int:
    """Where clients send what is for the controller: any node forwards it. Told of none, as there is while nodes start,
    some clients would wait for minutes."""
    return known.controller_node_id if known.controller_node_id in reached else min(reached, default=-1)


async def answer_each(
    items: Iterable[SimpleNamespace] | None,
    names: Sequence[str],
    work: Callable[[SimpleNamespace], Awaitable[Answer]],
) -> list[Answer]:
    """For each topic or resource of a request, one after the other, its fields `names` with what `work` answers, or
    with why it was refused. `work` asks the controller: while there is none, Java's clients go on asking."""
    answers: list[Answer] = []
    async for item in in_turn(items):
        try:
            answer = await work(item)
        except RaftmqError as error:
            code = topic_code(error)
            if code is ErrorCode.NOT_LEADER_OR_FOLLOWER:
                code = ErrorCode.NOT_CONTROLLER
            answer = {"error_code": code, "error_message": error.message}
        answers.append({**{name: getattr(item, name) for name in names}, **answer})
    return answers


def topic_code(error: RaftmqError) -> ErrorCode:
    """As `code_of`, with the codes that tools of topics expect."""
    if isinstance(error, UnknownTopic):
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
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
}


def _uuid(topic: broker_pb2.TopicInfo) -> UUID:
    return UUID(int=topic.topic_id)


def _topic(topic: broker_pb2.TopicInfo, reached: set[Any]) -> Answer:
    return {
        "error_code": ErrorCode.NONE,
        "name": topic.name,
        "topic_id": _uuid(topic),
        "partitions": [_partition(partition, reached) for partition in topic.partitions],
    }


def _partition(partition: broker_pb2.PartitionInfo, reached: set[Any]) -> Answer:
    replicas: Sequence[int] = partition.replicas
    leader = partition.leader_node_id if partition.leader_node_id in reached else -1
    return {
        "error_code": ErrorCode.NONE if leader > 0 else ErrorCode.LEADER_NOT_AVAILABLE,
        "partition_index": partition.partition,
        "leader_id": leader,
        "leader_epoch": min(partition.leader_epoch, EPOCH_MAX),
        "replica_nodes": replicas,
        "isr_nodes": partition.in_sync or replicas,  # only the leader's node knows them
        "offline_replicas": [node for node in replicas if node not in reached],
    }
