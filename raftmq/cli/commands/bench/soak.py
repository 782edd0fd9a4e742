"""``raftmq bench soak`` runs full load for a long time, and watches elections and the nodes' memory."""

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
    SizeOption,
)
from raftmq.cli.commands.bench.load_generators import LoadSettings
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.resource_usage import Usage
from raftmq.cli.commands.bench.result import MEGABYTE, Check, Figure, Latency, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.cli.commands.messages.produce import AcksName
from raftmq.cli.duration_options import duration_option
from raftmq.client import Acks
from raftmq.testing import statistics

MINUTES = 10.0
KEPT_MEGABYTES = 500
"""The default retention per partition. Without a limit, ten minutes of full load would fill many disks."""


def soak(
    minutes: Annotated[
        float, duration_option("--duration", "Duration of the run.", unit="m", low=0.01, whole=False)
    ] = MINUTES,
    keep: Annotated[
        int,
        typer.Option(
            "--keep",
            min=0,
            metavar="MB",
            help="The topic's retention limit, in megabytes per partition. 0 retains everything.",
        ),
    ] = KEPT_MEGABYTES,
    size: SizeOption = 100,
    acks: AcksOption = AcksName.ALL,
    partitions: PartitionsOption = 3,
    producers: ProducersOption = 1,
    batch: BatchOption = 1000,
    in_flight: InFlightOption = 8,
) -> Benchmark:
    """Run full load for minutes, and report leader elections and each node's memory growth.

    Exits with code 1 if a check fails or any election took place.
    """
    setting = LoadSettings(partitions, producers, size, batch, in_flight, Acks[acks.name], minutes * 60, None)
    return lambda cluster, floors: measure(cluster, floors, setting, keep * MEGABYTE)


async def measure(cluster: BenchCluster, floors: Baselines, setting: LoadSettings, keep: int = 0) -> Result:
    """Run the soak benchmark. Each partition retains `keep` bytes, or everything if it is 0."""
    topic = await cluster.create_topic("soak", setting.partitions, keep)
    before = await cluster.terms()
    produced, usage = await produce.load(cluster, setting, topic.name)
    elections = statistics.total_increase(before, await cluster.terms())
    checks = await produce.check_produced_records(cluster, topic.name, produced)
    await cluster.drop_topic(topic.name)
    nodes = [process for process in usage if process.name in cluster.processes]
    kept = f"retention of {keep / MEGABYTE:,g} MB per partition" if keep else "unlimited retention"
    return Result(
        benchmark="soak",
        setting=f"{setting}, {kept}",
        figures=(
            *produce.rates(produced, setting.size, floors),
            Figure("elections in all groups", elections, ""),
            *_memory_figures(nodes),
        ),
        latencies=(Latency("acknowledgement", statistics.latency_percentiles(produced.samples)),),
        usage=usage,
        checks=(*checks, Check("no elections", elections == 0, f"{elections:,} terms passed")),
        panels=produce.panels(produced),
        payload_bytes=produced.acknowledged * setting.size,
        notes=(
            f"growth in MB per minute: least-squares fit, excluding the first {produce.warm_up_seconds(setting):g} s",
        ),
    )


def _memory_figures(nodes: Sequence[Usage]) -> tuple[Figure, ...]:
    """Return the memory figures of the nodes that run on this machine."""
    if not nodes:
        return ()
    return (
        Figure("memory of the largest node", max(node.memory_max for node in nodes) / MEGABYTE, "MB"),
        Figure("growth of the node that grows fastest", max(node.memory_slope for node in nodes) / MEGABYTE, "MB/min"),
    )
