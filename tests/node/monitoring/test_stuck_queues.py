"""Each cause of a stuck queue is named in the list, the alerts, the diagnosis and the metrics, for every protocol."""

from __future__ import annotations

import asyncio
import re
from contextlib import asynccontextmanager, suppress
from itertools import count
from types import SimpleNamespace

import pytest
from pamqp.commands import Basic

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.monitoring.queue_progress import BacklogSample, QueueExpectations, QueueProgress, SuspectMessage
from raftmq.node.net.interceptor import CallCounts
from raftmq.server.observe.exposition import render_metrics
from raftmq.server.observe.metric_collector import collect
from raftmq.server.observe.node_components import NodeParts
from raftmq.settings import QueueSettings
from raftmq.v1 import monitoring_pb2 as wire
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

PROTOCOLS = ("grpc", "amqp", "sqs")
CAUSES = {
    "keeps_up": "HEALTHY",
    "hangs": "HUNG_CONSUMER",
    "fails": "FAILING_MESSAGE",
    "absent": "NO_CONSUMER",
    "slow": "TOO_FEW_CONSUMERS",
    "holds_key": "BLOCKED_KEY",
    "fails_key": "BLOCKED_KEY",
}
CASES = [(one, kind) for one in PROTOCOLS for kind in CAUSES if one != "amqp" or not kind.endswith("key")]
"""AMQP has no ordering keys."""
RUN_S = 100


@asynccontextmanager
async def grpc_queue(cluster, name, is_ordered):
    async with cluster.grpc() as client:
        await client.admin.create_topic(name, partitions=1)
        settings = QueueSettings(attempts_max=0, backoff_max_ms=5_000, ordered_by_key=is_ordered)
        await client.queues.set_group(name, "grpc", settings)
        async with client.producer(name) as producer, client.queue(name, "grpc", prefetch=1 + is_ordered) as worker:

            async def receive():
                message = await anext(aiter(worker))
                return message.value, message.ack, message.retry

            yield lambda body, key: producer.send(body, key=key), receive


@asynccontextmanager
async def amqp_queue(cluster, name, _is_ordered):
    async with cluster.amqp(1) as publisher, cluster.amqp(2) as consumer:
        await publisher.declare(name)
        tags = []

        async def send(method):
            consumer.send(method)

        async def receive():
            if not tags:
                tags.append(await consumer.consume(name, prefetch=1))
            one = await consumer.delivery()
            return one.body, lambda: send(Basic.Ack(one.tag)), lambda: send(Basic.Reject(one.tag, True))

        yield lambda body, _key: publisher.publish(name, body), receive


@asynccontextmanager
async def sqs_queue(cluster, name, is_ordered):
    async with cluster.sqs(1) as sender, cluster.sqs(3) as sqs:
        fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true"} if is_ordered else {}
        await sender.create(name, VisibilityTimeout=30, **fifo)
        held = []

        async def extend():
            while True:
                await asyncio.sleep(20)
                async with cluster.sqs(2) as other:
                    for message in held:
                        await other.hide(name, message, 30)

        def send(body, key):
            group = {"MessageGroupId": key.decode()} if is_ordered else {}
            return sender.ask("SendMessage", name, MessageBody=body.decode(), **group)

        async def receive():
            while not (found := await sqs.receive(name, most=1, wait=20)):
                pass
            held[:] = found if "hangs" in name or "holds" in name else ()
            return found[0]["Body"].encode(), lambda: sqs.delete(name, found[0]), lambda: sqs.hide(name, found[0], 3)

        extending = asyncio.create_task(extend())
        try:
            yield send, receive
        finally:
            extending.cancel()


def name_of(protocol, kind):
    return f"{protocol}_{kind}" + ".fifo" * (protocol == "sqs" and kind.endswith("key"))


async def run_queue(cluster, protocol, kind):
    """Publish a message every four seconds. The first one is the one that is held or fails."""
    opened = {"grpc": grpc_queue, "amqp": amqp_queue, "sqs": sqs_queue}[protocol]
    async with opened(cluster, name_of(protocol, kind), kind.endswith("key")) as (send, receive):

        async def publish():
            for number in count():
                await send(b"%d" % number, b"same")
                await asyncio.sleep(4)

        publishing = asyncio.create_task(publish())
        try:
            while kind != "absent":
                body, ack, fail = await receive()
                if kind == "hangs":
                    break
                if kind == "holds_key":
                    continue
                await asyncio.sleep(20 if kind == "slow" else 2)
                await (fail() if kind.startswith("fails") and body == b"0" else ack())
            await publishing
        finally:
            publishing.cancel()


