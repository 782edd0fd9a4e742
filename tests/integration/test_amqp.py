"""The AMQP listener on three real nodes: together with gRPC clients, and while nodes fail."""

from __future__ import annotations

import asyncio
import urllib.request
from contextlib import suppress

import pytest
from pamqp.commands import Basic, Channel, Exchange, Queue

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.admin.temporary_queues import TemporaryQueue
from raftmq.common.ids import NodeId
from tests.protocols.amqp.client import Closed, connected, dialled, rejection, until

pytestmark = pytest.mark.integration


def metric(cluster: LocalCluster, node: int, name: str) -> float:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{cluster.config.nodes[node - 1].http_port}/metrics", timeout=60) as page:
        lines = page.read().decode().splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith(f"raftmq_amqp_{name} "))


async def leader_of(cluster: LocalCluster, topic: str) -> int:
    async with raftmq.connect(cluster.bootstrap) as client:
        return (await client.admin.describe_topic(topic)).partitions[0].leader


async def test_amqp_and_grpc_clients_exchange_messages_through_one_queue(cluster: LocalCluster) -> None:
    async with connected(cluster) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        await rabbit.declare("jobs eu")
        await rabbit.publish("jobs eu", b"from amqp", headers={"shop": "eu"}, correlation_id="7")
        topic = await client.admin.describe_topic("jobs_x20_eu")
        async with client.queue(topic.name, "amqp") as worker:
            async with (message := await anext(aiter(worker))):
                headers = dict(message.headers)
            assert (message.value, headers["shop"], headers["raftmq-correlation-id"]) == (b"from amqp", b"eu", b"7")
        async with client.producer(topic.name) as producer:
            await producer.send(b"from grpc", key=b"k", headers=[("content-type", b"a/b"), ("shop", b"us")])
        delivery = await until(lambda: rabbit.get("jobs eu"))
        assert (delivery.body, delivery.properties.content_type, delivery.method.routing_key) == (
            b"from grpc",
            "a/b",
            "jobs eu",
        )
        assert delivery.properties.headers == {"shop": "us", "raftmq-key": "k"}


async def test_amqp_clients_can_use_topics_and_exchanges_created_over_grpc(cluster: LocalCluster) -> None:
    async with connected(cluster, 2) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=3)
        await client.exchanges.declare("shop", "fanout")
        await client.exchanges.bind("shop", topic="orders")
        await rabbit.exchange("shop", "fanout")
        for number in range(6):
            await rabbit.publish("", b"%d" % number, exchange="shop")
        assert (await rabbit.declare("orders")).message_count == 6
        assert await client.queues.list_groups("orders") == (), "to look is not to consume"
        assert "x-message-ttl" in (await rejection(rabbit.declare("orders", x_message_ttl=5))).text
        await rabbit.consume("orders")
        taken = [await rabbit.delivery() for _ in range(6)]
        assert sorted(one.body for one in taken) == [b"%d" % number for number in range(6)]
        rabbit.send(Basic.Reject(taken[0].tag, requeue=False))
        rabbit.send(Basic.Ack(taken[-1].tag, multiple=True))
        await rabbit.call(Channel.Close(200, "", 0, 0))
        _, counts = await client.queues.describe_group("orders", "amqp")
        assert (sum(one.acked for one in counts), sum(one.parked for one in counts)) == (5, 1)


async def test_rejected_amqp_message_is_kept_until_its_queue_has_an_existing_dead_letter_exchange(
    cluster: LocalCluster,
) -> None:
    async with connected(cluster) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        await rabbit.declare("work", x_dead_letter_exchange="amq.none")
        await rabbit.publish("work", b"hard")
        rabbit.send(Basic.Reject((await rabbit.get("work", no_ack=False)).tag, requeue=False))
        await rabbit.count("work")
        assert (await client.queues.describe_group("work", "amqp"))[1][0].parked == 1
        graves = (await rabbit.declare(lasts=False, exclusive=True)).queue
        await rabbit.bind(graves, "amq.fanout")
        await client.queues.alter_group("work", "amqp", dead_letter_exchange="amq.fanout")
        assert (await until(lambda: rabbit.get(graves))).body == b"hard"


