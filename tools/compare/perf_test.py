"""RabbitMQ's PerfTest, unmodified, with quorum queues, persistent messages and publisher confirms."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

import raftmq
from tools.compare import install, java_tool
from tools.compare.clients import amqp_client
from tools.compare.cluster import Cluster, expect, new_name

_REPORT = r"nacked: ([\d.]+) msg/s, received: ([\d.]+) msg/s, .*consumer latency: \d+/(\d+)/"


class _Result(NamedTuple):
    received_per_s: float
    latency_ms: float
    """The median of each second's median, from the producer to the consumer."""
    cpu_ms: float
    """The nodes' CPU time for one delivered message."""


async def _run(
    cluster: Cluster, addresses: Sequence[str], *options: object, size: int = 1_024, prefetch: int = 200
) -> _Result:
    uris = ",".join(f"amqp://guest:guest@{address}" for address in addresses)
    common = "--uris", uris, "--quorum-queue", "--flag", "persistent", "--size", size, "--qos", prefetch
    async with java_tool.running(install.perf_test(), "com.rabbitmq.perf.PerfTest", *common, *options) as tool:
        reports, usage = await tool.steady_reports(_REPORT, cluster)
    expect(not any(float(report[1]) for report in reports), "messages were rejected")
    received_per_s = statistics.mean(float(report[2]) for report in reports)
    expect(received_per_s, "no message was received")
    latency_ms = statistics.median(int(report[3]) for report in reports) / 1000
    return _Result(received_per_s, latency_ms, 1000 * usage.nodes_cpu_s / usage.elapsed_s / received_per_s)


async def _run_on_queues(cluster: Cluster, queues: int, *options: object) -> _Result:
    names = "--queue-pattern", f"{new_name()}-%d", "--queue-pattern-from", 1, "--queue-pattern-to", queues
    spread = "--leader-locator", "balanced", "--consumers", queues
    return await _run(cluster, cluster.addresses["amqp"], *names, *spread, *options)


async def _new_queue_and_leader(cluster: Cluster) -> tuple[str, str]:
    async with amqp_client.connect(cluster) as declared:
        queue = declared.queue
    if "grpc" not in cluster.addresses:
        return queue, cluster.addresses["amqp"][0]
    async with raftmq.connect(cluster.bootstrap("grpc")) as client:
        [partition] = (await client.admin.describe_topic(queue)).partitions
    assert partition.leader is not None
    return queue, cluster.addresses["amqp"][partition.leader - 1]


async def one_queue(cluster: Cluster, size: int, window: int) -> tuple[float]:
    queue, leader = await _new_queue_and_leader(cluster)
    result = await _run(cluster, [leader], "--queue", queue, "--confirm", window, size=size, prefetch=window)
    return (result.received_per_s,)


async def fan_out(cluster: Cluster, queues: int) -> tuple[float]:
    options = "--producers", 1, "--exchange", new_name(), "--type", "fanout", "--confirm", 200
    return ((await _run_on_queues(cluster, queues, *options)).received_per_s,)


async def many_queues(cluster: Cluster, queues: int) -> tuple[float]:
    return ((await _run_on_queues(cluster, queues, "--producers", queues, "--confirm", 100)).received_per_s,)


async def paced(cluster: Cluster, queues: int, per_s: int) -> tuple[float, float]:
    """Offer `per_s` messages in total, and return their latency and CPU time."""
    pace = "--rate", per_s / queues, "--producer-random-start-delay", 1
    result = await _run_on_queues(cluster, queues, "--producers", queues, "--confirm", 100, *pace)
    expect(result.received_per_s > 0.9 * per_s, f"only {result.received_per_s:.0f} of {per_s} messages/s arrived")
    return result.latency_ms, result.cpu_ms
