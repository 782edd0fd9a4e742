"""The controller's logic for creating, altering and deleting topics.

A *decision* is a function that takes the image and a request, and returns events. For a bad request, it raises an error
that names the wrong field. An empty list of events means that nothing needs to change.

A decision itself changes nothing. The caller proposes the events as one log entry; when it is committed, every node
replays it and so changes its image. A decision must see the effects of all earlier decisions. So the caller makes one
decision after the other, and only after it has applied its whole log.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import field, replace
from typing import Any

from raftmq.common.auth.acl_rules import is_internal_topic_name
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, NodeId, PartitionId, ReplicaId
from raftmq.common.settings_schema import Value
from raftmq.core.metadata import streams, virtual_hosts
from raftmq.core.metadata.events import (
    Event,
    MirrorSourceSet,
    PartitionAssigned,
    PartitionsAdded,
    TopicAltered,
    TopicCreated,
    TopicDeleted,
)
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.min_in_sync import drop_stale_requested_value
from raftmq.core.metadata.placement import (
    Candidate,
    count_hosts,
    eligible_nodes,
    explicit_placement,
    place_replicas,
    with_preferred_leader,
)
from raftmq.core.metadata.queue_groups import check_single_active_worker, create_initial_groups, find
from raftmq.core.metadata.validation import check_name, check_range
from raftmq.core.raft.membership import majority
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import AlreadyExists, InvalidArgument, PreconditionFailed, UnexpectedVersion, UnknownTopic
from raftmq.settings import TOPIC_SETTINGS, QueueSettings, TopicSettings

GROUPS_TOPIC = "__groups"
"""The internal topic that stores the state of consumer groups. A group's name hashes to a partition of this topic, and
the leader of that partition is the group's coordinator."""
TRANSACTIONS_TOPIC = "__raftmq_transactions"
"""The internal topic for transactions, partitioned by transactional id. Topic names that begin with "__raftmq" are
reserved.
"""
INTERNAL_TOPICS = {TopicKind.CONSUMER_GROUPS: GROUPS_TOPIC, TopicKind.TRANSACTIONS: TRANSACTIONS_TOPIC}
INTERNAL_PARTITIONS = 8
_INTERNAL_BATCH_BYTES = 1024 * 1024

_NAME_SHOWN = 253
_MIRROR_SOURCE_MAX = 512
_REPLICAS_MAX = 2**31 - 1


@frozen
class TopicPolicy:
    """The cluster's defaults and limits for topics. Each default is named after the topic setting it applies to."""

    partitions: int = 3
    replication_factor: int = 3
    min_in_sync_replicas: int = 0
    """The default for topics created without this setting and without a replication factor. 0 means a majority."""
    max_batch_bytes: int = 1024 * 1024
    retention_ms: int = 0
    """The retention of topics that are created without one; see ``CreateTopic.takes_default_retention``."""
    message_id_window_ms: int = 10 * 60 * 1000
    message_id_window_count: int = 10_000
    partitions_max: int = 10_000
    topics_total_max: int = 10_000
    partitions_total_max: int = 20_000
    """The maximum number of partitions of all topics together."""


@frozen
class CreateTopic:
    """A request to create a topic. A setting of 0 stands for the cluster's default."""

    name: str
    partitions: int = 0
    replication_factor: int = 0
    settings: TopicSettings = TopicSettings()
    queue_groups: tuple[tuple[str, QueueSettings], ...] = ()
    """The name and settings of each queue group to create with the topic."""
    leader: int = 0
    """The node that should lead all partitions, if it may get replicas. 0 spreads the leaders."""
    assignments: Sequence[Sequence[int]] = ()
    """The node ids of each partition. If it is empty, the controller chooses them."""
    states_retention: bool = False
    """Whether the request has a retention, which may be 0 for "forever"."""
    mirror_source: str = ""
    """If it is not empty, the topic is a read-only mirror of the topic that this text identifies."""

    @property
    def takes_default_retention(self) -> bool:
        """Whether the cluster's default retention applies. It does not to a compacted topic, nor to a queue of AMQP or
        SQS, which has its protocol's rules."""
        settings = self.settings
        is_decided = self.states_retention or settings.retention_ms or settings.amqp_settings or settings.sqs_settings
        return not is_decided and settings.cleanup_policy == "delete"


