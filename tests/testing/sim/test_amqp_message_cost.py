"""Bounds the Python work, writes and syncs for one AMQP message that is published, delivered and acknowledged alone.

The publisher, the queue's leader and the consumer are on three different nodes, as is usual behind a load balancer. The
counts include the nodes' periodic work during the same virtual time. They leave out what the simulator replaces:
sockets, the driver and RocksDB. Run the test with ``-s`` to see them.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter

import pytest
from pamqp.commands import Basic

from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.protocols.amqp.client import Client
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster
from tests.support.steps import TracedCall, describe, total_steps, tracing

pytestmark = pytest.mark.extended

BOUNDS = {False: (82_500, 2.1, 2.1), True: (62_000, 1.1, 1.1)}
"""The steps of all nodes, and the writes and syncs of each, by whether the nodes are loaded. They are at most 5 % above
the present counts. Lower them when the path gets shorter."""
MESSAGES = 14
"""These fill two of the batches in which followers apply entries, wherever the first one begins."""
PAUSE_S = 0.3


async def send(publisher: Client, consumer: Client, count: int) -> None:
    for _ in range(count):
        await publisher.publish("jobs", b"x" * 1024, delivery_mode=2)
        consumer.send(Basic.Ack((await consumer.delivery()).tag))
        await asyncio.sleep(PAUSE_S)


async def trace_messages(cluster: FrontEndCluster, disk: Counter[str]) -> list[TracedCall]:
    """Return the calls that `MESSAGES` messages cause, and reset `disk` before the first of them."""
    async with cluster.amqp(1) as amqp:
        await amqp.declare("jobs")
        await amqp.publish("jobs", b"first")
        await amqp.get("jobs")
    (leader,) = cluster.sim.serving_leaders(
        cluster.sim.node_cores[0].controller.image.topics["jobs"].partitions[0].group
    )
    first, second = (node for node in NODES if node != leader.number)
    async with cluster.amqp(first) as publisher, cluster.amqp(second) as consumer:
        await consumer.consume("jobs", 200)
        await send(publisher, consumer, 5)
        disk.clear()
        with tracing() as calls:
            await send(publisher, consumer, MESSAGES)
    return calls


@pytest.mark.parametrize("is_loaded", BOUNDS)
def test_one_amqp_message_stays_within_its_budget_of_bytecode_steps_disk_writes_and_syncs(
    monkeypatch, is_loaded
) -> None:
    if is_loaded:
        monkeypatch.setattr(Scheduler, "is_loaded", True)
        monkeypatch.setattr(Scheduler, "was_loaded", True)
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)  # other tests' import turns tracing on
    disk = Counter[str]()

    def count(name: str) -> None:
        method = getattr(MemoryStore, name)

        def counted(*arguments: object) -> object:
            disk[name] += 1
            return method(*arguments)

        monkeypatch.setattr(MemoryStore, name, counted)

    count("write")
    count("sync")
    plan = Plan(1, 3, 3, heartbeat_ms=1_000, election_ms=10_000, through_codec=True, front_ends=True)
    with front_end_cluster(plan=plan) as cluster:
        calls = cluster.run(trace_messages(cluster, disk))
        writes, syncs = (disk[name] / MESSAGES / len(NODES) for name in ("write", "sync"))
    steps = total_steps(calls) / MESSAGES
    print(describe(calls).rpartition("\n\n")[2])
    print(f"{steps:.0f} steps, and {writes:.2f} writes and {syncs:.2f} syncs on each node")
    for counted, bound in zip((steps, writes, syncs), BOUNDS[is_loaded], strict=True):
        assert counted <= bound
        assert counted > bound * 0.8, "something is not counted, or the bound should be lowered"
