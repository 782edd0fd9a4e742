"""The metrics of queue groups and their cost: records by state, breakers, and message outcomes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakKeyDictionary

import pytest
from structlog.testing import capture_logs

from raftmq.client import Client
from raftmq.client.admin.queues import QueueCounts, QueueSettings
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.common.ids import GroupId, LeaseId
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.invariants import check_state_counts
from raftmq.core.partition.queues.leases import Lease, Leases
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.partition.queues.settings import QueueSettings as Rules
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.wiring import NodeCore
from raftmq.server.observe import queue_metrics
from raftmq.server.observe.metrics import Readings
from raftmq.server.observe.monotonic_counters import MessageOutcomeCounters, ReplicaCounterTotal
from raftmq.testing.sim import Cluster
from tests.core.partition.queues.build import Partition
from tests.support.observe.scraping import families

pytestmark = pytest.mark.extended

TOPIC = "orders"
GROUP = "workers"
Told = Counter[tuple[str, ...]]
"""Values by the name without its prefix, and the labels behind topic and group."""


OUTCOMES: WeakKeyDictionary[NodeCore, MessageOutcomeCounters] = WeakKeyDictionary()
"""As each process keeps them."""


def assemblies(cluster: Cluster) -> list[NodeCore]:
    return [node.node_core for node in cluster._cluster.nodes.values() if node.node_core is not None]


def metric_sums(cluster: Cluster) -> Told:
    """Return the metrics summed over all nodes, as a Prometheus query would."""
    sums: Told = Counter()
    for node_core in assemblies(cluster):
        readings = Readings()
        queue_metrics.collect(readings, node_core, OUTCOMES.setdefault(node_core, MessageOutcomeCounters()))
        for family in families(readings):
            for sample in family.samples:
                labels = [sample.labels[name] for name in sample.labels if name not in ("topic", "group")]
                assert {sample.labels.get("topic", TOPIC), sample.labels.get("group", GROUP)} == {TOPIC, GROUP}
                sums[(sample.name.removeprefix("raftmq_queue_"), *labels)] += int(sample.value)
    return sums


def states(sums: Told) -> dict[str, int]:
    return {key[1]: count for key, count in sums.items() if key[0] == "records" and count}


def replicas(cluster: Cluster) -> Iterator[QueueGroup]:
    for node_core in assemblies(cluster):
        for replica in node_core.replicas.groups.values():
            if isinstance(replica.machine, PartitionMachine):
                yield from replica.machine.queues.groups.values()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(seed=11) as cluster:
        cluster.create_topic(TOPIC, partitions=2)
        yield cluster


async def work(client: Client, settings: QueueSettings) -> None:
    """Of nine records, acknowledge two, dead-letter one, retry one later, and leave two leased."""
    async with client:
        await client.queues.set_group(TOPIC, GROUP, settings)
        async with client.producer(TOPIC) as producer:
            for number in range(9):
                await producer.send(b"%d" % number, partition=0)
        async with client.queue(TOPIC, GROUP, prefetch=6, partitions=[0]) as worker:
            messages = await take(worker, 6)
            for message in messages[:2]:
                await message.ack()
            await messages[2].park("poison")
            await messages[3].retry(delay_ms=3_600_000)


async def take(worker: QueueWorker, count: int) -> list[QueueMessage]:
    messages = [await worker.get(60_000) for _ in range(count)]
    return [message for message in messages if message is not None]


async def describe(client: Client) -> QueueCounts:
    """Return the counts of the first partition."""
    async with client:
        return (await client.queues.describe_group(TOPIC, GROUP))[1][0]


def test_queue_metrics_count_every_record_in_exactly_one_state(cluster: Cluster) -> None:
    cluster.run(work(cluster.client(), QueueSettings(lease_ms=3_600_000)))
    cluster.pass_time(2)  # what it had not taken up is given back as the worker ends
    sums = metric_sums(cluster)
    assert states(sums) == {"ready": 3, "leased": 2, "delayed": 1, "parked": 1, "done": 2}
    assert sums[("offsets",)] == sum(states(sums).values()) == 9
    outcomes = {key[1]: count for key, count in sums.items() if key[0] == "outcomes_total" and count}
    assert {**outcomes, "released": 0} == {"acked": 2, "parked": 1, "retried": 1, "released": 0}
    assert sums[("violations",)] == 0
    assert len(list(replicas(cluster))) == 6


def acked(cluster: Cluster) -> int:
    return metric_sums(cluster)[("outcomes_total", "acked")]


def test_ack_counter_does_not_double_count_after_a_leader_change(cluster: Cluster) -> None:
    """A counter that jumps or resets would look like a burst of work that never happened."""

    async def acknowledge(client: Client, count: int) -> None:
        async with client:
            async with client.producer(TOPIC) as producer:
                for number in range(count):
                    await producer.send(b"%d" % number, partition=0)
            async with client.queue(TOPIC, GROUP, prefetch=1, partitions=[0]) as worker:
                for _ in range(count):
                    for message in await take(worker, 1):
                        await message.ack()

    async def move(client: Client) -> None:
        async with client:
            await client.cluster.transfer_leader(TOPIC, 0)

    cluster.run(acknowledge(cluster.client(), 4))
    assert acked(cluster) == 4, "nobody has led it before"
    for total in (5, 6, 7):
        cluster.run(move(cluster.client()))
        cluster.pass_time(2)
        assert acked(cluster) == total - 1
        cluster.run(acknowledge(cluster.client(), 1))
        assert acked(cluster) == total


def test_counter_metric_summed_over_replicas_never_drops_when_one_is_removed_or_reset() -> None:
    one = GroupId(1)
    two = GroupId(2)
    total = ReplicaCounterTotal()
    readings: list[dict[GroupId, int]] = [{one: 3, two: 1}, {one: 4}, {one: 4, two: 0}, {one: 1, two: 2}, {}]
    assert [total.read(counted) for counted in readings] == [4, 5, 5, 8, 8]


def test_queue_metrics_count_all_messages_as_unseen_before_any_consumer_has_polled(cluster: Cluster) -> None:
    async def produce(client: Client) -> None:
        async with client:
            await client.queues.set_group(TOPIC, GROUP)
            async with client.producer(TOPIC) as producer:
                for number in range(5):
                    await producer.send(b"%d" % number, partition=number % 2)

    cluster.run(produce(cluster.client()))
    cluster.until(lambda: len(list(replicas(cluster))) == 6)
    sums = metric_sums(cluster)
    assert states(sums) == {"unseen": 5}
    assert sums[("offsets",)] == 5


def test_circuit_breaker_metrics_show_open_and_half_open_states(cluster: Cluster) -> None:
    async def fail(client: Client) -> None:
        async with client:
            settings = QueueSettings(breaker_failures=2, breaker_pause_ms=20_000, lease_ms=3_600_000)
            await client.queues.set_group(TOPIC, GROUP, settings)
            async with client.producer(TOPIC) as producer:
                for number in range(3):
                    await producer.send(b"%d" % number, partition=0)
            async with client.queue(TOPIC, GROUP, prefetch=2, partitions=[0]) as worker:
                for message in await take(worker, 2):
                    await message.retry(delay_ms=0)

    cluster.run(fail(cluster.client()))
    cluster.pass_time(1)
    opened = cluster.run(describe(cluster.client()))
    assert (opened.breaker_trying, opened.breaker_opened) == (False, 1)
    assert opened.breaker_open_until_ms is not None
    sums = metric_sums(cluster)
    assert (sums[("breakers", "open")], sums[("breakers", "trying")]) == (1, 0)
    assert sums[("outcomes_total", "breaker_opened")] == 1
    cluster.pass_time(5)
    later = cluster.run(describe(cluster.client()))
    assert abs((later.breaker_open_until_ms or 0) - opened.breaker_open_until_ms) < 1_000, "the same moment"
    cluster.pass_time(20)  # nothing is appended meanwhile
    trying = cluster.run(describe(cluster.client()))
    assert (trying.breaker_open_until_ms, trying.breaker_trying, trying.breaker_opened) == (None, True, 1)
    sums = metric_sums(cluster)
    assert (sums[("breakers", "open")], sums[("breakers", "trying")]) == (0, 1)

    async def succeed(client: Client) -> None:
        async with client, client.queue(TOPIC, GROUP, prefetch=1, partitions=[0]) as worker:
            for message in await take(worker, 1):
                await message.ack()

    cluster.run(succeed(cluster.client()))
    closed = cluster.run(describe(cluster.client()))
    assert (closed.breaker_open_until_ms, closed.breaker_trying, closed.breaker_opened) == (None, False, 1)
    sums = metric_sums(cluster)
    assert (sums[("breakers", "open")], sums[("breakers", "trying")]) == (0, 0)


def _lose_one(group: QueueGroup) -> None:
    group.dispatch.ready.discard(next(iter(group.dispatch.ready)))


def _have_one_twice(group: QueueGroup) -> None:
    group.delayed.add(next(iter(group.dispatch.ready)))


def _forget_what_was_closed(group: QueueGroup) -> None:
    group.closed -= 1


@pytest.mark.parametrize("damage", [_lose_one, _have_one_twice, _forget_what_was_closed])
def test_invariant_violation_metric_counts_each_queue_replica_with_inconsistent_message_states(
    cluster: Cluster, damage: Callable[[QueueGroup], None]
) -> None:
    cluster.run(work(cluster.client(), QueueSettings(lease_ms=3_600_000)))
    cluster.pass_time(2)
    with capture_logs() as logs:
        assert metric_sums(cluster)[("violations",)] == 0
    assert logs == []
    for group in replicas(cluster):
        if group.open:
            damage(group)
    with capture_logs() as logs:
        assert metric_sums(cluster)[("violations",)] == 3
    assert [line["queue"] for line in logs] == [GROUP] * 3


def large_group(leases: int) -> QueueGroup:
    """Return a group with a million unacknowledged records, of which `leases` have a lease each."""
    partition = Partition(Rules(lease_ms=3_600_000))
    group = partition.group
    group.frontier = 1_000_000
    group.open.add_range(0, group.frontier)
    group.dispatch.add_range(0, group.frontier)
    for number in range(1, leases + 1):
        (offset,) = offsets = group.dispatch.take(1)
        group.leases.add(LeaseId(number), Lease("w", bytes(16), 3_600_000, offsets))
        assert offset == number - 1
    return group


@pytest.mark.parametrize("leases", [0, 100_000])
def test_queue_invariant_check_does_not_iterate_over_records_or_leases(
    leases: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = large_group(leases)

    def walked(*_: object) -> Any:
        raise RuntimeError("somebody looks at every record")

    for kind, methods in ((OffsetSet, ("runs", "__iter__", "pages")), (Leases, ("__iter__",))):
        for method in methods:
            monkeypatch.setattr(kind, method, walked)
    monkeypatch.setattr(Lease, "in_flight_offsets", walked)
    check_state_counts(group)
    levels = queue_metrics.read_gauges(group, 0, 0)
    found = {state: count for state, count in zip(queue_metrics.STATES, levels, strict=False) if count}
    assert found == {key: count for key, count in (("ready", 1_000_000 - leases), ("leased", leases)) if count}
    assert levels.offsets == 1_000_000
