"""Acknowledgements and leases of AMQP consumers under a steady flow and under overload, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic

from raftmq.common import rpc_methods
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.node.replica.queues import lease_grace
from raftmq.protocols.amqp.declarations import LEASE_MS
from raftmq.protocols.amqp.durable_queues import Topic
from raftmq.protocols.amqp.leased_delivery import FLOW_MS
from raftmq.protocols.client_context import ClientContext
from tests.support.protocols.simulated import front_end_cluster

MESSAGES = 50


def leading(cluster):
    """Return the replica that leads the queue, and the queue's state."""
    group = cluster.sim.assemblies[0].controller.image.topics["jobs"].partitions[0].group
    (replica,) = (core.replicas.led[group] for core in cluster.sim.assemblies if group in core.replicas.led)
    (state,) = replica.machine.queues.groups.values()
    return replica, state


@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("prefetch", [1, 200])
def test_a_message_of_a_steady_flow_takes_one_entry_besides_its_own(node, prefetch):
    async def scenario():
        async with cluster.amqp(3) as publisher, cluster.amqp(node) as consumer:
            await publisher.declare("jobs")
            await consumer.consume("jobs", prefetch)
            for number in range(MESSAGES + 5):
                if number == 5:
                    first_index = leading(cluster)[0].node.last_index
                await publisher.publish("jobs", b"%d" % number)
                consumer.send(Basic.Ack((await consumer.delivery()).tag))
                await asyncio.sleep(0.03)
            replica, state = leading(cluster)
            assert replica.node.last_index - first_index <= 2 * MESSAGES + 1
            await asyncio.sleep(3 * FLOW_MS / 1000)
            assert state.counters[QueueCounter.ACKED] == MESSAGES + 5

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_only_publishes_to_another_node_than_the_leader_make_a_produce_call(monkeypatch):
    call, methods = ClientContext.call, []

    def noted(context, method, *more, **options):
        methods.append(method)
        return call(context, method, *more, **options)

    monkeypatch.setattr(ClientContext, "call", noted)

    async def scenario():
        for node in (1, 2, 3):
            async with cluster.amqp(node) as publisher:
                await publisher.declare("jobs")
                await publisher.publish("jobs", b"job")
        assert leading(cluster)[0].machine.last_stable_offset == 3
        assert methods.count(rpc_methods.PRODUCE) == 2

    with front_end_cluster() as cluster:
        cluster.run(scenario())


@pytest.mark.parametrize("is_overloaded", [True, False])
def test_a_lease_that_is_not_extended_survives_only_on_an_overloaded_cluster(monkeypatch, is_overloaded):
    async def never(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr(Topic, "extend", never)
    monkeypatch.setattr(lease_grace, "LATE_MS", 0 if is_overloaded else 10**6)

    async def scenario():
        async with cluster.amqp(2) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", b"slow")
            message = await amqp.get("jobs", no_ack=False)
            await asyncio.sleep(LEASE_MS / 1000 - 0.5)
            counters = leading(cluster)[1].counters
            assert counters[QueueCounter.LEASE_EXPIRED] == 0
            await asyncio.sleep(20 if is_overloaded else 3)
            assert counters[QueueCounter.LEASE_EXPIRED] == (not is_overloaded)
            if is_overloaded:
                amqp.send(Basic.Ack(message.tag))
                await asyncio.sleep(1)
                assert (await amqp.count("jobs"), counters[QueueCounter.ACKED]) == (0, 1)

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_overload_does_not_keep_the_leases_of_a_node_that_is_gone(monkeypatch):
    monkeypatch.setattr(lease_grace, "LATE_MS", 0)

    async def scenario():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", b"held")
        replica, state = leading(cluster)
        holder = replica.me.node % 3 + 1
        async with cluster.amqp(holder) as amqp:
            await amqp.get("jobs", no_ack=False)
            cluster.sim.nodes[holder].kill()
            await asyncio.sleep(LEASE_MS / 1000 + 3)
        assert state.counters[QueueCounter.LEASE_EXPIRED] == 1

    with front_end_cluster() as cluster:
        cluster.run(scenario())
