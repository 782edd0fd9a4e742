"""Value objects that describe a cluster: its nodes, topics, partitions and replicas. They are not protobuf messages."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from raftmq.common.frozen_dataclass import frozen
from raftmq.settings import TopicSettings


@frozen
class PartitionDescription:
    partition: int
    group_id: int
    leader: int | None
    """The leader's node id, or None if no leader is known."""
    leader_epoch: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    """The node ids of the in-sync replicas. It is empty if the responding node does not know them."""
    is_added: bool = False
    """Whether the partition was added after the topic was created, so that keys have moved to it."""


@dataclass(frozen=True)
class _TopicLayout:
    name: str
    topic_id: int
    partitions: tuple[PartitionDescription, ...]
    replication_factor: int


@dataclass(frozen=True)
class TopicDescription(TopicSettings, _TopicLayout):
    """A topic with its settings, each under its own name: `raftmq topic settings` explains them."""

    version: int = 0
    """Starts at 1, and grows whenever the settings are altered."""
    mirror_source: str = ""
    """The cluster and topic that this read-only topic is copied from, or "" if it is not mirrored."""
    has_chosen_replicas: bool = False
    """Whether the replication factor was chosen although the cluster had nodes for more replicas."""


@frozen
class NodeDescription:
    node_id: int
    host: str
    port: int
    rack: str
    fenced: bool
    """Whether the node has no session with the controller, or its session has expired."""
    parent_node_id: int = 0
    """For an additional process of a host, the node id of the host's main process. Otherwise 0."""

    def __str__(self) -> str:
        return f"node {self.node_id} at {self.host}:{self.port}"


@frozen
class ClusterNodeDescription:
    info: NodeDescription
    boot_count: int
    last_heard_ms: int
    """Milliseconds since the controller last received a heartbeat of the node."""
    led_partitions: int
    replicas: int
    controller_voter: bool
    disk: str = ""
    """Free space on the node's disk: "ample", "low" (the node accepts no records as a leader), "full" (nor as a
    follower), or "" if the node that answered does not know."""
    leaving: bool = False
    """The node is drained, or being drained."""
    max_cluster_version: int = 0
    """The newest cluster version that the node supports."""
    software_version: str = ""
    """The raftmq version that the node itself reports, or "" if it was not queried."""
    drain_operation_id: int = 0
    """The operation that is draining the node, or 0 if none is running."""

    @property
    def is_drained(self) -> bool:
        """Whether the node's drain has finished, so that it can be removed."""
        return self.leaving and not self.replicas and not self.drain_operation_id


@frozen
class VersionHold:
    """Explains why a rolling upgrade is not finalized, although all nodes support a newer cluster version.

    Until the version is raised, the nodes can be downgraded.
    """

    version: int
    """The newer version."""
    rises_in_ms: int | None
    """Milliseconds until the cluster version rises automatically, or None if the nodes below prevent that."""
    held_by: tuple[int, ...] = ()
    """Nodes whose configuration leaves the decision to an operator (``raise_version``)."""
    away: tuple[int, ...] = ()
    """The nodes that are down. They may restart with an older release."""


@frozen
class ClusterVersion:
    """The cluster-wide data format version, and the progress of a rolling upgrade towards a newer one.

    The version rises automatically some time after all nodes support a newer one.
    """

    version: int
    newest: int
    """The newest version that any node supports."""
    behind: tuple[int, ...] = ()
    """Nodes that do not support `newest`. The version does not rise until they are upgraded or removed."""
    unheard: tuple[int, ...] = ()
    """Nodes that have not reported yet which versions they support."""
    hold: VersionHold | None = None
    """Set while all nodes support a newer version, and the present one is kept so that they can be downgraded."""


@frozen
class PlannedMove:
    topic: str
    partition: int
    from_node_id: int
    """The node that loses the replica, or 0 if a replica is added."""
    to_node_id: int
    """The node that gets the replica, or 0 if a replica is removed."""
    bytes: int
    """The size of the log that is to be copied or removed."""


