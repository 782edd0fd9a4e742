"""Publishes, pushes and acknowledgements on the links between nodes, on a simulated cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random

import pytest
from pamqp.commands import Basic

from raftmq.common import rpc_methods
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.mirror.destination import Destination
from raftmq.node.broker.queue_links import client
from raftmq.node.broker.queue_links.feed import WINDOW_BYTES
from raftmq.node.broker.queue_links.server import ServedLink
from raftmq.node.client_context import ClientContext
from raftmq.node.queues.pending_receives import REMEMBERED_MS
from raftmq.node.scheduling.memory_budget import Purpose
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.settings import QueueSettings
from raftmq.testing.sim.world.network import CutMode
from raftmq.v1 import mirrors_pb2
from tests.support.protocols.simulated import NODES, front_end_cluster

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster():
    with front_end_cluster() as cluster:
        yield cluster


@pytest.fixture
def calls(monkeypatch):
    """Count the ordinary calls of all front ends by method."""
    counted = Counter()
    call = ClientContext.call

    def count(context, method, *more, **options):
        counted[method] += 1
        return call(context, method, *more, **options)

    monkeypatch.setattr(ClientContext, "call", count)
    return counted


def leader_of(cluster, queue="jobs"):
    group = cluster.sim.node_cores[0].controller.image.topics[queue].partitions[0].group
    (node,) = cluster.sim.serving_leaders(group)
    return node, node.node_core.replicas.group(group)


def state_of(cluster):
    (state,) = leader_of(cluster)[1].machine.queues.groups.values()
    return state


async def declare(cluster, **arguments):
    """Return the numbers of the new queue's leader and of the other two nodes."""
    async with cluster.amqp(1) as admin:
        await admin.declare("jobs", **arguments)
        await admin.count("jobs")
    leader = leader_of(cluster)[0].number
    return leader, *(node for node in NODES if node != leader)


async def pass_one(publisher, consumer, body=b"job", queue="jobs"):
    await publisher.publish(queue, body)
    delivery = await consumer.delivery()
    assert (delivery.body, delivery.method.redelivered) == (body, False)
    consumer.send(Basic.Ack(delivery.tag))


async def subscribe(publisher, consumer, prefetch=10, queue="jobs"):
    """Consume, and pass messages until the links are open and the consumer has standing credit."""
    await consumer.consume(queue, prefetch, consumer_tag=queue)
    for _ in range(3):
        await pass_one(publisher, consumer, queue=queue)
        await asyncio.sleep(0.3)


@pytest.mark.parametrize("prefetch", [1, 200])
@pytest.mark.parametrize("is_local", [False, True])
def test_small_messages_need_no_call_however_long_the_queue_was_idle(cluster, calls, is_local, prefetch):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(leader if is_local else far) as consumer:
            await subscribe(publisher, consumer, prefetch)
            calls.clear()
            for pause_s in (0, 0, 0.1, 30, 0, 0.5):
                await pass_one(publisher, consumer)
                await asyncio.sleep(pause_s)
            assert not calls
            assert state_of(cluster).counters[QueueCounter.ACKED] == 9

    cluster.run(scenario())


def test_publishes_for_all_queues_of_a_leader_share_a_frame(cluster, monkeypatch):
    queues = [f"jobs-{number}" for number in range(12)]
    frames = []
    on_message = ServedLink.on_message

    def count(link, message):
        frames.append(message)
        on_message(link, message)

    async def scenario():
        async with cluster.amqp(1) as amqp:
            for queue in queues:
                await amqp.declare(queue)
                await amqp.bind(queue, "amq.fanout")
            await amqp.publish("", b"first", exchange="amq.fanout")
            await asyncio.sleep(1)
            monkeypatch.setattr(ServedLink, "on_message", count)
            await amqp.publish("", b"second", exchange="amq.fanout")
            assert [await amqp.count(queue) for queue in queues] == [2] * len(queues)

    cluster.run(scenario())
    assert len(frames) == len(NODES) - 1


