"""Every method that an AMQP client sends, on a durable queue and on a queue in memory."""

from __future__ import annotations

import re
from typing import Any

import pytest
from pamqp.commands import Basic, Channel, Connection, Exchange, Queue, Tx

from raftmq.cli.local_cluster import LocalCluster
from raftmq.protocols.amqp.wire.methods import METHODS
from tests.protocols.amqp.client import Client, dialled

_FROM_SERVER = {"connection.start", "connection.tune", "connection.blocked", "connection.unblocked"} | {
    f"basic.{name}" for name in ("return", "deliver", "get_empty")
}
CLIENT_METHODS = {name for name in METHODS if not name.endswith("_ok")} - _FROM_SERVER


async def walk(cluster: LocalCluster, node: int) -> set[str]:
    used: set[str] = set()
    async with dialled(cluster.config.nodes[node - 1].amqp_port) as client:
        send = client.send

        def record(method: Any, channel: int = 1) -> None:
            used.add(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", getattr(method, "name", "")).lower())
            send(method, channel)

        client.send = record
        await client.open("guest", "guest")
        for number in range(3):  # with three of them, each node is the preferred leader of one
            await _queue(client, f"durable-{number}", durable=True)
        await _queue(client, "transient", durable=False)
        await _transaction(client)
        client.send(Connection.UpdateSecret("guest", "renewed"), 0)
        await client.expect(Connection.UpdateSecretOk)
        await client.close()
    return used & CLIENT_METHODS


async def _queue(client: Client, name: str, *, durable: bool) -> None:
    await client.declare(name, lasts=durable, auto_delete=not durable)
    await client.exchange("outer", "fanout")
    await client.exchange("inner", "fanout")
    await client.call(Exchange.Bind(destination="inner", source="outer"))
    await client.bind(name, "inner")
    await client.publish("", b"first", b"second", b"third", exchange="outer")
    for method in (Basic.Reject, Basic.Nack):
        client.send(method(delivery_tag=(await client.get(name, no_ack=False)).tag, requeue=True))
    await client.get(name, no_ack=False)
    with pytest.deprecated_call():
        client.send(Basic.RecoverAsync(requeue=True))
    await client.call(Basic.Recover(requeue=True))
    consumer = await client.consume(name, prefetch=1)
    client.send(Basic.Ack((await client.delivery()).tag))
    await client.call(Queue.Purge(queue=name))
    await client.call(Queue.Unbind(queue=name, exchange="inner"))
    await client.call(Basic.Cancel(consumer))
    await client.call(Exchange.Unbind(destination="inner", source="outer"))
    await client.call(Queue.Delete(queue=name))
    for exchange in ("outer", "inner"):
        await client.call(Exchange.Delete(exchange=exchange))
    client.unasked.clear()


async def _transaction(client: Client) -> None:
    await client.call(Channel.Flow(active=True))
    await client.call(Channel.Close(200, "", 0, 0))
    client.confirms = False
    await client.open_channel()
    await client.declare("amqp")
    await client.call(Tx.Select())
    for body, end in ((b"dropped", Tx.Rollback), (b"kept", Tx.Commit)):
        client.begin_publish("amqp", body)
        await client.call(end())
    assert await client.count("amqp") == 1
