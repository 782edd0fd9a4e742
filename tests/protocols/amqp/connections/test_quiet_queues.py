"""The work that followers and trims put off for a queue with few messages, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic

from raftmq.node.partition.log_maintenance import SMALL_TRIM_INTERVALS, TRIM_INTERVAL
from raftmq.node.replica import apply_batch
from tests.support.protocols.simulated import NODES, front_end_cluster

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster():
    with front_end_cluster() as started:
        started.run(declare(started))
        yield started


async def declare(cluster):
    async with cluster.amqp(1) as amqp:
        await amqp.declare("jobs")
    await asyncio.sleep(5)


async def publish(cluster, *bodies):
    """Publish messages one by one, and wait until the followers know that they are committed."""
    async with cluster.amqp(1) as amqp:
        for body in bodies:
            await amqp.publish("jobs", body)
    await asyncio.sleep(0.5)


def replicas(cluster):
    """Return the queue's replicas, with the leader first."""
    group = cluster.sim.node_cores[0].controller.image.topics["jobs"].partitions[0].group
    return sorted((core.replicas.group(group) for core in cluster.sim.node_cores), key=lambda one: not one.is_leader)


def applied_messages(cluster):
    return [replica.machine.next_offset for replica in replicas(cluster)]


def test_followers_apply_a_lone_message_after_a_wait(cluster):
    cluster.run(publish(cluster, b"job"))
    assert applied_messages(cluster) == [1, 0, 0]
    cluster.run(asyncio.sleep(apply_batch.WAIT_MS / 1000))
    assert applied_messages(cluster) == [1, 1, 1]


def test_followers_apply_a_large_message_at_once(cluster):
    cluster.run(publish(cluster, bytes(apply_batch.BYTES_MAX)))
    assert applied_messages(cluster) == [1, 1, 1]


def test_follower_catches_up_for_a_reader_and_then_stays_current(cluster):
    cluster.run(publish(cluster, b"first"))
    follower = replicas(cluster)[1]
    node = cluster.sim.nodes[follower.me.node]

    async def read():
        return await node.core.local_partitions.fetch_replica(follower.id, 0, 1_000, 1, 0, 0)

    assert len(cluster.sim.finish(node.process, read(), 1).batches) == 1
    assert applied_messages(cluster) == [1, 1, 0]
    cluster.run(publish(cluster, b"second"))
    assert applied_messages(cluster) == [2, 2, 0]


def test_new_leader_delivers_the_messages_that_it_had_not_applied(cluster):
    cluster.run(publish(cluster, b"job"))
    old = replicas(cluster)[0].me.node
    cluster.sim.nodes[old].kill()

    async def get():
        async with cluster.amqp(next(node for node in NODES if node != old)) as amqp:
            return await amqp.get("jobs")

    assert cluster.run(get()).body == b"job"


def test_small_queue_is_trimmed_seldom_while_it_is_in_use_and_soon_afterwards(cluster):
    check_s = TRIM_INTERVAL * cluster.sim.plan.election_ms / 1000
    machine = replicas(cluster)[0].machine
    starts = set()

    async def use():
        async with cluster.amqp(1) as amqp:
            await amqp.consume("jobs", 10)
            for _ in range(3 * SMALL_TRIM_INTERVALS):
                await amqp.publish("jobs", b"job")
                amqp.send(Basic.Ack((await amqp.delivery()).tag))
                await asyncio.sleep(check_s / 2)
                starts.add(machine.log_start_offset)
        await asyncio.sleep(2 * check_s + 2)

    cluster.run(use(), limit_s=600)
    assert 2 <= len(starts) <= 3
    assert machine.log_start_offset == machine.next_offset