@frozen
class AlterTopic:
    """A request to alter a topic's settings, or to add partitions. Settings that `changes` does not name stay the
    same."""

    name: str
    changes: Mapping[str, Value] = field(default_factory=dict)
    partitions: int | None = None
    """The new number of partitions. The request is rejected if the topic has more."""
    replication_factor: int | None = None
    """Only a cluster operation changes the replication factor, so this must be the topic's."""
    expected_version: int = 0
    """The request is rejected unless the topic has this version. 0 accepts any version."""
    assignments: Sequence[Sequence[int]] = ()
    """The node ids of each added partition. If it is empty, the controller chooses them."""


def create_topic(
    image: MetadataImage, request: CreateTopic, policy: TopicPolicy, unreachable: Collection[NodeId] = ()
) -> list[Event]:
    """Create a topic with its work queues (queue groups), and choose the nodes for its replicas.

    `unreachable` lists the nodes that seem to be down but are not fenced yet: see ``placement.eligible_nodes``.

    Raises InvalidArgument, AlreadyExists, PreconditionFailed (more replicas than nodes, or more topics or partitions
    than the cluster may have) or NotEnoughReplicas (too few nodes are up for a majority of the replicas).
    """
    check_name(request.name)
    virtual_hosts.require_existing(image, request.name)
    check_mirror_source(request.mirror_source)
    if request.name in image.topics:
        raise AlreadyExists(f"topic {request.name} exists", field="name")
    has_single_worker = any(settings.single_active_worker for _, settings in request.queue_groups)
    partitions = request.partitions or (1 if has_single_worker else policy.partitions)
    replicas = request.replication_factor or policy.replication_factor
    check_range(partitions, 1, policy.partitions_max, "partitions")
    streams.check_single_partition(request.name, request.settings, partitions)
    check_range(replicas, 1, _REPLICAS_MAX, "replication_factor")
    candidates = _candidate_nodes(image)
    if replicas > (hosts := count_hosts(candidates)):
        note = " (the processes of one host count as one node)" if hosts < len(candidates) else ""
        raise PreconditionFailed(
            f"{replicas} replicas need as many nodes, but only {hosts} are registered and not drained{note}",
            field="replication_factor",
        )
    is_default = not request.replication_factor
    settings = with_defaults(request.settings, policy, replicas, policy.min_in_sync_replicas if is_default else 0)
    if request.takes_default_retention and policy.retention_ms:
        if image.cluster_version >= TOPIC_SETTINGS["keeps_unfinished"].since:
            settings = replace(settings, retention_ms=policy.retention_ms, keeps_unfinished=True)
        elif not request.queue_groups:
            settings = replace(settings, retention_ms=policy.retention_ms)
    if len(image.topics) >= policy.topics_total_max:
        raise PreconditionFailed(
            f"the cluster has {len(image.topics)} topics and allows no more: delete some, or raise limits.max_topics",
            field="name",
        )
    _check_cluster_partition_limit(image, partitions, policy)
    if request.assignments:
        placed = explicit_placement(request.assignments, candidates, partitions, replicas)
    else:
        placed = place_replicas(eligible_nodes(candidates, replicas, unreachable), partitions, replicas, image.loads)
        placed = with_preferred_leader(request.leader, candidates, placed, image.loads)
    created = TopicCreated(
        image.next_topic_id, request.name, replicas, _partition_assignment_events(image, placed), settings
    )
    mirrored = [MirrorSourceSet(created.topic_id, request.mirror_source)] if request.mirror_source else []
    if not request.queue_groups:
        return [created, *mirrored]
    # The groups come first, so that they treat all partitions as added, and read them from the first record.
    return [*create_initial_groups(image.replay(created), request.name, request.queue_groups), created, *mirrored]


def check_mirror_source(source: str) -> None:
    if len(source) > _MIRROR_SOURCE_MAX or not source.isprintable():
        raise InvalidArgument(
            f"mirror_source must have at most {_MIRROR_SOURCE_MAX} printable characters", field="mirror_source"
        )


def create_internal_topic(
    image: MetadataImage, kind: TopicKind, replicas: int, partitions: int = INTERNAL_PARTITIONS
) -> list[Event]:
    """Create the topic that stores consumer groups, or transactions. Returns no events if it exists.

    Each partition gets one replica on each host that is not drained, but at most `replicas`. Raises NotEnoughReplicas.
    """
    if INTERNAL_TOPICS[kind] in image.topics:
        return []
    staying = _candidate_nodes(image)
    replicas = min(replicas, count_hosts(staying))
    staying = eligible_nodes(staying, replicas)
    # A few dozen names that differ only in a number hash to every second partition. So nodes are chosen for the even
    # partitions first, then for the odd ones: this spreads the partitions in use evenly over the nodes.
    in_turn = [*range(0, partitions, 2), *range(1, partitions, 2)]
    placed = dict(zip(in_turn, place_replicas(staying, partitions, replicas, image.loads), strict=True))
    assigned = _partition_assignment_events(image, [placed[number] for number in range(partitions)])
    settings = TopicSettings(min_in_sync_replicas=majority(replicas), max_batch_bytes=_INTERNAL_BATCH_BYTES)
    return [TopicCreated(image.next_topic_id, INTERNAL_TOPICS[kind], replicas, assigned, settings, kind=kind)]


