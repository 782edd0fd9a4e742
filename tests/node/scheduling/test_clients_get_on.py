"""Overload control may delay clients, but never stops them. Each seed draws a workload for a simulated cluster."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from random import Random

import pytest

from tests.node.scheduling.crowds import CROWDS
from tests.support.kafka.simulated import now
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

MB = 2**20
OFFERED_BYTES = 24 * MB
REDELIVERY_S = 2
"""The time from the end of a timeout until a waiting consumer has the message."""


class Workload:
    def __init__(self, seed):
        rng = Random(seed)
        self.protocol = list(CROWDS)[seed % len(CROWDS)]
        self.nodes = 1 if self.protocol == "kafka" else rng.choice((1, 3))
        publishers = rng.choice((1, rng.randint(2, 40), rng.randint(40, 300), 300))
        self.consumers = rng.randint(1, 20)
        each = rng.randint(1, min(40, 600 // publishers))
        largest = min(rng.choice((1_000, 100_000, 900_000, 900_000)), 2 * OFFERED_BYTES // (publishers * each))
        self.bodies = [
            [f"{publisher}.{number}.".encode().ljust(rng.randint(10, largest), b"x") for number in range(each)]
            for publisher in range(publishers)
        ]
        self.capacity = rng.choice((4, 16, 64)) * MB
        self.quota = rng.choice((0, 0, 4 * MB))
        longest_s = 8 if self.nodes == 1 else 1  # A longer pause would move the leaderships.
        self.pauses = [(rng.uniform(0, 2), rng.uniform(0.2, longest_s)) for _ in range(rng.randint(0, 4))]

    async def pause_node(self, process):
        for after_s, length_s in self.pauses:
            await asyncio.sleep(after_s)
            process.pause()
            await asyncio.sleep(length_s)
            process.agenda.after(0, process.resume)


async def run(cluster, workload):
    """Return when everything has been delivered, with the time that the dead consumer has kept its message."""
    missing = {body for bodies in workload.bodies for body in bodies}
    returned_at = []

    async def tick_off(body):
        missing.discard(body)

    async def note_return(_body):
        returned_at.append(now())

    async with cluster.grpc() as client, AsyncExitStack() as frozen:
        busy, quiet = (CROWDS[workload.protocol](cluster, client, name) for name in ("busy", "quiet"))
        await busy.create()
        await quiet.create()
        await quiet.publish([b"job"])
        if workload.quota:
            await client.admin.set_quota("", produce_bytes_per_s=workload.quota)
        await quiet.take_and_freeze(frozen)
        frozen_at = now()
        async with asyncio.TaskGroup() as tasks:
            consumers = [tasks.create_task(busy.consume(tick_off)) for _ in range(workload.consumers)]
            consumers.append(tasks.create_task(quiet.consume(note_return)))
            tasks.create_task(workload.pause_node(cluster.sim.nodes[1].process))
            await asyncio.gather(*map(busy.publish, workload.bodies))
            while missing or not returned_at:  # noqa: ASYNC110  the time is virtual
                await asyncio.sleep(0.5)
            for consumer in consumers:
                consumer.cancel()
    await asyncio.sleep(25)  # Long polls of the clients that have left come to their end.
    return returned_at[0] - frozen_at


@pytest.mark.parametrize("seed", [*range(20), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(20, 200))])
def test_live_clients_get_on_and_a_dead_one_loses_its_message(seed):
    workload = Workload(seed)
    with front_end_cluster(seed, workload.nodes) as cluster:
        budgets = [node.local_partitions.budget for node in cluster.sim.node_cores]
        for budget in budgets:
            budget.capacity = workload.capacity
        kept_s = cluster.run(run(cluster, workload), limit_s=200)
        paused_s = sum(length_s for _, length_s in workload.pauses)
        assert kept_s <= CROWDS[workload.protocol].timeout_s + paused_s + REDELIVERY_S
        assert [(budget.used_bytes, budget.reserved_bytes_by_client()) for budget in budgets] == [
            (0, {})
        ] * workload.nodes
