"""``raftmq bench produce`` measures maximum produce throughput."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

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
from raftmq.cli.commands.bench.load_generators import LoadSettings, ProduceResults, merge_results
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.resource_usage import Usage
from raftmq.cli.commands.bench.result import MEGABYTE, Check, Figure, Latency, Result, latency_panel
from raftmq.cli.commands.bench.target_cluster import BenchCluster, check_record_count
from raftmq.cli.commands.messages.produce import AcksName
from raftmq.cli.exit_codes import CommandError
from raftmq.client import Acks
from raftmq.testing import statistics
from raftmq.testing.charts import Line, Panel

WARM_UP_SHARE, WARM_UP_SECONDS_MAX = 0.2, 60.0
"""The limits of the warm-up, which is not measured because caches and buffers are still filling."""


def produce(
    seconds: SecondsOption = 20,
    records: RecordsOption = None,
    size: SizeOption = 100,
    acks: AcksOption = AcksName.ALL,
    partitions: PartitionsOption = 3,
    producers: ProducersOption = 1,
    batch: BatchOption = 1000,
    in_flight: InFlightOption = 8,
) -> Benchmark:
    """Measure maximum produce throughput, and the resources that the nodes use meanwhile."""
    setting = LoadSettings(partitions, producers, size, batch, in_flight, Acks[acks.name], seconds, records)
    return lambda cluster, floors: measure(cluster, floors, setting)


async def measure(cluster: BenchCluster, floors: Baselines, setting: LoadSettings) -> Result:
    topic = await cluster.create_topic("produce", setting.partitions)
    epochs = await cluster.leader_epoch_sum(topic.name)
    produced, usage = await load(cluster, setting, topic.name)
    elections = await cluster.leader_epoch_sum(topic.name) - epochs
    checks = await check_produced_records(cluster, topic.name, produced)
    await cluster.drop_topic(topic.name)
    return Result(
        benchmark="produce",
        setting=str(setting),
        figures=(*rates(produced, setting.size, floors), Figure("elections meanwhile", elections, "")),
        latencies=(Latency("acknowledgement", statistics.latency_percentiles(produced.samples)),),
        usage=usage,
        checks=checks,
        panels=panels(produced),
        payload_bytes=produced.acknowledged * setting.size,
    )


async def load(
    cluster: BenchCluster, setting: LoadSettings, topic: str, others: Mapping[str, int] | None = None
) -> tuple[ProduceResults, Sequence[Usage]]:
    """Produce to a topic, and measure the resource usage. `others` are further processes (name and pid) to watch.

    Raises CommandError if nothing was acknowledged.
    """
    description = await cluster.client.admin.describe_topic(topic)
    loads = enumerate(setting.loads(cluster.addresses, description), 1)
    producers = {f"producer {position}": load for position, load in loads}
    outcomes, usage = await cluster.run(producers, others, warm_up_seconds(setting))
    produced = merge_results(outcomes)
    if not produced.samples:
        raise CommandError(
            f"the benchmark failed because no record was acknowledged; errors: {dict(produced.failures)}"
        )
    return produced, usage


def warm_up_seconds(setting: LoadSettings) -> float:
    """Return the warm-up time in seconds, during which the nodes' memory growth is not measured."""
    return min(WARM_UP_SHARE * (setting.seconds or 0.0), WARM_UP_SECONDS_MAX)


async def check_produced_records(cluster: BenchCluster, topic: str, produced: ProduceResults) -> tuple[Check, ...]:
    """Run the produce benchmark's correctness checks: no record failed, and the topic has all acknowledged records.

    The topic must have been empty before the benchmark.
    """
    failed = ", ".join(f"{count:,} {reason}" for reason, count in sorted(produced.failures.items()))
    return (
        await check_record_count(cluster, topic, produced.acknowledged, produced.unknown),
        Check("none failed", not failed, failed or f"{produced.acknowledged:,} records"),
    )


def rates(produced: ProduceResults, size: int, floors: Baselines) -> tuple[Figure, Figure]:
    per_second = statistics.rate(produced.samples, produced.began)
    return (
        Figure("acknowledged", per_second, "records/s"),
        Figure("", per_second * size / MEGABYTE, "MB/s", floors.stream_megabyte_rate),
    )


def panels(produced: ProduceResults) -> tuple[Panel, ...]:
    throughput = Line("acknowledged", statistics.throughput(produced.samples, produced.began))
    return (
        Panel("throughput", "records/s", (throughput,)),
        latency_panel("time to acknowledgement", produced.samples, produced.began),
    )
