"""A node's connections to the other nodes, and the addresses at which those are reached."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Protocol

from raftmq.common.ids import (
    GroupId,
    LogIndex,
    NodeId,
)
from raftmq.config import Address, NodeConfig
from raftmq.core.metadata.image import MetadataImage
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.cluster_bootstrap import ClusterIdentity, identify_peers
from raftmq.node.controller.peer_addresses import PeerAddresses
from raftmq.node.io_interfaces import AcceptDuplex, SnapshotPart, Transport
from raftmq.node.replica.local_replicas import LocalReplicas


class Links(Transport, Protocol):
    """A node's connections to other nodes, which carry Raft traffic (``io_interfaces.Transport``), forwarded calls and
    snapshots."""

    def set_peers(self, peers: Mapping[NodeId, tuple[str, int]]) -> None: ...
    def redial_now(self, node: NodeId) -> None: ...
    def is_connected(self, node: NodeId) -> bool: ...
    def on_stall(self, node: NodeId) -> None: ...
    def path_to(self, node: NodeId) -> tuple[NodeId, ...]: ...
    async def forward(
        self, node: NodeId, request: peer_pb2.ForwardRequest, timeout_s: float
    ) -> peer_pb2.ForwardResponse: ...
    async def open_queue_link(self, node: NodeId, accept: AcceptDuplex) -> None: ...
    async def identify(
        self, host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse: ...
    def fetch_snapshot(self, node: NodeId, group: GroupId, from_index: LogIndex) -> AsyncGenerator[SnapshotPart]: ...


class PeerLinks:
    """Keeps the links and the heartbeats pointed at the nodes that the metadata names.

    `accepts` returns whether any process accepts connections at a host and port.
    """

    def __init__(
        self,
        config: NodeConfig,
        formation: ClusterIdentity,
        links: Links,
        replicas: LocalReplicas,
        accepts: Callable[[str, int], Awaitable[bool]],
    ) -> None:
        self.addresses = PeerAddresses(config)
        self._config = config
        self._cluster_identity = formation
        self._links = links
        self._replicas = replicas
        self._accepts_connections = accepts

    def dial_nodes(self, image: MetadataImage, discovered: Mapping[NodeId, tuple[str, int]]) -> None:
        """Dial the nodes of `image`, and the `discovered` ones that it does not have yet."""
        self.addresses.on_metadata_changed(image, self.list_unreached())
        nodes = self.addresses.dialled
        unknown = {node: at for node, at in discovered.items() if node not in nodes}
        self._links.set_peers(nodes | unknown)
        self._replicas.set_nodes(sorted({*nodes, *unknown, self._replicas.me.node}))

    def list_processes_down(self, image: MetadataImage) -> tuple[NodeId, ...]:
        """Return this node's additional broker processes that are in service in `image`, but cannot be reached."""
        me = self._replicas.me.node
        processes = (number for number, node in image.nodes.items() if node.parent == me and not node.leaving)
        return tuple(sorted(number for number in processes if not self._links.is_connected(number)))

    def kafka_address(self, node: NodeId) -> tuple[str, int] | None:
        """Return the address at which Kafka clients reach `node`, or None if it has no Kafka listener.

        The address comes from the node's heartbeats. For a node that has sent no heartbeat yet, or that runs an older
        release, it comes from this node's configuration file.
        """
        return self._replicas.heartbeats.peer(node).kafka_address or self._config.kafka_address(node)

    def listener_address(self, listener: str, key: str, node: NodeId) -> Address | None:
        """Return the address that `node` advertises for a port of a named listener, or None if it has no such port.

        It has the same sources as ``kafka_address``.
        """
        heard = self._replicas.heartbeats.peer(node).listener_addresses
        addresses = (Address(host, port) for name, host, port in heard if name == f"{listener}.{key}")
        return next(addresses, None) or self._config.advertised_address(listener, key, node)

    def list_unreached(self) -> list[NodeId]:
        """Return the peers that do not answer at their dialled address. A relay may know a better one."""
        links = self._links
        return [node for node in self.addresses.dialled if not links.is_connected(node) or links.path_to(node)]

    async def identify_all(self) -> dict[NodeId, peer_pb2.IdentifyResponse | None]:
        """Return each peer's response to a handshake, or None if it gave none."""
        address = self._config.peer_address
        request = self._cluster_identity.identify_request(
            self._config.cluster.cluster, self._replicas.me, address.host, address.port
        )
        return await identify_peers(dict(self.addresses.dialled), self._links.identify, request)

    async def is_listening(self, node: NodeId) -> bool:
        """Return whether any process accepts connections at the address of `node`."""
        address = self.addresses.dialled.get(node)
        return address is not None and await self._accepts_connections(*address)
