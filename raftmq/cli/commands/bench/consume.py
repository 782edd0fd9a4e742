"""``raftmq bench consume`` measures how fast a backlog is read."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli.commands.bench import produce
from raftmq.cli.commands.bench.harness import BatchOption, Benchmark, PartitionsOption, SizeOption
from raftmq.cli.commands.bench.load_generators import ConsumeLoad, LoadSettings
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.result import MEGABYTE, Check, Figure, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.cli.output import format_count
from raftmq.client import Acks
from raftmq.testing import statistics
from raftmq.testing.charts import Line, Panel


def consume(
    records: Annotated[int, typer.Option(min=1, metavar="N", help="Number of records in the backlog.")] = 2_000_000,
    size: SizeOption = 100,
    partitions: PartitionsOption = 3,
    consumers: Annotated[
        int, typer.Option(min=1, help="Number of consumer processes, which share the partitions.")
    ] = 1,
    batch: BatchOption = 1000,
) -> Benchmark:
    """Fill a topic, then measure how fast it is read from beginning to end."""
    if consumers > partitions:
        raise typer.BadParameter("each consumer needs at least one partition", param_hint="--consumers")
    setting = LoadSettings(partitions, 1, size, batch, 8, Acks.ALL, None, records)
    return lambda cluster, floors: measure(cluster, floors, setting, consumers)


async def measure(cluster: BenchCluster, floors: Baselines, setting: LoadSettings, consumers: int) -> Result:
    topic = await cluster.create_topic("consume", setting.partitions)
    await produce.load(cluster, setting, topic.name)
    ends = await cluster.high_watermarks(topic.name)
    loads = {}
    for position in range(consumers):
        assigned_ends = {partition: end for partition, end in ends.items() if partition % consumers == position}
        loads[f"consumer {position + 1}"] = ConsumeLoad(
            cluster.addresses, topic.name, dict.fromkeys(assigned_ends, 0), assigned_ends
        )
    outcomes, usage = await cluster.run(loads)
    await cluster.drop_topic(topic.name)
    began = min(outcome.began for outcome in outcomes)
    samples = [sample for outcome in outcomes for sample in outcome.samples]
    read = sum(outcome.records for outcome in outcomes)
    stored = sum(ends.values())
    rate = statistics.rate(samples, began)
    return Result(
        benchmark="consume",
        setting=(
            f"{stored:,} records of {setting.size:,} B in batches of {setting.batch:,}, freshly written, "
            f"{format_count(setting.partitions, 'partition')}, {format_count(consumers, 'consumer')}"
        ),
        figures=(
            Figure("read", rate, "records/s"),
            Figure("", rate * setting.size / MEGABYTE, "MB/s", floors.stream_megabyte_rate),
        ),
        usage=usage,
        checks=(Check("all read", read == stored, f"{stored:,} there, {read:,} read"),),
        panels=(Panel("throughput", "records/s", (Line("read", statistics.throughput(samples, began)),)),),
    )
