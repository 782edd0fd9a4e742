"""Seeded runs of AMQP publishers and consumers on a simulated cluster whose nodes and links fail.

``AMQP_FAULT_SEEDS=300 pytest`` tries more seeds.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from itertools import count
from random import Random

import pytest
from pamqp.commands import Basic

from raftmq.node.broker.queue_links.feed import WINDOW_BYTES
from raftmq.testing.sim.world.network import CutMode
from tests.protocols.amqp.client import Closed
from tests.support.protocols.simulated import NODES, front_end_cluster

pytestmark = pytest.mark.extended

SEEDS = range(int(os.environ.get("AMQP_FAULT_SEEDS", "6")))
FAULTS = 4
CONNECTION_ERRORS = (Closed, OSError, asyncio.IncompleteReadError, TimeoutError)


class Run:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.rng = Random(seed)
        self.numbers = count()
        self.is_publishing = True
        self.confirmed = set()
        self.acknowledged = set()
        self.final = set()
        """Messages whose acknowledgement a later reply has confirmed."""
        self.first_deliveries = set()

    async def keep_connecting(self, session):
        while True:
            with suppress(*CONNECTION_ERRORS):
                async with asyncio.timeout(15), self.cluster.amqp(self.rng.choice(NODES)) as amqp:
                    await session(amqp)
            await asyncio.sleep(0.1)

    async def publish(self, amqp):
        while self.is_publishing:
            numbers = [next(self.numbers) for _ in range(self.rng.choice([1, 1, 1, 5]))]
            padding = b" " * self.rng.choices([0, 2 * WINDOW_BYTES], [40, 1])[0]
            await amqp.publish("jobs", *(b"%d" % number + padding for number in numbers))
            if amqp.refused:
                return
            self.confirmed.update(numbers)
            await asyncio.sleep(self.rng.choice([0, 0.05, 0.4]))

    async def consume(self, amqp):
        tag = await amqp.consume("jobs", self.rng.choice([1, 3, 100]), arguments={"x-priority": self.rng.randrange(2)})
        acknowledged = []
        for _ in range(self.rng.randrange(30)):
            delivery = await amqp.delivery()
            number = int(delivery.body)
            assert number not in self.final, "a message came back after its acknowledgement was durable"
            if not delivery.method.redelivered:
                assert number not in self.first_deliveries, "a message was stored or delivered twice"
                self.first_deliveries.add(number)
            if self.rng.random() < 0.1:
                amqp.send(Basic.Nack(delivery.tag, requeue=True))
            else:
                amqp.send(Basic.Ack(delivery.tag))
                acknowledged.append(number)
                self.acknowledged.add(number)
        if self.rng.random() < 0.5:
            await amqp.call(Basic.Cancel(tag))
            await amqp.count("jobs")
            self.final.update(acknowledged)

    async def cause_fault(self):
        sim = self.cluster.sim
        node, other = self.rng.sample(NODES, 2)
        kind = self.rng.choice(["kill", "cut", "isolate", "close"])
        if kind == "kill":
            sim.nodes[node].kill(silently=self.rng.random() < 0.5)
            sim.nodes[node].store.kill()
        elif kind == "close":
            sim.nodes[node].process.post(sim.nodes[node].core.link_server.close_link, other)
        else:
            mode = self.rng.choice(list(CutMode))
            others = [other] if kind == "cut" else [number for number in NODES if number != node]
            for number in others:
                sim.network.cut(node, number, mode)
                if kind == "isolate":
                    sim.network.cut(number, node, mode)
        await asyncio.sleep(self.rng.choice([0.2, 1, 6]))
        sim.network.heal_all()
        if kind == "kill":
            sim.nodes[node].boot()
        await asyncio.sleep(self.rng.uniform(1, 3))

    def has_open_messages(self):
        group = self.cluster.sim.node_cores[0].controller.image.topics["jobs"].partitions[0].group
        leaders = self.cluster.sim.serving_leaders(group)
        machines = [leader.core.replicas.group(group).machine for leader in leaders]
        states = [(state, machine) for machine in machines for state in machine.queues.groups.values()]
        return not states or any(len(state.open) or state.frontier < machine.next_offset for state, machine in states)

    async def run(self):
        async with self.cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
        async with asyncio.TaskGroup() as tasks:
            sessions = [self.publish, *[self.consume] * self.rng.randint(1, 3)]
            clients = [tasks.create_task(self.keep_connecting(session)) for session in sessions]
            await asyncio.sleep(2)
            for _ in range(FAULTS):
                await self.cause_fault()
            self.is_publishing = False
            await asyncio.sleep(1)
            async with asyncio.timeout(90):
                while self.has_open_messages():  # noqa: ASYNC110  the time is virtual
                    await asyncio.sleep(0.5)
            for task in clients:
                task.cancel()


@pytest.mark.parametrize("seed", SEEDS)
def test_each_confirmed_message_is_delivered_until_it_is_acknowledged(seed):
    with front_end_cluster(seed) as cluster:
        run = Run(cluster, seed)
        cluster.run(run.run(), 300)
    assert len(run.confirmed) > 10
    assert run.confirmed <= run.acknowledged
