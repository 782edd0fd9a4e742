"""What a client is told when it closes a channel, on simulated nodes."""

from __future__ import annotations

from pamqp import frame
from pamqp.commands import Basic, Channel, Connection

from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster


async def close_after_a_late_acknowledgement(cluster: FrontEndCluster) -> list[type]:
    """Return the types of all frames that the node sends after ``channel.close``."""
    async with cluster.amqp(1) as amqp, cluster.grpc() as grpc:
        await amqp.declare("orders")
        await amqp.publish("orders", b"order")
        message = await amqp.get("orders", no_ack=False)
        await grpc.queues.seek("orders", "amqp", "earliest")  # This ends the lease.
        amqp.send(Basic.Ack(message.tag))
        amqp.send(Channel.Close(200, "", 0, 0))
        received, types = await amqp.reader.read(), []
        amqp.writer.close()
    while received:
        size, _, found = frame.unmarshal(received)
        received = received[size:]
        types.append(type(found))
    return types


def test_a_channel_close_is_not_confirmed_if_an_acknowledgement_came_too_late() -> None:
    """pika would read a ``channel.close-ok`` behind ``connection.close``, and report a clean close."""
    with front_end_cluster() as cluster:
        assert cluster.run(close_after_a_late_acknowledgement(cluster)) == [Connection.Close]
