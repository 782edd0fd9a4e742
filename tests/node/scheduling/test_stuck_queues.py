"""Publishers of full and unavailable queues leave memory to other clients, and the budget counts what they hold.

Each seed draws a workload for a simulated cluster. All clients are one user.
"""

from __future__ import annotations

import asyncio
import tracemalloc
from contextlib import suppress
from random import Random

import pytest
from pamqp import body, frame, header
from pamqp.commands import Basic, Channel

from raftmq import QueueSettings
from raftmq.errors import RaftmqError
from raftmq.testing.sim.world.network import CutMode
from tests.node.scheduling.crowds import CROWDS, READ_BYTES
from tests.support.kafka.simulated import now, one_node
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

MB = 2**20
CAPACITY = 32 * MB
RELAY_S = 12
"""In virtual time. It is less than one attempt of a blocked message takes."""
PROTOCOLS = ("amqp", "amqp", "grpc", "sqs", "kafka")
CONNECTION_BYTES = 2 * READ_BYTES
"""What a connection may have read without a reservation."""
FRONT_ENDS = tracemalloc.Filter(inclusive=True, filename_pattern="*/raftmq/protocols/*")


class Workload:
    def __init__(self, seed):
        rng = Random(seed)
        self.protocol = PROTOCOLS[seed % len(PROTOCOLS)]
        self.is_unavailable = self.protocol != "kafka" and rng.random() < 0.5
        self.stuck_queues = rng.choice((1, 3, 12))
        self.fans_out = self.protocol == "amqp" and rng.random() < 0.6
        self.size = rng.choice((40_000, 300_000, 900_000))
        self.publishers = rng.choice((12, 40))
        self.each = 2 * CAPACITY // (self.publishers * self.size) + 1
        self.jobs = [f"{number}.".encode().ljust(rng.randint(50_000, 400_000), b"x") for number in range(24)]


def budgets_of(cluster):
    budgets = [node.local_partitions.budget for node in cluster.sim.node_cores]
    for budget in budgets:
        budget.capacity = CAPACITY
    return budgets


def allocated_bytes():
    return sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces([FRONT_ENDS]).traces)


async def fill(cluster, client, workload):
    """Return queues that accept nothing."""
    queues = [CROWDS[workload.protocol](cluster, client, f"stuck-{n}") for n in range(workload.stuck_queues)]
    for queue in queues:
        await queue.create()
        await queue.publish([b"first"])
        await client.admin.alter_topic(queue.name, max_depth_records=1, overflow="block")
    return queues


async def create_on_node_3(cluster, client, workload):
    """Return queues whose only replica is on node 3."""
    queues = []
    for number in range(3 * workload.stuck_queues):
        topic = await client.admin.create_topic(
            f"stuck-{number}", partitions=1, replication_factor=1, queue_groups={"sqs": QueueSettings()}
        )
        if 3 in topic.partitions[0].replicas:
            queues.append(CROWDS[workload.protocol](cluster, client, topic.name))
    return queues


async def publish_in_vain(cluster, workload, queue, content):
    if not workload.fans_out:
        with suppress(RaftmqError):
            await queue.publish([content] * workload.each)
        return
    async with cluster.amqp(1) as amqp:
        await amqp.publish("", *[content] * workload.each, exchange="amq.fanout")


async def relay(source, sink, jobs):
    """Move `jobs` through the short queue `source` to `sink`."""
    missing = set(jobs)

    async def forward(job):
        await sink.publish([job])
        missing.discard(job)

    async with asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(source.consume(forward))
        await asyncio.gather(*(source.publish([job]) for job in jobs))
        while missing:  # noqa: ASYNC110  the time is virtual
            await asyncio.sleep(0.5)
        worker.cancel()


