"""The paths on which a node could reach its peers through other nodes. This module does no I/O.

It is a path-vector protocol. A *neighbour* is a peer to which this node's Raft stream is connected directly. Each
neighbour *offers* its shortest path to every node that it can reach, and sends a new offer when that changes. Offers
derive from direct streams alone, so no path waits for another one to be established.

A path names all its nodes, so it cannot loop. Once nobody is connected to a node, the paths to it grow with each round
of offers until they exceed ``RELAYS_MAX`` or run out of nodes. So a dead or frozen node is soon offered by nobody.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raftmq.common.ids import NodeId

Path = tuple[NodeId, ...]
"""The nodes that relay a connection, in order from the side that dials."""
DIRECT: Path = ()
Offer = Mapping[NodeId, Path]
"""The nodes to which a node offers to relay, each with the further relays on the way."""

RELAYS_MAX = 3
"""This is enough for five nodes in a line."""


class RouteTable:
    def __init__(self, me: NodeId) -> None:
        self._node_id = me
        self._relay_offers_by_neighbour: dict[NodeId, Offer] = {}

    def set_neighbour(self, node: NodeId, offer: Offer) -> None:
        self._relay_offers_by_neighbour[node] = offer

    def remove_neighbour(self, node: NodeId) -> None:
        self._relay_offers_by_neighbour.pop(node, None)

    def is_neighbour(self, node: NodeId) -> bool:
        return node in self._relay_offers_by_neighbour

    def list_detours(self, target: NodeId) -> list[Path]:
        """Return the offered paths to `target`, at most one for each neighbour, with the shortest first."""
        paths = [
            (neighbour, *offer[target])
            for neighbour, offer in self._relay_offers_by_neighbour.items()
            if target in offer
        ]
        return sorted((path for path in paths if self._is_valid_path(path, target)), key=lambda path: (len(path), path))

    def _is_valid_path(self, path: Path, target: NodeId) -> bool:
        nodes = (self._node_id, *path, target)
        return len(path) <= RELAYS_MAX and len(set(nodes)) == len(nodes)

    def make_offer(self, peers: Iterable[NodeId]) -> Offer:
        """Return this node's own offer for those of `peers` that it can reach."""
        offer = {}
        for node in peers:
            paths = [DIRECT] if self.is_neighbour(node) else self.list_detours(node)
            if paths and len(paths[0]) < RELAYS_MAX:
                offer[node] = paths[0]
        return offer