async def run_partitioned(cluster):
    """Fill two queues of three partitions. One has a worker that is busy in one partition, and the other has none."""
    async with cluster.grpc() as client:
        groups = {"busy": QueueSettings(lease_ms=900_000), "deserted": QueueSettings()}
        await client.admin.create_topic("videos", partitions=3, queue_groups=groups)
        async with client.producer("videos") as producer:
            for partition in range(3):
                await producer.send(b"a video", partition=partition)
        async with client.queue("videos", "busy", prefetch=1, partitions=[0]) as worker:
            await anext(aiter(worker))
            await asyncio.Event().wait()


async def fill_share_group(cluster):
    async with cluster.grpc() as client:
        await client.admin.create_topic("clicks", partitions=1, queue_groups={"readers": QueueSettings(kind="share")})
        async with client.producer("clicks") as producer:
            await producer.send(b"a click")


async def run_stream(cluster):
    """Fill a stream, whose only consumer never acknowledges its first message."""
    async with cluster.amqp(1) as amqp:
        await amqp.declare("history", x_queue_type="stream")
        await amqp.consume("history", 1)
        await amqp.publish("history", b"held", b"unread")
        await amqp.delivery()
        await asyncio.Event().wait()


@pytest.fixture(scope="module")
def observed():
    with front_end_cluster() as cluster:
        sim = cluster.sim
        first = cluster.sim.nodes[1]

        async def start(work):
            return asyncio.create_task(work)

        def ask(method, request):
            async def call():
                return await first.node_core.dispatcher.call(method, request, CallContext.for_new_call(10_000, NODE))

            return sim.finish(first.process, call())

        async def scrape(node):
            return render_metrics(collect(NodeParts(node.config, CallCounts(), node_core=node.node_core)))

        sampling = [sim.finish(node.process, start(node.node_core.activity.run())) for node in sim.nodes.values()]
        clients = [cluster.run(start(run_queue(cluster, *case))) for case in CASES]
        clients.append(cluster.run(start(run_partitioned(cluster))))
        clients.append(cluster.run(start(run_stream(cluster))))
        cluster.run(fill_share_group(cluster))
        sim.run(RUN_S * 1_000_000)
        assert not [task.exception() for task in sampling + clients if task.done()]
        rows = ask(rpc_methods.LIST_QUEUE_ACTIVITY, wire.ListQueueActivityRequest(sort_by="state", descending=True))
        subjects = [wire.QueueSubject(topic=row.topic, group=row.group) for row in rows.queues]
        result = SimpleNamespace(
            rows={row.declared_name or row.topic: row for row in rows.queues if row.topic != "videos"},
            partitioned={row.group: row.state for row in rows.queues if row.topic == "videos"},
            alerts={
                one.queue.topic: one for one in ask(rpc_methods.LIST_CONCERNS, wire.ListConcernsRequest()).concerns
            },
            diagnoses={one.topic: ask(rpc_methods.EXPLAIN, wire.ExplainRequest(queue=one)) for one in subjects},
            metrics=b"".join(sim.finish(node.process, scrape(node)) for node in sim.nodes.values()).decode(),
        )

        async def stop():
            for task in clients:
                task.cancel()
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*clients, return_exceptions=True), 60)

        cluster.run(stop())
    return result


def test_amqp_stream_is_never_reported_as_a_stuck_queue(observed):
    assert "history" not in observed.rows
    assert "history" not in str(observed.alerts)
    assert not re.findall(r'raftmq_queue_.*"history"', observed.metrics)


def test_share_group_without_a_consumer_raises_a_queue_alert(observed):
    assert [name for name, row in observed.rows.items() if row.is_share_group] == ["clicks"]
    assert observed.rows["clicks"].state == wire.QUEUE_STATE_NO_CONSUMER
    assert "clicks" in observed.alerts


