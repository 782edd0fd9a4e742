"""Chooses the address at which to connect to each peer, and finds peers that joined or moved without this node
noticing.

A node may have several addresses: the one that it registered, the one in this node's configuration file, and the one
that it reports during peer discovery. When machines move, some of these are stale, depending on which node's file was
changed first. So a node is dialled at its registered address, and at its other addresses when it does not answer there.
A wrong address does no harm: a stream begins with a handshake that names the node and the cluster. If
``peer_overrides`` has an address for a node, only that address is dialled, so that tests can put a proxy there.

A node connects to, and accepts messages from, only the nodes in its own metadata. A node that was down while another
node joined does not know the new node. If the new node is now the controller leader, it cannot send the metadata
either, because its frames are dropped as coming from an unknown peer. So a node without a controller leader runs peer
discovery: it asks the nodes that it knows for their node lists, and sends them its own address. It takes only addresses
and node ids from the responses. The log alone decides which disk has a vote (see section 6 of the Raft paper: servers
accept messages from leaders outside their own configuration).

Discovery also tells a node that it was removed. The leader stops replicating to a removed node once that node is silent
or has stored the log entry that removes it, so the node may never learn that the entry is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TypeGuard

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.ids import NodeId, ReplicaId
from raftmq.config import Address as HostPort
from raftmq.config import NodeConfig
from raftmq.core.metadata.cluster_operations import check_address
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.cluster_bootstrap import Identify, identify_peers

Address = tuple[str, int]
"""The host and port of a node's peer listener."""


class PeerAddresses:
    """Keeps the known addresses of all peers. ``dialled`` has the one in use for each other node in the metadata or the
    configuration file."""

    def __init__(self, config: NodeConfig) -> None:
        self.dialled: dict[NodeId, Address] = {}
        self._config = config
        self._image = MetadataImage()
        self._reported: dict[NodeId, Address] = {}

    def on_metadata_changed(self, image: MetadataImage, unreached: Collection[NodeId]) -> None:
        """Update the peer addresses after a metadata change.

        A connected node keeps its address, because the metadata may be older than that address while this node replays
        the log after a start. An unreachable node whose addresses have changed is dialled at its registered address.
        """
        # Forget the reported address of a node that is connected at another address. Either the node is not there, or a
        # copy of its disk is running there and also doing peer discovery.
        self._reported = {
            node: at for node, at in self._reported.items() if node in unreached or at == self.dialled.get(node)
        }
        before = {node: (self.addresses_of(node), self._registered_disk_of(node)) for node in self.dialled}
        self._image = image
        # Nodes that are being added or removed are dialled until that is finished.
        nodes = {*self._config.peers, *image.nodes, *image.addresses()} - {self._config.node_id}
        dialled = {}
        for node in sorted(nodes):
            addresses = self.addresses_of(node)
            old_addresses, old_disk = before.get(node, ((), None))
            is_same = old_disk in (
                None,
                self._registered_disk_of(node),
            )  # the old disk's process may still answer at its old address
            if node in before and is_same and (node not in unreached or addresses == old_addresses):
                dialled[node] = self.dialled[node]
            else:
                dialled[node] = addresses[0]
        self.dialled = dialled

    def has_removed(self, node: NodeId) -> bool:
        return self._image.has_removed(node)

    def _registered_disk_of(self, node: NodeId) -> ReplicaId | None:
        node_record = self._image.nodes.get(node)
        return None if node_record is None else node_record.id

    def addresses_of(self, node: NodeId) -> tuple[Address, ...]:
        """Return all known addresses of a node without duplicates, with the most authoritative address first."""
        override = self._config.entry.peer_overrides.get(node)
        if override is not None:
            return ((override.host, override.port),)
        registered = self._image.nodes.get(node)
        joining = self._image.addresses().get(node)
        addresses = [] if registered is None else [(registered.peer_host, registered.peer_port)]
        addresses += [] if joining is None else [joining]
        if node in self._config.peers:
            address = self._config.dial(node)
            addresses.append((address.host, address.port))
        if node in self._reported:
            addresses.append(self._reported[node])
        return tuple(dict.fromkeys(addresses))

    def note_reported_address(self, node: NodeId, host: str, port: int, unreached: Collection[NodeId]) -> None:
        """Record an address that was reported for `node`. It is ignored if `node` is unknown or connected, or if the
        address is invalid."""
        if node not in self.dialled or node not in unreached:
            return
        try:
            check_address(host, port)
        except InvalidArgument:
            return
        if (host, port) not in self.addresses_of(node):
            self._reported[node] = host, port

    def shared_addresses(self) -> dict[NodeId, Address]:
        """Return the node addresses to share with peers: the ones that this node dials, except for its own
        ``peer_overrides``.
        """
        registered = {node: (info.peer_host, info.peer_port) for node, info in self._image.nodes.items()}
        dialled = {node: at for node, at in self.dialled.items() if node not in self._config.entry.peer_overrides}
        addresses = registered | self._image.addresses()
        return addresses | {node: at for node, at in dialled.items() if node in addresses}


_log = structlog.get_logger(__name__)

Place = tuple[NodeId, tuple[str, int]]
"""A node, and the host and port of an address where it may be."""
Answers = Mapping[Place, peer_pb2.IdentifyResponse | None]

INTERVAL_S = 1.0
LOOKS_BEFORE_ASKING = 2
"""After this many intervals without a controller leader, this node queries the others. With the timeouts of most
clusters, an election is over long before."""

REMEDY = (
    "start the nodes that are down. If one has moved, write its new address into cluster.yml (host and peer_port, or "
    "peer_overrides) and start this node again. If most disks are lost permanently, 'raftmq cluster recover' shows "
    "how to continue without them"
)


