"""All nodes sign sessions with one key, which is on their disks and not in the metadata."""

from __future__ import annotations

from raftmq.core.metadata.feature_gates import SESSION_KEYS
from tests.node.controller.nodes import Nodes, formed


def keys(cluster: Nodes) -> set[bytes]:
    """Wait until all running nodes have the key, and return what they have."""
    cluster.until(lambda: all(cluster.image(node).cluster_version >= SESSION_KEYS for node in cluster.up()))
    cluster.until(lambda: all(cluster.node_core(node).session_keys.current() for node in cluster.up()))
    return {cluster.node_core(node).session_keys.current() for node in cluster.up()}


def test_nodes_share_one_session_key_that_survives_restarts_and_is_not_in_the_metadata() -> None:
    with formed(Nodes()) as cluster:
        cluster.do(1, cluster.at(1).ensure_secret(5_000))
        [key] = keys(cluster)
        assert key != cluster.image(1).users.secret
        assert not any(key in value for _, _, value in cluster.group(1).machine.all_rows())

        cluster.pass_time(1)
        for node in (1, 2, 3):
            cluster.stop(node)
        cluster.nodes[1].boot()
        cluster.until(lambda: cluster.up() == [1])
        assert cluster.node_core(1).session_keys.current() == key, "a login needs no controller"


def test_leader_that_lacks_the_session_key_gets_it_from_another_node() -> None:
    with formed(Nodes()) as cluster:
        cluster.do(1, cluster.at(1).ensure_secret(5_000))
        [key] = keys(cluster)
        leader = cluster.leader()
        cluster.node_core(leader).session_keys._keep(b"")
        cluster.do(leader, cluster.node_core(leader).session_keys.ensure())
        assert keys(cluster) == {key}
