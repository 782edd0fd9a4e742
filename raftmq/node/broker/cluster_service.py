"""The Cluster service's methods for nodes, replicas, leadership and one node's view of its peers. Long-running
operations, such as draining a node, are in ``cluster_operations``.

No node sees the whole cluster: with one link cut, three nodes have three different views. For a full picture, query
each node, directly or through another, and merge the responses (``raftmq.client.admin.cluster``).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import rule_to_proto
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, Tick
from raftmq.common.tls.node_credentials import PLAIN_TEXT, Security
from raftmq.core.metadata.events import OperationKind
from raftmq.core.metadata.image import MetadataImage, NodeRecord
from raftmq.core.raft.types import Role
from raftmq.errors import InvalidArgument, UnknownNode
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.method_table import (
    DECISION_LIMIT_MS,
    LeaderTarget,
    MethodHandler,
    NodeTarget,
    controller_handler,
    unary,
)
from raftmq.node.broker.metadata_view import NOBODY, MetadataView, node_info
from raftmq.node.broker.security.acl_dry_run import AclDryRun
from raftmq.node.broker.security.quotas import Quotas
from raftmq.node.io_interfaces import DiskSpaceLevel, StorageError, Store
from raftmq.node.partition.leader.backpressure import Backpressure, OverflowEvent
from raftmq.node.partition.leader.queue_full import QUEUE_GROUP, NamedGroup
from raftmq.node.replica.repair.alerts import DamageAlert
from raftmq.node.replica.replica import Replica
from raftmq.v1 import cluster_pb2
from raftmq.version import __version__

HEARD_WITHIN_MS = 6_000
"""Default time without a message after which a node is reported as unreachable."""


async def _never_accepts_connections(_: NodeId) -> bool:
    return False


@frozen
class NodeHealth:
    """Callbacks that supply this node's health status to DescribeCluster. The defaults describe a healthy node."""

    unready: Callable[[], Sequence[str]] = tuple
    """Returns the readiness checks that fail, one line each."""
    restraints: Callable[[], Sequence[cluster_pb2.Restraint]] = tuple
    """Returns the throttles on producers to the partitions that this node leads."""
    on_probation: Callable[[], Iterable[NodeId]] = tuple
    """Returns the peers that keep falling behind this node."""
    slow_sync_ms: Callable[[], int] = lambda: 0
    """Returns how long a sync takes while the disk is slow, and 0 otherwise."""
    damage: Callable[[], Sequence[DamageAlert]] = tuple
    """Returns the damage that the node could not repair."""
    saturation: Callable[[], cluster_pb2.Saturation | None] = lambda: None
    """Returns who takes most of the node while it is saturated. It names clients, so it may only be shown to callers
    who may list connections.
    """


@frozen
class SecurityStatus:
    """What DescribeCluster reports about this node's security. The defaults describe a node without authentication or
    TLS.
    """

    is_open: bool = True
    """Whether clients may connect without a user or a certificate."""
    enforces_permissions: bool = False
    acl_dry_run: AclDryRun | None = None
    """Records what ACLs would deny. It is None if ACLs are enforced, or if callers have no names."""
    tls: Security = PLAIN_TEXT
    plain_text_clients: Callable[[], Sequence[str]] = tuple
    """Returns the hosts that recently connected without TLS, while this node accepts both kinds of connection."""


class OtherNodes:
    """The other nodes of the cluster, and whether this node can reach them.

    `known` returns the nodes in cluster.yml or the metadata, except `me`. `accepts` returns whether a process accepts
    connections at a node's address. A node counts as reachable if it has been silent for less than `heard_within_ms`.
    """

    def __init__(
        self,
        me: NodeId,
        known: Callable[[], Collection[NodeId]] = tuple,
        *,
        is_connected: Callable[[NodeId], bool] = lambda _node: False,
        path_to: Callable[[NodeId], Collection[NodeId]] = lambda _node: (),
        accepts: Callable[[NodeId], Awaitable[bool]] = _never_accepts_connections,
        heard_within_ms: int = HEARD_WITHIN_MS,
    ) -> None:
        self._own_node_id = me
        self.known = known
        self.is_connected = is_connected
        self.path_to = path_to
        self.accepts = accepts
        self.heard_within_ms = heard_within_ms

    def with_me(self) -> list[NodeId]:
        return sorted({self._own_node_id, *self.known()})

    def target(self, request: Any) -> NodeTarget | None:
        """Route a request to the node in its ``node_id`` field. Return None, so that it is handled locally, if the
        field is unset or names this node. Raises UnknownNode.
        """
        node = NodeId(request.node_id)
        if node in (0, self._own_node_id):
            return None
        if node not in self.known():
            raise UnknownNode(f"there is no node {node}", field="node_id")
        return NodeTarget(node)


