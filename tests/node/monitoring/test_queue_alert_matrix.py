"""Healthy and unhealthy workloads, crossed with protocols and limits, run side by side on a simulated node.

No healthy queue may ever be reported, and every unhealthy one must be reported with its cause. Then the advice for each
cause is carried out, and the queue must recover.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from collections import Counter
from contextlib import AsyncExitStack, suppress
from itertools import count, product
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.monitoring import service
from raftmq.settings import QUEUE_GROUP_SETTINGS
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.v1 import connections_pb2
from raftmq.v1 import monitoring_pb2 as wire
from tests.support.protocols.queue_applications import APPLICATIONS
from tests.support.protocols.simulated import front_end_cluster

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]  # The first test runs the whole table.


class Workload(NamedTuple):
    cause: str = ""
    consumer: str = "works"
    work_s: int = 2
    every_s: int = 15
    """The time between batches of messages."""
    batch: int = 1
    delay_s: int = 0
    settings: dict[str, Any] | None = None
    policy: dict[str, Any] | None = None


WORKLOADS = {
    "steady": Workload(),
    "long_jobs": Workload(work_s=100, every_s=1000, batch=3, settings={"lease_ms": 900_000}),
    "delay_queue": Workload(
        consumer="absent",
        policy={"message-ttl": 100_000, "dead-letter-exchange": "", "dead-letter-routing-key": "sink"},
    ),
    "retries": Workload(consumer="fails_once", every_s=25),
    "scheduled": Workload(consumer="absent", delay_s=900, every_s=9),
    "rate_limit": Workload(work_s=0, every_s=20, batch=30, settings={"drain_per_s": 1}),
    "batches": Workload(consumer="batches"),
    "nightly": Workload(consumer="absent", policy={"alert-after": 86_400_000}),
    "burst": Workload(work_s=10, every_s=1000, batch=11),
    "restarts": Workload(consumer="restarts"),
    "paused": Workload(consumer="absent", settings={"paused": True}),
    "hung": Workload("HUNG_CONSUMER", "hangs", every_s=8),
    "crashed": Workload("NO_CONSUMER", "crashes"),
    "failing": Workload("FAILING_MESSAGE", "fails", work_s=8),
    "poison": Workload("FAILING_MESSAGE", "fails_first", work_s=4),
    "absent": Workload("NO_CONSUMER", "absent"),
    "slow": Workload("TOO_FEW_CONSUMERS", work_s=20, every_s=10, batch=3),
}
LIMITS = {
    "plain": (1, {}),
    "ttl": (0, {"message-ttl": 45_000}),
    "length": (0, {"max-length": 5}),
    "both": (1, {"message-ttl": 45_000, "max-length": 5}),
}
"""The prefetch limit, or 0 for none, and the policy. Each pair of the three limits occurs in all four combinations."""
RUN_S = 130
REPORTED_BY_S = 110
RECOVERY_S = 60


class Cell(NamedTuple):
    workload: str
    protocol: str
    limits: str

    @property
    def name(self) -> str:
        return "-".join(self)

    @property
    def is_possible(self) -> bool:
        if self.workload == "poison":  # A limit removes the message, which ends the problem.
            return self.limits == "plain"
        if self.workload == "rate_limit" and self.limits not in ("plain", "both"):  # No message is ever prefetched.
            return False
        return self.protocol != "transient" or self.workload not in ("rate_limit", "paused")

    @property
    def is_advised(self) -> bool:
        if (self.workload, self.limits) == ("failing", "ttl"):  # No single message lives long enough to be named.
            return True
        return self.limits == "plain" and bool(WORKLOADS[self.workload].cause)

    @property
    def is_declared_normal(self) -> bool:
        return (self.workload, self.limits) == ("absent", "both")


CELLS = [cell for cell in map(Cell._make, product(WORKLOADS, APPLICATIONS, LIMITS)) if cell.is_possible]


class Run:
    """The application of one cell."""

    def __init__(self, cluster, client, cell):
        self.cell = cell
        self.workload = WORKLOADS[cell.workload]
        self.application = APPLICATIONS[cell.protocol](cluster, client, cell.name)
        self.tasks = []
        self.acknowledged = 0
        self.rejects = False
        self._attempts = Counter()

    async def create(self, stack):
        application = self.application
        settings = self.workload.settings or {}
        policy = (self.workload.policy or {}) | LIMITS[self.cell.limits][1]
        if "lease_ms" in settings and application.group == "amqp":  # AMQP has no leases.
            policy = policy | {"alert-after": settings["lease_ms"]}
            settings = {}
        if policy:
            await application.client.policies.set(self.cell.name, f"^{self.cell.name}$", policy)
        await application.create(stack)
        if settings:
            await application.alter(**settings)

    def start(self):
        self.tasks = [asyncio.create_task(self._publish())]
        self.add_consumer(self.workload.consumer)

    def add_consumer(self, kind):
        self.tasks.append(asyncio.create_task(self._consume(kind)))

    def stop(self, first=0):
        for task in self.tasks[first:]:
            task.cancel()

    async def _publish(self):
        numbers = count()
        while True:
            await self.application.send(
                [b"%d" % next(numbers) for _ in range(self.workload.batch)], self.workload.delay_s
            )
            await asyncio.sleep(self.workload.every_s)

    async def _consume(self, kind):
        if kind == "crashes":
            await self._work("works", 10)
            await self.application.crash()
        elif kind in ("batches", "restarts"):
            while True:
                await self._work("works", 10 if kind == "batches" else 31)
                await asyncio.sleep(40)
        elif kind != "absent":
            await self._work(kind, None)

    async def _work(self, kind, seconds):
        async with self.application.consumer(LIMITS[self.cell.limits][0]) as receive:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while True:
                        await self._handle(kind, await receive())

    async def _handle(self, kind, delivery):
        await asyncio.sleep({"hangs": 10**6, "fast": 1}.get(kind, self.workload.work_s))
        self._attempts[delivery.body] += 1
        fails = {"fails": True, "fails_first": delivery.body == b"0", "fails_once": self._attempts[delivery.body] == 1}
        if fails.get(kind):
            await (delivery.reject() if self.rejects else delivery.fail())
        else:
            await delivery.acknowledge()
            self.acknowledged += 1

    async def follow(self, step, call):
        """Do what a step of the diagnosis says."""
        client = self.application.client
        words = shlex.split(step.command)
        if words[1:3] == ["queue", "set"]:
            assert words[3:5] == [self.cell.name, self.application.group]
            await self.application.alter(**QUEUE_GROUP_SETTINGS.parse(words[5:]))
        elif "alert-after" in step.text:
            policy = LIMITS[self.cell.limits][1] | {"alert-after": 0}
            await client.policies.set(self.cell.name, f"^{self.cell.name}$", policy)
        elif "without requeueing" in step.text:
            self.rejects = True
        elif "close its connection" in step.text:
            assert words[1:4] == ["connection", "list", "--topic"]
            request = connections_pb2.ListConnectionsRequest(topic=words[4], group=words[6])
            (hung,) = (await call(rpc_methods.LIST_CONNECTIONS, request)).connections
            await client.connections.close(hung.id)
            self.add_consumer("fast")
        else:
            if re.search("restart it|fix the error", step.text):
                self.stop(first=1)
            else:
                assert re.match("start the application|add consumers", step.text), step.text
            self.add_consumer("fast")


async def run_all(cluster, call, gauges):
    observed = SimpleNamespace(states=[], advice={})
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(cluster.grpc())
        await client.policies.set("sink", "^sink$", {"alert-after": 0})
        await APPLICATIONS["amqp"](cluster, client, "sink").create(stack)
        runs = [Run(cluster, client, cell) for cell in CELLS]
        await asyncio.gather(*(run.create(stack) for run in runs))
        for run in runs:
            run.start()
        for _ in range(RUN_S // 10):
            await asyncio.sleep(10)
            observed.states.append(gauges())

        async def explain(run):
            subject = wire.QueueSubject(topic=run.cell.name, group=run.application.group)
            return await call(rpc_methods.EXPLAIN, wire.ExplainRequest(queue=subject))

        observed.alerts = await call(rpc_methods.LIST_CONCERNS, wire.ListConcernsRequest())
        observed.diagnoses = {run.cell: await explain(run) for run in runs}
        assert not [task.exception() for run in runs for task in run.tasks if task.done() and task.exception()]
        before = {run.cell: run.acknowledged for run in runs}
        for run in runs:
            steps = [step for step in observed.diagnoses[run.cell].steps if "explain record" not in step.command]
            if run.cell.is_advised and steps:
                await run.follow(steps[0], call)
                if run.cell.workload == "failing" and "fix the consumer" in steps[0].text:
                    run.stop(first=1)
                    run.add_consumer("fast")
            elif run.cell.is_declared_normal and steps:
                await run.follow(steps[1], call)
            else:
                run.stop()
        await asyncio.sleep(RECOVERY_S)
        observed.afterwards = gauges()
        observed.acknowledged = {run.cell: run.acknowledged - before[run.cell] for run in runs}
        for run in runs:
            run.stop()
        await asyncio.gather(*(task for run in runs for task in run.tasks), return_exceptions=True)
    return observed


@pytest.fixture(scope="module")
def observed():
    with front_end_cluster(
        nodes=1, plan=Plan(0, 1, 1, heartbeat_ms=1_000, election_ms=10_000, front_ends=True)
    ) as cluster:
        cluster.sim.checker.on_turn = lambda *_: (
            None
        )  # Checking the replicas of so many queues would dominate the cost.
        node = cluster.sim.nodes[1]
        core = node.node_core

        async def start():
            return asyncio.create_task(core.activity.run())

        def gauges():
            states = {
                topic: wire.QueueState.Name(state)[12:]
                for (topic, _), (state, _) in core.activity.queues.gauges().items()
            }
            return {topic: state for topic, state in states.items() if state not in ("HEALTHY", "PAUSED")}

        async def on_node(method, request):
            return await core.dispatcher.call(method, request, CallContext.for_new_call(10_000, NODE))

        async def call(method, request):
            task = node.process.start_task(on_node(method, request))
            while not task.done():  # noqa: ASYNC110  the task is on another event loop
                await asyncio.sleep(0.001)
            return task.result()

        sampling = cluster.sim.finish(node.process, start())
        with patch.object(service, "CONCERNS_MAX", 1_000):
            found = cluster.run(run_all(cluster, call, gauges), limit_s=1000)
        assert not sampling.done()
    return found


def cells(condition):
    return pytest.mark.parametrize("cell", [cell for cell in CELLS if condition(cell)], ids=lambda cell: cell.name)


def alerts_of(observed, cell):
    """Return the alerts about a queue. A length limit that drops records has its own alert, about the topic."""
    return [one for one in observed.alerts.concerns if one.HasField("queue") and cell.name in one.title]


@cells(lambda cell: not WORKLOADS[cell.workload].cause)
def test_healthy_queue_never_raises_an_alert(observed, cell):
    assert [states[cell.name] for states in observed.states if cell.name in states] == []
    is_paused = cell.workload == "paused"  # The console reminds of it, and offers to resume it.
    assert [one.remedy for one in alerts_of(observed, cell)] in ([], [wire.REMEDY_RESUME] * is_paused)
    assert (observed.diagnoses[cell].level == wire.HEALTH_LEVEL_HEALTHY) != is_paused, observed.diagnoses[cell].cause


@cells(lambda cell: WORKLOADS[cell.workload].cause)
def test_stuck_queue_raises_an_alert_with_its_cause(observed, cell):
    states = [states.get(cell.name) for states in observed.states]
    cause = WORKLOADS[cell.workload].cause
    assert set(states[REPORTED_BY_S // 10 - 1 :]) == {cause}, states
    assert set(states) == {None, cause}, states
    (alert,) = alerts_of(observed, cell)
    assert observed.diagnoses[cell].level == wire.HEALTH_LEVEL_DEGRADED
    assert alert.title.endswith(observed.diagnoses[cell].cause.partition(":")[0].removeprefix("the queue"))


def test_queue_alerts_name_only_existing_queues_and_their_total_matches_the_list(observed):
    assert {name for states in observed.states for name in states} <= {cell.name for cell in CELLS}
    assert observed.alerts.total == len(observed.alerts.concerns), "the list of alerts must be complete"


@cells(lambda cell: cell.is_advised)
def test_stuck_queue_recovers_when_the_suggested_step_is_followed(observed, cell):
    assert (observed.afterwards.get(cell.name), observed.acknowledged[cell] > 2) == (None, True)


@cells(lambda cell: cell.is_declared_normal)
def test_stuck_queue_alert_clears_once_its_threshold_is_raised_as_the_alert_suggests(observed, cell):
    assert cell.name not in observed.afterwards
