"""Admits or rejects what other nodes send: their frames and their handshakes."""

from __future__ import annotations

import structlog

from raftmq.common.ids import (
    CONTROLLER_GROUP,
    BootCount,
    NodeId,
    ReplicaId,
    StoreId,
)
from raftmq.common.protobuf_conversion import to_fields
from raftmq.core.metadata.cluster_operations import is_declared_lost
from raftmq.core.metadata.image import MetadataImage, is_vacant
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.disk_rollback_detection import DiskEpochs
from raftmq.node.controller.first_start import RestoreAgingHold
from raftmq.node.controller.peer_addresses import PeerDiscovery
from raftmq.node.controller.recovery import QuorumRecovery
from raftmq.node.io_interfaces import Channel, Frame, PeerInfo
from raftmq.node.metadata_follower import MetadataFollower
from raftmq.node.peers import Links, PeerLinks
from raftmq.node.replica.local_replicas import LocalReplicas

_log = structlog.get_logger(__name__)


class PeerGate:
    """Passes the frames of the cluster's members on to the replicas, and drops those of removed nodes."""

    def __init__(
        self,
        replicas: LocalReplicas,
        controller: Controller,
        *,
        links: Links,
        peers: PeerLinks,
        follower: MetadataFollower,
        discovery: PeerDiscovery,
        epochs: DiskEpochs,
        recovery: QuorumRecovery,
        first_start: RestoreAgingHold,
    ) -> None:
        self._replicas = replicas
        self._controller = controller
        self._links = links
        self._peers = peers
        self._metadata_follower = follower
        self._discovery = discovery
        self._disk_epochs = epochs
        self._recovery = recovery
        self._restore_aging_hold = first_start
        self._image_without_removals: MetadataImage | None = None
        """The last image in which no node is removed. While it is current, frames need no check of their sender."""
        self._peer_boot_counts: dict[NodeId, BootCount] = {}

    def has_removed(self, node: NodeId) -> bool:
        """Return whether `node` was removed from the cluster. Its certificate may still be valid, but grants no access.

        A node that is being removed stays a member of the metadata group until it has learned of its removal. The
        members of that group are known from the log as soon as this process starts, and the metadata a moment later.
        This node may also have been down when `node` was added again. It learns of that from other nodes: they name
        `node` as the controller leader or, while there is no leader, list it during peer discovery
        (``controller.peer_addresses``).
        """
        has_read = self._controller.has_replayed_log()
        if has_read and not self._metadata_follower.image.has_removed(node):
            return False
        group = self._replicas.group(CONTROLLER_GROUP)
        if group is None or any(member.node == node for member in group.node.membership.all):
            return False
        leader = self._controller.controller()
        return (leader is None or leader[0] != node) and node not in self._discovery.members

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        if self._metadata_follower.image is not self._image_without_removals:
            if self.has_removed(peer.node) or (
                self._metadata_follower.image.removed and self._recovery.is_lost_disk(peer)
            ):
                return
            if self._controller.has_replayed_log() and not self._metadata_follower.image.removed:
                self._image_without_removals = self._metadata_follower.image
        self._disk_epochs.on_frame(peer, frame)
        if self._peer_boot_counts.get(peer.node) != peer.boot:
            # The peer has just come up, so this node's links to it can reconnect without their backoff.
            self._peer_boot_counts[peer.node] = peer.boot
            self._links.redial_now(peer.node)

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        self._replicas.on_peer_up(node, channel)

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        _log.warning("process of a peer is gone", peer=node, boot=boot)
        self._replicas.on_peer_lost(node, boot)

    def identify(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        """Respond to a peer's ``Identify`` handshake. The response names this node's cluster, and says whether the
        peer's disk is registered in it or was removed from it.
        """
        sender = getattr(request, "from")  # a keyword in Python
        image = self._controller.image
        disk = ReplicaId(NodeId(sender.node), StoreId(sender.store))
        if request.HasField("at") and request.seed_digest == self._restore_aging_hold.formation.seed_digest:
            self._peers.addresses.note_reported_address(
                NodeId(sender.node), request.at.peer_host, request.at.peer_port, self._peers.list_unreached()
            )
        answer = self._restore_aging_hold.formation.identify_response(
            self._replicas.me,
            admits_you=image.is_member_or_joining(disk) and self._controller.is_current(),
            # A node whose disk was declared lost receives a separate notice from ``QuorumRecovery.is_lost_disk``.
            removed_you=disk in image.removed and not is_declared_lost(image, disk),
            nodes=[
                peer_pb2.NodeAddress(node=node, peer_host=host, peer_port=port)
                for node, (host, port) in sorted(self._peers.addresses.shared_addresses().items())
            ],
            has_controller=self._controller.controller() is not None,
            vacant_nodes=[node for node, record in sorted(image.nodes.items()) if is_vacant(record.id)],
        )
        if request.lost_history:
            answer.newest_term = self._replicas.newest_term
            if (epoch := self._disk_epochs.witnessed_epoch(StoreId(sender.store))) is not None:
                answer.witnessed.CopyFrom(peer_pb2.DiskEpoch(**to_fields(epoch)))
        return answer
