"""Bounds the Python work and the log entries that a queue message takes, in virtual time.

The counts cover the client and three nodes, without what the simulator replaces: gRPC, the driver and RocksDB.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator

import pytest
from pamqp.commands import Basic

from raftmq import NewRecord, QueueMessage
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster
from tests.support.steps import describe, total_steps, tracing

pytestmark = pytest.mark.extended

STEPS_MAX = 820
"""This is just above the present count for a message, including its share of the poll."""
MESSAGES = 1_000
PREFETCH = 100


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as started:
        yield started


def entries(cluster: FrontEndCluster, topic: str) -> int:
    """Return the number of entries in the log of a topic with one partition."""
    nodes = cluster.sim.node_cores
    group = nodes[0].controller.image.topics[topic].partitions[0].group
    return max(node.replicas.groups[group].node.last_index for node in nodes)


def test_queue_consumption_stays_within_its_budget_of_bytecode_steps_and_raft_entries(
    cluster: FrontEndCluster, monkeypatch
) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)  # other tests' import turns tracing on

    async def fill() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_topic("work", partitions=1, replication_factor=3)
            await client.queues.set_group("work", "workers")
            async with client.producer("work") as producer:
                await producer.enqueue_batch([NewRecord(b"x" * 100)] * MESSAGES)

    async def work() -> None:
        offsets = list[int]()
        stop = asyncio.Event()

        async def handle(message: QueueMessage) -> None:
            offsets.append(message.offset)
            if len(offsets) == MESSAGES:
                stop.set()

        async with cluster.grpc() as client, client.queue("work", "workers", prefetch=PREFETCH) as worker:
            await worker.run(handle, concurrency=PREFETCH, stop=stop)
        assert offsets == list(range(MESSAGES))

    cluster.run(fill())
    before = entries(cluster, "work")
    with tracing() as calls:
        cluster.run(work())
    steps = total_steps(calls) / MESSAGES
    print(f"{steps:.0f} steps per message")
    assert STEPS_MAX * 0.8 < steps <= STEPS_MAX, describe(calls).rpartition("\n\n")[2]
    assert entries(cluster, "work") - before <= MESSAGES // PREFETCH + 2


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("no_ack", [False, True])
def test_amqp_basic_get_and_the_preceding_ack_are_committed_in_one_raft_entry(
    cluster: FrontEndCluster, node: int, no_ack: bool
) -> None:
    queue = f"get-{node}-{no_ack}"
    bodies = [b"%d" % number for number in range(12)]

    async def drain() -> None:
        async with cluster.amqp(node) as amqp, cluster.grpc() as grpc:
            await amqp.declare(queue)
            await amqp.publish(queue, *bodies)
            for number, body in enumerate(bodies[:10]):
                before = entries(cluster, queue)
                message = await amqp.get(queue, no_ack=no_ack)
                assert message is not None
                assert message.body == body
                assert number == 0 or entries(cluster, queue) == before + 1
                if not no_ack:
                    amqp.send(Basic.Ack(message.tag))
                await asyncio.sleep(0.002)
                assert number == 0 or entries(cluster, queue) == before + 1
            await asyncio.sleep(0.5)  # no further basic.get takes the last acknowledgement along
            _, (counts,) = await grpc.queues.describe_group(queue, "amqp")
            assert (counts.leased, counts.backlog) == (0, 2)

    cluster.run(drain())
