"""An AMQP client that reads more slowly than the node can send, over a real socket."""

from __future__ import annotations

import asyncio
import socket

import pytest
from pamqp.commands import Basic, Channel

from raftmq.cli.local_cluster import LocalCluster
from tests.protocols.amqp.client import connected

pytestmark = pytest.mark.integration

BACKLOG = 40
BODY = bytes(2**19)
"""A backlog is several times as large as the buffers of a socket."""


@pytest.mark.parametrize("has_own_channels", [False, True])
async def test_consumers_take_turns_on_a_congested_connection(cluster: LocalCluster, has_own_channels: bool) -> None:
    """The consumer of an empty queue, which has waited longest, gives no advantage to the others on its channel."""
    async with connected(cluster) as publisher, connected(cluster) as amqp:
        amqp.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**16)
        amqp.send(Channel.Open(), 2)
        await amqp.expect(Channel.OpenOk)
        for queue, channel in (("empty", 1), ("first", 1), ("second", 2 if has_own_channels else 1)):
            await publisher.declare(queue, lasts=False, auto_delete=True)
            amqp.send(Basic.Consume(queue=queue, consumer_tag=queue, no_ack=True), channel)
            await amqp.expect(Basic.ConsumeOk)
        for queue in ("first", "second"):
            await publisher.publish(queue, *[BODY] * BACKLOG)
        received = []
        for _ in range(BACKLOG):
            received.append((await amqp.delivery()).method.consumer_tag)
            await asyncio.sleep(0.01)
        assert set(received[BACKLOG // 2 :]) == {"first", "second"}
