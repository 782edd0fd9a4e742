"""The metadata image: the immutable state of the cluster at one version. Replaying an event returns a new image.

All nodes have the same image at the same version. Readers may keep an image indefinitely, as it never changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import IntEnum
from hashlib import blake2b
from typing import Any

from raftmq.common.auth.acl_rules import Rules, all_rules, with_rules
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, GroupId, LogIndex, NodeId, PartitionId, ProducerId, ReplicaId, StoreId
from raftmq.core.metadata import events
from raftmq.core.metadata.acl_enforcement import NOT_REQUIRED, AclEnforcementSet
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.applied_definitions import AppliedDefinitions, DefinitionsApplied, replay_definitions
from raftmq.core.metadata.applied_policy import AppliedPolicy, PolicyApplied
from raftmq.core.metadata.events import Event, OperationKind
from raftmq.core.metadata.exchanges import (
    ExchangeEvent,
    ExchangeRecord,
    Ways,
    index_routes,
    replay_exchange,
    without_bindings_to,
)
from raftmq.core.metadata.immutable_maps import SharedMap, differences, with_changes, without
from raftmq.core.metadata.incarnations import next_incarnation
from raftmq.core.metadata.policies import PolicyEvent, PolicySet, RankedPolicies, index_policies, replay_policy
from raftmq.core.metadata.queue_groups import QueueGroupEvent, QueueGroupRecord, replay_queue_group
from raftmq.core.metadata.quota import QuotaEvent, Quotas, replay_quota
from raftmq.core.metadata.share_groups import ShareGroups, ShareGroupSet, replay_share_group, with_share_kind_backfilled
from raftmq.core.metadata.users import NO_USERS, UserEvent, Users, replay_user
from raftmq.core.metadata.validation import require_consistent, require_present
from raftmq.core.metadata.virtual_hosts import (
    VirtualHostAltered,
    VirtualHostCreated,
    VirtualHostEvent,
    VirtualHosts,
    replay_virtual_host,
)
from raftmq.core.records.state_machine import PoisonEntry, TopicKind
from raftmq.settings import TopicSettings

COMPACTION_HISTORY = 14
"""The cluster version from which `TopicRecord.was_compacted` is set."""
REPLICATION_FACTORS = 16
"""The cluster version from which replication factors can change, and `TopicRecord.had_spare_hosts` is set."""
QUEUE_GROUP_KINDS = 16
"""The cluster version whose arrival gives the stored queue groups their kinds."""

FIRST_PRODUCER_ID = ProducerId(1)
OPERATIONS_KEPT = 100
"""How many ended operations stay in the image."""


@frozen
class NodeRecord(events.NodeRegistered):
    """A node that has registered."""

    fenced: bool
    leaving: bool = False
    """The node is drained, or being drained: it gets no new replicas."""


@frozen
class PartitionRecord(events.PartitionAssigned):
    """A partition and its replica assignment, as stored in the cluster metadata."""

    move: events.MoveBegun | None = None
    """The replica move that is in progress."""
    moves: int = 0
    """The number of times that the replicas have changed. At 0, `replicas` are the group's initial replicas."""
    added_ms: int = 0
    """When the partition was added, by the controller leader's clock, or 0 if the topic was created with it."""

    @property
    def replicas_after(self) -> tuple[ReplicaId, ...]:
        """The replicas after the move in progress completes."""
        move = self.move
        if move is None:
            return self.replicas
        if move.target is None:
            return move.replicas
        return tuple(move.target if replica == move.source else replica for replica in self.replicas)