async def test_paused_queue_delivers_nothing_but_accepts_acks(cluster: LocalCluster) -> None:
    async with connected(cluster) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        await rabbit.declare("paused")
        await rabbit.publish("paused", b"first", b"second", b"third")
        await rabbit.consume("paused", prefetch=1)
        first = await rabbit.delivery()
        await client.queues.alter_group("paused", "amqp", paused=True)
        await rabbit.exchange("known-everywhere-behind-the-pause")
        rabbit.send(Basic.Ack(first.tag))
        assert (await rabbit.get("paused"), await rabbit.count("paused")) == (None, 2)
        assert (await client.queues.describe_group("paused", "amqp"))[1][0].acked == 1
        await client.queues.alter_group("paused", "amqp", paused=False)
        assert (await rabbit.delivery()).body == b"second"


async def test_amqp_rpc_replies_reach_a_caller_on_another_node(cluster: LocalCluster) -> None:
    async with connected(cluster, 1) as caller, connected(cluster, 2) as server:
        await server.declare("rpc", lasts=False, exclusive=True)
        await server.consume("rpc", no_ack=True)
        assert (await rejection(caller.publish("rpc", b"?", reply_to="amq.rabbitmq.reply-to"))).code == 406
        await caller.consume("amq.rabbitmq.reply-to", no_ack=True)
        own = (await caller.declare(lasts=False, exclusive=True)).queue
        await caller.consume(own, no_ack=True)
        for reply_to in ("amq.rabbitmq.reply-to", own):
            await caller.publish("rpc", b"?", reply_to=reply_to)
            address = (await server.delivery()).properties.reply_to
            await server.publish(address, b"!")
            assert (await caller.delivery()).body == b"!"
        assert (await rejection(server.consume(own))).code == 405
        await caller.close()
        assert (await rejection(server.count(own))).code == 404


async def test_auto_delete_queue_and_exchange_last_until_the_last_consumer_on_any_node_cancels(
    cluster: LocalCluster,
) -> None:
    async with connected(cluster, 1) as maker, connected(cluster, 2) as user:
        await maker.exchange("events", "fanout", auto_delete=True)
        await maker.declare("listener", auto_delete=True)
        await maker.bind("listener", "events")
        tags = [await client.consume("listener") for client in (maker, user)]
        await maker.call(Basic.Cancel(tags[0]))
        assert await maker.count("listener") == 0
        await user.call(Basic.Cancel(tags[1]))
        assert (await rejection(maker.count("listener"))).code == 404

        async def is_gone() -> bool:
            try:
                await user.call(Exchange.Declare(exchange="events", passive=True))
            except Closed:
                return True
            return False

        await until(is_gone)


async def test_thousands_of_exclusive_queues_are_freed_when_their_connection_closes(cluster: LocalCluster) -> None:
    before = [metric(cluster, 1, name) for name in ("temporary_queues", "temporary_queue_bytes")]
    async with connected(cluster, 1) as owner, connected(cluster, 2) as other:
        for _ in range(2_000):
            owner.send(Queue.Declare(exclusive=True))
        names = [(await owner.expect(Queue.DeclareOk)).queue for _ in range(2_000)]
        for name in names:
            other.begin_publish(name, b"reply")
        await other.until_confirmed()
        assert [await owner.count(name) for name in names[::100]] == [1] * 20
        assert metric(cluster, 1, "temporary_queues") == before[0] + 2_000
    assert [metric(cluster, 1, name) for name in ("temporary_queues", "temporary_queue_bytes")] == before


async def test_listing_transient_queues_truncates_server_generated_names(cluster: LocalCluster) -> None:
    async with (
        connected(cluster, 2) as second,
        connected(cluster, 3) as third,
        raftmq.connect(cluster.bootstrap) as client,
    ):
        made_up = (await second.declare(lasts=False, exclusive=True)).queue
        await third.declare("w1@host", lasts=False, auto_delete=True)
        await second.publish("w1@host", b"a", b"bc", b"def")
        await second.consume("w1@host", prefetch=1)
        await second.delivery()
        found = await client.queues.list_temporary()
        assert found.queues[0] == TemporaryQueue("w1@host", 3, False, True, consumers=1, ready=2, ready_bytes=5)
        assert (found.queues[1].name, found.total, found.silent_nodes) == (f"{made_up[:16]}...", 2, ())
        assert (await client.queues.list_temporary(made_up[:17])).total == 0