@pytest.mark.parametrize(("protocol", "kind"), CASES)
def test_stuck_queue_cause_appears_in_list_alerts_and_metrics(observed, protocol, kind):
    row = observed.rows[name_of(protocol, kind)]
    cause = CAUSES[kind]
    assert wire.QueueState.Name(row.state) == f"QUEUE_STATE_{cause}"
    is_stuck = cause != "HEALTHY"
    assert (row.topic in observed.alerts) == is_stuck
    assert observed.diagnoses[row.topic].level == (
        wire.HEALTH_LEVEL_DEGRADED if is_stuck else wire.HEALTH_LEVEL_HEALTHY
    )
    series = [
        line for line in observed.metrics.splitlines() if "raftmq_queue_stuck{" in line and f'"{row.topic}"' in line
    ]
    assert [cause.lower() in line for line in series] == [True] * is_stuck
    if kind in ("hangs", "absent", "holds_key"):
        assert RUN_S - 10 <= row.oldest_age.seconds <= RUN_S
        (age,) = re.findall(rf'raftmq_queue_oldest_age_seconds{{[^}}]*"{row.topic}".*}} (.*)', observed.metrics)
        assert RUN_S - 10 <= float(age) <= RUN_S + 1
    if kind not in ("keeps_up", "absent", "slow"):
        assert (row.HasField("stuck_message"), row.stuck_message.offset) == (True, 0)
        assert row.stuck_message.is_held == (not kind.startswith("fails"))
    assert (row.redelivered_per_s > 0) == kind.startswith("fails")


def test_worker_busy_on_another_node_counts_as_an_active_consumer(observed):
    assert observed.partitioned == {"busy": wire.QUEUE_STATE_HEALTHY, "deserted": wire.QUEUE_STATE_NO_CONSUMER}
    series = [line for line in observed.metrics.splitlines() if "raftmq_queue_stuck{" in line and '"videos"' in line]
    assert {'"deserted"' in line for line in series} == {True}


def test_queue_list_sorted_by_state_puts_the_worst_first(observed):
    states = [row.state for row in observed.rows.values()]
    assert states == sorted(states, reverse=True)


def states_of(backlogs):
    progress = QueueProgress()
    found = []
    for number, backlog in enumerate(backlogs):
        progress.add(1 + 10_000 * number, 10, {(1, 1): backlog}, {(1, 1): 10_000 * number}.get)
        found.append(wire.QueueState.Name(progress.latest[1, 1].state).removeprefix("QUEUE_STATE_"))
    return found


def test_slow_consumer_is_reported_as_hung_only_when_a_job_takes_far_longer_than_its_usual_ones():
    def working(job):
        held = SuspectMessage(job, 1 + 120_000 * job, 0, False)
        return BacklogSample(delivered=job + 1, acknowledged=job, size=50 - job, in_flight=1, oldest=job, held=held)

    states = states_of(working(min(number // 12, 4)) for number in range(90))
    assert set(states[24:80]) == {"HEALTHY"}
    assert states[-1] == "HUNG_CONSUMER"


def holding(number, held, **more):
    return BacklogSample(delivered=number + 1, acknowledged=number, in_flight=1, oldest=held.offset, held=held, **more)


def test_one_hung_consumer_among_others_is_found_after_half_an_hour():
    states = states_of(holding(number, SuspectMessage(0, 1, 0, False)) for number in range(181))
    assert (set(states[:180]), states[180]) == ({"HEALTHY"}, "HUNG_CONSUMER")


def test_a_consumer_that_works_through_a_large_prefetch_buffer_is_not_hung():
    assert set(states_of(holding(number, SuspectMessage(number, 1, 0, False)) for number in range(200))) == {"HEALTHY"}


def test_consumer_with_a_long_lease_is_not_hung_until_the_lease_runs_out():
    def extended(number):
        return holding(
            0,
            SuspectMessage(0, 1, 0, False, until_ms=1 + 300_000 * (1 + number // 20) - 100_000 * (number // 20)),
            size=5,
        )

    states = states_of(map(extended, range(40)))
    assert (set(states[:31]), states[-1]) == ({"HEALTHY"}, "HUNG_CONSUMER")


@pytest.mark.parametrize(
    ("step", "rate_per_s", "state"),
    [(1, 0, "TOO_FEW_CONSUMERS"), (1, 0.1, "HEALTHY"), (1, 100, "TOO_FEW_CONSUMERS"), (-1, 0, "HEALTHY")],
)
def test_shrinking_or_rate_limited_backlog_is_not_reported_as_too_few_consumers(step, rate_per_s, state):
    promise = QueueExpectations(rate_per_s=rate_per_s)
    backlogs = (BacklogSample(promise, number, number, size=99 + step * number, oldest=number) for number in range(9))
    assert states_of(backlogs)[-1] == state


def test_paused_time_does_not_count_as_time_without_consumers():
    progress = QueueProgress()
    for number in range(23):
        waiting = BacklogSample(QueueExpectations(0 if number < 20 else 60_000), size=1, ready=1, oldest=0)
        progress.add(10_000 * number, 10, {1: waiting}, lambda _: 0)
        assert not progress.latest[1].unattended_ms