def removed_nodes(image: MetadataImage) -> list[NodeId]:
    """Return the nodes that an operator removed and has not added back. cluster.yml may still list them."""
    present = image.nodes.keys() | image.addresses().keys()
    return sorted({replica.node for replica in image.removed} - present)


def chain_hash_at(replica: Replica, index: LogIndex, store: Store) -> bytes | None:
    """Return the running hash of a replica's log up to `index`, or None if that index is outside the log.

    This reads from disk if the entry is not in memory, so do not call it on the event loop.
    """
    if index == replica.row.raft_start - 1:
        return replica.row.anchor.chain
    entry = replica.entry(index)
    if entry is not None:
        return entry.chain
    if index < replica.row.raft_start:
        return None
    try:
        return store.read_entries(replica.generation, index, index, 1)[0].chain
    except StorageError:
        # The replica may have been dropped or truncated meanwhile. Detecting and handling corruption is left to the
        # replica.
        return None


RECENT_MS = 15_000
"""A throttled producer retries within seconds, so a throttle counts as over after this long without a rejection."""
CLIENTS_NAMED = 10


def throttle_reports(
    backpressure: Backpressure, quotas: Quotas, image: MetadataImage, now: Tick
) -> list[cluster_pb2.Restraint]:
    """Report the backlog limits and client quotas that have throttled traffic on this node in the last `RECENT_MS`."""
    return [*_backlog_throttles(backpressure, image, now), *_quota_throttles(quotas)]


def _backlog_throttles(backpressure: Backpressure, image: MetadataImage, now: Tick) -> list[cluster_pb2.Restraint]:
    """Return one throttle report for each topic and each of its lagging consumer groups or work queues, where a backlog
    limit has recently caused records to be delayed, rejected or dropped.
    """
    restraints: dict[tuple[str, NamedGroup | None, str], cluster_pb2.Restraint] = {}
    for (group, queue), full in sorted(backpressure.full.items()):
        partition_of = image.groups.get(group)
        if partition_of is None or now - full.at >= RECENT_MS:
            del backpressure.full[group, queue]
            continue
        topic, partition = partition_of
        behind = NamedGroup(QUEUE_GROUP, queue) if queue else backpressure.slowest_reader(group)
        restraint = restraints.setdefault((topic, behind, full.what), cluster_pb2.Restraint(topic=topic, refuses=True))
        restraint.partitions.append(partition)
        restraint.group = behind.name if behind else ""
        restraint.cause = _describe_throttle_cause(topic, behind, full, is_own=bool(queue))
    return list(restraints.values())


def _describe_throttle_cause(topic: str, behind: NamedGroup | None, full: OverflowEvent, *, is_own: bool) -> str:
    became = "kept waiting" if full.overflow.name == "BLOCK" else full.what
    if is_own:
        return f"the backlog of {behind} exceeds its limit, and records are {became}: add workers"
    why = f"records are {became}, because partitions exceed the topic's depth limit"
    if not behind:
        return f"{why}: change the limit with 'raftmq topic alter {topic}'"
    return f"{why}, and {behind} is furthest behind: let it catch up, or delete it if it is no longer needed"


def _quota_throttles(quotas: Quotas) -> list[cluster_pb2.Restraint]:
    held = quotas.recently_throttled(RECENT_MS / 1000)[:CLIENTS_NAMED]
    return [
        cluster_pb2.Restraint(
            cause=f"client {client} has exceeded its quota {quota}: see 'raftmq quota list'", refuses=True
        )
        for client, quota in held
    ]


TRANSFER_LIMIT_MS = 10_000
SILENCE_MAX_MS = 2**39
"""A silence longer than any that can be measured, which means that no message has ever arrived from the node."""

_DISK_LEVELS = {level: cluster_pb2.DiskLevel.Value(f"DISK_LEVEL_{level.name}") for level in DiskSpaceLevel}