async def test_delayed_message_exchange_holds_a_message_for_its_x_delay(cluster: LocalCluster) -> None:
    async with connected(cluster) as rabbit:
        await rabbit.exchange("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        for queue in ((await rabbit.declare(lasts=False, exclusive=True)).queue, (await rabbit.declare("lasts")).queue):
            await rabbit.bind(queue, "later")
            await rabbit.publish("", b"in an hour", exchange="later", headers={"x-delay": 3_600_000})
            await rabbit.publish("", b"soon", exchange="later", headers={"x-delay": 20})
            assert (await until(lambda queue=queue: rabbit.get(queue))).body == b"soon"
            assert await rabbit.get(queue) is None


async def test_failed_publish_without_confirms_closes_the_channel(cluster: LocalCluster) -> None:
    async with connected(cluster, confirms=False) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("small", partitions=1, max_batch_bytes=2_048)
        rabbit.begin_publish("small", bytes(5_000))
        refused = await rejection(rabbit.delivery())
        assert (refused.code, "larger than the limit of queue 'small'" in refused.text) == (406, True)
        rabbit.begin_publish("k", b"", exchange="missing")
        assert (await rejection(rabbit.delivery())).code == 404


async def test_a_durable_queue_takes_a_message_of_16_mib(cluster: LocalCluster) -> None:
    async with connected(cluster) as publisher, connected(cluster, 2) as consumer:
        await publisher.declare("large")
        await publisher.publish("large", body := bytes(16 * 2**20), headers={"note": "x" * 100_000})
        assert (await consumer.get("large")).body == body
        assert (await rejection(publisher.publish("large", body + b"x"))).code == 406


async def test_messages_published_just_before_an_abrupt_disconnect_are_stored(cluster: LocalCluster) -> None:
    async with connected(cluster, confirms=False) as hasty, connected(cluster, 2) as reader:
        hasty.send(Queue.Declare(queue="hasty", durable=True, nowait=True))
        for number in range(100):
            hasty.begin_publish("hasty", b"%d" % number)
        hasty.writer.close()
        await reader.declare("hasty")
        await reader.consume("hasty", no_ack=True)
        assert [int((await reader.delivery()).body) for _ in range(100)] == list(range(100))


@pytest.mark.parametrize("whose", ["", "@ipv4:127.0.0.1", "@127.0.0.1"])
async def test_a_quota_slows_a_publisher_down(cluster: LocalCluster, whose: str) -> None:
    async with connected(cluster) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        queue = (await rabbit.declare(lasts=False, exclusive=True)).queue
        await client.admin.set_quota(whose, produce_bytes_per_s=3_000)
        await rabbit.exchange("known-everywhere-behind-the-quota")
        for _ in range(2):
            rabbit.begin_publish(queue, bytes(1_000_000))
        await rabbit.expect(Basic.Ack)
        assert rabbit.confirmed == 1, "the second waits for a quarter of an hour"
        await client.admin.delete_quota(whose)
        await rabbit.until_confirmed()


async def test_amqp_consumer_without_a_prefetch_limit_is_throttled_by_its_fetch_quota(cluster: LocalCluster) -> None:
    async with connected(cluster) as rabbit, raftmq.connect(cluster.bootstrap) as client:
        await client.admin.set_quota("", fetch_bytes_per_s=3)
        await rabbit.declare("metered")
        await rabbit.publish("metered", *[bytes(1_000)] * 50)
        await rabbit.consume("metered")
        await rabbit.delivery()
        assert (await rabbit.count("metered"), len(rabbit.unasked)) == (49, 0)
        await client.admin.delete_quota("")
        for _ in range(49):
            await rabbit.delivery()


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish"])
async def test_amqp_publish_burst_does_not_overflow_max_length_if_a_consumer_can_take_the_messages(
    cluster: LocalCluster,
    overflow: str,
) -> None:
    async with connected(cluster) as publisher, connected(cluster, 2) as consumer:
        await consumer.declare("short", x_max_length=20, x_overflow=overflow)
        await consumer.consume("short", no_ack=True)
        await publisher.publish("short", *(b"%d" % number for number in range(100)))
        assert publisher.refused == []
        for number in range(100):
            assert int((await consumer.delivery()).body) == number


async def test_amqp_connection_to_an_unknown_virtual_host_is_refused(cluster: LocalCluster) -> None:
    async with dialled(cluster.config.nodes[0].amqp_port) as client:
        refused = await rejection(client.open("guest", "guest", vhost="shop"))
        assert (refused.code, "vhost shop not found" in refused.text) == (530, True)


async def test_killing_the_leader_neither_loses_nor_duplicates_amqp_messages(cluster: LocalCluster) -> None:
    async with connected(cluster) as maker:
        await maker.declare("payments")
    leader = await leader_of(cluster, "payments")
    here, there = (node for node in (1, 2, 3) if node != leader)
    async with connected(cluster, here) as publisher, connected(cluster, there) as consumer:
        async with connected(cluster, leader) as doomed:
            await doomed.declare("its-own", lasts=False, exclusive=True)
            await doomed.bind("its-own", "amq.fanout")
            for number in range(3_000):
                publisher.begin_publish("payments", b"%d" % number)
                if number == 1_500:
                    await publisher.expect(Basic.Ack)
                    await cluster.kill(NodeId(leader))
        await publisher.declare("its-own", lasts=False, exclusive=True)  # as its client would, at another node
        await publisher.until_confirmed()
        assert publisher.refused == []
        await consumer.consume("payments", prefetch=500)
        for number in range(3_000):
            message = await consumer.delivery()
            assert int(message.body) == number
            consumer.send(Basic.Ack(message.tag))
        assert (await consumer.count("payments"), len(consumer.unasked)) == (0, 0)
        await publisher.bind("its-own", "amq.fanout")
        await cluster.start(NodeId(leader))
        await cluster.wait_ready()
        async with connected(cluster, leader) as returned:
            await returned.publish("", b"it knows the others' queues", exchange="amq.fanout")
        assert await publisher.count("its-own") == 1


async def test_stopping_a_node_requeues_the_unacked_messages_of_its_consumers(cluster: LocalCluster) -> None:
    async with connected(cluster, 1) as staying, connected(cluster, 2) as leaving:
        await staying.declare("work")
        await staying.publish("work", b"begun")
        await leaving.consume("work")
        await leaving.delivery()
        stopping = asyncio.ensure_future(cluster.stop(NodeId(2)))
        assert (await rejection(leaving.delivery())).code == 320
        await stopping
        delivery = await staying.get("work")
        assert (delivery.body, delivery.method.redelivered) == (b"begun", True)


@pytest.mark.slow
async def test_frozen_nodes_unacked_amqp_messages_are_redelivered_and_its_exclusive_queue_names_are_freed(
    cluster: LocalCluster,
) -> None:
    async with connected(cluster, 2) as stalled:
        async with connected(cluster, 1) as maker:
            await maker.declare("work")
            await maker.declare("elsewhere", lasts=False, auto_delete=False)
            await maker.publish("work", b"slow")
            await maker.publish("elsewhere", b"slow, too")
        for name in ("twin", "kept"):
            await stalled.declare(name, lasts=False, exclusive=True)
        twin = await stalled.consume("twin")
        await stalled.bind("kept", "amq.fanout")
        held = [await stalled.get(queue, no_ack=False) for queue in ("work", "elsewhere")]
        cluster.pause(NodeId(2))
        try:

            async def takes_the_name() -> bool:
                """Until the unresponsive node is dropped, a client that requests its queue is asked to reconnect."""
                with suppress(Closed):
                    async with connected(cluster, 1) as trying:
                        return bool(await trying.declare("twin", lasts=False))
                return False

            async with connected(cluster, 1) as client:
                await until(takes_the_name)
                again = [await until(lambda queue=queue: client.get(queue)) for queue in ("work", "elsewhere")]
                assert [one.method.redelivered for one in again] == [True, True]
                cluster.resume(NodeId(2))
                assert (await stalled.expect(Basic.Cancel)).consumer_tag == twin

                async def is_routed_again() -> bool:
                    await client.publish("", b"", exchange="amq.fanout")
                    return await stalled.count("kept") > 0

                await until(is_routed_again)
                for name in ("elsewhere", "twin"):
                    await client.call(Queue.Delete(queue=name))
        finally:
            cluster.resume(NodeId(2))
        stalled.send(Basic.Ack(held[0].tag))
        assert "came too late" in (await rejection(stalled.delivery())).text
