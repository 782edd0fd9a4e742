"""Durable auto-delete queues, on a simulated cluster. All sleeps are in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from pamqp.commands import Basic, Exchange

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.protocols.amqp import queue_registry, topology
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from tests.protocols.amqp.client import rejection
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

ON_DEMAND = {"auto_delete": True, "x_expires": 3_600_000}
PERSISTENT = {"delivery_mode": 2}


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


def is_stored(cluster: FrontEndCluster, queue: str) -> bool:
    return queue in cluster.sim.node_cores[0].controller.image.topics


def test_queues_keep_their_messages_and_bindings_when_the_node_of_their_consumer_crashes() -> None:
    async def fill() -> None:
        async with cluster.amqp(1) as amqp, cluster.amqp(2) as publisher:
            await amqp.exchange("events", "fanout")
            await amqp.declare("plain", auto_delete=True)
            for queue in ("replies", "bound"):
                await amqp.declare(queue, **ON_DEMAND)
            await amqp.bind("bound", "events")
            for queue in ("plain", "replies"):
                await amqp.consume(queue)
                await publisher.publish(queue, b"paid", **PERSISTENT)
                await amqp.delivery()
            crash.set()
            await asyncio.sleep(40)

    async def check() -> None:
        async with cluster.amqp(3) as amqp:
            await amqp.publish("", b"paid", exchange="events", **PERSISTENT)
            assert [await amqp.drain(queue) for queue in ("plain", "replies", "bound")] == [[b"paid"]] * 3

    crash = asyncio.Event()
    with front_end_cluster() as cluster:
        filling = cluster.process.start_task(fill())
        cluster.sim.expect(60_000_000, crash.is_set, "the queues were not filled")
        cluster.sim.nodes[1].kill()
        cluster.sim.expect(60_000_000, filling.done, "the client did not finish")
        cluster.run(check())


@pytest.mark.parametrize("together", [False, True])
def test_queue_is_deleted_with_its_last_consumer_on_any_node(cluster: FrontEndCluster, together: bool) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as first, cluster.amqp(2) as second, cluster.amqp(3) as observer:
            await first.exchange("news", "fanout", auto_delete=True)
            await first.declare("listener", auto_delete=True)
            await first.bind("listener", "news")
            assert is_stored(cluster, "listener")
            tag = await first.consume("listener")
            await second.consume("listener")
            if together:
                await asyncio.gather(first.call(Basic.Cancel(tag)), second.close())
            else:
                await first.call(Basic.Cancel(tag))
                assert await observer.count("listener") == 0
                await second.close()
            assert (await rejection(observer.count("listener"))).code == 404
            assert (await rejection(first.call(Exchange.Declare(exchange="news", passive=True)))).code == 404

    cluster.run(scenario())


def test_queue_is_deleted_when_its_consumer_loses_the_connection(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("dropped", auto_delete=True)
            await amqp.consume("dropped")
        await asyncio.sleep(2)
        assert not is_stored(cluster, "dropped")

    cluster.run(scenario())


def test_queue_outlasts_a_consumer_whose_node_shuts_down(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(2) as amqp:
            await amqp.declare("kept", auto_delete=True)
            await amqp.consume("kept")
            node = cluster.sim.nodes[2].process
            shutdown = node.start_task(node.listeners[FRONT_END_PORTS["amqp_port"] + 2].close(5))
            await asyncio.sleep(20)
            assert shutdown.done()
        assert is_stored(cluster, "kept")

    cluster.run(scenario())


@pytest.mark.parametrize("consumer_node", [1, 2])
@pytest.mark.parametrize("publisher_node", NODES)
def test_reply_queue_is_stored_only_for_a_persistent_message_and_keeps_its_consumer_and_order(
    cluster: FrontEndCluster, consumer_node: int, publisher_node: int
) -> None:
    queue = f"replies-{consumer_node}-{publisher_node}"

    async def scenario() -> None:
        async with (
            cluster.amqp(1) as home,
            cluster.amqp(consumer_node) as consumer,
            cluster.amqp(publisher_node) as publisher,
        ):
            await home.declare(queue, **ON_DEMAND)
            tag = await consumer.consume(queue, 2)
            await publisher.publish(queue, b"acked", b"requeued", b"waiting")
            held = [await consumer.delivery() for _ in range(2)]
            assert not is_stored(cluster, queue)
            await publisher.publish(queue, b"persistent", **PERSISTENT)
            assert is_stored(cluster, queue)
            await home.declare(queue, **ON_DEMAND)
            await asyncio.sleep(1)
            consumer.send(Basic.Ack(held[0].tag))
            consumer.send(Basic.Reject(held[1].tag, requeue=True))
            bodies = []
            for _ in range(3):
                message = await consumer.delivery()
                bodies.append(message.body)
                consumer.send(Basic.Ack(message.tag))
            assert bodies == [b"waiting", b"persistent", b"requeued"]
            await asyncio.sleep(15)
            assert await home.count(queue) == 0
            await consumer.call(Basic.Cancel(tag))
            assert (await rejection(home.count(queue))).code == 404

    cluster.run(scenario())


def test_queue_from_before_the_upgrade_is_stored_with_its_bindings_for_a_persistent_message(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.amqp(2) as publisher:
            with monkeypatch.context() as patch:
                for module in (topology, queue_registry):
                    patch.setattr(module, "DURABLE_AUTO_DELETE", CLUSTER_VERSION + 1)
                await amqp.exchange("orders", "direct")
                await amqp.declare("early", auto_delete=True)
                await amqp.bind("early", "orders", "new")
                await publisher.publish("new", b"1", exchange="orders", **PERSISTENT)
                assert not is_stored(cluster, "early")
            await amqp.exchange("changes-the-metadata")  # as the upgrade does
            await publisher.publish("new", b"2", exchange="orders", **PERSISTENT)
            assert is_stored(cluster, "early")
            await asyncio.sleep(5)
            await publisher.publish("new", b"3", exchange="orders")
            assert await amqp.drain("early") == [b"1", b"2", b"3"]

    cluster.run(scenario())


def test_persistent_dead_letter_stores_the_queue_that_it_reaches(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("failures", **ON_DEMAND)
            await amqp.declare("jobs", x_message_ttl=1, x_dead_letter_exchange="", x_dead_letter_routing_key="failures")
            await amqp.publish("jobs", b"late", **PERSISTENT)
            await asyncio.sleep(10)
            assert is_stored(cluster, "failures")
            assert await amqp.drain("failures") == [b"late"]

    cluster.run(scenario())
