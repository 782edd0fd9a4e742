"""Defines the benchmark's producer and consumer workloads ("loads"), which run in separate processes."""

from __future__ import annotations

import asyncio
import os
import struct
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import attrgetter

from raftmq.cli.commands.bench.connection import connect
from raftmq.cli.commands.bench.load_processes import ControlChannel
from raftmq.cli.output import format_count
from raftmq.client import Acks, BatchReceipt, Consumer, NewRecord, Producer, RecordReceipt, TopicDescription
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import Outcome, RaftmqError
from raftmq.testing.statistics import Sample

STAMP = struct.Struct("!q")
"""Each record starts with the time when it was enqueued, in nanoseconds of CLOCK_MONOTONIC."""
SIZE_MIN = STAMP.size
VARIANTS = 16
"""The number of different payloads that are sent in turn, so that no layer benefits from repeated data."""
IN_FLIGHT_MAX = 64
"""The limit on batches in flight across all partitions of one producer. With many partitions, they take turns."""
BUFFER_BYTES = 256 * 1024 * 1024
"""The client's buffer size. It is large, so that only the number of batches in flight limits the load."""


@dataclass(slots=True)
class ProduceResults:
    """The results of a benchmark's producer workload. Times are in seconds of CLOCK_MONOTONIC."""

    began: float = 0.0
    samples: list[Sample] = field(default_factory=list)
    """One sample per acknowledged batch."""
    acknowledged: int = 0
    unknown: int = 0
    """The number of records that failed but may have been stored."""
    failures: Counter[str] = field(default_factory=Counter)
    """The number of failed records, by error reason."""
    messages: int = 0
    """The number of gRPC messages that carried the acknowledged records, if the client did the batching."""

    def acknowledge(self, partition: int, records: int, enqueued_at: float) -> None:
        now = time.monotonic()
        self.acknowledged += records
        self.samples.append(Sample(partition, now, now - enqueued_at, records))

    def fail(self, error: BaseException | None, records: int) -> None:
        assert isinstance(error, RaftmqError), error
        self.failures[error.reason] += records
        if error.outcome is not Outcome.NOT_APPLIED:
            self.unknown += records


@frozen
class LoadSettings:
    """The benchmark parameters that the user chose on the command line."""

    partitions: int
    producers: int
    size: int
    """The size of a record's value in bytes, which is at least `SIZE_MIN`."""
    batch: int
    """The number of records per batch. With 0, records are enqueued one by one and the client batches them."""
    in_flight: int
    """The number of batches in flight per partition. If `batch` is 0, this limits the client's own batches."""
    acks: Acks
    seconds: float | None
    records: int | None
    """The total for all producers. With None, the load runs for `seconds` or, without that, until it is stopped."""

    def __str__(self) -> str:
        how_long = f"{self.records:,} records" if self.records is not None else f"{self.seconds:g} s"
        batches = (
            f"batches of {self.batch:,}, {self.in_flight} in flight per partition"
            if self.batch
            else ("one record at a time")
        )
        return (
            f"{how_long}, {self.size:,} B, acks={self.acks.name.lower()}, "
            f"{format_count(self.partitions, 'partition')}, {format_count(self.producers, 'producer')}, {batches}"
        )

    def loads(self, addresses: str, topic: TopicDescription) -> list[ProduceLoad]:
        """Return one benchmark workload per producer. Partitions are distributed round-robin, and shared if there are
        too few.
        """
        numbers = [partition.partition for partition in topic.partitions]
        return [
            ProduceLoad(
                addresses,
                topic.name,
                numbers[position :: self.producers] or [numbers[position % len(numbers)]],
                self,
                None if self.records is None else _even_share(self.records, position, self.producers),
            )
            for position in range(self.producers)
        ]


@frozen
class ProduceLoad:
    """A benchmark workload in which one producer writes to some partitions of a topic."""

    addresses: str
    topic: str
    partitions: Sequence[int]
    setting: LoadSettings
    records: int | None = None
    """The number of records that this producer sends."""
    pause_seconds: float = 0.0
    """The pause between two batches for a partition, which makes the load deliberately light."""

    async def run(self, signals: ControlChannel) -> ProduceResults:
        acks = self.setting.acks
        # Without idempotence, the client sends one batch at a time, so that a retry cannot reorder records.
        window = self.setting.in_flight if acks in (Acks.ALL, Acks.QUORUM) else None
        async with (
            connect(self.addresses) as client,
            client.producer(self.topic, acks=acks, buffer_bytes=BUFFER_BYTES, max_in_flight=window) as producer,
        ):
            feeding = _ProducerFeeder(self, producer, signals)
            await signals.wait_for_start()
            await feeding.feed_all()
        return feeding.produced


def merge_results(outcomes: Sequence[ProduceResults]) -> ProduceResults:
    """Merge the results of all producers into one, with the start time of the earliest producer."""
    return ProduceResults(
        began=min(outcome.began for outcome in outcomes),
        samples=[sample for outcome in outcomes for sample in outcome.samples],
        acknowledged=sum(outcome.acknowledged for outcome in outcomes),
        unknown=sum(outcome.unknown for outcome in outcomes),
        failures=sum((outcome.failures for outcome in outcomes), Counter()),
        messages=sum(outcome.messages for outcome in outcomes),
    )


def _even_share(total: int, position: int, shares: int) -> int:
    return total // shares + (position < total % shares)


