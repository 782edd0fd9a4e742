"""``raftmq bench plain`` measures a typical application that uses the client as its documentation shows."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import raftmq
from raftmq.cli.commands.bench.harness import Benchmark, SecondsOption, SizeOption
from raftmq.cli.commands.bench.load_processes import ControlChannel
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.result import Check, Figure, Latency, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.common.frozen_dataclass import frozen
from raftmq.testing import statistics

CALLERS = 64
BATCH_RECORDS = 1_000
"""The number of records between two clock readings, and in a pre-built batch."""
GROUP = "workers"


@dataclass(slots=True)
class TypicalAppResults:
    """The measurements from the benchmark of a typical Python application."""

    rates: dict[str, float] = field(default_factory=dict)
    """The records per second for each way of producing or consuming."""
    alone: list[float] = field(default_factory=list)
    """The seconds from sending each record to its receipt, with no other record in flight."""
    acknowledged: int = 0
    read: int = 0
    worked_on: int = 0


@frozen
class TypicalAppLoad:
    """A benchmark workload that imitates a typical application: it uses each way to produce and consume in turn, for
    `seconds`.
    """

    addresses: str
    topic: str
    size: int
    seconds: float

    async def run(self, signals: ControlChannel) -> TypicalAppResults:
        measured = TypicalAppResults()
        async with raftmq.connect(self.addresses) as client:
            async with client.producer(self.topic) as producer:
                await producer.send(self._random_value())
                measured.acknowledged = 1
                await signals.wait_for_start()
                for name, send in (
                    ("produce in a loop", self._send_one_by_one),
                    ("ready-made batches", self._send_batches),
                    (f"{CALLERS} concurrent callers, one record per call", self._send_concurrently),
                ):
                    began = time.monotonic()
                    sent = await send(producer)
                    measured.rates[name] = sent / (time.monotonic() - began)
                    measured.acknowledged += sent
                await self._run_caller(producer, measured.alone, time.monotonic() + self.seconds)
                measured.acknowledged += len(measured.alone)
            await self._measure_rate(measured, "read a backlog", lambda: self._read(client, measured))
            await self._measure_rate(
                measured, "queue, receive and acknowledge", lambda: self._run_queue_worker(client, measured)
            )
        return measured

    def _random_value(self) -> bytes:
        return os.urandom(self.size)

    async def _send_one_by_one(self, producer: raftmq.Producer) -> int:
        receipts: list[asyncio.Future[raftmq.RecordReceipt]] = []
        end = time.monotonic() + self.seconds
        value = self._random_value()
        while time.monotonic() < end:
            receipts += [await producer.enqueue(value) for _ in range(BATCH_RECORDS)]
        await producer.flush()
        return len([receipt.result() for receipt in receipts])

    async def _send_batches(self, producer: raftmq.Producer) -> int:
        records = [raftmq.NewRecord(self._random_value()) for _ in range(BATCH_RECORDS)]
        receipts = []
        end = time.monotonic() + self.seconds
        while time.monotonic() < end:
            receipts.append(await producer.enqueue_batch(records))
        await producer.flush()
        return sum(receipt.result().count for receipt in receipts)

    async def _send_concurrently(self, producer: raftmq.Producer) -> int:
        end = time.monotonic() + self.seconds
        latencies = list[float]()
        await asyncio.gather(*(self._run_caller(producer, latencies, end) for _ in range(CALLERS)))
        return len(latencies)

    async def _run_caller(self, producer: raftmq.Producer, latencies: list[float], end: float) -> None:
        now = time.monotonic()
        value = self._random_value()
        while now < end:
            await producer.send(value)
            before = now
            now = time.monotonic()
            latencies.append(now - before)

    @staticmethod
    async def _measure_rate(measured: TypicalAppResults, name: str, work: Callable[[], Awaitable[int]]) -> None:
        began = time.monotonic()
        measured.rates[name] = await work() / (time.monotonic() - began)

    async def _read(self, client: raftmq.Client, measured: TypicalAppResults) -> int:
        async with client.consumer(self.topic, start="earliest", until="high_watermark") as consumer:
            async for record in consumer:
                measured.read += len(record.value or b"") == self.size
        return measured.read

    async def _run_queue_worker(self, client: raftmq.Client, measured: TypicalAppResults) -> int:
        stop = asyncio.Event()
        end = time.monotonic() + self.seconds

        async def handle(_: raftmq.QueueMessage) -> None:
            measured.worked_on += 1
            if measured.worked_on == measured.acknowledged or time.monotonic() > end:
                stop.set()

        async with client.queue(self.topic, GROUP, prefetch=100) as worker:
            await worker.run(handle, concurrency=100, stop=stop)
        return measured.worked_on


def plain(seconds: SecondsOption = 3, size: SizeOption = 100) -> Benchmark:
    """Measure a typical Python application: one process, one partition and default settings.

    --duration applies to each way of sending.
    """
    return lambda cluster, floors: measure(cluster, floors, size, seconds)


async def measure(cluster: BenchCluster, floors: Baselines, size: int, seconds: float) -> Result:
    topic = await cluster.create_topic("plain", 1)
    await cluster.wait_in_sync(topic.name)
    program = TypicalAppLoad(cluster.addresses, topic.name, size, seconds)
    (measured,), usage = await cluster.run({"program": program})
    stored = sum((await cluster.high_watermarks(topic.name)).values())
    await cluster.drop_topic(topic.name)
    evidence = f"{measured.acknowledged:,} acknowledged, {stored:,} stored, {measured.read:,} read"
    return Result(
        benchmark="plain",
        setting=f"{size:,} B, acks=all, one partition, one Python process, {seconds:g} s each",
        figures=tuple(Figure(name, rate, "records/s") for name, rate in measured.rates.items()),
        latencies=(
            Latency("one record in flight", statistics.percentiles(measured.alone), floors.durable_write_latency),
        ),
        usage=usage,
        checks=(Check("counted", measured.acknowledged == stored == measured.read, evidence),),
    )