class PeerDiscovery:
    """Finds peers that have joined or moved, by querying the known nodes.

    ``addresses`` has the nodes that others have reported and that are missing from this node's metadata.
    """

    def __init__(
        self,
        cluster_id: str,
        request: peer_pb2.IdentifyRequest,
        identify: Identify,
        peers: PeerAddresses,
        unreached: Callable[[], Collection[NodeId]],
        has_controller: Callable[[], bool],
        heard: Callable[[], None],
        report_removed: Callable[[bool], None],
    ) -> None:
        """Set up discovery. `unreached` returns the nodes to which no stream is open, and `heard` is called when an
        address has changed. `report_removed` is called with whether the other nodes say that this node was removed.
        """
        self.addresses: dict[NodeId, tuple[str, int]] = {}
        self.members: frozenset[NodeId] = frozenset()
        """The cluster's members as other nodes report them, while there is no controller leader. Reports of nodes that
        this node considers removed are ignored."""
        self.missing = ""
        """While there is no controller leader, this says which nodes do not respond, at which addresses, and what the
        operator can do."""
        self._cluster_id = cluster_id
        self._request = request
        self._identify = identify
        self._peers = peers
        self._unreached_nodes = unreached
        self._has_controller = has_controller
        self._on_addresses_changed = heard
        self._report_removed = report_removed

    async def run(self) -> None:
        """Check once a second that there is a controller leader and that all nodes are connected, until cancelled."""
        alone = 0
        while True:
            await sleep_until_aligned(INTERVAL_S)
            alone = 0 if self._has_controller() else alone + 1
            if alone >= LOOKS_BEFORE_ASKING:
                await self._probe_peers()
            else:
                self.missing = ""
                self.members = frozenset()
                self._report_removed(False)
                lost = [node for node in sorted(self._unreached_nodes()) if len(self._peers.addresses_of(node)) > 1]
                if lost:
                    self._adopt_working_addresses(await self._identify_nodes(lost))

    async def _probe_peers(self) -> None:
        dialled = list(self._peers.dialled)
        answers = await self._identify_nodes(dialled)
        unreached = self._unreached_nodes()
        reported: dict[NodeId, tuple[str, int]] = {}
        for (node, _), answer in sorted(answers.items()):
            if self._is_answer_from(answer, node) and not self._peers.has_removed(node):
                if answer.removed_you:
                    self._report_removed(True)
                for peer in answer.nodes:
                    reported[NodeId(peer.node)] = peer.peer_host, peer.peer_port
                    self._peers.note_reported_address(NodeId(peer.node), peer.peer_host, peer.peer_port, unreached)
        self.members = frozenset(reported) or self.members
        # If no node answers, the addresses reported earlier may still be right.
        unknown = {
            node: reported[node] for node in sorted(reported.keys() - set(dialled) - {self._me})
        } or self.addresses
        if unknown != self.addresses:
            _log.info("heard of nodes that joined meanwhile", nodes=sorted(unknown))
            self.addresses = unknown
            self._on_addresses_changed()
        self._adopt_working_addresses(answers)
        self._log_missing_nodes(answers)

    async def _identify_nodes(self, nodes: Collection[NodeId]) -> Answers:
        addresses = {(node, at): at for node in nodes for at in self._peers.addresses_of(node)}
        return await identify_peers(addresses, self._identify, self._request)

    def _adopt_working_addresses(self, answers: Answers) -> None:
        """Switch each unreachable node to an address at which it has answered a discovery request."""
        moved = []
        for node in sorted(self._unreached_nodes()):
            addresses = [
                at for (asked, at), answer in answers.items() if asked == node and self._is_answer_from(answer, node)
            ]
            if addresses and self._peers.dialled.get(node) not in addresses:
                self._peers.dialled[node] = addresses[0]
                moved.append(f"{node} at {HostPort(*addresses[0])}")
        if moved:
            _log.info("found nodes at other addresses than those they had", nodes=moved)
            self._on_addresses_changed()

    def _log_missing_nodes(self, answers: Answers) -> None:
        """Log which nodes are missing, whenever that changes."""
        silent = []
        for node in sorted(self._unreached_nodes()):
            asked = {at: answer for (asked_node, at), answer in answers.items() if asked_node == node}
            if asked and not any(self._is_answer_from(answer, node) for answer in asked.values()):
                addresses = " or ".join(self._format_address(at, answer) for at, answer in asked.items())
                silent.append(f"node {node} does not answer at {addresses}")
        missing = "" if not silent or self._has_controller() else f"{'; '.join(silent)}: {REMEDY}"
        if missing and missing != self.missing:
            _log.warning("this node knows no leader of the cluster", missing=missing)
        self.missing = missing

    def _is_answer_from(
        self, answer: peer_pb2.IdentifyResponse | None, node: NodeId
    ) -> TypeGuard[peer_pb2.IdentifyResponse]:
        return answer is not None and answer.cluster_id == self._cluster_id and answer.me.node == node

    def _format_address(self, at: tuple[str, int], answer: peer_pb2.IdentifyResponse | None) -> str:
        """Format an address for an error message, noting which unexpected node answered there, if any."""
        if answer is None:
            return str(HostPort(*at))
        if answer.cluster_id == self._cluster_id:
            return f"{HostPort(*at)} (node {answer.me.node} answers there)"
        whose = "of another cluster" if answer.cluster_id else "with an empty disk"
        return f"{HostPort(*at)} (node {answer.me.node} {whose} answers there)"

    @property
    def _me(self) -> NodeId:
        return NodeId(getattr(self._request, "from").node)