@frozen
class NodeShare:
    """A node's replica count, leader count and data size, before and after a planned cluster operation."""

    node_id: int
    replicas: int
    replicas_after: int
    leaders: int
    """Partitions that the node leads while it is up."""
    leaders_after: int
    bytes: int
    bytes_after: int


@frozen
class OperationPlan:
    moves: tuple[PlannedMove, ...]
    duration_ms: int
    """An estimate, from the sizes and the rates at which replicas are copied and verified."""
    shares: tuple[NodeShare, ...]


@frozen
class OperationDescription:
    """A long-running cluster operation, such as a node drain or a replica move, with its progress."""

    operation_id: int
    """The operation's id, or 0 if it was only validated and not started."""
    kind: str
    """add_node, drain_node, remove_node, move_replica, change_replication_factor, repair_node or balance."""
    state: str
    """running, cancelling, done or cancelled."""
    node_id: int
    """The node that the operation affects. For a move, this is the source node, and for a balance it is 0."""
    topic: str
    """The topic of a replica move, like `partition` and `to_node_id`. It is empty if the topic has been deleted."""
    partition: int
    to_node_id: int
    moves: int
    """The total number of replicas to move, of which `moves_left` remain."""
    moves_left: int
    reason: str
    """What the operation is waiting for, or why it ended, if `state` alone does not explain that."""
    started_ms: int
    """The start time, in milliseconds since the Unix epoch."""
    ended_ms: int | None
    """The end time in milliseconds since the Unix epoch, or None if the operation has not ended."""
    plan: OperationPlan | None = None
    """What the operation would do. None if this was not a dry run."""
    replication_factor: int = 0
    """The new replication factor of `topic`, or 0 for any other kind of operation."""

    @property
    def is_over(self) -> bool:
        return self.ended_ms is not None


@frozen
class NodeLink:
    """One node's report of its connectivity to the node `node_id`, in each direction."""

    node_id: int
    connected: bool
    """Whether the reporting node can reach the other node."""
    heard: bool
    """Whether the reporting node receives messages from the other node."""
    relays: tuple[int, ...] = ()
    """The nodes that relay the connection, in order, because the direct link to the other node is broken."""


@frozen
class Restraint:
    """A source of backpressure that rejects, delays or drops the records produced to a topic, or is about to."""

    topic: str
    partitions: tuple[int, ...]
    cause: str
    group: str = ""
    """The consumer group or queue group that causes the throttling, or "" if no group does."""
    refuses: bool = True
    """True if this already rejects, delays or drops producers' records, and False if it soon may."""


@frozen
class UserLoad:
    """What one user takes of a saturated node. Names are printable, and truncated to 128 characters."""

    user: str
    """The name under which quotas apply: a user name, or else a client id, or else "@" and a host. It is empty for the
    node's own work."""
    time_share: float
    """The user's share of the CPU time that the node scheduled in the last ten seconds, from 0 to 1."""
    reserved_bytes: int
    connections: int
    """The number of the user's connections that took some of that time or memory."""
    busiest_connection: str
    """The protocol and address of the connection that takes most, such as "kafka 10.0.0.7:51234"."""
    can_have_quota: bool = True
    """Whether a quota can be set for this name. If not, only the default quota applies to the user."""


@frozen
class Saturation:
    """What a saturated node is short of, and who takes most of it."""

    cpu_wait_ms: int
    """The longest wait for CPU time in the last ten seconds, or 0 if the node has enough CPU time."""
    memory_wait_ms: int
    """How long the oldest request for memory has been waiting, or 0 if the node has enough memory."""
    users: tuple[UserLoad, ...] = ()
    """Up to three users, beginning with the one that takes most of what the node is short of."""


@frozen
class MissingRule:
    """An ACL rule that a user would need for its current activity if permissions were enforced."""

    user: str
    resource: str
    """topic, group, exchange or cluster."""
    name: str
    allow: tuple[str, ...]
    """The operations to allow, such as read and write."""


@frozen
class DamageReport:
    """Damage that a node could not repair. `topic` is empty if it is not in a partition."""

    text: str
    topic: str = ""
    partition: int = 0


