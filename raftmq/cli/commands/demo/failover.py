"""Runs the flights demo: produce, kill a node, restart it, and read back. delivery_verification.py evaluates the
results."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial

from rich.console import RenderableType

import raftmq
from raftmq.cli.commands.demo import delivery_verification as checks
from raftmq.cli.commands.demo.dataset import Dataset, row_number
from raftmq.cli.commands.demo.delivery_verification import Check, ReadRecord, SentRecord
from raftmq.cli.commands.demo.progress import Advance, View
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Acks, BatchReceipt, Client, Producer, RecordReceipt
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError
from raftmq.testing import cluster_launcher, statistics
from raftmq.testing.history.history import ReplicaFingerprint
from raftmq.testing.statistics import Percentiles, Sample

TOPIC = "flights"
PARTITIONS = 3
REPLICAS = 3
MIN_IN_SYNC = 2
BUFFER_BYTES = 4 * 1024 * 1024
"""The producer's buffer size, which keeps all partitions busy without inflating the latencies."""
YIELD_EVERY = 64
"""Creating records never blocks, so the demo yields to the event loop after this many."""
SETTLE_SECONDS = 120.0
POLL_SECONDS = 0.1
NOBODY = NodeId(0)


@dataclass(slots=True)
class ProduceResults:
    """The producer's observations during the demo. Times are in seconds of the event loop's clock."""

    sent: list[SentRecord] = field(default_factory=list)
    acknowledged: int = 0
    batches: list[Sample] = field(default_factory=list)
    payload_bytes: int = 0
    began: float = 0.0
    ended: float = 0.0
    killed: NodeId = NOBODY
    killed_at: float = 0.0
    restarted_at: float = 0.0
    recovery: asyncio.Task[float] | None = None
    """A task that returns the time at which the killed node was in sync again."""
    failure: RaftmqError | None = None


