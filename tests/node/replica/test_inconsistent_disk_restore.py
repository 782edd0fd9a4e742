"""All disks are restored from copies made at different times, so the newest copy has more entries than the others."""

from __future__ import annotations

from raftmq.common.ids import NodeId
from raftmq.node.partition.leader.append import Ack
from tests.support.replica.damage import filled, is_repaired
from tests.support.replica.world import World


def produce(world: World, value: bytes) -> None:
    answers = world.produce(world.elect(), value, min_in_sync=2)
    assert world.run(10_000, until=lambda: bool(answers))
    assert isinstance(answers[0], Ack)


def test_disks_restored_from_different_times_converge_on_the_majoritys_log() -> None:
    world, _ = filled()
    older = {number: world.nodes[number].store.disk.copy() for number in (NodeId(1), NodeId(2))}
    for value in (b"only", b"in", b"the newest copy"):
        produce(world, value)
    assert world.run(5_000, until=world.equal)
    for number in world.nodes:
        world.crash(number)
    for number, copy in older.items():
        world.nodes[number].store.put_back(copy)
        world.restart(number)
    produce(world, b"after")
    agreed = world.records(1)

    world.restart(3)
    assert world.run(60_000, until=lambda: is_repaired(world, 3)), world.describe()
    assert world.records(3)[: len(agreed)] == agreed
    assert [b"only"] not in world.records(3)
