"""``raftmq bench end-to-end`` measures producing while consumers read concurrently."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from raftmq.cli.commands.bench import produce
from raftmq.cli.commands.bench.harness import (
    AcksOption,
    BatchOption,
    Benchmark,
    InFlightOption,
    PartitionsOption,
    ProducersOption,
    RecordsOption,
    SecondsOption,
    SizeOption,
)
from raftmq.cli.commands.bench.load_generators import ConsumeLoad, ConsumeResults, LoadSettings, ProduceResults
from raftmq.cli.commands.bench.load_processes import run_workers
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.resource_usage import Usage
from raftmq.cli.commands.bench.result import Check, Figure, Latency, Result, latency_panel
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.cli.commands.messages.produce import AcksName
from raftmq.cli.output import format_count
from raftmq.client import Acks
from raftmq.testing import statistics
from raftmq.testing.charts import Line, Panel


def end_to_end(
    seconds: SecondsOption = 20,
    records: RecordsOption = None,
    size: SizeOption = 100,
    acks: AcksOption = AcksName.ALL,
    partitions: PartitionsOption = 3,
    producers: ProducersOption = 1,
    consumers: Annotated[
        int, typer.Option(min=1, help="Number of consumer processes. Each reads the whole topic.")
    ] = 1,
    batch: BatchOption = 1000,
    in_flight: InFlightOption = 8,
) -> Benchmark:
    """Measure throughput and end-to-end latency while consumers read what is being produced."""
    setting = LoadSettings(partitions, producers, size, batch, in_flight, Acks[acks.name], seconds, records)
    return lambda cluster, floors: measure(cluster, floors, setting, consumers)


async def measure(cluster: BenchCluster, floors: Baselines, setting: LoadSettings, consumers: int) -> Result:
    topic = await cluster.create_topic("end-to-end", setting.partitions)
    produced, read, usage = await _run_produce_and_consume(cluster, setting, topic.name, consumers)
    first = read[0]
    checks = await produce.check_produced_records(cluster, topic.name, produced)
    stored = sum((await cluster.high_watermarks(topic.name)).values())
    await cluster.drop_topic(topic.name)
    return Result(
        benchmark="end-to-end",
        setting=f"{setting}, {format_count(consumers, 'consumer')} reading along",
        figures=(
            *produce.rates(produced, setting.size, floors),
            Figure("read by each consumer", statistics.rate(first.samples, produced.began), "records/s"),
        ),
        latencies=(
            Latency("acknowledgement", statistics.latency_percentiles(produced.samples)),
            Latency("end-to-end latency", statistics.latency_percentiles(first.samples)),
        ),
        usage=usage,
        checks=(*checks, check_all_read(stored, read)),
        panels=_chart_panels(produced, first),
        payload_bytes=produced.acknowledged * setting.size,
    )


def check_all_read(stored: int, read: Sequence[ConsumeResults]) -> Check:
    """Check that every consumer read every record in the topic."""
    counts = [record.records for record in read]
    return Check("all read", all(count == stored for count in counts), f"{stored:,} there, read: {counts}")


async def _run_produce_and_consume(
    cluster: BenchCluster, setting: LoadSettings, topic: str, consumers: int
) -> tuple[ProduceResults, list[ConsumeResults], Sequence[Usage]]:
    starts = dict.fromkeys(range(setting.partitions), 0)
    async with run_workers([ConsumeLoad(cluster.addresses, topic, starts)] * consumers) as readers:
        for reader in readers:
            reader.begin()
        produced, usage = await produce.load(
            cluster, setting, topic, {f"consumer {position}": reader.pid for position, reader in enumerate(readers, 1)}
        )
        ends = await cluster.high_watermarks(topic)
        for reader in readers:
            reader.end(ends)
        return produced, [await reader.outcome() for reader in readers], usage


def _chart_panels(produced: ProduceResults, read: ConsumeResults) -> tuple[Panel, ...]:
    throughput, latency = produce.panels(produced)
    reading = Line("read", statistics.throughput(read.samples, produced.began))
    return (
        Panel(throughput.title, throughput.unit, (*throughput.lines, reading)),
        latency,
        latency_panel("end-to-end latency", read.samples, produced.began),
    )