def test_cluster_that_can_still_be_downgraded_opens_no_link_between_nodes(cluster, calls, monkeypatch):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
        assert calls[rpc_methods.PRODUCE] == 3
        assert state_of(cluster).counters[QueueCounter.ACKED] == 3
        assert not cluster.sim.nodes[leader].node_core.link_server._duplexes

    monkeypatch.setattr(client, "QUEUE_LINKS", client.QUEUE_LINKS + 1)
    cluster.run(scenario())


def test_leader_pushes_no_more_than_the_prefetch(cluster):
    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer, 5)
            for number in range(12):
                await publisher.publish("jobs", b"%d" % number)
                await asyncio.sleep(0.01)
                assert state_of(cluster).leases.outstanding == min(number + 1, 5)
            await asyncio.sleep(1)
            assert state_of(cluster).counters[QueueCounter.RELEASED] == 0
            assert await publisher.count("jobs") == 7

    cluster.run(scenario())


def test_large_and_small_messages_keep_their_order(cluster, calls):
    rng = Random(1)
    bodies = [b"%03d" % number + b"x" * rng.choice([0, 0, 0, 50_000, 2 * WINDOW_BYTES]) for number in range(60)]

    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer, 100)
            calls.clear()
            for body in bodies:
                await publisher.publish("jobs", body)
            deliveries = [await consumer.delivery() for _ in bodies]
            assert [(delivery.body, delivery.method.redelivered) for delivery in deliveries] == [
                (body, False) for body in bodies
            ]
            assert 0 < calls[rpc_methods.RECEIVE] < len(bodies)

    cluster.run(scenario())


@pytest.mark.parametrize("size", [1, 2 * WINDOW_BYTES])
@pytest.mark.parametrize("delay_ms", range(8))
def test_message_that_is_leased_while_its_consumer_cancels_is_free_at_once(cluster, delay_ms, size):
    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            publishing = asyncio.create_task(publisher.publish("jobs", b"x" * size))
            await asyncio.sleep(delay_ms / 1000)
            await consumer.call(Basic.Cancel("jobs"))
            await publishing
            await asyncio.sleep(0.5)
            assert state_of(cluster).leases.outstanding == len(consumer.unasked)
            assert await publisher.count("jobs") == 1 - len(consumer.unasked)

    cluster.run(scenario())


def test_acknowledgements_that_wait_at_a_leader_survive_its_death(cluster, monkeypatch):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            monkeypatch.setattr(Scheduler, "is_loaded", True)
            await pass_one(publisher, consumer)
            await asyncio.sleep(0.5)
            assert state_of(cluster).counters[QueueCounter.ACKED] == 3
            cluster.sim.nodes[leader].kill()
            await asyncio.sleep(8)
            assert state_of(cluster).counters[QueueCounter.ACKED] == 4
            await pass_one(publisher, consumer, b"next")

    cluster.run(scenario())


def test_acknowledgements_that_wait_at_a_leader_survive_the_consumers_node(cluster, monkeypatch):
    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            monkeypatch.setattr(Scheduler, "is_loaded", True)
            await pass_one(publisher, consumer)
            await asyncio.sleep(0.3)
            cluster.sim.nodes[far].kill()
            await asyncio.sleep(3)
            assert state_of(cluster).counters[QueueCounter.ACKED] == 4

    cluster.run(scenario())


def test_leader_stops_pushing_to_a_node_that_it_does_not_hear(cluster):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            for node in (leader, third):
                cluster.sim.network.cut(far, node, CutMode.DROP)
                cluster.sim.network.cut(node, far, CutMode.DROP)
            await asyncio.sleep(5)
            await publisher.publish("jobs", b"job")
            await asyncio.sleep(0.5)
            assert state_of(cluster).leases.outstanding == 0

    cluster.run(scenario())


def test_link_that_hangs_behind_a_proxy_is_replaced(cluster):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            for end in cluster.sim.nodes[leader].node_core.link_server._duplexes.values():
                end.receiver.on_message = end.send = lambda _: None
            await pass_one(publisher, consumer)

    cluster.run(scenario())