class Demo:
    """Runs the flights demo on a running, empty cluster."""

    def __init__(self, cluster: LocalCluster, dataset: Dataset, rows: int, view: View) -> None:
        self._cluster = cluster
        self._dataset = dataset
        self._row_count = rows
        self._view = view
        self._last_batch: BatchReceipt | None = None

    async def run(self) -> Report:
        """Run the demo. Raises RaftmqError or CommandError if it fails before the checks."""
        async with raftmq.connect(self._cluster.bootstrap, tls=self._cluster.config.client_tls) as client:
            await client.admin.create_topic(
                TOPIC, partitions=PARTITIONS, replication_factor=REPLICAS, min_in_sync_replicas=MIN_IN_SYNC
            )
            self._view.print_event(
                f"topic '{TOPIC}': {PARTITIONS} partitions, {REPLICAS} replicas, min in-sync {MIN_IN_SYNC}"
            )
            produced = await self._produce(client)
            with self._view.show_phase(f"node {produced.killed} catches up"):
                assert produced.recovery is not None, "the node was started again before the last record was sent"
                recovered_at = await produced.recovery
            read, read_seconds = await self._read_back(client)
            replicas = await self._compare_replicas(client)
        return Report(
            dataset=self._dataset.name,
            records=produced.acknowledged,
            payload_bytes=produced.payload_bytes,
            produce_seconds=produced.ended - produced.began,
            ack_latency=statistics.latency_percentiles(produced.batches),
            killed_node=produced.killed,
            standstill=statistics.longest_pause_by_partition(produced.batches, produced.killed_at, recovered_at),
            recovery_seconds=recovered_at - produced.restarted_at,
            read_seconds=read_seconds,
            checks=checks.verify_delivery(
                self._row_count, produced.sent, read, replicas, self._cluster.nodes[:REPLICAS]
            ),
        )

    # -- produce, kill, restart ------------------------------------------------------------------------------------

    async def _produce(self, client: Client) -> ProduceResults:
        loop = asyncio.get_running_loop()
        produced = ProduceResults(began=loop.time())
        self._view.print_event(f"producing {self._row_count:,} records of {self._dataset.name} with acks=all")
        with self._view.show_phase("produce", self._row_count, "acknowledged") as advance:
            async with client.producer(TOPIC, acks=Acks.ALL, buffer_bytes=BUFFER_BYTES) as producer:
                await self._send_all(client, producer, produced, advance)
                await self._flush_producer(producer, produced, advance)
        if produced.failure is not None:
            raise produced.failure
        self._view.print_event(f"all {produced.acknowledged:,} acknowledged")
        return produced

    async def _send_all(self, client: Client, producer: Producer, produced: ProduceResults, advance: Advance) -> None:
        for record in self._dataset.records(self._row_count):
            if record.row == self._row_count // 2:
                await self._kill_busiest(client, produced)
            elif record.row == self._row_count * 3 // 4:
                await self._restart_killed_node(client, produced)
            receipt = await producer.enqueue(record.value, key=record.key)
            sent = SentRecord(record.row, record.key, checks.digest(record.value))
            receipt.add_done_callback(partial(self._on_receipt, produced, sent))
            produced.sent.append(sent)
            produced.payload_bytes += len(record.value) + len(record.key or b"")
            if record.row % YIELD_EVERY == 0:
                await asyncio.sleep(0)
                advance(record.row)
            if produced.failure is not None:
                return

    async def _flush_producer(self, producer: Producer, produced: ProduceResults, advance: Advance) -> None:
        await producer.flush()
        await asyncio.sleep(0)  # receipt callbacks run in the next event loop iteration
        produced.ended = asyncio.get_running_loop().time()
        advance(self._row_count)

    def _on_receipt(self, produced: ProduceResults, sent: SentRecord, receipt: asyncio.Future[RecordReceipt]) -> None:
        if receipt.cancelled():
            return
        error = receipt.exception()
        if error is not None:
            assert isinstance(error, RaftmqError)
            produced.failure = produced.failure or error
            return
        produced.acknowledged += 1
        batch = receipt.result().batch
        offset = receipt.result().offset
        assert offset is not None, "no duplicate is so old that its offset is not known"
        sent.partition = batch.partition
        sent.offset = offset
        if batch is not self._last_batch:
            self._last_batch = batch
            now = asyncio.get_running_loop().time()
            produced.batches.append(Sample(batch.partition, now, batch.latency_us / 1e6, batch.count))

    async def _kill_busiest(self, client: Client, produced: ProduceResults) -> None:
        """Kill the node that leads the most partitions of the topic with SIGKILL. Ties go to the lowest id."""
        topic = await client.admin.describe_topic(TOPIC)
        led = Counter(partition.leader for partition in topic.partitions if partition.leader is not None)
        node, count = min(led.items(), key=lambda item: (-item[1], item[0]))
        produced.killed = NodeId(node)
        produced.killed_at = asyncio.get_running_loop().time()
        await self._cluster.kill(produced.killed)
        self._view.print_event(
            f"node {node}, leader of {count} of {PARTITIONS} partitions, killed with SIGKILL at "
            f"{produced.acknowledged:,} acknowledged",
            style="bold red",
        )

    async def _restart_killed_node(self, client: Client, produced: ProduceResults) -> None:
        """Restart the killed node, and monitor how it catches up while producing continues."""
        await self._cluster.start(produced.killed)
        produced.restarted_at = asyncio.get_running_loop().time()
        produced.recovery = asyncio.create_task(self._wait_in_sync(client, produced.killed))
        self._view.print_event(f"node {produced.killed} started again at {produced.acknowledged:,} acknowledged")

    # -- afterwards ------------------------------------------------------------------------------------------------

    async def _wait_in_sync(self, client: Client, node: NodeId) -> float:
        """Wait until every replica of every partition is in sync, and return the time."""
        try:
            await cluster_launcher.wait_in_sync(client, TOPIC, SETTLE_SECONDS)
        except TimeoutError as error:
            hint = f"the node's log: {self._cluster.log_file(node)}"
            raise CommandError(str(error), hint=hint, code=ExitCode.FAILED) from error
        self._view.print_event(f"node {node} is in sync again")
        return asyncio.get_running_loop().time()

    async def _read_back(self, client: Client) -> tuple[list[ReadRecord], float]:
        loop = asyncio.get_running_loop()
        began = loop.time()
        read: list[ReadRecord] = []
        with self._view.show_phase("read back", self._row_count, "records") as advance:
            async with client.consumer(TOPIC, start="earliest", until="high_watermark") as consumer:
                async for batch in consumer.batches():
                    read += [
                        ReadRecord(r.partition, r.offset, row_number(r.value), r.key, checks.digest(r.value))
                        for r in batch.records
                    ]
                    advance(len(read))
        self._view.print_event(f"{len(read):,} records read back")
        return read, loop.time() - began

    async def _compare_replicas(self, client: Client) -> Sequence[ReplicaFingerprint]:
        """Return the log index and log checksum of every replica, polling until the indexes agree or the time is up.

        A node that has just come back may not respond yet, or may not know the topic's name until it has caught up.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SETTLE_SECONDS
        with self._view.show_phase("compare replicas"):
            while True:
                replicas = [replica for node in self._cluster.nodes for replica in await _replicas_of(client, node)]
                indexes = {(replica.partition, replica.log_index) for replica in replicas}
                complete = len(replicas) == REPLICAS * PARTITIONS and len(indexes) == PARTITIONS
                if complete or loop.time() > deadline:
                    return replicas
                await asyncio.sleep(POLL_SECONDS)


async def _replicas_of(client: Client, node: NodeId) -> list[ReplicaFingerprint]:
    """Return a node's replicas of the topic, or [] while it cannot be reached."""
    try:
        states = await client.cluster.list_replicas(node, topics=[TOPIC])
    except RaftmqError as error:
        if not error.retriable:
            raise
        return []
    return [
        ReplicaFingerprint(node, f"{state.partition}", state.chain_index, state.chain_hash.hex(), state.log_end_offset)
        for state in states
    ]