class ClusterService:
    def __init__(
        self, view: MetadataView, store: Store, nodes: OtherNodes, health: NodeHealth, security: SecurityStatus
    ) -> None:
        self._view = view
        self._store = store
        self._nodes = nodes
        self._health = health
        self._security = security

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.DESCRIBE_CLUSTER, self.describe_cluster, target=self._nodes.target),
            unary(rpc_methods.LIST_REPLICAS, self.list_replicas, target=self._nodes.target),
            unary(rpc_methods.TRANSFER_LEADER, self.transfer_leader, target=self._route_transfer_leader),
            controller_handler(
                rpc_methods.RAISE_CLUSTER_VERSION, self.raise_cluster_version, version="cluster version"
            ),
        ]

    # -- DescribeCluster -------------------------------------------------------------------------------------------

    async def describe_cluster(
        self, request: cluster_pb2.DescribeClusterRequest, _context: CallContext
    ) -> cluster_pb2.DescribeClusterResponse:
        """Describe the cluster from this node's local state, so that the call also works without a controller
        leader.
        """
        view = self._view
        controller, controller_epoch = view.controller.controller() or NOBODY
        led, held = self._count_leaders_and_replicas()
        controllers = view.replicas.group(CONTROLLER_GROUP)
        voters = set() if controllers is None else {voter.node for voter in controllers.voters()}
        nodes = [
            self._describe_node(node, led[node_id], held[node_id], node_id in voters)
            for node_id, node in sorted(view.image.nodes.items())
        ]
        return cluster_pb2.DescribeClusterResponse(
            header=view.controller_header(),
            cluster_name=view.controller.cluster_name,
            nodes=nodes,
            controller_node_id=controller,
            controller_epoch=controller_epoch,
            topics=() if request.without_topics else view.topics(include_internal=True),
            version=self._describe_cluster_version(),
            view=self._local_node_view(),
            removed_node_ids=removed_nodes(view.image),
        )

    def _local_node_view(self) -> cluster_pb2.NodeView:
        """Return the part of the DescribeCluster response that only this node knows, such as its version, health and
        connections to peers.
        """
        nodes = self._nodes
        health = self._health
        security = self._security
        controller = self._view.controller
        acl_dry_run = security.acl_dry_run
        watch = security.tls.certificate_watch
        gone = removed_nodes(controller.image)
        expires_s = security.tls.expires_s()
        damage = health.damage()
        return cluster_pb2.NodeView(
            software_version=__version__,
            links=[
                cluster_pb2.NodeLink(
                    node_id=node,
                    connected=nodes.is_connected(node),
                    relay_node_ids=nodes.path_to(node),
                    heard=controller.node_silence_ms(node) < nodes.heard_within_ms,
                )
                for node in sorted(nodes.known())
                if node not in gone
            ],
            metadata_index=controller.image.version,
            unready=health.unready(),
            restraints=health.restraints(),
            open=security.is_open,
            certificate_expires=Timestamp(seconds=expires_s) if expires_s else None,
            accepts_both=security.tls.accepts_both,
            plain_text_clients=security.plain_text_clients(),
            enforces_permissions=security.enforces_permissions,
            suspect=any(replica.row.suspect for replica in self._view.replicas.groups.values()),
            missing_rules=() if acl_dry_run is None else map(rule_to_proto, acl_dry_run.missing_rules()),
            nameless_clients=() if acl_dry_run is None else acl_dry_run.anonymous_hosts(),
            slow_sync_ms=health.slow_sync_ms(),
            time_ms=self._view.local_partitions.wall_ms(),
            damage=[alert.text for alert in damage],
            damage_reports=[
                cluster_pb2.DamageReport(text=alert.text, topic=alert.topic, partition=alert.partition)
                for alert in damage
            ],
            saturation=health.saturation(),
            client_certificates={user: Timestamp(seconds=until_s) for user, until_s in watch.clients().items()},
            certificate_problems=watch.problems(),
            probation_node_ids=sorted(health.on_probation()),
        )

    def _describe_cluster_version(self) -> cluster_pb2.ClusterVersion:
        standing = self._view.controller.version_status()
        hold = self._view.controller.upgrade.hold_reason()
        version = cluster_pb2.ClusterVersion(
            version=standing.version,
            newest=standing.newest,
            behind_node_ids=standing.behind,
            unheard_node_ids=standing.unheard,
        )
        if hold is not None:
            version.hold.version = hold.version
            version.hold.held_by_node_ids.extend(hold.held_by)
            version.hold.away_node_ids.extend(hold.away)
            if hold.rises_in_ms is not None:
                version.hold.rises_in.FromMilliseconds(hold.rises_in_ms)
        return version

    async def raise_cluster_version(
        self, request: cluster_pb2.RaiseClusterVersionRequest, context: CallContext
    ) -> cluster_pb2.RaiseClusterVersionResponse:
        """Finalize an upgrade, enabling the features that were held back to allow a rollback."""
        await self._view.controller.upgrade.finish(
            request.version, context.cap_to_remaining(DECISION_LIMIT_MS), validate_only=request.validate_only
        )
        return cluster_pb2.RaiseClusterVersionResponse(
            header=self._view.controller_header(), version=self._describe_cluster_version()
        )

    def _count_leaders_and_replicas(self) -> tuple[Counter[NodeId], Counter[NodeId]]:
        """Count, for each node, the partitions that it leads and the replicas that it stores."""
        led: Counter[NodeId] = Counter()
        held: Counter[NodeId] = Counter()
        for topic in self._view.image.topics.values():
            for partition in topic.partitions:
                held.update(replica.node for replica in partition.replicas)
                leader = self._view.replicas.leader_of(partition.group)
                if leader is not None:
                    led[leader[0]] += 1
        return led, held

    def _describe_node(self, node: NodeRecord, led: int, held: int, votes: bool) -> cluster_pb2.ClusterNode:
        described = cluster_pb2.ClusterNode(
            info=node_info(node),
            boot_count=node.boot_count,
            led_partitions=led,
            replicas=held,
            controller_voter=votes,
            leaving=node.leaving,
            max_cluster_version=node.max_cluster_version,
        )
        for operation in self._view.image.running_operations() if node.leaving else ():
            if operation.kind is OperationKind.DRAIN_NODE and operation.node == node.id.node:
                described.drain_operation_id = operation.id
        silence_ms = self._view.controller.node_silence_ms(node.id.node)
        if silence_ms < SILENCE_MAX_MS:
            described.disk_level = _DISK_LEVELS[self._view.replicas.disk_level_of(node.id.node)]
            described.last_heard.FromMilliseconds(silence_ms)
        return described

    # -- ListReplicas ----------------------------------------------------------------------------------------------

    async def list_replicas(
        self, request: cluster_pb2.ListReplicasRequest, _context: CallContext
    ) -> cluster_pb2.ListReplicasResponse:
        states = [
            await self._describe_replica(group, LogIndex(request.at_log_index))
            for group in self._requested_replicas(request)
        ]
        return cluster_pb2.ListReplicasResponse(header=self._view.controller_header(), replicas=states)

    def _requested_replicas(self, request: cluster_pb2.ListReplicasRequest) -> list[Replica]:
        image = self._view.image
        groups = [group for _, group in sorted(self._view.replicas.groups.items())]
        if not request.topics:
            return groups
        wanted = {group_id for name in request.topics for group_id in _raft_groups_of_topic(name, image)}
        return [group for group in groups if group.id in wanted]

    async def _describe_replica(self, replica: Replica, at: LogIndex) -> cluster_pb2.ReplicaState:
        """Describe a replica. The topic name is empty for the metadata Raft group and for a deleted topic."""
        status = replica.node.status()
        peers = {}
        if status.role is Role.LEADER:
            peers = {member.node: peer for member, peer in sorted(status.peers.items())}
        topic, partition = self._view.image.groups.get(replica.id, ("", 0))
        leadership = self._view.replicas.leadership(replica.id)
        in_sync = () if leadership is None else leadership.announced or ()
        state = cluster_pb2.ReplicaState(
            topic=topic,
            partition=partition,
            group_id=replica.id,
            role=status.role.value,
            term=status.term,
            leader_node_id=0 if status.leader is None else status.leader.node,
            last_index=status.last_index,
            persisted_index=status.persisted_index,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            log_start_offset=replica.machine.log_start_offset,
            log_end_offset=replica.end_offset,
            high_watermark=replica.machine.next_offset,
            suspect=status.suspect,
            in_sync=sorted(member.node for member in in_sync),
            log_bytes=replica.stored_bytes,
            lag={node: max(0, status.last_index - peer.match_index) for node, peer in peers.items()},
        )
        index = at if 0 < at <= replica.node.last_index else replica.node.commit_index
        chain = await asyncio.to_thread(chain_hash_at, replica, index, self._store)
        if chain is not None:
            state.chain_hash = chain
            state.chain_index = index
        return state

    # -- TransferLeader --------------------------------------------------------------------------------------------

    def _route_transfer_leader(self, request: cluster_pb2.TransferLeaderRequest) -> LeaderTarget:
        if request.to_node_id and NodeId(request.to_node_id) not in self._view.image.nodes:
            raise UnknownNode(f"there is no node {request.to_node_id}", field="to_node_id")
        return LeaderTarget(self._requested_raft_group(request), TRANSFER_LIMIT_MS)

    def _requested_raft_group(self, request: cluster_pb2.TransferLeaderRequest) -> GroupId:
        if request.topic:
            return self._view.partition(self._view.user_or_internal_topic(request.topic), request.partition).group
        if request.partition:
            raise InvalidArgument("a partition cannot be specified for the controller's Raft group", field="partition")
        return CONTROLLER_GROUP

    async def transfer_leader(
        self, request: cluster_pb2.TransferLeaderRequest, _context: CallContext
    ) -> cluster_pb2.TransferLeaderResponse:
        """Start a leadership transfer. It is complete only when the new leader reports that it leads."""
        group = self._requested_raft_group(request)
        self._view.replicas.transfer(group, NodeId(request.to_node_id) if request.to_node_id else None)
        return cluster_pb2.TransferLeaderResponse(header=self._view.header(group))


def _raft_groups_of_topic(topic: str, image: MetadataImage) -> list[GroupId]:
    """Return a topic's Raft groups, or none for an unknown topic. The empty name selects the metadata Raft group."""
    if not topic:
        return [CONTROLLER_GROUP]
    topic_record = image.topics.get(topic)
    return [] if topic_record is None else [partition.group for partition in topic_record.partitions]
