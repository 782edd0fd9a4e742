"""A long-lived channel drops its references to deleted queues, on simulated nodes."""

from __future__ import annotations

import pytest
from pamqp.commands import Basic

from raftmq.protocols.amqp.connections import queue_set
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

PRUNE_FROM = 5


async def queues_kept_after_many_replies(cluster: FrontEndCluster) -> tuple[int, int]:
    """Return how many queues the channel and its connection refer to."""
    async with cluster.amqp(1) as amqp:
        for _ in range(4 * PRUNE_FROM):
            name = (await amqp.declare(lasts=False, exclusive=True, auto_delete=True)).queue
            tag = await amqp.consume(name, no_ack=True)
            await amqp.publish(name, b"reply")
            await amqp.delivery()
            await amqp.call(Basic.Cancel(tag))
        (connection,) = cluster.sim.nodes[1].process.listeners[FRONT_END_PORTS["amqp_port"] + 1].connections
        return len(connection.channels[1].subscriber.touched), len(connection._queues)


def test_long_lived_amqp_auto_ack_channel_does_not_accumulate_references_to_deleted_queues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_set, "PRUNE_FROM", PRUNE_FROM)
    with front_end_cluster() as cluster:
        assert max(cluster.run(queues_kept_after_many_replies(cluster))) <= PRUNE_FROM + 2
