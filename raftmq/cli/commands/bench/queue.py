"""``raftmq bench queue`` measures receiving, leasing and scheduling messages, and the cost of an offset commit."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated

import grpc.aio
import typer

from raftmq.cli.commands.bench import produce
from raftmq.cli.commands.bench.connection import open_channels
from raftmq.cli.commands.bench.harness import PartitionsOption, SecondsOption, SizeOption
from raftmq.cli.commands.bench.load_generators import LoadSettings
from raftmq.cli.commands.bench.load_processes import ControlChannel, run_all, run_workers
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.resource_usage import Usage
from raftmq.cli.commands.bench.result import MEGABYTE, Check, Figure, Latency, Result, latency_panel
from raftmq.cli.commands.bench.target_cluster import BenchCluster, check_record_count
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.output import format_count
from raftmq.client import Acks, TopicDescription
from raftmq.client.admin.queues import QueueCounts
from raftmq.common.frozen_dataclass import frozen
from raftmq.testing import statistics
from raftmq.testing.charts import Line, Panel
from raftmq.testing.statistics import Sample
from raftmq.v1 import broker_pb2, broker_pb2_grpc, groups_pb2, groups_pb2_grpc, queue_pb2, queue_pb2_grpc, types_pb2

WORK, HOLD = "work", "hold"
"""The names of two queue groups on the same topic. Each receives all of its records."""
SCHEDULED = 10_000
LEAD_SECONDS = 4.0
"""The time from writing the first scheduled record until the records are due. All must be written by then."""
LATE_SECONDS_MAX = 120.0
HOLD_SECONDS_MAX = 300.0
HOLD_BATCH = 1000
LEASE_MS = 12 * 3600 * 1000
"""The longest possible lease, so that none expires during a measurement."""


@dataclass(frozen=True)
class QueueBenchmark:
    """Measure queue throughput, the memory used by leased messages, scheduled delivery and offset commit latency.

    --duration applies to receiving and acknowledging. The commit measurement takes half as long.
    """

    seconds: SecondsOption = 10
    messages: Annotated[
        int,
        typer.Option(
            min=1,
            metavar="N",
            help="Number of messages to put in the queue. To measure memory use, all of them are received and left "
            "unacknowledged.",
        ),
    ] = 1_000_000
    workers: Annotated[
        int,
        typer.Option(
            min=1, help="Number of queue consumers. They run in one process, each with one request in flight."
        ),
    ] = 8
    batch: Annotated[
        int, typer.Option(min=1, max=10_000, help="Number of messages per Receive request and per Ack request.")
    ] = 100
    size: SizeOption = 100
    partitions: PartitionsOption = 3

    def __str__(self) -> str:
        return (
            f"{self.seconds:g} s, {self.messages:,} messages of {self.size:,} B, "
            f"{format_count(self.partitions, 'partition')}, {format_count(self.workers, 'worker')} in one process; "
            f"batches of {self.batch:,}, one call in flight each, to the leaders"
        )

    @property
    def backlog(self) -> LoadSettings:
        batch = max(100_000 // self.size, 1)
        return LoadSettings(self.partitions, 1, self.size, batch, 8, Acks.ALL, None, self.messages)

    async def __call__(self, cluster: BenchCluster, floors: Baselines) -> Result:
        topic = await cluster.create_topic("queue", self.partitions)
        await produce.load(cluster, self.backlog, topic.name)
        stored = sum((await cluster.high_watermarks(topic.name)).values())
        parts = [
            await _measure_throughput(cluster, floors, self, topic),
            await _measure_lease_memory(cluster, self, topic, stored),
            await _measure_scheduled_delivery(cluster, self),
            await _measure_commit_latency(cluster, floors, self),
        ]
        await cluster.drop_topic(topic.name)
        return Result(
            benchmark="queue",
            setting=str(self),
            figures=[figure for part in parts for figure in part.figures],
            latencies=[latency for part in parts for latency in part.latencies],
            usage=parts[0].usage,
            checks=[check for part in parts for check in part.checks],
            panels=parts[0].panels,
            notes=[note for part in parts for note in part.notes],
        )


@frozen
class PartResult:
    """The results of one part of this benchmark: throughput, lease memory, scheduled delivery or commit latency."""

    figures: Sequence[Figure]
    latencies: Sequence[Latency] = ()
    checks: Sequence[Check] = ()
    usage: Sequence[Usage] = ()
    panels: Sequence[Panel] = ()
    notes: Sequence[str] = ()


# -- receive and ack ---------------------------------------------------------------------------------------------


async def _measure_throughput(
    cluster: BenchCluster, floors: Baselines, setting: QueueBenchmark, topic: TopicDescription
) -> PartResult:
    load = await _prepare_receive_load(cluster, setting, topic, WORK, setting.messages, setting.seconds)
    (taken,), usage = await cluster.run({"workers": load})
    if not taken.settled:
        raise CommandError(f"the benchmark failed because no message was acknowledged; errors: {dict(taken.failures)}")
    calls = (len(taken.received) + len(taken.settled)) / (taken.settled[-1].at - taken.began)
    return PartResult(
        figures=(
            Figure("received and acknowledged", statistics.rate(taken.settled, taken.began), "messages/s"),
            Figure("Receive and Ack", calls, "calls/s", floors.calls),
        ),
        latencies=(
            Latency("Receive", statistics.percentiles([sample.latency for sample in taken.received])),
            Latency(
                "Ack",
                statistics.percentiles([sample.latency for sample in taken.settled]),
                floors.durable_write_latency,
            ),
        ),
        checks=(
            *_check_delivered_once(taken, "worked on"),
            _check_acknowledgement_count(taken, await _partition_message_counts(cluster, topic.name, WORK)),
        ),
        usage=usage,
        panels=_chart_panels(taken),
    )


def _check_delivered_once(taken: ReceiveResults, what: str) -> tuple[Check, Check]:
    failed = ", ".join(f"{count:,} {reason}" for reason, count in sorted(taken.failures.items()))
    twice = taken.messages - taken.different
    return (
        Check(f"{what}: none twice", twice == 0, f"{taken.messages:,} received, {twice:,} of them twice"),
        Check(f"{what}: none failed", not failed, failed or f"{taken.messages:,} messages"),
    )


def _check_acknowledgement_count(taken: ReceiveResults, counts: Sequence[QueueCounts]) -> Check:
    """Check that the broker counted as many acknowledgements as the workers did.

    The broker's count may be higher by the number of acknowledgements whose outcome is unknown.
    """
    done = sum(partition.acked for partition in counts)
    passed = taken.acknowledged_count <= done <= taken.acknowledged_count + taken.unknown
    return Check("worked on: counted", passed, f"{taken.acknowledged_count:,} acknowledged; the group counts {done:,}")


def _chart_panels(taken: ReceiveResults) -> tuple[Panel, ...]:
    received = Line("received", statistics.throughput(taken.received, taken.began))
    acknowledged = Line("acknowledged", statistics.throughput(taken.settled, taken.began))
    return (
        Panel("throughput", "messages/s", (received, acknowledged)),
        latency_panel("Receive latency", taken.received, taken.began),
        latency_panel("Ack latency", taken.settled, taken.began),
    )


# -- messages that are leased and not acknowledged -------------------------------------------------------------------


async def _measure_lease_memory(
    cluster: BenchCluster, setting: QueueBenchmark, topic: TopicDescription, stored: int
) -> PartResult:
    load = await _prepare_receive_load(cluster, setting, topic, HOLD, stored, HOLD_SECONDS_MAX)
    (taken,), usage = await cluster.run({"workers": load})
    leased = sum(partition.leased for partition in await _partition_message_counts(cluster, topic.name, HOLD))
    figures = [Figure(f"leased, {HOLD_BATCH:,} at a time", statistics.rate(taken.received, taken.began), "messages/s")]
    nodes = [process for process in usage if process.name.startswith("node ")]
    if nodes:
        growth = max(node.memory_last - node.memory_first for node in nodes) / MEGABYTE
        figures.append(Figure(f"memory growth for {leased:,} leased messages, worst node", growth, "MB"))
    sizes = ", ".join(
        f"{node.name} from {node.memory_first / MEGABYTE:,.0f} to {node.memory_last / MEGABYTE:,.0f} MB"
        for node in nodes
    )
    return PartResult(
        figures=figures,
        checks=(
            Check("held: counted", leased == stored, f"{stored:,} received; the group counts {leased:,} leased"),
            *_check_delivered_once(taken, "held"),
        ),
        notes=(f"memory while they were leased: {sizes}",) if nodes else (),
    )


# -- scheduled records -------------------------------------------------------------------------------------------


async def _measure_scheduled_delivery(cluster: BenchCluster, setting: QueueBenchmark) -> PartResult:
    topic = await cluster.create_topic("scheduled", setting.partitions)
    load = await _prepare_receive_load(cluster, setting, topic, WORK, SCHEDULED, LATE_SECONDS_MAX)
    async with run_workers([load]) as workers:
        due, spare = await _write_scheduled(cluster, topic, setting.size)
        (taken,) = await run_all(workers)
    count_check = await check_record_count(cluster, topic.name, SCHEDULED, 0)
    await cluster.drop_topic(topic.name)
    if not taken.received:
        raise CommandError(f"no scheduled record was delivered; errors: {dict(taken.failures)}")
    late = [sample._replace(latency=sample.at - due) for sample in taken.received]
    earliest = min(sample.latency for sample in late)
    return PartResult(
        figures=(Figure(f"delay of the last of {SCHEDULED:,} scheduled messages", late[-1].latency, "s"),),
        latencies=(Latency("delay of scheduled messages", statistics.latency_percentiles(late)),),
        checks=(
            Check("scheduled: all delivered", taken.different == SCHEDULED, f"{taken.different:,} of {SCHEDULED:,}"),
            Check(
                "scheduled messages were written before they were due",
                spare > 0,
                f"{spare * 1000:,.0f} ms before they were due",
            ),
            Check(
                "no scheduled message was delivered early",
                earliest >= 0,
                f"the first {earliest * 1000:,.0f} ms after it was due",
            ),
            *_check_delivered_once(taken, "scheduled"),
            count_check._replace(name="scheduled: counted"),
        ),
    )


async def _write_scheduled(cluster: BenchCluster, topic: TopicDescription, size: int) -> tuple[float, float]:
    """Write the scheduled records. Return their due time (CLOCK_MONOTONIC) and the seconds left until then."""
    deliver_at_ms = int((time.time() + LEAD_SECONDS) * 1000) + 1
    due = time.monotonic() + deliver_at_ms / 1000 - time.time()
    partitions = len(topic.partitions)
    async with cluster.client.producer(topic.name) as producer:
        receipts = [
            await producer.enqueue(bytes(size), partition=position % partitions, deliver_at_ms=deliver_at_ms)
            for position in range(SCHEDULED)
        ]
        await asyncio.gather(*receipts)
    return due, due - time.monotonic()


# -- committed offsets -------------------------------------------------------------------------------------------


async def _measure_commit_latency(cluster: BenchCluster, floors: Baselines, setting: QueueBenchmark) -> PartResult:
    topic = await cluster.create_topic("commit", 1)
    group = topic.name
    await cluster.client.groups.reset(group, topic.name, 0)  # the group exists, and has a coordinator
    coordinator = (await cluster.client.groups.describe(group)).coordinator
    if coordinator is None:
        raise CommandError("cannot measure offset commits: the consumer group has no known coordinator")
    nodes = await cluster.addresses_of_nodes()
    leader = (await cluster.leaders(topic))[0]
    load = CommitLoad(topic.name, group, leader, nodes[coordinator], setting.size, setting.seconds / 2)
    async with run_workers([load]) as workers:
        (outcome,) = await run_all(workers)
    count_check = await check_record_count(cluster, topic.name, len(outcome.produced), 0)
    committed = (await cluster.client.groups.committed(group))[(topic.name, 0)].offset
    await cluster.client.groups.delete(group)
    await cluster.drop_topic(topic.name)
    return _latency_comparison(outcome, floors, count_check, committed)


def _latency_comparison(outcome: CommitLatencies, floors: Baselines, count_check: Check, committed: int) -> PartResult:
    produced = statistics.percentiles(outcome.produced)
    commits = statistics.percentiles(outcome.committed)
    last = len(outcome.committed)
    return PartResult(
        figures=(Figure("median offset commit latency relative to produce", commits.p50 / produced.p50, "times"),),
        latencies=(
            Latency("produce of one record", produced, floors.durable_write_latency),
            Latency("commit of one offset", commits, floors.durable_write_latency),
        ),
        checks=(
            count_check._replace(name="produced: counted"),
            Check(
                "the last committed offset is stored", committed == last, f"last sent {last:,}, stored {committed:,}"
            ),
        ),
    )


# -- what they share ---------------------------------------------------------------------------------------------


async def _prepare_receive_load(
    cluster: BenchCluster, setting: QueueBenchmark, topic: TopicDescription, group: str, expected: int, seconds: float
) -> ReceiveLoad:
    """Create a queue, and return a benchmark workload whose consumers receive its messages."""
    await cluster.client.queues.set_group(topic.name, group)
    batch = HOLD_BATCH if group == HOLD else setting.batch
    return ReceiveLoad(topic.name, group, await cluster.leaders(topic), setting.workers, batch, expected, seconds)


async def _partition_message_counts(cluster: BenchCluster, topic: str, group: str) -> Sequence[QueueCounts]:
    return (await cluster.client.queues.describe_group(topic, group))[1]


# -- loads -------------------------------------------------------------------------------------------------------------

# These loads call the leaders directly through the generated stubs, as a thin client would.


DEADLINE_SECONDS = 30.0
WAIT_MS = 250
"""How long a call waits at an empty partition before its worker tries the next one."""
BYTES_MAX = 4 * 1024 * 1024
PARTITION_SHIFT = 48


@dataclass(slots=True)
class ReceiveResults:
    """The messages that workers received and acknowledged. Times are in seconds of CLOCK_MONOTONIC."""

    began: float = 0.0
    received: list[Sample] = field(default_factory=list)
    """One sample per response that contained messages, with the latency of the call."""
    settled: list[Sample] = field(default_factory=list)
    """One sample per Ack call that got a response."""
    different: int = 0
    """The number of distinct messages received, not counting redeliveries."""
    unknown: int = 0
    """The number of messages whose Ack call failed, but may still have taken effect."""
    failures: Counter[str] = field(default_factory=Counter)
    """The number of failed messages or failed receive calls, by error status or reason."""

    @property
    def messages(self) -> int:
        return sum(sample.records for sample in self.received)

    @property
    def acknowledged_count(self) -> int:
        return sum(sample.records for sample in self.settled)


@dataclass
class ReceiveLoad:
    """A benchmark workload of queue workers that receive messages, each with one request in flight.

    A worker receives messages and acknowledges them, unless the group is `HOLD`. It moves to the next partition when
    one is empty. All workers stop when the time is up or `expected` messages have arrived.
    """

    topic: str
    group: str
    leaders: Mapping[int, str]
    """The address of each partition's leader."""
    workers: int
    batch: int
    expected: int
    seconds: float
    _taken: ReceiveResults = field(default_factory=ReceiveResults)
    _seen: set[int] = field(default_factory=set)

    async def run(self, signals: ControlChannel) -> ReceiveResults:
        async with open_channels(set(self.leaders.values())) as channels:
            stubs = [
                (partition, queue_pb2_grpc.QueueStub(channels[address]))
                for partition, address in sorted(self.leaders.items())
            ]
            await signals.wait_for_start()
            self._taken.began = time.monotonic()
            await asyncio.gather(*(self._run_worker(stubs, position) for position in range(self.workers)))
        self._taken.different = len(self._seen)
        return self._taken

    async def _run_worker(self, stubs: list[tuple[int, queue_pb2_grpc.QueueAsyncStub]], position: int) -> None:
        turn = position
        while time.monotonic() - self._taken.began < self.seconds and len(self._seen) < self.expected:
            partition, queue = stubs[turn % len(stubs)]
            tokens = await self._receive(partition, queue, position)
            if not tokens:
                turn += 1
            elif self.group != HOLD:
                await self._ack(partition, queue, tokens)

    async def _receive(self, partition: int, queue: queue_pb2_grpc.QueueAsyncStub, position: int) -> list[bytes]:
        request = queue_pb2.ReceiveRequest(
            topic=self.topic,
            group=self.group,
            partition=partition,
            max_messages=self.batch,
            max_bytes=BYTES_MAX,
            worker=f"worker {position}",
            no_forward=True,
        )
        request.lease.FromMilliseconds(LEASE_MS)
        request.max_wait.FromMilliseconds(WAIT_MS)
        began = time.monotonic()
        try:
            response = await queue.Receive(request, timeout=DEADLINE_SECONDS)
        except grpc.aio.AioRpcError as error:
            self._taken.failures[error.code().name] += 1
            return []
        now = time.monotonic()
        if response.messages:
            self._taken.received.append(Sample(partition, now, now - began, len(response.messages)))
        self._seen.update(partition << PARTITION_SHIFT | message.offset for message in response.messages)
        return [message.token for message in response.messages]

    async def _ack(self, partition: int, queue: queue_pb2_grpc.QueueAsyncStub, tokens: list[bytes]) -> None:
        request = queue_pb2.AckRequest(topic=self.topic, group=self.group, tokens=tokens)
        began = time.monotonic()
        try:
            response = await queue.Ack(request, timeout=DEADLINE_SECONDS)
        except grpc.aio.AioRpcError as error:
            self._taken.failures[error.code().name] += len(tokens)
            self._taken.unknown += len(tokens)
            return
        now = time.monotonic()
        self._taken.failures.update(failure.error.reason for failure in response.failures)
        self._taken.settled.append(Sample(partition, now, now - began, len(tokens) - len(response.failures)))


