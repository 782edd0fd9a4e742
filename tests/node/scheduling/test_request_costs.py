"""A frequent request costs the same however many unrelated topics, queues and partitions the cluster has."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from math import inf

import pytest

from raftmq import NewTopic, QueueSettings
from tests.node.scheduling.frequent_requests import REQUESTS
from tests.support.kafka.simulated import one_node
from tests.support.steps import tracing

pytestmark = pytest.mark.extended

FEW_PARTITIONS = 10
ROUNDS = 3
LOOP_STEPS = 4
"""The fewest bytecode steps that a loop takes for each item."""


class Costs:
    """The fewest steps that the node has taken for each request. Other rounds may include the work of timers."""

    def __init__(self):
        self.steps = {}

    @contextmanager
    def measure(self, name):
        with tracing() as calls:
            yield
        steps = sum(call.steps for call in calls if not call.module.startswith("client/"))
        self.steps[name] = min(steps, self.steps.get(name, inf))


async def costs_beside(cluster, topics, partitions):
    """Create `topics`, each with a queue, and return the cost of every request afterwards."""
    async with cluster.grpc() as client:
        queues = {"workers": QueueSettings()}
        await client.admin.create_topics(NewTopic(name, partitions=partitions, queue_groups=queues) for name in topics)
    await asyncio.sleep(10)
    found = {}
    for protocol, send_requests in REQUESTS.items():
        costs = Costs()
        for number in range(ROUNDS):
            await send_requests(cluster, f"{protocol}-{len(topics)}-{number}", costs.measure)
        found |= {f"{protocol}: {name}": steps for name, steps in costs.steps.items()}
    return found


@pytest.mark.parametrize(("topics", "partitions"), [(300, 1), pytest.param(1_000, 5, marks=pytest.mark.slow)])
def test_frequent_requests_do_not_pay_for_unrelated_topics(topics, partitions):
    with one_node() as cluster:
        alone = cluster.run(costs_beside(cluster, ["few"], FEW_PARTITIONS), limit_s=600)
        others = [f"other-{number}" for number in range(topics)]
        crowded = cluster.run(costs_beside(cluster, others, partitions), limit_s=600)
    grown = {
        name: (alone[name], steps) for name, steps in crowded.items() if steps - alone[name] >= LOOP_STEPS * topics
    }
    assert grown == {}