@frozen
class TopicRecord:
    topic_id: int
    """Counts from 1. An id is never reused, not even for a new topic with the name of a deleted topic."""
    name: str
    replication_factor: int
    """The factor that was last asked for. `replicas` is what the topic has."""
    partitions: tuple[PartitionRecord, ...]
    """Sorted by partition number."""
    settings: TopicSettings
    version: int = 1
    """Rises by one whenever the settings are altered, or partitions are added."""
    kind: TopicKind = TopicKind.RECORDS
    mirror_source: str = ""
    """Identifies the topic that this one mirrors. Unless it is empty, only a mirror can write to this topic."""
    policy: AppliedPolicy | None = None
    mirror_epoch: int = 0
    """Rises whenever the writable topic is demoted to a mirror (see ``partition.mirror``)."""
    promoted_from: str = ""
    """The `mirror_source` that this writable topic had until its promotion, if that was recorded."""
    promoted_at: tuple[int, ...] = ()
    """The offset up to which each partition had been copied from there."""
    was_tiered: bool = False
    """Whether tiering was ever turned off for this topic, which may still have records in the object store."""
    was_compacted: bool = False
    """Whether compaction was ever turned off for this topic, since cluster version 14."""
    had_spare_hosts: bool = False
    """Whether the cluster could have held more replicas when `replication_factor` was set."""

    @property
    def unused_ms(self) -> int:
        """The idle time after which the topic is deleted, by its own setting or a policy, or 0 if it never is. A
        mirrored topic never is, because its consumers use the source.
        """
        if self.mirror_source:
            return 0
        own_unused_ms = self.settings.unused_ms
        given = 0 if self.policy is None else self.policy.unused_ms
        return min(own_unused_ms or given, given or own_unused_ms)

    @property
    def replicas(self) -> int:
        """The fewest replicas that a partition has, now or after its move.

        It differs from `replication_factor` during a change, after a cancelled one, or if a backup was restored onto
        fewer nodes.
        """
        counts = (min(len(partition.replicas), len(partition.replicas_after)) for partition in self.partitions)
        return min(counts, default=self.replication_factor)

    @property
    def has_chosen_replicas(self) -> bool:
        """Whether the topic has as many replicas as its owner wants, and not only as many as the cluster allowed.

        That is not so if a cancelled change has left its partitions with different numbers.
        """
        counts = {len(partition.replicas_after) for partition in self.partitions}
        return self.had_spare_hosts and counts <= {self.replicas} and self.replicas >= self.replication_factor


class OperationState(IntEnum):
    """The state of a cluster operation, such as a node drain. The numbers are on disk: never change or reuse one."""

    RUNNING = 1
    CANCELLING = 2
    """The operation begins no further moves. Moves in progress are reverted or, if they can no longer be reverted,
    completed.
    """
    DONE = 3
    CANCELLED = 4


@frozen
class OperationRecord(events.OperationStarted):
    """A long-running cluster operation in the metadata image. `wall_ms` is when it started."""

    state: OperationState = OperationState.RUNNING
    reason: str = ""
    """Why the operation ended. Empty if `state` needs no explanation."""
    ended_ms: int = 0

    @property
    def id(self) -> int:
        return self.operation

    @property
    def is_over(self) -> bool:
        return self.state in (OperationState.DONE, OperationState.CANCELLED)


VACANT = StoreId(1)
"""The placeholder store id for a disk that was declared lost. No real disk has this id, because ids are random numbers
below 2**63.
"""


def is_vacant(replica: ReplicaId) -> bool:
    return replica.store == VACANT


def existing_replicas(replicas: Iterable[ReplicaId]) -> tuple[ReplicaId, ...]:
    """Return the replicas that exist on a disk, without the placeholders that stand for lost replicas.

    Vacant replicas occur only in a partition that was recovered without a majority and has not regained all of its
    replicas.
    """
    return tuple(replica for replica in replicas if not is_vacant(replica))


def _fields_of(event: Event) -> dict[str, Any]:
    """Return the fields of `event` as keyword arguments, for building the corresponding metadata record."""
    return {field.name: getattr(event, field.name) for field in fields(event)}


@frozen
class NodeLoad:
    """The number of replicas and preferred leaderships that are already assigned to a node."""

    replicas: int = 0
    leaders: int = 0
    """Partitions whose preferred leader is this node."""


def _updated_loads(
    loads: Mapping[NodeId, NodeLoad], added: Iterable[PartitionRecord], removed: Iterable[PartitionRecord] = ()
) -> Mapping[NodeId, NodeLoad]:
    counts = {node: [load.replicas, load.leaders] for node, load in loads.items()}
    for partitions, step in ((added, 1), (removed, -1)):
        for partition in partitions:
            for place, replica in enumerate(partition.replicas_after):
                count = counts.setdefault(replica.node, [0, 0])
                count[0] += step
                count[1] += 0 if place else step
    return SharedMap({node: NodeLoad(*count) for node, count in sorted(counts.items()) if count[0]})


def _empty_map() -> Mapping[Any, Any]:
    return SharedMap()