async def run(cluster, workload, budget):
    content = b"x" * workload.size
    async with cluster.grpc() as client, asyncio.TaskGroup() as tasks:
        source, sink = (CROWDS[workload.protocol](cluster, client, name) for name in ("in", "out"))
        await source.create()
        await sink.create()
        await client.admin.alter_topic("in", max_depth_records=4, overflow="block")
        stuck = await (create_on_node_3 if workload.is_unavailable else fill)(cluster, client, workload)
        if workload.fans_out:
            async with cluster.amqp(1) as amqp:
                for queue in stuck:
                    await amqp.bind(queue.name, "amq.fanout")
        if workload.is_unavailable:
            cluster.sim.network.cut(cluster.process.number, 3, CutMode.REFUSE)
            for other in (1, 2):
                cluster.sim.network.cut(other, 3, CutMode.DROP)
                cluster.sim.network.cut(3, other, CutMode.DROP)
            await asyncio.sleep(15)
        tracemalloc.start()
        publishers = [
            tasks.create_task(publish_in_vain(cluster, workload, stuck[number % len(stuck)], content))
            for number in range(workload.publishers)
        ]
        await asyncio.sleep(8)
        uncounted_bytes = allocated_bytes() - budget.used_bytes
        tracemalloc.stop()
        assert uncounted_bytes < workload.publishers * CONNECTION_BYTES
        assert budget.used_bytes < CAPACITY * 2 // 3
        began_s = now()
        await relay(source, sink, workload.jobs)
        relayed_s = now() - began_s
        for publisher in publishers:
            publisher.cancel()
        cluster.sim.network.heal_all()
        for queue in stuck:  # A producer that is closing still waits for them.
            await client.admin.delete_topic(queue.name)
    return relayed_s


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(10, 100))])
def test_a_worker_relays_its_messages_beside_the_publishers_of_stuck_queues(seed):
    workload = Workload(seed)
    with front_end_cluster(seed, 3 if workload.is_unavailable else 1) as cluster:
        try:
            assert cluster.run(run(cluster, workload, budgets_of(cluster)[0]), limit_s=200) < RELAY_S
        finally:
            tracemalloc.stop()


def test_amqp_message_waits_at_a_blocking_queue_for_longer_than_one_attempt():
    async def publish():
        async with cluster.amqp(1) as amqp, cluster.amqp(1) as consumer, cluster.grpc() as client:
            await amqp.declare("jobs")
            await client.queues.alter_group("jobs", "amqp", max_depth_records=1, overflow="block")
            await amqp.publish("jobs", b"first")
            amqp.begin_publish("jobs", b"second")
            await asyncio.sleep(60)
            await consumer.consume("jobs", no_ack=True)
            await amqp.until_confirmed()
            assert not amqp.refused
            assert [(await consumer.delivery()).body for _ in range(2)] == [b"first", b"second"]
        await asyncio.sleep(15)

    with one_node() as cluster:
        cluster.run(publish())
        assert not cluster.sim.node_cores[0].local_partitions.budget.used_bytes


def test_connections_that_wait_for_their_second_message_are_not_overtaken():
    """Each begins a message on another channel shortly before its first ends, and may then have to wait."""
    size, step = 2_000_000, 100_000
    first = [Basic.Publish(routing_key="jobs"), header.ContentHeader(body_size=size)]
    second = [Basic.Publish(routing_key="jobs"), header.ContentHeader(body_size=step)]
    part = body.ContentBody(bytes(step))
    order = [(1, [*first, *[part] * (size // step - 1)]), (2, second), (1, [part]), (2, [part])]
    frames = [frame.marshal(one, number) for number, parts in order for one in parts]
    incomplete = []

    async def publish():
        async with cluster.amqp(1) as amqp:
            amqp.send(Channel.Open(), 2)
            await amqp.expect(Channel.OpenOk)
            for data in frames:
                amqp.writer.write(data)
            await amqp.close()

    async def publish_together():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            tracemalloc.start()
            publishing = asyncio.gather(*(publish() for _ in range(30)))
            while not publishing.done():
                snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/amqp/connections/*")])
                incomplete.append(sum(trace.size for trace in snapshot.traces))
                await asyncio.sleep(0.03)
            assert await amqp.count("jobs") == 60

    with one_node() as cluster:
        budgets_of(cluster)
        try:
            cluster.run(publish_together())
        finally:
            tracemalloc.stop()
    assert size < max(incomplete) < CAPACITY // 2
