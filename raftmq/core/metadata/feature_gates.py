"""Which features wait for a cluster version, and when that version may rise.

A node that reads an unknown event or command stops the Raft group whose log contains it. So a leader proposes only
events and commands of the *cluster version* or older. The cluster version is raised only to a version that every member
understands. Each node reports the newest version that it understands when it registers; a node that is too old for the
cluster is refused then.

Everything up to `MIN_VERSION` is used without a check, because the transport refuses the nodes of releases that lack
any of it. The metadata of a new cluster, and of one with older data, is raised together with a node's registration
(``initial_raise``). After a rolling upgrade, the version stays for a while, so that every node can be downgraded: see
``controller/cluster_version.py``.

Most commands in partitions need no separate check: commands about queue groups, and all commands of consumer groups,
can only follow an event that is checked here. Any other new command must be checked against ``cluster_version``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId, ReplicaId
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.applied_definitions import DefinitionsApplied
from raftmq.core.metadata.events import (
    ClusterVersionRaised,
    Event,
    NodeFenced,
    NodeRegistered,
    NodeUnfenced,
    TopicAltered,
    TopicCreated,
)
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupOverridden, QueueGroupSet
from raftmq.core.metadata.users import SessionKeySet
from raftmq.errors import ClusterTooOld, NotReady
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS

CLUSTER_VERSION = 17
"""The newest cluster version that this code understands."""
MIN_VERSION = 16
"""The oldest cluster version at which this code serves clients. It reads the data of all versions."""
NEW_CLUSTER = 1
"""The version of a cluster whose first nodes have not all registered yet."""
VERSION_FEATURES = {
    17: "durable auto-delete queues, message ids that last for their whole window, default retention for queues, "
    "permissions and deletions that the cluster remembers, a separate key for sessions, log entries that "
    "publishes share, delayed messages that can be sent again, queues that push to AMQP consumers, "
    "storing AMQP arguments that have no effect",
}
"""The features that each version after the minimum adds, as texts for users."""

# The first cluster version that allows each feature:
REQUIRED_ACLS = 17  # the metadata may say that nodes must enforce ACLs, which older nodes would not obey
APPLIED_DEFINITIONS = 17  # the metadata may list the entries of definitions files that the cluster has had
SHARED_QUOTAS = 17  # a node may ask the others how much of a quota they need
AWAITED_METADATA = 17  # the controller may ask a node to wait for a metadata version
SESSION_KEYS = 17  # sessions are signed with a key that is not in the metadata, and that older nodes lack
WHOLE_LOGS = 17  # groups follow ``queues.settings.WHOLE_LOG_RULES``, and a seek may keep their dead letters
WHOLE_WINDOWS = 17  # leaders may propose deduplication windows whose count limits only generated ids
PAUSED_EXPIRY = 17  # a restore may stop the expiry times of enqueued messages until their partition has a leader
DURABLE_AUTO_DELETE = 17  # durable AMQP queues may be auto-delete queues, which older nodes would never delete
BATCH_PARTS = 17  # leaders may append batches of ``records.batch.PARTS_VERSION``
REPEATABLE_DELAYS = 17  # leaders count delays from the append, and older ones would reject a retry of such a batch
QUEUE_LINKS = 17  # a node may open a queue link to another, on which the leaders of queues push messages
NESTED_DELAYS = 17  # a held AMQP message may name the delayed exchanges that it reached through other exchanges
IGNORED_ARGUMENTS = 17  # AMQP labels may have the key "ignored", with which older nodes would not recognize them


def required_version(event: Event) -> int:
    """Return the lowest cluster version in which leaders may propose `event`."""
    match event:
        case NodeRegistered(parent=0) | NodeFenced() | NodeUnfenced() | ClusterVersionRaised():
            return NEW_CLUSTER
        case TopicCreated() | TopicAltered():
            return max(MIN_VERSION, TOPIC_SETTINGS.min_cluster_version(event.settings))
        case QueueGroupSet() | QueueGroupOverridden():
            return max(MIN_VERSION, QUEUE_GROUP_SETTINGS.min_cluster_version(event.settings))
        case AclEnforcementSet():
            return REQUIRED_ACLS
        case DefinitionsApplied():
            return APPLIED_DEFINITIONS
        case SessionKeySet():
            return SESSION_KEYS
    return MIN_VERSION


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

    See ``check_events`` for `members`.
    """
    newest = max([image.cluster_version, *(node.max_cluster_version for node in image.nodes.values())])
    unheard = _nodes_without_version(image, members)
    behind = [
        number
        for number, node in sorted(image.nodes.items())
        if node.max_cluster_version < newest and number not in unheard
    ]
    return VersionStatus(image.cluster_version, newest, tuple(behind), tuple(unheard))


def check_events(image: MetadataImage, members: Iterable[ReplicaId], decided: Sequence[Event]) -> None:
    """Raise ClusterTooOld unless the cluster version allows the events `decided`, or NotReady if it is about to rise.

    `members` are the replicas of the metadata, whether their nodes have registered or not.
    """
    needed = max(map(required_version, decided), default=NEW_CLUSTER)
    if needed <= image.cluster_version:
        return
    if obstacle := minimum_version_obstacle(image, members):
        raise NotReady(f"{obstacle}: try again")
    raise_version(needed, image, members)  # raises an error if a member does not understand the version
    raise ClusterTooOld(
        f"this feature needs cluster version {needed}. The cluster stays at {image.cluster_version} for "
        "now, so that its nodes can still be downgraded; 'raftmq cluster upgrade' raises it",
        metadata={"needed_version": str(needed), "cluster_version": str(image.cluster_version)},
    )


def minimum_version_obstacle(image: MetadataImage, members: Iterable[ReplicaId]) -> str:
    """Return why the cluster version is still below the minimum, or "" if it is not."""
    if image.cluster_version >= MIN_VERSION:
        return ""
    if image.cluster_version == NEW_CLUSTER:
        unheard = ", ".join(map(str, _nodes_without_version(image, members)))
        return f"node {unheard} has not registered yet" if unheard else "the cluster is starting"
    return (
        f"the cluster version is {image.cluster_version}, and must be at least {MIN_VERSION}. It rises when most nodes "
        "have started with this release, or with 'raftmq cluster upgrade'. That cannot be undone"
    )


def initial_raise(image: MetadataImage, members: Iterable[ReplicaId]) -> list[Event]:
    """Return the event that takes the cluster version to the minimum or beyond, if it is lower and that is possible.

    A new cluster takes the newest version of its nodes, once all have reported theirs. Older data waits for nobody:
    a node that is down can come back only with a release that the transport accepts.
    """
    if image.cluster_version >= MIN_VERSION:
        return []
    version = common_version(image, members) if image.cluster_version == NEW_CLUSTER else MIN_VERSION
    return [ClusterVersionRaised(version)] if version else []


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
    if not version or image.cluster_version < MIN_VERSION:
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
