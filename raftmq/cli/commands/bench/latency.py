"""``raftmq bench latency``: one record after the other."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, field

from raftmq.cli.commands.bench.cluster import BenchCluster, counted
from raftmq.cli.commands.bench.common import AcksOption, Benchmark, SecondsOption, SizeOption
from raftmq.cli.commands.bench.connecting import connect
from raftmq.cli.commands.bench.floor import Floors
from raftmq.cli.commands.bench.result import Figure, Latency, Result, latency_panel
from raftmq.cli.commands.bench.workers import Signals
from raftmq.cli.commands.produce import AcksName
from raftmq.client import Acks
from raftmq.common.frozen import frozen
from raftmq.testing.history import statistics
from raftmq.testing.history.statistics import Sample


@dataclass(slots=True)
class Answered:
    """Latencies in seconds, one per record; what the leader says of its part of each."""

    began: float = 0.0
    samples: list[Sample] = field(default_factory=list)
    queue: list[float] = field(default_factory=list)
    sync: list[float] = field(default_factory=list)
    replication: list[float] = field(default_factory=list)


@frozen
class OneByOne:
    """The load: the next record leaves when the last one is acknowledged."""

    addresses: str
    topic: str
    size: int
    acks: Acks
    seconds: float

    async def run(self, signals: Signals) -> Answered:
        answered = Answered()
        value = os.urandom(self.size)
        async with (
            connect(self.addresses) as client,
            client.producer(self.topic, acks=self.acks, linger_ms=0) as producer,
        ):
            await signals.started()
            answered.began = now = time.monotonic()
            while now - answered.began < self.seconds:
                receipt = await producer.send(value, partition=0)
                before, now = now, time.monotonic()
                answered.samples.append(Sample(0, now, now - before, 1))
                answered.queue.append(receipt.batch.queue_us / 1e6)
                answered.sync.append(receipt.batch.sync_us / 1e6)
                answered.replication.append(receipt.batch.replication_us / 1e6)
        return answered


def latency(seconds: SecondsOption = 10, size: SizeOption = 100, acks: AcksOption = AcksName.ALL) -> Benchmark:
    """One record in flight: the time from handing it in to its receipt."""
    return lambda cluster, floors: measure(cluster, floors, size, Acks[acks.name], seconds)


async def measure(cluster: BenchCluster, floors: Floors, size: int, acks: Acks, seconds: float) -> Result:
    topic = await cluster.create_topic("latency", 1)
    load = OneByOne(cluster.addresses, topic.name, size, acks, seconds)
    (answered,), usage = await cluster.run({"producer": load})
    check = await counted(cluster, topic.name, len(answered.samples), 0)
    await cluster.drop_topic(topic.name)
    return Result(
        benchmark="latency",
        setting=f"{seconds:g} s, {size:,} B, acks={acks.name.lower()}, one record in flight",
        figures=(Figure("acknowledged", statistics.rate(answered.samples, answered.began), "records/s"),),
        latencies=(
            Latency("acknowledgement", statistics.latencies(answered.samples), floors.durable_call),
            Latency("of it in the leader's queue", statistics.percentiles(answered.queue)),
            Latency("of it until the leader's sync", statistics.percentiles(answered.sync)),
            Latency("of it until the others have it", statistics.percentiles(answered.replication)),
        ),
        usage=usage,
        checks=(check,),
        panels=(latency_panel("time to acknowledgement", answered.samples, answered.began),),
        payload_bytes=len(answered.samples) * size,
    )
