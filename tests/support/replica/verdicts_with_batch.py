"""Helpers that propose queue operations to a hand-driven partition."""

from __future__ import annotations

from raftmq.common.ids import NodeId, Offset, QueueId
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import Configure, Enqueue, Grant, QueueCommand, QueueOp
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.replica.log import Proposal
from tests.support.replica.world import GROUP as PARTITION
from tests.support.replica.world import World

GROUP = QueueId(7)
SECRET = bytes(16)


def ask(world: World, *ops: QueueOp) -> list[object]:
    """Propose queue operations, and return a list that receives their results."""
    number = world.elect()
    answers: list[object] = []
    group = world.group(number)
    command = QueueCommand(ops)
    stamp = group.stamp(world.time.tick(), world.time.wall_ms())
    draft = Proposal(commands.QUEUE_VERSION, 0, commands.encode(command), stamp=stamp)
    group.propose_command(draft, answers.append)
    world.nodes[NodeId(number)].replicas.touch(PARTITION)
    return answers


RULES = QueueSettings(lease_ms=500)


def leased(records: int = 1, settings: QueueSettings = RULES) -> World:
    """Return a world whose records, from offset 0 on, are held under lease 1 for 500 ms."""
    world = World().create_group()
    published = world.produce(world.elect(), *[b"work"] * records)
    assert world.run(5_000, lambda: bool(published))
    ops = (Configure(GROUP, settings, Offset(0)), Enqueue(GROUP, Offset(0), Offset(records)))
    answered = ask(world, *ops, Grant(GROUP, "w", records, SECRET))
    assert world.run(5_000, lambda: bool(answered))
    assert isinstance(answered[0], tuple)
    return world


def depths(world: World) -> list[tuple[int, int]]:
    """Return the numbers of closed and of leased messages on each node."""
    machines = [world.group(number).machine for number in (1, 2, 3)]
    groups = [machine.queues.groups[GROUP] for machine in machines if isinstance(machine, PartitionMachine)]
    return [(group.closed, group.leases.outstanding) for group in groups]