def _candidate_nodes(image: MetadataImage) -> list[Candidate]:
    """Return the nodes that may get replicas, which are those that are not drained."""
    return [
        Candidate(node.id, node.rack, node.fenced, node.parent) for node in image.nodes.values() if not node.leaving
    ]


def _partition_assignment_events(
    image: MetadataImage, placed: Sequence[Sequence[ReplicaId]], first: int = 0
) -> tuple[PartitionAssigned, ...]:
    """Return the events that assign new partitions, numbered from `first` on."""
    return tuple(
        PartitionAssigned(GroupId(image.next_group_id + number), PartitionId(first + number), tuple(replicas))
        for number, replicas in enumerate(placed)
    )


def alter_topic(
    image: MetadataImage,
    request: AlterTopic,
    policy: TopicPolicy,
    wall_ms: int = 0,
    unreachable: Collection[NodeId] = (),
) -> list[Event]:
    """Alter a topic's settings or add partitions. Returns no events if the request changes nothing.

    A topic cannot lose partitions, because their records would be lost. Another replication factor requires moving
    data: see ``replication_factor``.

    Raises UnknownTopic, InvalidArgument, which names the field, UnexpectedVersion, and the errors of ``create_topic``
    about replicas and the number of partitions.
    """
    topic = require_alterable_topic(image, request.name)
    if request.expected_version not in (0, topic.version):
        raise UnexpectedVersion(
            f"topic {topic.name} is at version {topic.version}, but the request expected version "
            f"{request.expected_version}",
            field="expected_version",
            metadata={"version": str(topic.version)},
        )
    if request.replication_factor not in (None, topic.replicas):
        raise InvalidArgument(
            f"topic {topic.name} has {topic.replicas} replicas, and changing that is a cluster operation: use "
            "ChangeReplicationFactor, or 'raftmq topic alter'",
            field="replication_factor",
        )
    changes: dict[str, Any] = {**request.changes}
    settings = with_defaults(replace(topic.settings, **changes), policy, topic.replicas)
    if "min_in_sync_replicas" in changes and "kafka_settings" not in changes:
        settings = drop_stale_requested_value(settings, changes["min_in_sync_replicas"])
    _check_tiering_change(topic, settings)
    altered: list[Event] = [] if settings == topic.settings else [TopicAltered(topic.topic_id, settings)]
    wanted = len(topic.partitions) if request.partitions is None else request.partitions
    streams.check_single_partition(topic.name, settings, wanted)
    return altered + _add_partitions(image, topic, wanted, policy, wall_ms, unreachable, request.assignments)


def is_sqs_fifo(image: MetadataImage, topic: TopicRecord) -> bool:
    group = find(image, topic.topic_id, "sqs")
    return bool(topic.settings.sqs_settings and group and group.settings.ordered_by_key)


def _add_partitions(
    image: MetadataImage,
    topic: TopicRecord,
    wanted: int,
    policy: TopicPolicy,
    wall_ms: int,
    unreachable: Collection[NodeId],
    assignments: Sequence[Sequence[int]],
) -> list[Event]:
    """Return the events that increase a topic's partition count to `wanted`. The new partitions are placed like those
    of a new topic, and existing partitions do not move.
    """
    present = len(topic.partitions)
    if wanted < present:
        raise InvalidArgument(
            f"topic {topic.name} has {present} partitions, and the number cannot be reduced because records would be "
            "lost",
            field="partitions",
        )
    if wanted == present:
        return []
    if is_sqs_fifo(image, topic):
        raise PreconditionFailed(
            f"topic {topic.name} is an SQS FIFO queue: adding partitions could break the order of messages "
            "within a message group",
            field="partitions",
        )
    if any(group.settings.single_active_worker for group in image.queue_groups_of(topic.topic_id)):
        check_single_active_worker(image, topic, wanted, "partitions")
    check_range(wanted, 1, policy.partitions_max, "partitions")
    _check_cluster_partition_limit(image, wanted - present, policy)
    if assignments:
        placed = explicit_placement(assignments, _candidate_nodes(image), wanted - present, topic.replicas)
    else:
        nodes = eligible_nodes(_candidate_nodes(image), topic.replicas, unreachable)
        placed = place_replicas(nodes, wanted - present, topic.replicas, image.loads)
    return [PartitionsAdded(topic.topic_id, _partition_assignment_events(image, placed, present), wall_ms)]


