"""The simulator runs the Kafka, AMQP and SQS front ends on connections without sockets."""

from __future__ import annotations

import pytest

from raftmq.testing.sim.world.network import CutMode
from tests.support.protocols.simulated import NODES, front_end_cluster

pytestmark = pytest.mark.extended


def test_simulated_kafka_amqp_and_sqs_listeners_serve_their_clients() -> None:
    async def exchange_messages() -> None:
        async with cluster.amqp(1) as amqp, cluster.sqs(2) as sqs:
            await amqp.declare("orders")
            await amqp.publish("orders", b"by amqp")
            for node in NODES:  # only the leader accepts it
                async with cluster.kafka(node) as kafka:
                    await kafka.produce("orders", b"by kafka")
            assert await amqp.drain("orders") == [b"by amqp", b"by kafka"]
            await sqs.send(await sqs.create("jobs"), "by sqs")
            assert [message["Body"] for message in await sqs.receive("jobs")] == ["by sqs"]

    with front_end_cluster() as cluster:
        cluster.run(exchange_messages())


@pytest.mark.parametrize("fault", ["kill", "cut"])
def test_simulated_node_kill_or_link_cut_resets_client_connections_and_refuses_new_ones(fault: str) -> None:
    async def lose_connection() -> None:
        async with cluster.amqp(1) as amqp:
            if fault == "kill":
                cluster.sim.agenda.after(0, cluster.sim.nodes[1].kill)
            else:
                cluster.sim.network.cut(cluster.process.number, 1, CutMode.DROP)
            with pytest.raises(ConnectionResetError):
                await amqp.declare("orders")
        with pytest.raises(ConnectionRefusedError):
            async with cluster.sqs(1):
                pass

    with front_end_cluster() as cluster:
        cluster.run(lose_connection())
