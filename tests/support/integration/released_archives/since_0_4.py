"""Checks what release 0.4.0 added: virtual hosts, policies, an imported password hash and mirrored topics."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pika
import pytest

import raftmq
from tests.support.integration.released_archives import HOST, NODE


def connect(vhost: str, **more: object) -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters(HOST, NODE["amqp_port"], vhost, **more))


def take(channel: pika.adapters.blocking_connection.BlockingChannel, queue: str) -> list[str]:
    return [body.decode() for body in iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None)]


def virtual_hosts() -> None:
    with connect("test ü") as connection:
        assert take(connection.channel(), "tasks") == [f"test ü {n}" for n in range(3)]
    with connect("live") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        assert take(channel, "ranked") == ["200", "50", "1"]
        for n in (0, 1_499):
            channel.basic_publish("events", f"{n}.{'k' * 200}.x", b"routed %d" % n)
        assert take(channel, "tasks") == ["live 1", "live 2", "routed 0", "routed 1499"]


async def settings(client: raftmq.Client) -> None:
    policies = {(one.vhost, one.name, one.priority, one.operator) for one in await client.policies.list()}
    assert policies == {("live", "short", 3, False), ("/", "ceiling", 0, True)}
    group = (await client.queues.describe_group("newer", "workers"))[0].settings
    assert (group.delay_ms, group.depth_values_only, group.early_key_retries, group.dead_letter_on_receive) == (
        900_000,
        True,
        True,
        True,
    )


async def mirrors(client: raftmq.Client) -> None:
    for topic in ("copy-standby", "copy-promoted"):
        async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
            assert [(record.offset, record.value) async for record in consumer] == [
                (n, b"%d" % n) for n in range(4, 10)
            ]
    offsets = {place: one.offset for place, one in (await client.groups.committed("copy-readers")).items()}
    assert offsets == {("copy-standby", 0): 7, ("copy-promoted", 0): 7}
    async with client.producer("copy-promoted") as producer:
        assert (await producer.send(b"new")).offset == 10
    with pytest.raises(raftmq.RaftmqError):
        async with client.producer("copy-standby") as producer:
            await producer.send(b"new")


async def clear(client: raftmq.Client) -> None:
    for topic in ("newer", "copy-standby", "copy-promoted"):
        await client.admin.delete_topic(topic)
    for vhost in ("live", "test ü"):
        await client.admin.delete_virtual_host(vhost, force=True)
    await client.policies.delete("ceiling", operator=True)
    await client.admin.remove_rules((await client.admin.list_rules("imported")).rules)
    await client.users.delete("imported")


async def check(client: raftmq.Client) -> None:
    await asyncio.to_thread(virtual_hosts)
    await settings(client)
    await mirrors(client)
    await clear(client)


def check_imported_password(ca: Path) -> None:
    tls = pika.SSLOptions(ssl.create_default_context(cafile=ca), HOST)
    connect("live", credentials=pika.PlainCredentials("imported", "imported password"), ssl_options=tls).close()
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        connect("live", credentials=pika.PlainCredentials("imported", "wrong"), ssl_options=tls)