class _ProducerFeeder:
    def __init__(self, plan: ProduceLoad, producer: Producer, signals: ControlChannel) -> None:
        self.produced = ProduceResults()
        self._plan = plan
        self._setting = setting = plan.setting
        self._producer = producer
        self._signals = signals
        self._records_left = plan.records
        self._last_batch: BatchReceipt | None = None
        self._in_flight_slots = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._stamped_value_padding = [os.urandom(setting.size - STAMP.size) for _ in range(VARIANTS)]
        self._filler_records = [
            [NewRecord(os.urandom(setting.size)) for _ in range(setting.batch - 1)] for _ in range(VARIANTS)
        ]

    async def feed_all(self) -> None:
        self.produced.began = time.monotonic()
        feed = self._feed_batches if self._setting.batch else self._feed_records
        await asyncio.gather(*(feed(partition) for partition in self._plan.partitions))
        with suppress(RaftmqError):  # the receipt callbacks count each failure
            await self._producer.flush()
        await asyncio.sleep(0)  # receipt callbacks run in the next event loop iteration

    def _take_send_quota(self, wanted: int) -> int:
        """Return how many records may be sent now, or 0 once the workload's duration or record count is used up."""
        if self._signals.ending.is_set():
            return 0
        if self._records_left is None:
            seconds = self._setting.seconds
            return 0 if seconds is not None and time.monotonic() - self.produced.began >= seconds else wanted
        taken = min(wanted, self._records_left)
        self._records_left -= taken
        return taken

    async def _feed_batches(self, partition: int) -> None:
        slots = asyncio.Semaphore(self._setting.in_flight)
        turn = partition
        while True:
            await slots.acquire()
            await self._in_flight_slots.acquire()
            count = self._take_send_quota(self._setting.batch)
            if not count:
                self._in_flight_slots.release()
                return
            turn += 1
            enqueued_at = time.monotonic_ns()
            head = NewRecord(STAMP.pack(enqueued_at) + self._stamped_value_padding[turn % VARIANTS])
            records = [head, *self._filler_records[turn % VARIANTS][: count - 1]]
            future = await self._producer.enqueue_batch(records, partition)
            future.add_done_callback(partial(self._on_batch_settled, partition, count, enqueued_at / 1e9, slots))
            if self._plan.pause_seconds:
                await asyncio.sleep(self._plan.pause_seconds)

    def _on_batch_settled(
        self,
        partition: int,
        count: int,
        enqueued_at: float,
        slots: asyncio.Semaphore,
        future: asyncio.Future[BatchReceipt],
    ) -> None:
        slots.release()
        self._in_flight_slots.release()
        if future.cancelled() or future.exception() is not None:
            self.produced.fail(None if future.cancelled() else future.exception(), count)
        else:
            self.produced.acknowledge(partition, count, enqueued_at)

    async def _feed_records(self, partition: int) -> None:
        turn = partition
        while self._take_send_quota(1):
            turn += 1
            value = STAMP.pack(time.monotonic_ns()) + self._stamped_value_padding[turn % VARIANTS]
            future = await self._producer.enqueue(value, partition=partition)
            future.add_done_callback(self._on_record_settled)
            if turn % 64 == 0:
                await asyncio.sleep(self._plan.pause_seconds)

    def _on_record_settled(self, future: asyncio.Future[RecordReceipt]) -> None:
        if future.cancelled() or future.exception() is not None:
            self.produced.fail(None if future.cancelled() else future.exception(), 1)
            return
        self.produced.acknowledged += 1
        batch = future.result().batch
        if batch is not self._last_batch:
            self._last_batch = batch
            now = time.monotonic()
            self.produced.samples.append(Sample(batch.partition, now, batch.latency_us / 1e6, batch.count))


# -- consumers ---------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class ConsumeResults:
    """The results of a benchmark's consumer workload."""

    began: float = 0.0
    samples: list[Sample] = field(default_factory=list)
    """One sample per stored batch. Its latency runs from the timestamp in its first record until it was read."""
    records: int = 0


@frozen
class ConsumeLoad:
    """A benchmark workload that consumes from the given offsets. The client fails on a missing or duplicate record."""

    addresses: str
    topic: str
    starts: Mapping[int, int]
    """The offset of the first record to read in each partition."""
    ends: Mapping[int, int] | None = None
    """The exclusive end offsets. If None, they arrive with the stop signal, and the reader continues until then."""

    async def run(self, signals: ControlChannel) -> ConsumeResults:
        consumed = ConsumeResults()
        async with connect(self.addresses) as client:
            await signals.wait_for_start()
            consumed.began = time.monotonic()
            consumer = client.consumer(self.topic, start=self.starts, partitions=sorted(self.starts), until=self.ends)
            async with consumer:
                reading = asyncio.ensure_future(_read(consumer, consumed))
                if self.ends is None:
                    await _read_until_signalled(reading, signals, consumed, sum(self.starts.values()))
                else:
                    await reading
        return consumed


async def _read(consumer: Consumer, consumed: ConsumeResults) -> None:
    async for batch in consumer.batches():
        now = time.monotonic()
        consumed.records += len(batch.records)
        for _, (first, *others) in groupby(batch.records, attrgetter("append_time_ms")):  # batches may be joined
            (stamp,) = STAMP.unpack_from(first.value or b"")
            consumed.samples.append(Sample(batch.partition, now, now - stamp / 1e9, 1 + len(others)))


async def _read_until_signalled(
    reading: asyncio.Task[None], signals: ControlChannel, consumed: ConsumeResults, already: int
) -> None:
    """Wait for the stop signal, and then until the consumer has reached the end offsets that the signal carries.

    An error of the consumer task `reading` is re-raised.
    """
    ending = asyncio.ensure_future(signals.ending.wait())
    await asyncio.wait((reading, ending), return_when=asyncio.FIRST_COMPLETED)
    ending.cancel()
    while not reading.done():
        if consumed.records >= sum(signals.payload.values()) - already:
            reading.cancel()
            await asyncio.wait((reading,))
            return
        await asyncio.wait((reading,), timeout=0.01)
    await reading
