"""Listing and closing the connections of all protocols, and the consumer timeout, on three real nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer
from grpc import aio
from pamqp.commands import Queue

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.admin.connections import ConnectionDescription
from raftmq.errors import NotFound
from raftmq.v1 import queue_pb2, queue_pb2_grpc
from tests.cli.conftest import Command, against, raftmq_command
from tests.integration.clusters import configuration, end
from tests.protocols.amqp.client import connected, rejection, until
from tests.protocols.sqs.speaker import sqs_json_client
from tests.server.console.api import Api
from tests.support.integration import kafka

__all__ = ["raftmq_command"]

pytestmark = pytest.mark.integration


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[raftmq.Client]:
    async with raftmq.connect(cluster.bootstrap) as opened:
        yield opened


async def consumer_of(client: raftmq.Client, topic: str) -> ConnectionDescription:
    """Return the one connection that consumes `topic`."""
    (found,) = (await client.connections.list(topic=topic)).connections
    return found


@pytest.mark.parametrize("is_durable", [True, False])
async def test_hung_amqp_consumer_is_listed_and_closing_its_connection_requeues_its_messages(
    cluster: LocalCluster, client: raftmq.Client, is_durable: bool
) -> None:
    async with connected(cluster, 1) as publisher, connected(cluster, 2) as hung:
        await publisher.declare("pdf:render", lasts=is_durable)
        await publisher.publish("pdf:render", b"1", b"2", b"3", b"4")
        tag = await hung.consume("pdf:render", prefetch=2)
        assert [(await hung.delivery()).body for _ in range(2)] == [b"1", b"2"]
        await hung.get("pdf:render", no_ack=False)

        first, second = (await client.connections.list(protocol="amqp")).connections
        assert (first.node_id, first.delivered, first.unacknowledged) == (2, 3, 3)
        assert first.address == "{}:{}".format(*hung.writer.get_extra_info("sockname"))
        assert {(one.queue_name, one.name, one.prefetch, one.unacknowledged) for one in first.consumers} == {
            ("pdf:render", tag, 2, 2),
            ("pdf:render", "", 0, 1),
        }
        assert (second.published, second.consumers) == (4, ())

        await client.connections.close(first.id, reason="it hangs")
        closed = await rejection(hung.delivery())
        assert (closed.code, "closed by an operator: it hangs" in str(closed)) == (320, True)
        await publisher.consume("pdf:render")
        assert sorted([(await publisher.delivery()).body for _ in range(4)]) == [b"1", b"2", b"3", b"4"]
        await publisher.call(Queue.Delete(queue="pdf:render"))
    with pytest.raises(NotFound):
        await client.connections.close(f"{first.id}000000")


async def test_connection_list_hides_server_generated_queue_names(cluster: LocalCluster, client: raftmq.Client) -> None:
    async with connected(cluster) as amqp:
        name = (await amqp.declare(lasts=False, exclusive=True)).queue
        await amqp.consume(name)
        listed = await client.connections.list(containing="amq.gen")
        assert (listed.total, name in repr(listed)) == (1, False)
        assert (await client.connections.list(containing=name[:-1])).total == 0, "nor can it be guessed by filters"


@pytest.mark.parametrize("argument_of", ["queue", "consumer"])
async def test_consumer_timeout_requeues_unacked_amqp_messages(cluster: LocalCluster, argument_of: str) -> None:
    await kafka.until_newest_version(cluster)
    async with connected(cluster, 1) as other, connected(cluster, 2) as hung:
        await other.declare("jobs", x_consumer_timeout=50 if argument_of == "queue" else 3_600_000)
        await other.declare("jobs")
        await other.publish("jobs", b"1")
        await hung.consume("jobs", arguments={"x-consumer-timeout": 50} if argument_of == "consumer" else None)
        await hung.delivery()
        closed = await rejection(hung.delivery())
        assert (closed.code, "timed out after 50 ms" in str(closed)) == (406, True)
        again = await until(lambda: other.get("jobs"))
        assert (again.body, again.method.redelivered) == (b"1", True)


@pytest.mark.slow
async def test_the_clusters_consumer_timeout_applies_to_amqp_and_grpc(tmp_path: Path) -> None:
    config = configuration(tmp_path)
    timeouts = config.timeouts.model_copy(update={"consumer_timeout_ms": 500})
    cluster = LocalCluster(config.model_copy(update={"timeouts": timeouts}))
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        await kafka.until_newest_version(cluster)
        async with connected(cluster) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", b"1")
            await amqp.get("jobs", no_ack=False)
            assert (await rejection(amqp.delivery())).code == 406
        api = Api(cluster)
        await api.topic("mails", "1")
        await api("Queue.SetGroup", topic="mails", group="mailer", settings={"lease": "3s"})
        async with raftmq.connect(cluster.bootstrap) as client, client.queue("mails", "mailer") as hung:
            held = await hung.get(60_000)
            assert held is not None
            again = await hung.get(60_000)
            assert again is not None, "the worker would extend its lease indefinitely"
            assert (again.offset, again.attempt) == (held.offset, 2)
            await again.ack()
    finally:
        await end(cluster)


async def test_connection_list_counts_a_grpc_workers_messages_across_partition_leaders(
    cluster: LocalCluster, raftmq_command: Command
) -> None:
    api = Api(cluster)
    command = against(cluster.bootstrap, raftmq_command)
    await api.topic("mails", partitions=3)
    for partition in range(3):
        await api.produce("mails", "a", "b", partition=partition)
    async with (
        raftmq.connect(cluster.bootstrap, client_id="mail-service") as client,
        client.queue("mails", "mailer", worker="w-1") as worker,
    ):
        held = [await worker.get(60_000) for _ in range(6)]
        listed = json.loads((await command("connection", "list", "--topic", "mails", "--json")).out)
        assert {(one["protocol"], one["client_name"]) for one in listed} == {("grpc", "mail-service")}
        assert sum(one["unacknowledged"] for one in listed) == sum(one["delivered"] for one in listed) == 6
        assert "mail-service" in (await command("connection", "list", "mails", COLUMNS="200")).out
        (queue,) = (await api("Monitoring.ListQueueActivity", topic="mails"))["queues"]
        assert queue["consumers"] == 1, "one worker, however many nodes it is connected to"
        for message in filter(None, held):
            await message.ack()


async def test_closing_a_grpc_connection_ends_its_calls(
    cluster: LocalCluster, client: raftmq.Client, raftmq_command: Command
) -> None:
    await Api(cluster).topic("idle")
    async with aio.insecure_channel(cluster.bootstrap.split(",")[0]) as channel:
        request = queue_pb2.ReceiveRequest(topic="idle", group="g", worker="w", max_wait={"seconds": 60})
        call = queue_pb2_grpc.QueueStub(channel).Receive(request)

        async def waiting() -> Any:
            return (await client.connections.list(topic="idle")).connections

        (found,) = await until(waiting)
        ended = await against(cluster.bootstrap, raftmq_command)("connection", "close", found.id, "--yes")
        assert ended.out == f"closed connection {found.id}\n"
        with pytest.raises(aio.AioRpcError):
            await call


async def test_connection_list_shows_message_counts_of_an_sqs_client(
    cluster: LocalCluster, client: raftmq.Client
) -> None:
    async with sqs_json_client(cluster, 2) as sqs:
        await sqs.send(await sqs.create("parcels"), "a", "b", "c")
        first, *_ = await sqs.receive("parcels", wait=20)
        await sqs.delete("parcels", first)
        found = await consumer_of(client, "parcels")
        assert (found.protocol, found.published, found.delivered, found.unacknowledged) == ("sqs", 3, 3, 2)
        assert ("aiohttp" in found.client_name, found.consumers[0].queue_name) == (True, "parcels")
        assert found.consumers[0].name == f"sqs-node-2-{found.id.rpartition('-')[2]}"
        await client.connections.close(found.id)
        assert (await client.connections.list(topic="parcels")).connections == ()


async def test_group_and_connection_listings_show_a_classic_kafka_consumers_partitions_and_lag(
    cluster: LocalCluster, client: raftmq.Client
) -> None:
    api = Api(cluster)
    await api.topic("clicks", partitions=3)
    for partition in range(3):
        await api.produce("clicks", *"abcd", partition=partition)
    settings = kafka.settings(
        cluster, group_id="stats", client_id="counter", auto_offset_reset="earliest", enable_auto_commit=False
    )

    def read_all(consumer: Consumer) -> None:
        consumer.subscribe(["clicks"])
        messages = consumer.consume(12, kafka.WAIT_S)
        consumer.commit(message=messages[0], asynchronous=False)

    consumer = Consumer(settings)
    try:
        await asyncio.to_thread(read_all, consumer)
        group = await api("Groups.DescribeConsumerGroup", group="stats")

        async def has_member() -> bool:
            return ("stats",) in [one.groups for one in (await client.connections.list(protocol="kafka")).connections]

        await until(has_member)
        listed = (await client.connections.list(topic="clicks")).connections
        await client.connections.close(listed[0].id)

        async def is_closed() -> bool:
            return listed[0].id not in [one.id for one in (await client.connections.list(protocol="kafka")).connections]

        await until(is_closed)
    finally:
        await asyncio.to_thread(consumer.close)
    (member,) = group["members"]
    assert [(one["topic"], one["partitions"]) for one in member["assigned"]] == [("clicks", [0, 1, 2])]
    assert {one["memberId"] for one in group["partitions"]} == {member["memberId"]}
    assert sum(int(one["lag"]) for one in group["partitions"]) == 11
    assert {(one.protocol, one.client_name) for one in listed} == {("kafka", "counter")}
    assert {number for one in listed for number in one.consumers[0].partitions} == {0, 1, 2}
    assert sum(one.delivered for one in listed) == 12