@dataclass(slots=True)
class CommitLatencies:
    """The latencies of alternating Produce and CommitOffsets requests, in seconds."""

    produced: list[float] = field(default_factory=list)
    committed: list[float] = field(default_factory=list)


@frozen
class CommitLoad:
    """A benchmark workload that alternates between producing a record and committing an offset, so both see the same
    conditions.
    """

    topic: str
    group: str
    leader: str
    """The address of the leader of partition 0."""
    coordinator: str
    size: int
    seconds: float

    async def run(self, signals: ControlChannel) -> CommitLatencies:
        """Run the benchmark workload. Raises AioRpcError."""
        outcome = CommitLatencies()
        request = broker_pb2.ProduceRequest(
            topic=self.topic,
            partition=0,
            records=[types_pb2.Record(value=bytes(self.size))],
            acks=types_pb2.ACKS_ALL,
            no_forward=True,
        )
        async with open_channels({self.leader, self.coordinator}) as channels:
            broker = broker_pb2_grpc.BrokerStub(channels[self.leader])
            groups = groups_pb2_grpc.GroupsStub(channels[self.coordinator])
            await signals.wait_for_start()
            began = now = time.monotonic()
            while now - began < self.seconds:
                await broker.Produce(request, timeout=DEADLINE_SECONDS)
                before, now = now, time.monotonic()
                outcome.produced.append(now - before)
                offset = groups_pb2.OffsetToCommit(topic=self.topic, partition=0, offset=len(outcome.produced))
                commit = groups_pb2.CommitOffsetsRequest(group=self.group, offsets=[offset])  # as a non-member
                await groups.CommitOffsets(commit, timeout=DEADLINE_SECONDS)
                before, now = now, time.monotonic()
                outcome.committed.append(now - before)
        return outcome
