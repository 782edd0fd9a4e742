"""Bounds the Python work that idle durable queues cause, in virtual time.

Each test measures a cluster twice, with few and with many queues, so that the difference is the cost of the queues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import pytest

from raftmq.core.partition.queues.state_machine import Queues
from raftmq.node.monitoring.queue_sampler import QueueSampler
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.queues.maintenance import QueueMaintenance
from raftmq.node.wiring import NodeCore
from raftmq.server.observe.exposition import render_metrics
from raftmq.server.observe.metric_collector import collect
from raftmq.server.observe.node_components import NodeParts
from raftmq.settings import QueueSettings
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from tests.support.steps import TracedCall, describe, total_steps, tracing

pytestmark = pytest.mark.extended

FEW = 3
MANY = 24
IDLE_S = 20
SECOND = 1_000_000
SETTINGS = (
    QueueSettings(retention="delete_on_ack"),
    QueueSettings(),
    QueueSettings(retention="delete_on_ack", message_ttl_ms=3_600_000),
    QueueSettings(max_depth_age_ms=3_600_000, overflow="drop_oldest"),
)


class Cost(NamedTuple):
    idle: list[TracedCall]
    scrape: list[TracedCall]


async def start_sampling(node_core: NodeCore) -> asyncio.Task[None]:
    """Start the sampler of the console's charts, as the server does."""
    return asyncio.create_task(node_core.activity.run())


def measure(cluster: SimCluster) -> Cost:
    """Trace all nodes while they are idle for IDLE_S, and during one scrape of each."""
    cluster.run(25 * SECOND)
    with tracing() as idle:
        cluster.run(IDLE_S * SECOND)
    scrape: list[TracedCall] = []

    async def scrape_node(parts: NodeParts) -> None:
        with tracing() as calls:
            render_metrics(collect(parts))
        scrape.extend(calls)

    for node in cluster.nodes.values():
        cluster.finish(node.process, scrape_node(NodeParts(node.config, CallCounts(), node_core=node.node_core)))
    return Cost(idle, scrape)


@pytest.fixture(scope="module")
def costs() -> Iterator[tuple[Cost, Cost]]:
    """The costs with FEW and with MANY queues. Every other queue has a message that waits for a worker."""
    with closing(SimCluster(Plan(1, 3, 3, heartbeat_ms=100, election_ms=1_000))) as cluster:
        cluster.start()
        cluster.expect(60 * SECOND, lambda: bool(cluster.serving_leaders(0)), "no controller was elected")
        process, client = cluster.client()
        cluster.finish(process, client.__aenter__())
        cluster.expect(60 * SECOND, lambda: len(cluster.node_cores[0].controller.image.nodes) == 3, "a node is missing")
        for node in cluster.nodes.values():
            cluster.finish(node.process, start_sampling(node.node_core))

        async def declare(numbers: range) -> None:
            for number in numbers:
                await client.admin.create_topic(f"q{number}", partitions=1, replication_factor=3)
                await client.queues.set_group(f"q{number}", "workers", SETTINGS[number // 2 % len(SETTINGS)])
                if number % 2:
                    async with client.producer(f"q{number}") as producer:
                        await producer.send(b"waiting")

        cluster.finish(process, declare(range(FEW)))
        few = measure(cluster)
        cluster.finish(process, declare(range(FEW, MANY)))
        yield few, measure(cluster)


def test_idle_queue_stays_within_its_budget_of_bytecode_steps(costs: tuple[Cost, Cost]) -> None:
    few, many = costs
    steps = (total_steps(many.idle) - total_steps(few.idle)) / (MANY - FEW) / IDLE_S
    print(f"{steps:.0f} steps per queue and second, on all nodes together")
    assert steps < 50, describe(many.idle).rpartition("\n\n")[2]


def test_no_background_task_visits_an_idle_queue(costs: tuple[Cost, Cost]) -> None:
    called = {call.function for call in costs[1].idle}
    assert {
        "QueueMaintenance._take_due_partitions",
        "LogMaintenance._trim_due_partitions",
        "ActivitySampler.sample",
    } <= called
    visits = (QueueMaintenance._maintain, QueueSampler._read, Queues.first_needed_offset)
    assert not {visit.__qualname__ for visit in visits} & called


def test_metrics_scrape_executes_a_bounded_number_of_bytecode_instructions_per_queue(costs: tuple[Cost, Cost]) -> None:
    few, many = costs
    steps = (total_steps(many.scrape) - total_steps(few.scrape)) / (MANY - FEW)
    print(f"{steps:.0f} steps per queue, on all nodes together")
    assert 1_000 < steps < 4_500, describe(many.scrape).rpartition("\n\n")[2]
