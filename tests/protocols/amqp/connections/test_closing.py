"""Closing AMQP channels and losing connections, on simulated nodes."""

from __future__ import annotations

import asyncio

import pytest
from pamqp import frame
from pamqp.commands import Basic, Channel, Connection

from raftmq.protocols.amqp.durable.topic_worker import TopicWorker
from raftmq.protocols.amqp.transient.remote_client import RemoteWorker
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended


async def close_after_a_late_acknowledgement(cluster: FrontEndCluster) -> list[type]:
    """Return the types of all frames that the node sends after ``channel.close``."""
    async with cluster.amqp(1) as amqp, cluster.grpc() as grpc:
        await amqp.declare("orders")
        await amqp.publish("orders", b"order")
        message = await amqp.get("orders", no_ack=False)
        await grpc.queues.seek("orders", "amqp", "earliest")  # This ends the lease.
        amqp.send(Basic.Ack(message.tag))
        amqp.send(Channel.Close(200, "", 0, 0))
        received = await amqp.reader.read()
        types = []
        amqp.writer.close()
    while received:
        size, _, found = frame.unmarshal(received)
        received = received[size:]
        types.append(type(found))
    return types


@pytest.mark.quick
def test_amqp_client_that_acks_too_late_and_closes_its_channel_gets_connection_close_not_close_ok() -> None:
    """pika would read a ``channel.close-ok`` behind ``connection.close``, and report a clean close."""
    with front_end_cluster() as cluster:
        assert cluster.run(close_after_a_late_acknowledgement(cluster)) == [Connection.Close]


async def redeliveries_after_a_lost_connection(cluster: FrontEndCluster, *, is_durable: bool) -> list[bytes]:
    async with cluster.amqp(1) as staying, cluster.amqp(2) as owner:
        await owner.declare("orders", lasts=is_durable)
        await owner.publish("orders", b"a", b"b")
        async with cluster.amqp(3) as dying:
            await dying.consume("orders")
            for _ in range(2):
                await dying.delivery()
            await staying.consume("orders")
            await asyncio.sleep(1)
        return [(await staying.delivery()).body for _ in range(2)]


@pytest.mark.parametrize("is_durable", [False, True])
def test_amqp_redeliveries_keep_their_order_if_a_lost_consumer_is_cleaned_up_slowly(monkeypatch, is_durable):
    worker = TopicWorker if is_durable else RemoteWorker
    leave = worker.leave

    async def leave_late(self) -> None:
        await asyncio.sleep(0.5)
        await leave(self)

    monkeypatch.setattr(worker, "leave", leave_late)
    with front_end_cluster() as cluster:
        assert cluster.run(redeliveries_after_a_lost_connection(cluster, is_durable=is_durable)) == [b"a", b"b"]
