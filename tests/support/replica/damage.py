"""Helpers for tests of replicas with damaged logs."""

from __future__ import annotations

from raftmq.common.ids import NodeId
from raftmq.node.io_interfaces import ReplicaRow
from raftmq.node.partition.leader.append import Ack
from tests.support.replica.world import World

COUNT = 12


def filled(nodes: int = 3, seed: int = 1, tail_bytes: int = 1 << 20) -> tuple[World, int]:
    """Return a Raft group whose replicas have the same log, and its leader."""
    world = World(nodes=nodes, seed=seed, tail_bytes=tail_bytes).create_group()
    leader = world.elect()
    for number in range(COUNT):
        answers = world.produce(leader, b"%d" % number * 100, min_in_sync=nodes // 2 + 1)
        assert world.run(5_000, until=lambda found=answers: bool(found))  # type: ignore[misc]
        assert isinstance(answers[0], Ack)
    assert world.run(5_000, until=world.equal)
    return world, leader


def stored(world: World, number: int) -> ReplicaRow:
    (found,) = world.nodes[NodeId(number)].store.replicas()
    return found


def is_repaired(world: World, number: int) -> bool:
    known = stored(world, number)
    return world.equal() and not known.suspect and known.damaged is None