def with_defaults(
    settings: TopicSettings, policy: TopicPolicy, replicas: int, min_in_sync_replicas: int = 0
) -> TopicSettings:
    """Return `settings` with each 0 that stands for a default replaced by the cluster's default.

    `min_in_sync_replicas` is the default of that setting, where 0 means a majority of `replicas`. Raises
    InvalidArgument.
    """
    defaults: dict[str, Any] = {
        option.name: getattr(policy, option.name, option.default)
        for option in TOPIC_SETTINGS
        if option.zero_is_default and not getattr(settings, option.name)
    }
    # A value below the majority would add nothing to Raft's guarantee; with a value above `replicas`, every write would
    # be refused.
    in_sync = settings.min_in_sync_replicas or min_in_sync_replicas or majority(replicas)
    check_range(in_sync, majority(replicas), replicas, "min_in_sync_replicas")
    defaults["min_in_sync_replicas"] = in_sync
    complete = replace(settings, **defaults)
    TOPIC_SETTINGS.check(complete)
    _check_cleanup_settings(complete)
    return complete


def _check_cleanup_settings(settings: TopicSettings) -> None:
    """Raise InvalidArgument for settings that contradict each other."""
    if settings.tiered and settings.compacts:
        raise InvalidArgument("a topic cannot be tiered if its cleanup_policy includes compaction", field="tiered")
    if 0 < settings.max_compaction_lag_ms < settings.min_compaction_lag_ms:
        least = TOPIC_SETTINGS["min_compaction_lag_ms"].text(settings.min_compaction_lag_ms)
        raise InvalidArgument(
            f"max_compaction_lag_ms must be at least min_compaction_lag_ms ({least})", field="max_compaction_lag"
        )
    if not settings.deletes and settings.depth and settings.overflow == "drop_oldest":
        raise InvalidArgument(
            "overflow=drop_oldest removes records that cleanup_policy=compact keeps: use compact_delete, or another "
            "overflow policy",
            field="cleanup_policy",
        )


def _check_tiering_change(topic: TopicRecord, settings: TopicSettings) -> None:
    """Raise InvalidArgument if a topic would change from compaction to tiering, or the reverse."""
    if settings.compacts and (topic.settings.tiered or topic.was_tiered):
        raise InvalidArgument(
            f"topic {topic.name} cannot be compacted, because it may have records in the object store",
            field="cleanup_policy",
        )
    if settings.tiered and (topic.settings.compacts or topic.was_compacted):
        raise InvalidArgument(
            f"topic {topic.name} cannot be tiered, because its cleanup_policy has included compaction: copy its "
            "records to a new topic",
            field="tiered",
        )


def delete_topic(image: MetadataImage, name: str) -> list[Event]:
    """Delete a topic and its records. Raises UnknownTopic, or InvalidArgument if the name is reserved."""
    return [TopicDeleted(require_alterable_topic(image, name).topic_id)]


def require_alterable_topic(image: MetadataImage, name: str) -> TopicRecord:
    """Find a topic that users may alter. Raises InvalidArgument (the name is reserved) or UnknownTopic."""
    if is_internal_topic_name(name):
        raise InvalidArgument(f"{name[:50]} is reserved for raftmq's internal use", field="name")
    topic = image.topics.get(name)
    if topic is None:
        raise UnknownTopic(f"there is no topic {name[:_NAME_SHOWN]!r}", field="name")
    return topic


def _check_cluster_partition_limit(image: MetadataImage, more: int, policy: TopicPolicy) -> None:
    """Raise PreconditionFailed if the cluster would have too many partitions. They are limited because every replica
    takes memory and heartbeats on its node, even when it is not used.
    """
    present = len(image.groups)
    if present + more > policy.partitions_total_max:
        raise PreconditionFailed(
            f"the cluster has {present} partitions, and the request would exceed the limit of "
            f"{policy.partitions_total_max}: delete topics, or raise limits.max_partitions",
            field="partitions",
        )