# -- report ------------------------------------------------------------------------------------------------------------


MEGABYTE = 1_000_000


@frozen
class Report:
    """The results of the flights demo. Times are in seconds, and sizes are in bytes."""

    dataset: str
    records: int
    payload_bytes: int
    """The total size of the keys and values that were passed to the producer."""
    produce_seconds: float
    """The time from the first record enqueued to the last acknowledgement, including the failover."""
    ack_latency: Percentiles
    killed_node: int
    standstill: Mapping[int, float]
    """The longest time without an acknowledgement around the kill, for each partition."""
    recovery_seconds: float
    """The time from the restart of the killed node until all its replicas were in sync."""
    read_seconds: float
    checks: Sequence[Check]

    @property
    def passed(self) -> bool:
        return all(check.passed for check in self.checks)

    def as_json(self) -> dict[str, object]:
        return {
            **asdict(self),
            "ack_latency": self.ack_latency._asdict(),
            "standstill": {str(partition): pause for partition, pause in self.standstill.items()},
            "records_per_second": self.records / self.produce_seconds,
            "bytes_per_second": self.payload_bytes / self.produce_seconds,
            "passed": self.passed,
        }

    def render(self) -> RenderableType:
        claim = "every acknowledged record is there, once, in order, on every replica"
        return checks.report(f"{self.records:,} records of {self.dataset}", self._figures(), self.checks, claim)

    def _figures(self) -> list[tuple[str, str]]:
        worst = max(self.standstill.values(), default=0.0)
        return [
            ("produced with acks=all", f"{self.records / self.produce_seconds:,.0f} records/s"),
            ("", f"{self.payload_bytes / self.produce_seconds / MEGABYTE:,.1f} MB/s"),
            ("ack latency p50", _format_milliseconds(self.ack_latency.p50)),
            ("ack latency p99", _format_milliseconds(self.ack_latency.p99)),
            ("ack latency max", _format_milliseconds(self.ack_latency.maximum)),
            (f"failover time after the kill of node {self.killed_node}", _format_milliseconds(worst)),
            ("killed node in sync again after its restart", f"{self.recovery_seconds:,.1f} s"),
            ("read back", f"{self.records / self.read_seconds:,.0f} records/s"),
        ]


def _format_milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:,.0f} ms"
