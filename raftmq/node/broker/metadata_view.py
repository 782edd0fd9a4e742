"""This node's view of the cluster metadata, as API messages: topics, partitions, nodes and response headers."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, NoReturn, Protocol

from raftmq.common.ids import GroupId, NodeId, Offset, PartitionId, Term
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.cross_protocol_queues import groups_with_backlog_limits
from raftmq.core.metadata.feature_gates import raise_version
from raftmq.core.metadata.image import MetadataImage, NodeRecord, PartitionRecord, TopicRecord
from raftmq.core.partition.message_deduplication import DEFAULT_WINDOW
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import HASH_SLOTS, partition_for_key
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import (
    ClusterTooOld,
    InvalidArgument,
    NotReady,
    TopicReadOnly,
    Unimplemented,
    UnknownPartition,
    UnknownTopic,
)
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.method_table import DECISION_LIMIT_MS, MethodHandler, Responders
from raftmq.node.broker.exchange_routing import ExchangeRouting
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.proposal_batching import Decide
from raftmq.node.partition.leader.append import Ack, AppendRequest, TopicLimits
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.settings import TOPIC_SETTINGS, TopicSettings
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2

REPLAY_WAIT_MS = 1_000
REPLAY_PAUSE_MS = 50
CATCH_UP_MS = 2_000
PARTITIONS_MAX = 10_000
"""Maximum number of partitions that one request names, counting duplicates."""
SETTINGS_CACHED = 8_192
NAME_SHOWN = 100
"""Maximum number of characters of a requested name that an error message quotes."""


class TransactionAccess(Protocol):
    """The interface through which a leader adds partitions and consumer groups to a transaction, and appends
    transactional records.
    """

    async def enlist(
        self,
        transaction: types_pb2.Transaction,
        partitions: Sequence[TopicPartition],
        groups: Sequence[str],
        timeout_ms: int,
    ) -> None: ...
    async def append(
        self,
        group: GroupId,
        key: TopicPartition,
        append: AppendRequest,
        transaction: types_pb2.Transaction,
        timeout_ms: int,
    ) -> Ack: ...


class _NoTransactions:
    """Rejects transactional writes, for a view that was built without access to the transaction coordinators."""

    async def enlist(self, *_: object, **__: object) -> NoReturn:
        raise Unimplemented("transactions are not available on this node")

    append = enlist


NOBODY = NodeId(0), Term(0)
"""The leader id and epoch reported when no leader is known."""


class MetadataView:
    """This node's copy of the cluster metadata, which may lag behind that of the controller leader."""

    def __init__(
        self,
        replicas: LocalReplicas,
        local_partitions: LocalPartitions,
        controller: Controller,
        queues: LocalQueues,
        transactions: TransactionAccess | None = None,
    ) -> None:
        self.replicas = replicas
        self.local_partitions = local_partitions
        self.controller = controller
        self.queues = queues
        self.transactions: TransactionAccess = transactions or _NoTransactions()
        self.temporary_queues: Callable[[], Iterable[tuple[str, queue_pb2.TemporaryQueue]]] = tuple
        """Returns this node's in-memory queues, each with the topic whose ACLs apply. The AMQP listener sets it."""
        self.routing = ExchangeRouting()
        self._append_limits_cache: dict[int, tuple[TopicRecord, TopicLimits]] = {}
        """The results of ``append_limits`` by topic id, which are valid while the metadata is
        `_image_of_cached_limits`.
        """
        self._image_of_cached_limits: object = None

    @property
    def image(self) -> MetadataImage:
        """The metadata as this node has applied it so far."""
        return self.controller.image

    # -- lookups ---------------------------------------------------------------------------------------------------

    def topic(self, name: str, field: str = "topic", topic_id: int = 0) -> TopicRecord:
        """Return the user topic `name`. A nonzero `topic_id` must match too, which detects a recreated topic.

        Raises InvalidArgument for an empty name or an internal topic, UnknownTopic, or NotReady if this node's metadata
        is not current.
        """
        image = self.controller.image
        topic = image.topics.get(name)
        if topic is None or (topic_id and topic_id != topic.topic_id):
            if topic_id and not image.has_seen_topic_creation(topic_id):
                raise NotReady(f"this node's metadata does not include topic id {topic_id} yet", field=f"{field}_id")
            self.user_or_internal_topic(name, field)  # raises if there is no such name
            raise UnknownTopic(
                f"topic {name} does not have the id {topic_id}: it may have been recreated", field=f"{field}_id"
            )
        if topic.kind is not TopicKind.RECORDS:
            raise InvalidArgument(f"topic {name} is internal to raftmq, and clients cannot use it", field=field)
        return topic

    def user_or_internal_topic(self, name: str, field: str = "topic") -> TopicRecord:
        """Return the topic `name`, which may be a user topic or an internal one."""
        if not name:
            raise InvalidArgument("a topic name is required", field=field)
        topic = self.controller.image.topics.get(name)
        if topic is None:
            if not self.controller.is_current():
                raise NotReady("this node has not yet received the current topics from the controller")
            raise UnknownTopic(f"there is no topic {name[:NAME_SHOWN]!r}", field=field)
        return topic

    @staticmethod
    def partition(topic: TopicRecord, number: int, field: str = "partition") -> PartitionRecord:
        """Return a partition of `topic`, or raise UnknownPartition."""
        if number >= len(topic.partitions):
            raise UnknownPartition(
                f"topic {topic.name} has partitions 0 to {len(topic.partitions) - 1}, not {number}", field=field
            )
        return topic.partitions[number]

    def partitions(
        self, topic: TopicRecord, numbers: Sequence[int], field: str = "partitions"
    ) -> list[PartitionRecord]:
        """Return the partitions that a request lists in `field`, sorted and without duplicates, or all if it lists
        none.

        Raises InvalidArgument or UnknownPartition.
        """
        if len(numbers) > PARTITIONS_MAX:
            raise InvalidArgument(
                f"at most {PARTITIONS_MAX} partitions are allowed, but got {len(numbers)}", field=field
            )
        for position, number in enumerate(numbers):
            self.partition(topic, number, f"{field}[{position}]")
        return [topic.partitions[number] for number in sorted(set(numbers))] or list(topic.partitions)

    def partitions_by_leader(self, partitions: Sequence[PartitionRecord]) -> list[list[PartitionRecord]]:
        """Group `partitions` by leader. Each partition without a known leader is returned separately."""
        partitions_by_leader: dict[tuple[NodeId | None, int], list[PartitionRecord]] = {}
        for partition in partitions:
            leader = self.replicas.leader_of(partition.group)
            key = (None, partition.partition) if leader is None else (leader[0], 0)
            partitions_by_leader.setdefault(key, []).append(partition)
        return list(partitions_by_leader.values())

    def append_limits(self, topic: TopicRecord) -> TopicLimits:
        """Return the limits that apply to each append to `topic`: its minimum in-sync replicas, its maximum batch size,
        and the backlog limits of the topic and its work queues (queue groups).

        Every writer except a mirror calls this, so it also raises the errors of ``expect_writable``.
        """
        if topic.mirror_source:
            self.expect_writable(topic)
        image = self.controller.image
        if image is not self._image_of_cached_limits:
            self._image_of_cached_limits = image
            self._append_limits_cache = {}
        cached = self._append_limits_cache.get(topic.topic_id)
        if cached is None or cached[0] is not topic:
            groups = image.queue_groups_of(topic.topic_id)
            settings = topic.settings
            limiting = groups_with_backlog_limits(groups) if groups else ()
            limits = TopicLimits(settings.min_in_sync_replicas, settings.max_batch_bytes, settings.depth, limiting)
            cached = self._append_limits_cache[topic.topic_id] = topic, limits
        return cached[1]

    def expect_writable(self, topic: TopicRecord) -> None:
        """Reject a write to a topic that mirrors another cluster. Raises TopicReadOnly, or NotReady if the topic is
        being promoted to a writable one.

        Stale metadata could admit a write just after a demotion, but the partition's leader rejects that. It could also
        reject one just after a promotion, which is why the error is retriable once a local replica is fenced.
        """
        if not topic.mirror_source:
            return
        replicas = (self.replicas.group(partition.group) for partition in topic.partitions)
        machines = (replica.machine for replica in replicas if replica is not None)
        if any(isinstance(machine, PartitionMachine) and machine.mirror.is_fenced for machine in machines):
            raise NotReady(
                f"topic {topic.name} is read-only until its promotion from a mirror has finished", field="topic"
            )
        raise TopicReadOnly(f"topic {topic.name} is a mirror, and is read-only until it is promoted", field="topic")

    def expect_cluster_version(self, needed: int, field: str = "") -> None:
        """Raise ClusterTooOld unless the cluster version is at least `needed`. Once it is, no node can be downgraded to
        a release that lacks the feature.
        """
        if (version := self.controller.image.cluster_version) < needed:
            raise ClusterTooOld(
                f"this feature needs cluster version {needed}, but the cluster is at {version}: "
                "see 'raftmq cluster upgrade'",
                field=field,
                metadata={"needed_version": str(needed), "cluster_version": str(version)},
            )

    async def wait_until_replayed(self, context: CallContext) -> None:
        """Wait until this node's metadata includes everything that was committed when the node started.

        Raises NotReady after one second or at the call's deadline, so that the client can try another node.
        """
        waited_ms = 0
        while not self.controller.was_current():
            if waited_ms >= min(REPLAY_WAIT_MS, context.remaining_ms - REPLAY_PAUSE_MS):
                raise NotReady("this node has not yet received the current topics from the controller")
            await asyncio.sleep(REPLAY_PAUSE_MS / 1000)
            waited_ms += REPLAY_PAUSE_MS

    async def catch_up(self, context: CallContext) -> None:
        """Wait until this node's metadata includes every change that any node has acknowledged, as a listing must.

        If the controller does not answer soon, ``wait_until_replayed`` is enough: operators need listings in an outage.
        """
        await self.wait_until_replayed(context)
        await self.controller.catch_up(min(CATCH_UP_MS, context.remaining_ms // 2))

    def require_controller_version(
        self, entry: MethodHandler, version: int, needs: Callable[[Any], object]
    ) -> MethodHandler:
        """Wrap a controller method for rolling upgrades, so that a request which uses new fields is rejected while the
        controller leader runs a release that does not know them.

        While a node older than `version` leads the controller, requests for which `needs` is true fail with
        ClusterTooOld. That node would otherwise ignore the new fields and report success.
        """
        find = entry.target
        assert find is not None

        def target(request: Any) -> Responders:
            image = self.controller.image
            leader = self.controller.controller()
            node = None if leader is None or image.cluster_version >= version else image.nodes.get(leader[0])
            if node is not None and node.max_cluster_version < version and needs(request):
                raise_version(version, image, ())
            return find(request)

        return replace(entry, target=target)

    async def decide(self, decide: Decide, context: CallContext) -> None:
        """Commit a metadata change.

        This node must be the controller leader. Raises the errors of ``Controller.decide``.
        """
        await self.controller.decide(decide, context.cap_to_remaining(DECISION_LIMIT_MS))

    # -- conversion to API messages --------------------------------------------------------------------------------

    def header(self, group: GroupId | None = None, epoch: Term | None = None) -> types_pb2.ResponseHeader:
        """Build a response header with the cluster id, this node's id and, if `group` is given, that Raft group's
        leader. `epoch` overrides the known leader epoch.
        """
        leader, known_epoch = (None if group is None else self.replicas.leader_of(group)) or NOBODY
        image = self.controller.image
        location = None if group is None else image.groups.get(group)
        return types_pb2.ResponseHeader(
            cluster_id=self.controller.cluster_id,
            node_id=self.controller.node_id,
            leader_epoch=known_epoch if epoch is None else epoch,
            leader_node_id=leader,
            topic_partitions=0 if location is None else len(image.topics[location[0]].partitions),
        )

    def controller_header(self) -> types_pb2.ResponseHeader:
        """Build the header of a response about the cluster as a whole."""
        leader, epoch = self.controller.controller() or NOBODY
        return types_pb2.ResponseHeader(
            cluster_id=self.controller.cluster_id,
            node_id=self.controller.node_id,
            leader_epoch=epoch,
            leader_node_id=leader,
        )

    def high_watermark(self, group_id: GroupId) -> Offset:
        """Return the first offset that consumers cannot see yet, or 0 if this node holds no replica of the
        partition.
        """
        replica = self.replicas.group(group_id)
        return Offset(0) if replica is None else replica.machine.next_offset

    def topic_info(self, topic: TopicRecord) -> broker_pb2.TopicInfo:
        """Describe `topic` with the leaders that this node knows."""
        info = broker_pb2.TopicInfo(
            name=topic.name,
            topic_id=topic.topic_id,
            partitions=[self._partition_info(partition) for partition in topic.partitions],
            replication_factor=topic.replicas,
            has_chosen_replicas=topic.has_chosen_replicas,
            hash_slots=HASH_SLOTS,
            version=topic.version,
            internal=topic.kind is not TopicKind.RECORDS,
            mirror_source=topic.mirror_source,
        )
        info.MergeFromString(_encoded_settings(topic.settings))
        return info

    def topics(self, include_internal: bool = False) -> list[broker_pb2.TopicInfo]:
        topics = (topic for _, topic in sorted(self.controller.image.topics.items()))
        return [self.topic_info(topic) for topic in topics if include_internal or topic.kind is TopicKind.RECORDS]

    def nodes(self) -> list[broker_pb2.NodeInfo]:
        return [node_info(node) for _, node in sorted(self.controller.image.nodes.items())]

    def _partition_info(self, partition: PartitionRecord) -> broker_pb2.PartitionInfo:
        leader, epoch = self.replicas.leader_of(partition.group) or NOBODY
        return broker_pb2.PartitionInfo(
            partition=partition.partition,
            group_id=partition.group,
            leader_node_id=leader,
            leader_epoch=epoch,
            replicas=[replica.node for replica in partition.replicas],
            in_sync=self.replicas.in_sync(partition.group),
            is_added=bool(partition.added_ms),
        )


@lru_cache(SETTINGS_CACHED)
def _encoded_settings(settings: TopicSettings) -> bytes:
    """Return a TopicInfo with only these settings. Writing them takes ten times as long as the rest of a topic."""
    info = broker_pb2.TopicInfo()
    TOPIC_SETTINGS.write(TOPIC_SETTINGS.to_full_dict(settings), info)
    if not settings.message_id_window_ms:  # created before topics had it
        info.message_id_window.FromMilliseconds(DEFAULT_WINDOW.age_ms)
    info.message_id_window_count = info.message_id_window_count or DEFAULT_WINDOW.count
    return info.SerializeToString()


def node_info(node: NodeRecord) -> broker_pb2.NodeInfo:
    return broker_pb2.NodeInfo(
        node_id=node.id.node,
        host=node.host,
        port=node.client_port,
        rack=node.rack,
        fenced=node.fenced,
        parent_node_id=node.parent,
    )


def positions_by_partition(records: Sequence[types_pb2.Record], partitions: int) -> dict[PartitionId, list[int]]:
    """Group the positions of `records` by partition, in partition order.

    Records without a key go to the partition of the first record with a key. If no record has a key, the result is
    empty.
    """
    positions: dict[PartitionId, list[int]] = {}
    first: PartitionId | None = None
    keyless: list[int] = []
    for position, record in enumerate(records):
        if not record.HasField("key"):
            keyless.append(position)
            continue
        partition = partition_for_key(record.key, partitions)
        first = partition if first is None else first
        positions.setdefault(partition, []).append(position)
    if first is not None and keyless:
        positions[first] = sorted(positions[first] + keyless)
    return dict(sorted(positions.items()))


class RoundRobin:
    """Round-robin partition selection with one counter per topic.

    With a shared counter, each topic of an exchange would get the same partition every time.
    """

    def __init__(self, replicas: LocalReplicas) -> None:
        self._replicas = replicas
        self._counter_by_topic = Counter[str]()

    def next(self, topic: TopicRecord) -> PartitionId:
        """Return the next partition, round-robin, that this node knows to have a leader."""
        turn = self._counter_by_topic[topic.name]
        count = len(topic.partitions)
        self._counter_by_topic[topic.name] += 1
        order = [topic.partitions[(turn + step) % count] for step in range(count)]
        led = (partition for partition in order if self._replicas.leader_of(partition.group) is not None)
        return next(led, order[0]).partition