@dataclass(frozen=True, slots=True)
class MetadataImage:
    """An immutable snapshot of the cluster metadata: nodes, topics, replica assignments and counters.

    Invariants: `groups` indexes exactly the partitions of `topics`, and the fields from `topic_names` on are derived
    from the earlier fields; every group id, topic id and producer id in use is lower than its `next_` counter; the
    counters never fall.
    """

    version: LogIndex = LogIndex(0)
    """Log index of the last entry that changed the image."""
    nodes: Mapping[NodeId, NodeRecord] = field(default_factory=_empty_map)
    topics: Mapping[str, TopicRecord] = field(default_factory=_empty_map)
    groups: Mapping[GroupId, tuple[str, PartitionId]] = field(default_factory=_empty_map)
    """Maps each Raft group to its topic in `topics` and its partition number."""
    next_group_id: GroupId = GroupId(1)
    next_topic_id: int = 1
    next_producer_id: ProducerId = FIRST_PRODUCER_ID
    cluster_version: int = 1
    """Leaders propose only events and commands of this version or older."""
    operations: Mapping[int, OperationRecord] = field(default_factory=_empty_map)
    """All running operations, and the newest `OPERATIONS_KEPT` ended operations."""
    next_operation_id: int = 1
    removed: frozenset[ReplicaId] = frozenset()
    """Disks that were removed from the cluster. They cannot come back."""
    queue_groups: Mapping[int, QueueGroupRecord] = field(default_factory=_empty_map)
    next_queue_group_id: int = 1
    quotas: Quotas = field(default_factory=_empty_map)
    exchanges: Mapping[str, ExchangeRecord] = field(default_factory=_empty_map)
    """The topics and exchanges that bindings and alternates name all exist."""
    virtual_hosts: VirtualHosts = field(default_factory=_empty_map)
    virtual_host_settings: Mapping[str, VirtualHostAltered] = field(default_factory=_empty_map)
    """The settings of the virtual hosts that have any, including ``/``, keyed by their prefix."""
    policies: Mapping[str, PolicySet] = field(default_factory=_empty_map)
    share_groups: ShareGroups = field(default_factory=_empty_map)
    users: Users = NO_USERS
    rules: Rules = field(default_factory=dict)
    acl_enforcement: AclEnforcementSet = NOT_REQUIRED
    applied_definitions: AppliedDefinitions = field(default_factory=_empty_map)
    topic_names: Mapping[int, str] = field(default_factory=_empty_map)
    """The topic names, keyed by topic id."""
    loads: Mapping[NodeId, NodeLoad] = field(default_factory=_empty_map)
    """The load of each node that has replicas, as it will be after the moves in progress."""
    queue_groups_by_topic: Mapping[int, tuple[QueueGroupRecord, ...]] = field(default_factory=_empty_map)
    ways: Ways = field(default_factory=_empty_map)
    """The bindings and alternates that lead to each topic and exchange."""
    binding_count: int = 0
    ranked_policies: RankedPolicies = field(default_factory=_empty_map)

    @property
    def hosts(self) -> int:
        """The number of hosts that are not drained."""
        return len({node.host_id for node in self.nodes.values() if not node.leaving})

    def topic_by_id(self, topic_id: int) -> TopicRecord | None:
        name = self.topic_names.get(topic_id)
        return None if name is None else self.topics[name]

    def queue_groups_of(self, topic_id: int) -> tuple[QueueGroupRecord, ...]:
        """Return a topic's work queues (queue groups), ordered by id."""
        return self.queue_groups_by_topic.get(topic_id, ())

    def partitions(self) -> Iterator[tuple[TopicRecord, PartitionRecord]]:
        return ((topic, partition) for topic in self.topics.values() for partition in topic.partitions)

    def partition(self, group: GroupId) -> tuple[TopicRecord, PartitionRecord] | None:
        """Return the topic and partition that the Raft group `group` replicates, or None if there is no such
        partition.
        """
        location = self.groups.get(group)
        if location is None:
            return None
        topic = self.topics[location[0]]
        return topic, topic.partitions[location[1]]

    def old_partitions_of_grown_topics(self, before: MetadataImage) -> list[GroupId]:
        """Find the topics that gained partitions since the older metadata `before`, and return the Raft group ids of
        the partitions that they already had.
        """
        return [
            partition.group
            for old, topic in differences(before.topics, self.topics)
            if old is not None and topic is not None and len(old.partitions) < len(topic.partitions)
            for partition in old.partitions
        ]

    def has_seen_topic_creation(self, topic_id: int) -> bool:
        """Return whether this metadata image is recent enough to include the creation of the topic.

        If so, a topic that is not in `topics` has been deleted. If not, the image does not show whether the topic
        exists, because it may be stale. A node that only the controller's leader cannot reach does not notice that its
        image is stale.
        """
        return topic_id < self.next_topic_id

    def running_operations(self) -> list[OperationRecord]:
        """Return the cluster operations, such as node drains, that have not ended, oldest first."""
        return [operation for _, operation in sorted(self.operations.items()) if not operation.is_over]

    def replication_change(self, topic: TopicRecord) -> OperationRecord | None:
        """Return the running operation that changes the topic's replication factor, if there is one."""
        wanted = OperationKind.CHANGE_REPLICATION_FACTOR, topic.partitions[0].group
        return next(
            (operation for operation in self.running_operations() if (operation.kind, operation.group) == wanted), None
        )

    def moving_partitions(self, operation: int) -> list[PartitionRecord]:
        """Return the partitions in which a cluster operation is now moving a replica, sorted by Raft group id."""
        moving = (
            partition
            for _, partition in self.partitions()
            if partition.move is not None and partition.move.operation == operation
        )
        return sorted(moving, key=lambda partition: partition.group)

    def addresses(self) -> dict[NodeId, tuple[str, int]]:
        """Return the peer addresses of the nodes that are being added or removed."""
        return {
            operation.node: (operation.peer_host, operation.peer_port)
            for operation in self.running_operations()
            if operation.peer_host
        }

    def is_member_or_joining(self, replica: ReplicaId) -> bool:
        """Return whether `replica`, a node id and disk id, belongs to a cluster member or to a node that is being
        added.
        """
        node_record = self.nodes.get(replica.node)
        return (node_record is not None and node_record.id == replica) or any(
            operation.kind is OperationKind.ADD_NODE and operation.replica == replica
            for operation in self.running_operations()
        )

    def has_removed(self, node: NodeId) -> bool:
        """Return whether the node was removed from the cluster and is not being added again."""
        return (
            node not in self.nodes
            and any(disk.node == node for disk in self.removed)
            and not any(
                operation.kind is OperationKind.ADD_NODE and operation.node == node
                for operation in self.running_operations()
            )
        )

    def replay(self, event: Event) -> MetadataImage:
        """Return the metadata image after `event`. The caller sets the new version with `with_version`. Raises
        PoisonEntry if the event contradicts the image.
        """
        if isinstance(event, VirtualHostCreated):
            event = replace(event, incarnation=next_incarnation(self))
        if isinstance(event, QueueGroupEvent):
            return replay_queue_group(self, event)
        if isinstance(event, QuotaEvent):
            return replace(self, quotas=replay_quota(self.quotas, event))
        if isinstance(event, VirtualHostEvent):
            return replay_virtual_host(self, event)
        if isinstance(event, UserEvent):
            return replace(self, users=replay_user(self.users, event))
        if isinstance(event, RulesSet):
            return replace(self, rules=with_rules(self.rules, event.rules))
        if isinstance(event, ExchangeEvent):
            return replay_exchange(self, event)
        if isinstance(event, PolicyEvent):
            return replay_policy(self, event)
        match event:
            case ShareGroupSet():
                return replace(self, share_groups=replay_share_group(self.share_groups, event))
            case AclEnforcementSet():
                return replace(self, acl_enforcement=event)
            case DefinitionsApplied():
                return replace(self, applied_definitions=replay_definitions(self.applied_definitions, event))
            case PolicyApplied():
                return self._apply_policy(event)
            case events.NodeRegistered():
                return self._register_node(event)
            case events.NodeFenced(node) | events.NodeUnfenced(node):
                if node not in self.nodes:
                    raise PoisonEntry(
                        f"an event marks node {node} as fenced or unfenced, but the node has never registered"
                    )
                return self._with_node(node, fenced=isinstance(event, events.NodeFenced))
            case events.TopicCreated():
                return self._create_topic(event)
            case events.TopicAltered(topic_id, settings):
                topic = self._topic(topic_id, "altered")
                if topic.settings.tiered and not settings.tiered:
                    topic = replace(topic, was_tiered=True)
                if topic.settings.compacts and not settings.compacts and self.cluster_version >= COMPACTION_HISTORY:
                    topic = replace(topic, was_compacted=True)
                return self._with_topic(replace(topic, settings=settings, version=topic.version + 1))
            case events.MirrorSourceSet(topic_id, source):
                topic = self._topic(topic_id, "mirrored")
                return self._with_topic(replace(topic, mirror_source=source, version=topic.version + 1))
            case events.PartitionsAdded():
                return self._add_partitions(event)
            case events.TopicPromoted(topic_id, ends):
                topic = self._topic(topic_id, "promoted")
                topic = replace(topic, mirror_source="", promoted_from=topic.mirror_source, promoted_at=ends)
                return self._with_topic(replace(topic, version=topic.version + 1))
            case events.TopicDemoted(topic_id, source, epoch):
                topic = replace(self._topic(topic_id, "demoted"), promoted_from="", promoted_at=())
                return self._with_topic(
                    replace(topic, mirror_source=source, mirror_epoch=epoch, version=topic.version + 1)
                )
            case events.TopicDeleted(topic_id):
                return self._delete_topic(topic_id)
            case events.ProducerIdsAllocated(_, first, count):
                require_consistent(first == self.next_producer_id and count > 0, event)
                return replace(self, next_producer_id=ProducerId(first + count))
            case events.ClusterVersionRaised(version):
                require_consistent(version > self.cluster_version, event)
                raised = replace(self, cluster_version=version)
                return (
                    with_share_kind_backfilled(raised)
                    if self.cluster_version < QUEUE_GROUP_KINDS <= version
                    else raised
                )
            case events.AssignmentChanged(group, replicas):
                require_consistent(len(replicas) > 0, event)
                partition = self._require_partition(event, group)
                return self._with_partition(replace(partition, replicas=replicas, move=None, moves=partition.moves + 1))
            case events.OperationStarted():
                return self._start_operation(event)
            case events.MoveBegun():
                return self._begin_move(event)
            case events.MoveAbandoned(group):
                partition = self._require_partition(event, group)
                require_consistent(partition.move is not None, event)
                return self._with_partition(replace(partition, move=None))
            case events.OperationCancelled(operation):
                return self._cancel_operation(event, operation)
            case events.OperationEnded():
                return self._end_operation(event)

    def with_version(self, version: LogIndex) -> MetadataImage:
        """Return this metadata image with a new version, which is the log index of the replayed entry."""
        return replace(self, version=version)

    def with_rebuilt_indexes(self) -> MetadataImage:
        """Return the metadata image with its lookup indexes rebuilt, since snapshots do not store them."""
        by_topic: dict[int, tuple[QueueGroupRecord, ...]] = {}
        for _, group in sorted(self.queue_groups.items()):
            by_topic[group.topic_id] = (*by_topic.get(group.topic_id, ()), group)
        places = {partition.group: (topic.name, partition.partition) for topic, partition in self.partitions()}
        return replace(
            self,
            groups=SharedMap(dict(sorted(places.items()))),
            topic_names=SharedMap({topic.topic_id: name for name, topic in self.topics.items()}),
            loads=_updated_loads({}, (partition for _, partition in self.partitions())),
            queue_groups_by_topic=SharedMap(by_topic),
            ranked_policies=index_policies(self.policies.values()),
            ways=index_routes(self.exchanges.values()),
            binding_count=sum(len(exchange.bindings) for exchange in self.exchanges.values()),
        )

    def digest(self) -> str:
        """Return a hash of the cluster metadata as 32 hexadecimal digits.

        Nodes that run the same release compute the same digest for equal images.
        """
        content = (
            self.version,
            sorted(self.nodes.items()),
            sorted(self.topics.items()),
            self.next_group_id,
            self.next_topic_id,
            self.next_producer_id,
            self.cluster_version,
            sorted(self.operations.items()),
            self.next_operation_id,
            sorted(self.removed),
            sorted(self.queue_groups.items()),
            self.next_queue_group_id,
            sorted(self.exchanges.items()),
            sorted(self.policies.items()),
            sorted(self.quotas.items()),
            *sorted(self.virtual_hosts.items()),
            *sorted(self.virtual_host_settings.items()),
            *sorted(self.share_groups.items()),
            self.users.content(),
            all_rules(self.rules),
            *([] if self.acl_enforcement == NOT_REQUIRED else [self.acl_enforcement]),
            *sorted(self.applied_definitions),
        )
        return blake2b(repr(content).encode(), digest_size=16).hexdigest()

    def _register_node(self, event: events.NodeRegistered) -> MetadataImage:
        existing_node = self.nodes.get(event.id.node)
        registration = _fields_of(event)
        if existing_node is None:
            # A new node is not fenced: its registration shows that it is running. A drained host stays drained.
            parent = self.nodes.get(event.parent)
            node = NodeRecord(**registration, fenced=False, leaving=parent is not None and parent.leaving)
        else:
            node = replace(existing_node, **registration)
        return replace(self, nodes=with_changes(self.nodes, {event.id.node: node}))

    def _with_node(self, node: NodeId, **changes: Any) -> MetadataImage:
        return replace(self, nodes=with_changes(self.nodes, {node: replace(self.nodes[node], **changes)}))

    def _with_drained_flag(self, node: NodeId, leaving: bool) -> MetadataImage:
        """Set or clear the drained flag of a node, and of the nodes that run as additional processes on its host."""
        covered = {
            number: node_record for number, node_record in self.nodes.items() if node in (number, node_record.parent)
        }
        changed = {number: replace(node_record, leaving=leaving) for number, node_record in covered.items()}
        return replace(self, nodes=with_changes(self.nodes, changed))

    def _create_topic(self, event: events.TopicCreated) -> MetadataImage:
        require_consistent(event.name not in self.topics and event.topic_id == self.next_topic_id, event)
        topic = TopicRecord(event.topic_id, event.name, event.replication_factor, (), event.settings, kind=event.kind)
        topic = self._with_replication_factor(topic, event.replication_factor)
        names = with_changes(self.topic_names, {event.topic_id: event.name})
        return replace(self, topic_names=names, next_topic_id=self.next_topic_id + 1)._with_partitions(topic, event, 0)

    def _with_replication_factor(self, topic: TopicRecord, factor: int) -> TopicRecord:
        has_spare_hosts = self.cluster_version >= REPLICATION_FACTORS and factor < self.hosts
        return replace(topic, replication_factor=factor, had_spare_hosts=has_spare_hosts)

    def _add_partitions(self, event: events.PartitionsAdded) -> MetadataImage:
        topic = self._topic(event.topic_id, "given partitions")
        return self._with_partitions(replace(topic, version=topic.version + 1), event, event.wall_ms)

    def _with_partitions(
        self, topic: TopicRecord, event: events.TopicCreated | events.PartitionsAdded, added_ms: int
    ) -> MetadataImage:
        """Return the metadata image with `topic` updated to include the new partitions from `event`."""
        added = tuple(
            PartitionRecord(assigned.group, assigned.partition, assigned.replicas, added_ms=added_ms)
            for assigned in event.partitions
        )
        for number, partition in enumerate(added):
            require_consistent(partition.partition == len(topic.partitions) + number, event)
            require_consistent(partition.group == self.next_group_id + number and len(partition.replicas) > 0, event)
        places = {partition.group: (topic.name, partition.partition) for partition in added}
        image = self._with_topic(replace(topic, partitions=topic.partitions + added))
        next_group_id = GroupId(self.next_group_id + len(added))
        groups = with_changes(self.groups, places)
        loads = _updated_loads(self.loads, added)
        return replace(image, groups=groups, loads=loads, next_group_id=next_group_id)

    def _with_topic(self, topic: TopicRecord) -> MetadataImage:
        return replace(self, topics=with_changes(self.topics, {topic.name: topic}))

    def _apply_policy(self, event: PolicyApplied) -> MetadataImage:
        if not event.exchange:
            return self._with_topic(replace(self._topic(event.topic_id, "given a policy"), policy=event.policy))
        exchange = replace(require_present(self.exchanges.get(event.exchange), event), policy=event.policy)
        return replace(self, exchanges=with_changes(self.exchanges, {exchange.name: exchange}))

    def _topic(self, topic_id: int, what: str) -> TopicRecord:
        topic = self.topic_by_id(topic_id)
        if topic is None:
            raise PoisonEntry(f"an event says that topic {topic_id} was {what}, but the topic does not exist")
        return topic

    def _delete_topic(self, topic_id: int) -> MetadataImage:
        topic = self._topic(topic_id, "deleted")
        image = replace(
            self,
            topics=without(self.topics, [topic.name]),
            topic_names=without(self.topic_names, [topic_id]),
            groups=without(self.groups, [partition.group for partition in topic.partitions]),
            loads=_updated_loads(self.loads, (), topic.partitions),
        )
        if topic_id in self.queue_groups_by_topic:
            image = replace(
                image,
                queue_groups=without(self.queue_groups, [queue.id for queue in self.queue_groups_of(topic_id)]),
                queue_groups_by_topic=without(self.queue_groups_by_topic, [topic_id]),
            )
        return without_bindings_to(image, topic.name)

    # -- operations --------------------------------------------------------------------------------------------------

    def _start_operation(self, event: events.OperationStarted) -> MetadataImage:
        require_consistent(event.operation == self.next_operation_id, event)
        started = OperationRecord(**_fields_of(event))
        over = [number for number, operation_record in sorted(self.operations.items()) if operation_record.is_over]
        kept = without(self.operations, over[: max(0, len(over) - OPERATIONS_KEPT)])
        image = replace(
            self, operations=with_changes(kept, {event.operation: started}), next_operation_id=event.operation + 1
        )
        if event.replication_factor:
            topic, _ = require_present(self.partition(event.group), event)
            return image._with_topic(self._with_replication_factor(topic, event.replication_factor))
        node_record = image.nodes.get(event.node)
        if event.kind is OperationKind.MOVE_REPLICA or node_record is None:
            return image
        if event.kind is OperationKind.REMOVE_NODE:
            gone = without(image.nodes, [event.node])
            return replace(image, nodes=gone, removed=image.removed | {node_record.id})
        if event.kind is OperationKind.REPAIR_NODE:
            assert event.replica is not None, "a repair names the new disk"
            if node_record.id == event.replica:
                return image
            # The node reports the new disk's boot count when it registers.
            return image._with_node(event.node, id=event.replica, boot_count=BootCount(0))
        return image._with_drained_flag(event.node, event.kind is OperationKind.DRAIN_NODE)

    def _begin_move(self, move: events.MoveBegun) -> MetadataImage:
        partition = self._require_partition(move, move.group)
        moving = replace(partition, move=move)
        after = moving.replicas_after
        require_consistent(partition.move is None and move.operation in self.operations, move)
        require_consistent(
            0 < len(after) == len({replica.node for replica in after}) and set(after) != set(partition.replicas), move
        )
        return self._with_partition(moving)

    def _cancel_operation(self, event: Event, operation: int) -> MetadataImage:
        operation_record = require_present(self.operations.get(operation), event)
        require_consistent(operation_record.state is OperationState.RUNNING, event)
        return self._with_operation(replace(operation_record, state=OperationState.CANCELLING))

    def _end_operation(self, event: events.OperationEnded) -> MetadataImage:
        operation_record = require_present(self.operations.get(event.operation), event)
        require_consistent(not operation_record.is_over and not self.moving_partitions(event.operation), event)
        state = OperationState.CANCELLED if event.is_cancelled else OperationState.DONE
        image = self._with_operation(
            replace(operation_record, state=state, reason=event.reason, ended_ms=event.wall_ms)
        )
        if (
            event.is_cancelled
            and operation_record.kind is OperationKind.DRAIN_NODE
            and operation_record.node in self.nodes
        ):
            return image._with_drained_flag(operation_record.node, False)
        return image

    def _with_operation(self, operation: OperationRecord) -> MetadataImage:
        return replace(self, operations=with_changes(self.operations, {operation.id: operation}))

    # -- partitions --------------------------------------------------------------------------------------------------

    def _require_partition(self, event: Event, group: GroupId) -> PartitionRecord:
        return require_present(self.partition(group), event)[1]

    def _with_partition(self, changed: PartitionRecord) -> MetadataImage:
        topic = self.topics[self.groups[changed.group][0]]
        partitions = list(topic.partitions)
        loads = _updated_loads(self.loads, [changed], [partitions[changed.partition]])
        partitions[changed.partition] = changed
        return replace(self, loads=loads)._with_topic(replace(topic, partitions=tuple(partitions)))