@frozen
class NodeView:
    """A node's report on its own local state, which other nodes cannot provide."""

    node_id: int
    software_version: str
    links: tuple[NodeLink, ...] = ()
    """Links to the other nodes in its cluster.yml or in the metadata."""
    metadata_index: int = 0
    """Log index of the newest metadata change that the node has applied: of two nodes, the node with the higher index
    has newer metadata."""
    unready: tuple[str, ...] = ()
    """The reasons why the node is not ready to serve clients, as its /readyz reports them."""
    restraints: tuple[Restraint, ...] = ()
    """The throttles in partitions that the node leads."""
    open: bool = False
    """Whether any client that reaches the client port may read and change everything."""
    certificate_expires: datetime | None = None
    """When the node's certificate expires, or None if the node does not use TLS."""
    accepts_both: bool = False
    """Whether the node's ports accept both TLS and plain text, because the cluster is migrating between them."""
    plain_text_clients: tuple[str, ...] = ()
    """While the node accepts both: hosts whose clients are connected in plain text, or were within the last hour."""
    enforces_permissions: bool = False
    """Whether ACLs are enforced. If not, every client that can connect may do everything."""
    suspect: bool = False
    """Whether the node has replicas that may have lost synced data. They do not count until they have caught up."""
    missing_rules: tuple[MissingRule, ...] = ()
    """The ACL rules that requests of the last day would have needed, while the node uses TLS but enforces no ACLs."""
    nameless_clients: tuple[str, ...] = ()
    """The hosts of clients that made unauthenticated requests in the last hour, under the same condition."""
    slow_sync_ms: int = 0
    """How long an fsync takes while the node's disk is slow, or 0 if the disk keeps up."""
    time_ms: int = 0
    """The node's clock when it responded, in milliseconds since the Unix epoch."""
    damage: tuple[str, ...] = ()
    """The damage on the node's disk that it could not repair, as one sentence for each problem."""
    saturation: Saturation | None = None
    """Why clients' work waits too long on this node, or None if the node keeps up."""
    client_certificates: tuple[tuple[str, datetime], ...] = ()
    """The users whose certificates expire first, each with the expiry of the newest one that the node has seen."""
    certificate_problems: tuple[str, ...] = ()
    """Why the node could not start with its certificate files as they are now."""
    probation_node_ids: tuple[int, ...] = ()
    """The nodes that keep falling behind this one, which leaves them out of the in-sync replicas for now."""
    damage_reports: tuple[DamageReport, ...] = ()
    """The same problems as `damage`, each with the partition that it concerns."""


@frozen
class ClusterDescription:
    cluster_id: str
    name: str
    nodes: tuple[ClusterNodeDescription, ...]
    controller: int | None
    """The node id of the controller's leader, or None if no leader is known."""
    controller_epoch: int
    topics: tuple[TopicDescription, ...]
    version: ClusterVersion
    view: NodeView | None = None
    """The responding node's report on its own state, or None if the description is merged from those of all nodes."""
    removed: tuple[int, ...] = ()
    """Nodes that an operator has removed and not added again."""


@frozen
class ReplicaDescription:
    """The state of a replica, as reported by the node that holds it. The topic name is empty for the controller's Raft
    group.
    """

    topic: str
    partition: int
    group_id: int
    role: str
    """follower, pre_candidate, candidate or leader."""
    term: int
    leader: int | None
    last_index: int
    persisted_index: int
    commit_index: int
    applied_index: int
    log_start_offset: int
    log_end_offset: int
    high_watermark: int
    suspect: bool
    """The replica may have lost synced data at its last start, and does not vote until it has caught up."""
    in_sync: tuple[int, ...]
    lag: Mapping[int, int]
    """Number of entries that each member of the Raft group is behind. Only leaders report `in_sync` and `lag`."""
    chain_hash: bytes
    chain_index: int


@frozen
class ServerDescription:
    node_id: int
    version: str
    api_level: int
    boot_count: int
    max_message_bytes: int
    max_batch_bytes: int
    unready: tuple[str, ...] = ()
    """The reasons why the node is not ready to serve clients, as its /readyz reports them."""
