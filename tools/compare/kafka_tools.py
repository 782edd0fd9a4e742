"""Kafka's own benchmarks, unmodified and with their default settings, on records of 1 KiB."""

from __future__ import annotations

import asyncio
import statistics
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext

from tools.compare import install, java_tool
from tools.compare.clients.kafka_client import Kafka
from tools.compare.cluster import Cluster, expect
from tools.compare.java_tool import MEASURED_S, RAMP_S, JavaTool

ENDLESS = 10**9
RECORD_BYTES = 1_024
BACKLOG_RECORDS = 200_000
SINGLE_RECORDS = 800
PACED_PRODUCERS, PACED_PER_S = 3, 500
WARM_UP_S = 60

_PROGRESS = r"^(\d+) records sent, ([\d.]+) records/sec .* max latency\.$"
_SUMMARY = r"records sent, .* (\d+) ms 50th, .* (\d+) ms 99th"
_CONSUMED = r"^\S+ \S+, \S+ \S+, [\d.]+, [\d.]+, (\d+), [\d.]+, -?\d+, -?\d+, \S+, (\S+)$"

Running = AbstractAsyncContextManager[JavaTool]


def _tool(cluster: Cluster, name: str, topic: str, records: int, *arguments: object) -> Running:
    common = "--bootstrap-server", cluster.bootstrap("kafka"), "--topic", topic, "--num-records", records
    return java_tool.running(install.kafka_tools(), f"org.apache.kafka.tools.{name}", *common, *arguments)


def _producer(
    cluster: Cluster, topic: str, records: int, *more: object, per_s: int = -1, size: int = RECORD_BYTES
) -> Running:
    options = "--record-size", size, "--throughput", per_s, "--reporting-interval", 1000
    return _tool(cluster, "ProducerPerformance", topic, records, *options, *more)


def _consumer(cluster: Cluster, topic: str, records: int) -> Running:
    return _tool(cluster, "ConsumerPerformance", topic, records, "--timeout", 60_000, "--hide-header")


async def _read_rate(consumer: JavaTool, records: int) -> float:
    """Return the records per second, without the time to join the group."""
    report = await consumer.next_report(_CONSUMED)
    expect(int(report[1]) == records, f"{records} records were written, but {report[1]} were read")
    return float(report[2])


async def warm_up(cluster: Cluster) -> tuple[()]:
    """Send many small requests, because it is their number that makes the JVM compile the broker."""
    topic = Kafka(cluster).create_topic(16)
    small = "--command-property", "batch.size=2048", "linger.ms=0"
    async with _producer(cluster, topic, ENDLESS, *small, size=100) as producer, _consumer(cluster, topic, ENDLESS):
        await producer.reports_for(_PROGRESS, WARM_UP_S)
    return ()


async def produce(cluster: Cluster, partitions: int, *, has_consumer: bool = False) -> tuple[float]:
    kafka = Kafka(cluster)
    topic = kafka.create_topic(partitions)
    async with (
        _consumer(cluster, topic, ENDLESS) if has_consumer else nullcontext(),
        _producer(cluster, topic, ENDLESS) as producer,
    ):
        reports, usage = await producer.steady_reports(_PROGRESS, cluster)
    sent, stored = sum(int(report[1]) for report in reports), kafka.count(topic, partitions)
    expect(stored >= sent, f"{sent} records were acknowledged, but {stored} are stored")
    return (sent / usage.elapsed_s,)


async def read_backlog(cluster: Cluster) -> tuple[float]:
    topic = Kafka(cluster).create_topic(16)
    async with _producer(cluster, topic, BACKLOG_RECORDS) as producer:
        await producer.next_report(_SUMMARY)
    cluster.wait_until_quiet()
    async with _consumer(cluster, topic, BACKLOG_RECORDS) as consumer:
        return (await _read_rate(consumer, BACKLOG_RECORDS),)


async def end_to_end(cluster: Cluster) -> tuple[float]:
    """Return the mean milliseconds from producer to consumer. The tool itself checks each record."""
    options = "--producer-acks", "all", "--record-size", RECORD_BYTES
    async with _tool(cluster, "EndToEndLatency", Kafka(cluster).create_topic(), SINGLE_RECORDS, *options) as tool:
        return (float((await tool.next_report(r"^Avg latency: ([\d.]+)"))[1]),)


async def paced_latency(cluster: Cluster) -> tuple[float, float]:
    """Return the median and the 99th percentile of the milliseconds until an acknowledgement, beside a consumer."""
    topic = Kafka(cluster).create_topic(16)
    each = PACED_PER_S * (RAMP_S + MEASURED_S)
    ramp = "--warmup-records", PACED_PER_S * RAMP_S
    async with AsyncExitStack() as tools:
        consumer = await tools.enter_async_context(_consumer(cluster, topic, PACED_PRODUCERS * each))
        await asyncio.sleep(3)  # It joins its group.
        producers = [
            await tools.enter_async_context(_producer(cluster, topic, each, *ramp, per_s=PACED_PER_S))
            for _ in range(PACED_PRODUCERS)
        ]
        summaries = [await producer.next_report(f"steady state {_SUMMARY}") for producer in producers]
        await _read_rate(consumer, PACED_PRODUCERS * each)
    return statistics.mean(int(found[1]) for found in summaries), statistics.mean(int(found[2]) for found in summaries)
