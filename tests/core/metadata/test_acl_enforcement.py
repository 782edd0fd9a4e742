"""A cluster requires ACLs once all its nodes enforce them, and until an administrator says otherwise."""

from __future__ import annotations

from types import SimpleNamespace

from raftmq.core.metadata.acl_enforcement import NOT_REQUIRED, NodeBoot, release_enforcement, report_enforcement


class Cluster:
    def __init__(self) -> None:
        self.state = NOT_REQUIRED
        self.nodes = {node: SimpleNamespace(boot_count=1) for node in (1, 2, 3)}

    def report(self, *nodes: int) -> bool:
        """Return whether ACLs are required after these nodes have reported that they enforce them."""
        for node in nodes:
            boot = NodeBoot(node, self.nodes[node].boot_count)
            *_, self.state = self.state, *report_enforcement(self.state, self.nodes, boot)
        return self.state.is_required

    def restart(self, *nodes: int) -> None:
        for node in nodes:
            self.nodes[node].boot_count += 1


def test_acls_are_required_only_once_all_running_nodes_enforce_them() -> None:
    cluster = Cluster()
    assert not cluster.report(1, 2, 2)
    cluster.restart(1)  # without the section
    assert not cluster.report(3)
    cluster.restart(1)
    assert cluster.report(1)
    cluster.restart(1, 2, 3)
    assert cluster.report(2)


def test_released_requirement_returns_only_after_all_nodes_have_restarted_with_acls() -> None:
    cluster = Cluster()
    assert cluster.report(1, 2, 3)
    [cluster.state] = release_enforcement(cluster.state, cluster.nodes, NodeBoot(1, 1))
    assert not cluster.report(1, 2, 3)
    cluster.restart(1, 2)
    assert not cluster.report(1, 2, 3)
    cluster.restart(3)
    assert cluster.report(3)


def test_release_holds_although_the_nodes_register_their_start_only_afterwards() -> None:
    cluster = Cluster()
    assert cluster.report(1, 2, 3)
    [cluster.state] = release_enforcement(cluster.state, cluster.nodes, NodeBoot(1, 2))
    cluster.restart(1, 2, 3)
    assert not cluster.report(1, 2, 3)
