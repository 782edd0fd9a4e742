"""Which features each cluster version added, and when a cluster may use them.

A node that reads an unknown event or command stops the Raft group whose log contains it. So a leader proposes only
events and commands of the *cluster version* or older. The cluster version is raised only to a version that every member
understands. Each node reports the newest version that it understands when it registers; a node that is too old for the
cluster is refused then.

``VERSION_FEATURES`` lists the versions. A new cluster uses the newest common version of its nodes at once. After an
upgrade, the cluster version stays for a while; until it rises, every node can be downgraded to the previous release:
see ``controller/cluster_version.py``.

Most commands in partitions need no separate check: commands about queue groups, and all commands of consumer groups,
can only follow an event that is checked here. Any other new command must be checked against ``cluster_version``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from raftmq.common.auth.acl_rules import VHOST_SEPARATOR, Resource, Rule
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId, ReplicaId
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.applied_definitions import DefinitionsApplied
from raftmq.core.metadata.applied_policy import PolicyApplied
from raftmq.core.metadata.events import (
    ClusterVersionRaised,
    Event,
    MirrorSourceSet,
    MoveBegun,
    NodeRegistered,
    OperationStarted,
    PartitionsAdded,
    TopicAltered,
    TopicCreated,
    TopicDemoted,
    TopicPromoted,
)
from raftmq.core.metadata.exchanges import (
    SNS,
    BindingAdded,
    ExchangeDeclared,
    ExchangeEvent,
    ExchangeKind,
    ExchangeRelabelled,
)
from raftmq.core.metadata.image import QUEUE_GROUP_KINDS, REPLICATION_FACTORS, MetadataImage
from raftmq.core.metadata.policies import PolicyEvent, PolicySet
from raftmq.core.metadata.policy_definitions import ALERT_AFTER, decode
from raftmq.core.metadata.queue_groups import QueueGroupDeleted, QueueGroupOverridden, QueueGroupSet
from raftmq.core.metadata.quota import QuotaEvent
from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.core.metadata.streams import is_stream
from raftmq.core.metadata.users import KeyEvent, SealsRequired, SessionEnded, SessionKeySet, UserEvent, UserSet
from raftmq.core.metadata.virtual_hosts import VirtualHostAltered, VirtualHostEvent
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import ClusterTooOld, NotReady
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, QueueSettings

CLUSTER_VERSION = 17
"""The newest cluster version that this code understands."""
VERSION_FEATURES = {
    1: "topics, producers, message ids, sessions, cluster operations",
    2: "exchanges, queue groups, consumer groups and their expiry, backlog limits, client quotas",
    3: "a new dead letter when a redriven message fails again",
    4: "delivery rate limits that are shared by all partitions of a topic",
    5: "backlog limits for queue groups",
    6: "queues that expire or drop large backlogs in small steps",
    7: "password authentication, ACLs, storing Kafka record batches unchanged",
    8: "adding partitions to a topic, committing earlier offsets as a consumer group member",
    9: "session revocation on logout, stored Kafka topic configs, deleting the offsets of unsubscribed topics",
    10: "transactions, log compaction",
    11: "AMQP queues and exchanges, safe retries of Kafka transaction commits",
    12: "SQS queues, SNS topics, access keys",
    13: "virtual hosts, policies, mirrors, several processes per host, metadata snapshots, corrected queue rules",
    14: "records in segment files, compact storage of deduplication ids and dead letters, default queue types, routing "
    "of delayed AMQP messages when they are due, mirroring of acknowledgements and dead letters, failback, "
    "tiered storage",
    15: "giving up records that every replica has lost, lease grace periods for AMQP nodes only, a queue's own "
    "threshold for alerts, Kafka share groups, AMQP streams, consistent-hash exchanges, the range assignor",
    16: "share groups that only read their topics and expire, assignors that a group's members vote for, changing a "
    "topic's replication factor",
    17: "durable auto-delete queues, message ids that last for their whole window, default retention for queues, "
    "permissions and deletions that the cluster remembers, a separate key for sessions, log entries that "
    "publishes share, delayed messages that can be sent again",
}
"""The features that each version added, as texts for users."""
NEW_CLUSTER = 1
"""The version of a cluster that has just been formed. It may rise at once, as no node needs to be downgraded."""

# The first cluster version that allows each feature:
OFFSETS_EXPIRE = 2  # coordinators may let groups without members expire
PARKINGS_NAMED = 3  # leaders may propose commands of version 3 (``partition.commands.PARKINGS_VERSION``)
DRAIN_SHARED = 4  # version 4 commands; earlier, each partition's share of a drain rate is rounded up
SWEEPS = 11  # leaders may propose commands of version 8: purges of queues, and releases that count as no delivery
QUEUE_RULES = 6  # leaders may propose commands of version 6; before, partitions apply older rules
USERS = 7  # users may log in with a password, and have ACL rules
KAFKA = 7  # leaders may append ``CODEC_KAFKA`` batches, and consumer groups may have Kafka members
MORE_PARTITIONS = 8  # the controller may add partitions to a topic
RANGE_ASSIGNOR = 15  # coordinators may propose commands of version 8, and store groups with this assignor
REWIND = 8  # coordinators may propose commands of version 4 (``consumer_groups.commands``)
LOGOUTS = 9  # the controller may end single sessions
UNDERSCORES = 9  # topic names may begin with "__"; before, nodes treat such topics as internal
OFFSETS_LEFT = 9  # coordinators may propose commands of version 5
COMPACTION = 10  # topics may be compacted, and leaders may propose commands of version 7 for them
TRANSACTIONS = 10  # the internal transactions topic, and all log entries for transactions, are allowed
NUMBERED_ENDS = 11  # coordinators may number the transaction markers that keep the producer epoch
AMQP = 11  # exchanges and bindings may have labels, and nodes may announce their in-memory queues to each other
FIRST_DELIVERIES = 12  # leaders may propose commands of version 9: groups keep the time of each first delivery
RECORD_IDS = 12  # leaders may append batches with an id for each record (``records.batch.RECORD_IDS_VERSION``)
SQS = 12  # topics may have SQS queue attributes, and users may have access keys
VIRTUAL_HOSTS = 13  # AMQP virtual hosts may be created, and ACL rules may name them
RABBITMQ_USERS = 13  # users may have a password hash from RabbitMQ, and ACL rules may be about bindings
LARGE_BATCHES = 13  # a topic's `max_batch_bytes` may exceed ``SMALL_BATCH_BYTES``
REJECT_PUBLISH_DLX = 13  # AMQP queues may be declared with this overflow policy, which older nodes cannot parse
ALERT_THRESHOLDS = 15  # policies may have the key ``alert-after``, which older controllers would not apply
CONSUMER_TIMEOUTS = 13  # the stored declaration of an AMQP queue may have ``x-consumer-timeout``
POLICIES = 13  # the cluster may have policies, which override the settings of queues and exchanges
SEALS = 13  # all nodes seal the headers that they vouch for, so a secured cluster may require seals
AMQP_HEADERS = 13  # records of AMQP messages store each header once, without the legacy envelope
SNS_ATTRIBUTES = 13  # SNS topics may have a policy, a size limit, a tracing mode and a signature version
SHARED_QUEUES = 13  # the controller deletes only a protocol's share of a queue (``cross_protocol_queues``)
SINGLE_VERIFIERS = 13  # a user may have a password verifier for only one SCRAM mechanism
METADATA_SNAPSHOTS = 13  # nodes store the metadata image as rows, and the controller may truncate the metadata log
KAFKA_SEQUENCES = 13  # Kafka sequence numbers may wrap around, and an expired producer may resume at any of them
KAFKA_NULLS = 13  # Kafka batches may set ``BatchHeader.keeps_nulls``, which changes what log compaction stores
REPLICA_ASSIGNMENTS = 13  # the controller places new partitions on the nodes that a request names
COMPACTED_END = 13  # leaders may compact the newest batch: all nodes tell Kafka's clients of a gap at the end of a log
MIRRORS = 13  # topics may be mirrored, and their leaders may append batches of ``records.batch.MIRRORED_VERSION``
DUE_TIMES = 13  # leaders may propose queue commands of version 10, and groups follow ``queues.settings.DUE_RULES``
PROCESSES = 13  # a node may register as an additional process of a host
DEFAULT_QUEUE_TYPES = 14  # virtual hosts may have a default queue type
REQUIRED_ACLS = 17  # the metadata may say that nodes must enforce ACLs, which older nodes would not obey
APPLIED_DEFINITIONS = 17  # the metadata may list the entries of definitions files that the cluster has had
SHARED_QUOTAS = 17  # a node may ask the others how much of a quota they need
AWAITED_METADATA = 17  # the controller may ask a node to wait for a metadata version
SESSION_KEYS = 17  # sessions are signed with a key that is not in the metadata, and that older nodes lack
VIRTUAL_HOST_ACLS = 14  # the controller deletes the ACL rules of a virtual host together with it
LATE_ROUTING = 14  # delayed AMQP messages wait in a holding queue, and all nodes route them when they are due
PAGED_STATE = 14  # leaders may propose commands of version 11, after which a partition stores its state in pages
FAILBACK = 14  # a promotion records where the copy ended, and topics may be demoted with commands of version 12
MIRRORED_QUEUES = 14  # leaders of mirrored topics may propose the queue op `AlignWithMirrorSource`
LEASE_GRACE = 14  # leaders lengthen the leases of AMQP consumers, and end them on time themselves
LEASE_GRACE_FLAG = 15  # every node sets `ReceiveRequest.lease_grace` for its AMQP consumers
SHARE_GROUPS = 15  # the metadata may have records of Kafka share groups
TIERED_STORAGE = 14  # topics may be tiered, and their leaders may then propose commands of version 13
SEGMENT_FILES = 14  # nodes may store their logs in segment files, which older releases cannot read
STREAMS = 15  # topics may be AMQP streams, which older nodes would serve as queues
CONSISTENT_HASH = 15  # exchanges may have this kind, which older nodes cannot replay
PLACEHOLDERS = 15  # logs may hold placeholders for lost entries, which break the hash chain for older releases
CATALOG_TERMS = 16  # the catalog of segment files may have their terms, in rows that older releases cannot read
GROUP_KINDS = QUEUE_GROUP_KINDS  # groups may have the kind "share", leaders may propose commands of version 14 for them
GROUP_COLONS = 16  # the names of queue groups may contain ":", which older nodes reject in requests
ASSIGNOR_VOTES = 16  # coordinators may propose commands of version 9, and store each member's choice of assignor
FORWARDED_COMMITS = 16  # coordinators may propose commands of version 10: commits that never rewind a classic group
WHOLE_LOGS = 17  # groups follow ``queues.settings.WHOLE_LOG_RULES``, and a seek may keep their dead letters
WHOLE_WINDOWS = 17  # leaders may propose deduplication windows whose count limits only generated ids
PAUSED_EXPIRY = 17  # a restore may stop the expiry times of enqueued messages until their partition has a leader
DURABLE_AUTO_DELETE = 17  # durable AMQP queues may be auto-delete queues, which older nodes would never delete
BATCH_PARTS = 17  # leaders may append batches of ``records.batch.PARTS_VERSION``
REPEATABLE_DELAYS = 17  # leaders count delays from the append, and older ones would reject a retry of such a batch
NESTED_DELAYS = 17  # a held AMQP message may name the delayed exchanges that it reached through other exchanges

SMALL_BATCH_BYTES = 8 * 1024 * 1024


def required_version(event: Event) -> int:
    """Return the lowest cluster version in which leaders may propose `event`."""
    if isinstance(event, QueueGroupSet):
        return max(GROUP_COLONS if ":" in event.name else 2, QUEUE_GROUP_SETTINGS.min_cluster_version(event.settings))
    if isinstance(event, TopicCreated | TopicAltered) and is_stream(event.settings):
        return max(STREAMS, TOPIC_SETTINGS.min_cluster_version(event.settings))
    if isinstance(event, ExchangeDeclared) and event.kind is ExchangeKind.CONSISTENT_HASH:
        return CONSISTENT_HASH
    if isinstance(event, ExchangeDeclared | BindingAdded) and (
        label := event.binding.label if isinstance(event, BindingAdded) else event.label
    ):
        return SQS if label.startswith(SNS) else AMQP
    if isinstance(event, ExchangeRelabelled | KeyEvent):
        return SQS
    if isinstance(event, ExchangeEvent | QueueGroupDeleted | QuotaEvent):
        return 2
    if isinstance(event, PolicySet) and ALERT_AFTER in decode(event.definition):
        return ALERT_THRESHOLDS
    if isinstance(event, QueueGroupOverridden):
        return max(POLICIES, QUEUE_GROUP_SETTINGS.min_cluster_version(event.settings))
    if isinstance(event, PolicyEvent | PolicyApplied):
        return POLICIES
    if isinstance(event, NodeRegistered) and event.parent:
        return PROCESSES
    if isinstance(event, ShareGroupSet):
        return GROUP_KINDS if event.idle_ms or event.deliveries else SHARE_GROUPS
    if (isinstance(event, OperationStarted) and event.replication_factor) or (
        isinstance(event, MoveBegun) and event.replicas
    ):
        return REPLICATION_FACTORS
    if isinstance(event, MirrorSourceSet):
        return MIRRORS
    if isinstance(event, TopicPromoted | TopicDemoted):
        return FAILBACK
    if isinstance(event, AclEnforcementSet):
        return REQUIRED_ACLS
    if isinstance(event, DefinitionsApplied):
        return APPLIED_DEFINITIONS
    if isinstance(event, SessionKeySet):
        return SESSION_KEYS
    if isinstance(event, SealsRequired):
        return SEALS
    if isinstance(event, VirtualHostEvent):
        return DEFAULT_QUEUE_TYPES if isinstance(event, VirtualHostAltered) else VIRTUAL_HOSTS
    if isinstance(event, UserSet) and event.is_imported:
        return RABBITMQ_USERS
    if isinstance(event, SessionEnded):
        return LOGOUTS
    if isinstance(event, UserSet) and len(event.verifiers) == 1:
        return SINGLE_VERIFIERS
    if isinstance(event, RulesSet):
        return max(map(_required_version_for_rule, event.rules), default=USERS)
    if isinstance(event, UserEvent):
        return USERS
    if isinstance(event, PartitionsAdded):
        return MORE_PARTITIONS
    if isinstance(event, TopicCreated | TopicAltered) and event.settings.max_batch_bytes > SMALL_BATCH_BYTES:
        return max(LARGE_BATCHES, TOPIC_SETTINGS.min_cluster_version(event.settings))
    if isinstance(event, TopicCreated) and event.kind is not TopicKind.RECORDS:
        return 2 if event.kind is TopicKind.CONSUMER_GROUPS else TRANSACTIONS
    if isinstance(event, TopicCreated) and event.name.startswith("__"):
        return max(UNDERSCORES, TOPIC_SETTINGS.min_cluster_version(event.settings))
    return TOPIC_SETTINGS.min_cluster_version(event.settings) if isinstance(event, TopicCreated | TopicAltered) else 1


def _required_version_for_rule(rule: Rule) -> int:
    if rule.resource is Resource.BINDING:
        return RABBITMQ_USERS
    return VIRTUAL_HOSTS if rule.resource is not Resource.GROUP and VHOST_SEPARATOR in rule.name else USERS


def batch_bytes_max(cluster_version: int) -> int:
    """Return the highest `max_batch_bytes` that a topic can have at this cluster version.

    Front ends use this so that their clients can still create topics and queues during an upgrade.
    """
    if NEW_CLUSTER < cluster_version < LARGE_BATCHES:
        return SMALL_BATCH_BYTES
    return TOPIC_SETTINGS["max_batch_bytes"].high


def supported_settings(settings: QueueSettings, cluster_version: int) -> QueueSettings:
    """Return the queue `settings` that this cluster version can store. If it is older than the version DUE_TIMES, the
    settings that were added in DUE_TIMES or later are reset to their defaults.

    Front ends use this so that their clients can still create queues during an upgrade.
    """
    if cluster_version == NEW_CLUSTER or cluster_version >= DUE_TIMES:
        return settings
    newer: dict[str, Any] = {
        setting.name: setting.default for setting in QUEUE_GROUP_SETTINGS if setting.since >= DUE_TIMES
    }
    return replace(settings, **newer)


@frozen
class VersionStatus:
    """The cluster version, and the nodes that prevent it from rising."""

    version: int
    newest: int
    """The newest version that any node understands. The cluster can use it once all nodes understand it."""
    behind: tuple[NodeId, ...]
    """Nodes that do not understand the newest version, ascending."""
    unheard: tuple[NodeId, ...]
    """Nodes that have not reported yet which version they understand, ascending."""


def version_status(image: MetadataImage, members: Iterable[ReplicaId]) -> VersionStatus:
    """Report how far the cluster version can be raised, and which nodes hold it back.

    See ``gate_events`` for `members`.
    """
    newest = max([image.cluster_version, *(node.max_cluster_version for node in image.nodes.values())])
    unheard = _nodes_without_version(image, members)
    behind = [
        number
        for number, node in sorted(image.nodes.items())
        if node.max_cluster_version < newest and number not in unheard
    ]
    return VersionStatus(image.cluster_version, newest, tuple(behind), tuple(unheard))


def gate_events(image: MetadataImage, members: Iterable[ReplicaId], decided: Sequence[Event]) -> list[Event]:
    """Check that the cluster version supports the metadata events `decided`, and return the events to propose. A new
    cluster is upgraded automatically: if the events need a higher version, an event that raises it comes first.

    `members` are the replicas of the metadata, whether their nodes have registered or not. Raises ClusterTooOld, and
    NotReady while a member has not reported yet which version it understands.
    """
    needed = max((required_version(event) for event in decided), default=1)
    if needed <= image.cluster_version:
        return list(decided)
    raise_version(needed, image, members)  # raises an error if a member does not understand the version
    if image.cluster_version != NEW_CLUSTER:
        raise ClusterTooOld(
            f"this feature needs cluster version {needed}. The cluster stays at {image.cluster_version} for "
            "now, so that its nodes can still be downgraded; 'raftmq cluster upgrade' raises it",
            metadata={"needed_version": str(needed), "cluster_version": str(image.cluster_version)},
        )
    return [ClusterVersionRaised(common_version(image, members)), *decided]


def common_version(image: MetadataImage, members: Iterable[ReplicaId]) -> int:
    """Return the newest cluster version that both this release and all member nodes support.

    Returns 0 if the cluster already uses it, or if a member has not reported its version yet.
    """
    if not image.nodes or _nodes_without_version(image, members):
        return 0
    newest = min(CLUSTER_VERSION, *(node.max_cluster_version for node in image.nodes.values()))
    return newest if newest > image.cluster_version else 0


def raise_version(version: int, image: MetadataImage, members: Iterable[ReplicaId]) -> list[Event]:
    """Return the event that raises the cluster version to `version`, or no events if the cluster has reached it.

    Raises ClusterTooOld if a node does not support that version, and NotReady if a member has not reported its version
    yet.
    """
    if version <= image.cluster_version:
        return []
    too_old = [node for node, node_record in sorted(image.nodes.items()) if node_record.max_cluster_version < version]
    if too_old:
        nodes = ", ".join(map(str, too_old))
        raise ClusterTooOld(
            f"this feature needs cluster version {version}, which node {nodes} does not support: upgrade it first",
            metadata={"nodes": nodes, "needed_version": str(version), "cluster_version": str(image.cluster_version)},
        )
    if unheard := _nodes_without_version(image, members):
        nodes = ", ".join(map(str, unheard))
        raise NotReady(
            f"this feature needs cluster version {version}, but node {nodes} has yet to register and report "
            "which versions it supports: try again"
        )
    return [ClusterVersionRaised(version)]


@frozen
class UpgradeHold:
    """The reason why the automatic upgrade of the cluster version is postponed although all nodes support a newer
    version. Until the version rises, the nodes can still be downgraded.
    """

    version: int
    """The newer version."""
    rises_in_ms: int | None
    """The milliseconds until the cluster version rises, or None if the nodes in `held_by` and `away` prevent that."""
    held_by: tuple[NodeId, ...] = ()
    """The nodes whose cluster.yml requires an operator to raise the version, in ascending order."""
    away: tuple[NodeId, ...] = ()
    """Fenced nodes, ascending: they may come back with an older release."""


def upgrade_hold(
    image: MetadataImage, members: Iterable[ReplicaId], windows: Mapping[NodeId, int], elapsed_ms: int
) -> UpgradeHold | None:
    """Return why the automatic upgrade of the cluster version is postponed, or None if the version may be raised now or
    there is no newer one.

    `windows` has each node's configured downgrade window: the milliseconds for which the version is kept after all
    nodes support the next one. 0 keeps it until an operator raises it. `elapsed_ms` is how long all nodes have
    supported it.
    """
    version = common_version(image, members)
    if not version or image.cluster_version == NEW_CLUSTER:
        return None
    held_by = tuple(node for node in sorted(image.nodes) if not windows[node])
    down = tuple(number for number, node in sorted(image.nodes.items()) if node.fenced)
    if held_by or down:
        return UpgradeHold(version, None, held_by, down)
    left_ms = max(windows.values()) - elapsed_ms
    return UpgradeHold(version, left_ms) if left_ms > 0 else None


def _nodes_without_version(image: MetadataImage, members: Iterable[ReplicaId]) -> list[NodeId]:
    """Return the nodes that have not reported yet which cluster version they understand.

    These are initial members that have not registered yet, and nodes whose disk was replaced, as the new process may
    run another release than the old one.

    A fenced node counts with the version that it reported. A removed node does not count, though it may stay a member
    until another node has taken over its vote.
    """
    removed = {replica.node for replica in image.removed}
    unknown = {member.node for member in members if member.node not in image.nodes} - removed
    return sorted(unknown | {number for number, node in image.nodes.items() if not node.boot_count})
