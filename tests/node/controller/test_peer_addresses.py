"""Nodes that restart at new addresses find each other again."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from raftmq.common.ids import BootCount, NodeId, ReplicaId, StoreId
from raftmq.config import ClusterConfig, NodeConfig, parse
from raftmq.core.metadata.events import NodeRegistered
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.controller.peer_addresses import REMEDY, PeerAddresses
from raftmq.testing.sim.world.node import MOVED, PEER_PORT
from tests.node.controller.nodes import Nodes, running

pytestmark = pytest.mark.extended


def move(cluster: Nodes, going: Collection[int], *, files: dict[int, Collection[int]]) -> None:
    """Restart nodes on new ports. `files` maps each node to the nodes whose new ports its configuration file has."""
    for number in files:
        cluster.stop(number)
    for number, changed in files.items():
        node = cluster.nodes[number]
        config = moved(node.config.cluster, changed)
        assert (number in changed) == (number in going), "a node's own file says where it listens"
        node.config = config.node(number)
        node.boot()


def moved(config: ClusterConfig, changed: Collection[int]) -> ClusterConfig:
    nodes = [
        node.model_copy(update={"peer_port": PEER_PORT + MOVED + node.id}) if node.id in changed else node
        for node in config.nodes
    ]
    return config.model_copy(update={"nodes": tuple(nodes)})


def all_know_new_addresses(cluster: Nodes, going: Collection[int]) -> bool:
    """Return whether every node knows a controller and the new addresses."""
    new = {(one, PEER_PORT + MOVED + one) for one in going}
    return len(cluster.up()) == len(cluster.nodes) and all(
        cluster.at(number).controller() is not None
        and new <= {(node, one.peer_port) for node, one in cluster.image(number).nodes.items()}
        for number in cluster.nodes
    )


@pytest.mark.parametrize(
    ("going", "files"),
    [
        pytest.param((1, 2, 3), {1: (1, 2, 3), 2: (1, 2, 3), 3: (1, 2, 3)}, id="all"),
        pytest.param((1, 2, 3), {1: (1, 2, 3), 2: (2,), 3: (3,)}, id="all, and one file knows all"),
        pytest.param((2,), {2: (2,)}, id="one, and nobody else was told"),
        pytest.param((1, 2), {1: (1,), 2: (2,)}, id="two, which only the third can bring together"),
    ],
)
def test_nodes_find_each_other_after_changing_their_addresses(
    going: tuple[int, ...], files: dict[int, Collection[int]]
) -> None:
    with running(nodes=3) as cluster:
        cluster.settle()
        move(cluster, going, files=files)
        cluster.until(lambda: all_know_new_addresses(cluster, going), seconds=60)
        cluster.settle()


def test_node_reports_unreachable_peers_and_a_remedy_until_there_is_a_leader() -> None:
    with running(nodes=3) as cluster:
        cluster.settle()
        move(cluster, (1, 2, 3), files={1: (1,), 2: (2,), 3: (3,)})
        cluster.until(
            lambda: len([number for number in cluster.up() if cluster.node_core(number).no_controller_reason]) == 3
        )
        missing = cluster.node_core(1).no_controller_reason
        assert missing.startswith(f"node 2 does not answer at 127.0.0.1:{PEER_PORT + 2}; node 3 does not")
        assert missing.endswith(REMEDY)
        assert "peer_overrides" in missing
        cluster.stop(1)
        cluster.nodes[1].config = moved(cluster.nodes[1].config.cluster, (1, 2, 3)).node(1)
        cluster.nodes[1].boot()
        cluster.until(lambda: all_know_new_addresses(cluster, (1, 2, 3)))
        cluster.until(lambda: not any(cluster.node_core(number).no_controller_reason for number in cluster.up()))


# -- where to dial ---------------------------------------------------------------------------------------------------

TWO = NodeId(2)
FILE = """
cluster: test
insecure: true
nodes:
  - {id: 1, host: a, client_port: 1, peer_port: 2, http_port: 3, data: d OVERRIDES}
  - {id: 2, host: b, client_port: 1, peer_port: 2, http_port: 3, data: d}
"""


def config(overrides: str = "") -> NodeConfig:
    return parse(FILE.replace("OVERRIDES", overrides)).node(1)


def registered(host: str, store: int = 7) -> MetadataImage:
    me = ReplicaId(TWO, StoreId(store))
    return MetadataImage().replay(NodeRegistered(me, BootCount(1), "b", 1, host, 2, 3, "", 1))


def test_peer_is_dialled_at_its_registered_address_with_others_as_fallbacks() -> None:
    peers = PeerAddresses(config())
    peers.on_metadata_changed(MetadataImage(), {TWO})
    assert peers.dialled == {TWO: ("b", 2)}
    peers.on_metadata_changed(registered("old"), {TWO})
    assert peers.dialled == {TWO: ("old", 2)}
    for node, host, port in [(TWO, "new", 5), (TWO, "a b", 5), (TWO, "new", 0), (NodeId(9), "new", 5)]:
        peers.note_reported_address(node, host, port, {TWO, NodeId(9)})
    assert peers.addresses_of(TWO) == (("old", 2), ("b", 2), ("new", 5))
    assert peers.dialled == peers.shared_addresses() == {TWO: ("old", 2)}


def test_connected_peer_keeps_its_address_despite_stale_metadata() -> None:
    peers = PeerAddresses(config())
    peers.on_metadata_changed(MetadataImage(), {TWO})
    peers.on_metadata_changed(registered("old"), ())
    assert peers.dialled == {TWO: ("b", 2)}
    peers.on_metadata_changed(registered("newer"), {TWO})
    assert peers.dialled == {TWO: ("newer", 2)}


def test_newly_reported_peer_address_is_dialled_only_while_that_peer_is_disconnected() -> None:
    peers = PeerAddresses(config())
    peers.on_metadata_changed(registered("b"), {TWO})
    peers.note_reported_address(TWO, "copy", 5, ())
    assert peers.addresses_of(TWO) == (("b", 2),)
    peers.note_reported_address(TWO, "copy", 5, {TWO})
    assert peers.addresses_of(TWO) == (("b", 2), ("copy", 5))
    peers.on_metadata_changed(registered("b"), ())
    assert peers.addresses_of(TWO) == (("b", 2),)


def test_peer_that_registers_a_new_disk_is_dialled_at_its_new_address_despite_an_open_connection() -> None:
    peers = PeerAddresses(config())
    peers.on_metadata_changed(registered("old"), {TWO})
    peers.on_metadata_changed(registered("new", store=8), ())
    assert peers.dialled == {TWO: ("new", 2)}


def test_configured_peer_address_override_is_the_only_one_dialled_and_is_not_advertised() -> None:
    peers = PeerAddresses(config(', peer_overrides: {2: "proxy:9"}'))
    peers.on_metadata_changed(registered("old"), {TWO})
    peers.note_reported_address(TWO, "new", 5, {TWO})
    assert peers.addresses_of(TWO) == (("proxy", 9),)
    assert peers.dialled == {TWO: ("proxy", 9)}
    assert peers.shared_addresses() == {TWO: ("old", 2)}