def test_subscribed_consumer_follows_a_pause_and_new_partitions(cluster):
    async def scenario():
        async with cluster.grpc() as grpc, cluster.amqp(1) as publisher, cluster.amqp(2) as consumer:
            await grpc.admin.create_topic("jobs", partitions=1)
            await subscribe(publisher, consumer)
            await grpc.queues.set_group("jobs", "amqp", QueueSettings(paused=True))
            await asyncio.sleep(2)
            await publisher.publish("jobs", b"held")
            await asyncio.sleep(2)
            assert state_of(cluster).leases.outstanding == 0
            await grpc.queues.set_group("jobs", "amqp", QueueSettings())
            consumer.send(Basic.Ack((await consumer.delivery()).tag))
            await pass_one(publisher, consumer)
            await grpc.admin.alter_topic("jobs", partitions=3)
            await asyncio.sleep(2)
            async with asyncio.timeout(3):
                for number in range(6):
                    await pass_one(publisher, consumer, b"%d" % number)

    cluster.run(scenario())


def test_new_consumer_with_a_higher_priority_changes_the_standing_credit(cluster):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with (
            cluster.amqp(leader) as publisher,
            cluster.amqp(far) as low,
            cluster.amqp(third) as middle,
            cluster.amqp(far) as high,
        ):
            await subscribe(publisher, low)
            await middle.consume("jobs", 10, arguments={"x-priority": 5})
            await asyncio.sleep(0.1)
            await pass_one(publisher, middle)
            await high.consume("jobs", 10, arguments={"x-priority": 9})
            await asyncio.sleep(0.1)
            async with asyncio.timeout(1):
                for _ in range(3):
                    await pass_one(publisher, high)
                    await asyncio.sleep(0.01)

    cluster.run(scenario())


@pytest.mark.parametrize("arguments", [{}, {"x_max_length": 1_000}, {"x_single_active_consumer": True}])
def test_acknowledgement_shares_the_entry_of_the_next_lease_of_a_backlog(cluster, arguments):
    count = 40

    async def scenario():
        _, far, _ = await declare(cluster, **arguments)
        async with cluster.amqp(far) as amqp:
            await amqp.publish("jobs", *[b"job"] * count)
            first_index = leader_of(cluster)[1].node.last_index
            await amqp.consume("jobs", 1)
            for _ in range(count):
                amqp.send(Basic.Ack((await amqp.delivery()).tag))
            assert await amqp.count("jobs") == 0
            assert leader_of(cluster)[1].node.last_index - first_index <= count + 3

    cluster.run(scenario())


def test_acknowledgement_does_not_wait_if_it_makes_room_in_a_limited_topic(cluster):
    async def scenario():
        _, far, _ = await declare(cluster)
        async with cluster.grpc() as client, cluster.amqp(far) as publisher, cluster.amqp(far) as consumer:
            await client.admin.alter_topic("jobs", max_depth_records=1, overflow="block")
            await subscribe(publisher, consumer)
            async with asyncio.timeout(1):
                for _ in range(20):
                    await pass_one(publisher, consumer)

    cluster.run(scenario())


