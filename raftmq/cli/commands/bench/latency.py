"""``raftmq bench latency`` measures single-message latency."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, field

from raftmq.cli.commands.bench.connection import connect
from raftmq.cli.commands.bench.harness import AcksOption, Benchmark, SecondsOption, SizeOption
from raftmq.cli.commands.bench.load_processes import ControlChannel
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.result import Figure, Latency, Result, latency_panel
from raftmq.cli.commands.bench.target_cluster import BenchCluster, check_record_count
from raftmq.cli.commands.messages.produce import AcksName
from raftmq.client import Acks
from raftmq.common.frozen_dataclass import frozen
from raftmq.testing import statistics
from raftmq.testing.statistics import Sample


@dataclass(slots=True)
class LatencySamples:
    """The latency of each record in seconds, with the time that the leader spent queuing, syncing and replicating."""

    began: float = 0.0
    samples: list[Sample] = field(default_factory=list)
    queue: list[float] = field(default_factory=list)
    sync: list[float] = field(default_factory=list)
    replication: list[float] = field(default_factory=list)


@frozen
class SequentialLoad:
    """A benchmark workload that sends the next record only when the previous one has been acknowledged."""

    addresses: str
    topic: str
    size: int
    acks: Acks
    seconds: float

    async def run(self, signals: ControlChannel) -> LatencySamples:
        results = LatencySamples()
        value = os.urandom(self.size)
        async with (
            connect(self.addresses) as client,
            client.producer(self.topic, acks=self.acks, linger_ms=0) as producer,
        ):
            await signals.wait_for_start()
            results.began = now = time.monotonic()
            while now - results.began < self.seconds:
                receipt = await producer.send(value, partition=0)
                before, now = now, time.monotonic()
                results.samples.append(Sample(0, now, now - before, 1))
                results.queue.append(receipt.batch.queue_us / 1e6)
                results.sync.append(receipt.batch.sync_us / 1e6)
                results.replication.append(receipt.batch.replication_us / 1e6)
        return results


def latency(seconds: SecondsOption = 10, size: SizeOption = 100, acks: AcksOption = AcksName.ALL) -> Benchmark:
    """Measure single-message latency, from send to acknowledgement, with one record in flight."""
    return lambda cluster, floors: measure(cluster, floors, size, Acks[acks.name], seconds)


async def measure(cluster: BenchCluster, floors: Baselines, size: int, acks: Acks, seconds: float) -> Result:
    topic = await cluster.create_topic("latency", 1)
    load = SequentialLoad(cluster.addresses, topic.name, size, acks, seconds)
    (results,), usage = await cluster.run({"producer": load})
    check = await check_record_count(cluster, topic.name, len(results.samples), 0)
    await cluster.drop_topic(topic.name)
    return Result(
        benchmark="latency",
        setting=f"{seconds:g} s, {size:,} B, acks={acks.name.lower()}, one record in flight",
        figures=(Figure("acknowledged", statistics.rate(results.samples, results.began), "records/s"),),
        latencies=(
            Latency("acknowledgement", statistics.latency_percentiles(results.samples), floors.durable_write_latency),
            Latency("part spent in the leader's queue", statistics.percentiles(results.queue)),
            Latency("part until the leader's fsync", statistics.percentiles(results.sync)),
            Latency("part until the followers have it", statistics.percentiles(results.replication)),
        ),
        usage=usage,
        checks=(check,),
        panels=(latency_panel("time to acknowledgement", results.samples, results.began),),
        payload_bytes=len(results.samples) * size,
    )
