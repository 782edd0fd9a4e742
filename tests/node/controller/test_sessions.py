"""The controller tracks node sessions by their heartbeats."""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.ids import BootCount, NodeId, ReplicaId, StoreId, Tick
from raftmq.core.metadata.events import NodeFenced, NodeRegistered
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.controller.control_loop import NodeSessions

TIMEOUT = 6_000


def registered(node: int, boot: int = 1) -> NodeRegistered:
    return NodeRegistered(
        id=ReplicaId(NodeId(node), StoreId(100 + node)),
        boot_count=BootCount(boot),
        host="127.0.0.1",
        client_port=9400 + node,
        peer_host="127.0.0.1",
        peer_port=9500 + node,
        http_port=9600 + node,
        rack="",
        max_cluster_version=1,
    )


class World:
    """Two nodes; ``silent`` are those that are not heard."""

    def __init__(self) -> None:
        self.image = MetadataImage().replay(registered(1)).replay(registered(2))
        self.silent: set[int] = set()
        self.sessions = NodeSessions(Tick(0), TIMEOUT, lambda member: TIMEOUT if member.node in self.silent else 0)

    def observe(self, now: int) -> tuple[list[NodeId], list[NodeId]]:
        return self.sessions.observe(self.image, Tick(now))


def test_silent_node_is_fenced_and_unfenced_when_it_responds() -> None:
    world = World()
    world.silent = {2}
    assert world.observe(TIMEOUT) == ([2], [])
    world.image = world.image.replay(NodeFenced(NodeId(2)))
    assert world.observe(TIMEOUT + 1) == ([], [])
    world.silent = set()
    assert world.observe(TIMEOUT + 2) == ([], [2])


def test_new_controller_waits_one_session_timeout_before_fencing() -> None:
    world = World()
    world.silent = {1, 2}
    assert world.observe(TIMEOUT - 1) == ([], [])
    assert world.observe(TIMEOUT) == ([1, 2], [])


def test_newly_registered_node_gets_one_session_timeout_before_fencing() -> None:
    """Otherwise it would be fenced at once, and replica moves to it would be rejected."""
    world = World()
    world.silent = {3}
    assert world.observe(2 * TIMEOUT) == ([], [])
    world.image = world.image.replay(registered(3))
    assert world.observe(2 * TIMEOUT + 1) == ([], [])
    assert world.observe(3 * TIMEOUT) == ([], [])
    assert world.observe(3 * TIMEOUT + 1) == ([3], [])


def test_controller_resets_a_nodes_time_online_to_zero_when_its_heartbeats_stop() -> None:
    world = World()
    world.observe(0)
    assert world.sessions.age_ms(NodeId(2), Tick(500)) == 500
    world.silent = {2}
    world.observe(600)
    assert world.sessions.age_ms(NodeId(2), Tick(700)) == 0
    world.silent = set()
    world.observe(800)
    assert world.sessions.age_ms(NodeId(2), Tick(900)) == 100


def test_controller_resets_a_nodes_time_online_to_zero_when_the_node_restarts() -> None:
    world = World()
    world.observe(0)
    world.image = world.image.replay(replace(registered(2), boot_count=BootCount(2)))
    world.observe(1_000)
    assert world.sessions.age_ms(NodeId(2), Tick(1_000)) == 0
    assert world.sessions.age_ms(NodeId(1), Tick(1_000)) == 1_000


def test_controller_reports_zero_time_online_for_an_unregistered_node() -> None:
    assert World().sessions.age_ms(NodeId(7), Tick(0)) == 0