async def collect(consumer, count):
    """Return the start of each body, whether it was redelivered, and after how many seconds it came."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    seen = []
    for _ in range(count):
        delivery = await consumer.delivery()
        consumer.send(Basic.Ack(delivery.tag))
        seen.append((delivery.body[:6], delivery.method.redelivered, round(loop.time() - began)))
    return seen


def test_large_message_is_collected_at_once_after_two_idle_minutes(cluster):
    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            await asyncio.sleep(REMEMBERED_MS / 1000 + 5)
            await publisher.publish("jobs", b"first!" + b"x" * 300_000)
            await publisher.publish("jobs", b"second")
            assert await collect(consumer, 2) == [(b"first!", False, 0), (b"second", False, 0)]

    cluster.run(scenario(), 300)


def test_standby_takes_over_in_order_after_many_leases(cluster, monkeypatch):
    """The limit is lowered from 1,024 only to save CPU time."""
    monkeypatch.setattr("raftmq.node.queues.pending_receives.REMEMBERED_MAX", 16)

    async def scenario():
        leader, far, third = await declare(cluster, x_single_active_consumer=True)
        async with cluster.amqp(leader) as publisher, cluster.amqp(far) as active, cluster.amqp(third) as standby:
            await subscribe(publisher, active)
            await standby.consume("jobs", 10)
            await asyncio.sleep(22)
            for _ in range(20):
                await pass_one(publisher, active)
            await asyncio.sleep(11)
            await publisher.publish("jobs", b"first")
            await active.delivery()
            await active.close()
            await publisher.publish("jobs", b"second")
            assert await collect(standby, 2) == [(b"first", True, 0), (b"second", False, 0)]

    cluster.run(scenario(), 300)


def test_new_partitions_strand_no_lease(cluster):
    async def scenario():
        async with cluster.grpc() as grpc, cluster.amqp(1) as publisher, cluster.amqp(2) as consumer:
            await grpc.admin.create_topic("jobs", partitions=1)
            await subscribe(publisher, consumer, 200)

            async def publish():
                for number in range(60):
                    publisher.begin_publish("jobs", b"%d" % number, "")
                    await asyncio.sleep(0.001)
                await publisher.until_confirmed()

            publishing = asyncio.create_task(publish())
            await asyncio.sleep(0.015)
            await grpc.admin.alter_topic("jobs", partitions=2)
            seen = await collect(consumer, 60)
            await publishing
            assert [delivery for delivery in seen if delivery[1]] == []

    cluster.run(scenario())


def test_late_frames_of_a_closed_link_release_no_delivered_message(cluster):
    async def scenario():
        leader, far, third = await declare(cluster)
        async with cluster.amqp(leader) as publisher, cluster.amqp(far) as consumer, cluster.amqp(third) as other:
            await subscribe(publisher, consumer, 1)
            await publisher.publish("jobs", b"first")
            first = await consumer.delivery()
            await publisher.publish("jobs", b"second")
            served = cluster.sim.nodes[leader].node_core.link_server._duplexes[far].receiver
            on_message, on_closed, held = served.on_message, served.on_closed, []
            served.on_message, served.on_closed = held.append, lambda: None  # The connection stalls.
            consumer.send(Basic.Ack(first.tag))
            await asyncio.sleep(0.2)
            link = cluster.sim.nodes[far].node_core.queue_links._links[leader]
            cluster.sim.nodes[far].process.post(link._duplex.close)  # ForwardChannel.reconnect does this.
            assert (await consumer.delivery()).body == b"second"

            def resume():
                for message in held:
                    on_message(message)
                on_closed()

            cluster.sim.nodes[leader].process.post(resume)
            await asyncio.sleep(0.5)
            stolen = await other.get("jobs")
            assert stolen is None, (stolen.body, stolen.method.redelivered)

    cluster.run(scenario())


def test_demoted_topic_leases_nothing(cluster):
    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.grpc() as grpc, cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await publisher.publish("jobs", b"held")
            held = await publisher.get("jobs", no_ack=False)
            await subscribe(publisher, consumer)
            topic_id = cluster.sim.node_cores[0].controller.image.topics["jobs"].topic_id
            request = mirrors_pb2.DemoteTopicRequest(topic="jobs", topic_id=topic_id, mirror_source="other", epoch=1)
            await Destination(grpc).read(rpc_methods.DEMOTE_TOPIC, request)
            await asyncio.sleep(15)
            publisher.send(Basic.Nack(held.tag, requeue=True))
            await asyncio.sleep(2)
            assert state_of(cluster).leases.outstanding == 0

    cluster.run(scenario())


def test_node_without_spare_memory_takes_its_credit_back(cluster, calls):
    async def scenario():
        _, far, third = await declare(cluster)
        async with cluster.amqp(third) as publisher, cluster.amqp(far) as consumer:
            await subscribe(publisher, consumer)
            budget = cluster.sim.nodes[far].core.local_partitions.budget
            budget.take(budget.allowed_bytes * 2 // 3, Purpose.RESPONSES)
            await pass_one(publisher, consumer)
            await asyncio.sleep(0.1)
            calls.clear()
            for _ in range(3):
                await pass_one(publisher, consumer)
            await asyncio.sleep(0.1)
            assert calls[rpc_methods.RECEIVE] == 3

    cluster.run(scenario())
