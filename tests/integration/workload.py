"""Produces records with unique values while a test injects faults, and verifies them afterwards."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from types import TracebackType
from typing import Self

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.types import RecordReceipt
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError
from raftmq.testing.history.history import FinalLog, History
from raftmq.testing.history.properties.log_integrity import no_duplicate, no_lost_write
from raftmq.testing.history.properties.order import producer_order
from raftmq.testing.history.properties.recovery_limits import Bounds

TOPIC = "orders"
KEYS = 31
UNKNOWN = b"unknown"
"""Value of records of which nobody knows whether they were kept."""


async def until(condition: Callable[[], Awaitable[bool]], seconds: float = 90) -> None:
    """Wait until `condition` holds. The limit is for a cluster that is stuck, not for a slow machine."""
    async with asyncio.timeout(seconds):
        while not await condition():  # noqa: ASYNC110  it happens in another process
            await asyncio.sleep(0.05)


async def until_logged(cluster: LocalCluster, node: NodeId, has_line: Callable[[str], bool]) -> None:
    """Wait until `has_line` is true of a node's log. A thread writes it, so a line can follow the response."""

    async def is_logged() -> bool:
        return has_line(cluster.log_file(node).read_text(errors="replace"))

    await until(is_logged)


class Workload:
    """Produces numbered records with acks=ALL in the background, until its ``async with`` block ends.

    It runs at full speed while a test waits for records, and otherwise sends a few hundred per second, because nodes
    that start, vote and catch up need CPU time too.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        *,
        delivery_timeout_ms: int = 60_000,
        partitions: int = 3,
        replicas: int = 3,
        retention_ms: int = 0,
        retention_bytes: int = 0,
    ) -> None:
        self.cluster = cluster
        self.client = raftmq.connect(cluster.bootstrap)
        self.acked: dict[int, RecordReceipt] = {}
        self.errors: list[RaftmqError] = []
        self.sent = 0
        self._delivery_timeout_ms = delivery_timeout_ms
        self._partitions = partitions
        self._replicas = replicas
        self._retention_ms = retention_ms
        self._retention_bytes = retention_bytes
        self._stop = asyncio.Event()
        self._more = asyncio.Event()
        self._is_awaited = False
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self.client.__aenter__()
        await self.client.admin.create_topic(
            TOPIC,
            partitions=self._partitions,
            replication_factor=self._replicas,
            retention_ms=self._retention_ms,
            retention_bytes=self._retention_bytes,
        )
        self._task = asyncio.create_task(self._produce())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        assert self._task is not None
        await self._task
        await self.client.__aexit__(kind, error, trace)

    async def _produce(self) -> None:
        async with self.client.producer(TOPIC, delivery_timeout_ms=self._delivery_timeout_ms) as producer:
            while not self._stop.is_set():
                for _ in range(20):
                    number, self.sent = self.sent, self.sent + 1
                    future = await producer.enqueue(f"{number}".encode(), key=f"{number % KEYS}".encode())
                    future.add_done_callback(partial(self._ended, number))
                await asyncio.sleep(0.005 if self._is_awaited else 0.05)

    def _ended(self, number: int, done: asyncio.Future[RecordReceipt]) -> None:
        error = done.exception()
        if error is None:
            self.acked[number] = done.result()
            self._more.set()
        else:
            assert isinstance(error, RaftmqError), error
            self.errors.append(error)

    async def more(self, count: int = 500) -> None:
        """Wait until `count` more records are acknowledged."""
        target = len(self.acked) + count
        self._is_awaited = True
        async with asyncio.timeout(90):
            while len(self.acked) < target:
                self._more.clear()
                await self._more.wait()
        self._is_awaited = False

    async def stop(self) -> None:
        """Stop sending, and wait until every record is acknowledged or has failed."""
        self._stop.set()
        assert self._task is not None
        await self._task

    # -- the account -----------------------------------------------------------------------------------------------

    async def check(self) -> None:
        """Check that no acknowledged record is lost, moved or duplicated, that keys keep their order, and that the
        replicas are equal."""
        await self.stop()
        assert self.errors == []
        assert len(self.acked) == self.sent
        await self.check_log()

    async def check_log(self) -> None:
        history = History()
        for number in range(self.sent):
            receipt = self.acked.get(number)
            if receipt is None:
                history.add_send(f"key {number % KEYS}", "", number, None)
            else:
                offset = -1 if receipt.offset is None else receipt.offset  # of an old duplicate it is not known
                history.add_send(f"key {number % KEYS}", f"{receipt.partition}", number, offset)
        history.idempotent |= set(range(KEYS))
        # Retention may overtake the reader. The log start is read afterwards, so it covers whatever was skipped.
        on_trimmed = "earliest" if self._retention_bytes or self._retention_ms else "error"
        consumer = self.client.consumer(TOPIC, start="earliest", until="high_watermark", on_trimmed=on_trimmed)
        async with consumer:
            async for record in consumer:
                if record.value != UNKNOWN:
                    assert record.value is not None
                    history.append_to_final_log(f"{record.partition}", record.offset, int(record.value))
        for bounds in await self.client.list_offsets(TOPIC):
            history.final.setdefault(
                history.partitions.number_for(f"{bounds.partition}"), FinalLog()
            ).start = bounds.log_start_offset
        assert no_lost_write(history, Bounds(retention_bytes=1)).violations == []
        assert no_duplicate(history).violations == []
        assert producer_order(history).violations == []
        await until(self._replicas_equal)

    async def _replicas_equal(self) -> bool:
        """Return whether all replicas of each partition end at the same index and chain hash."""
        ends: dict[tuple[str, int], set[tuple[int, bytes]]] = {}
        for node in self.cluster.config.process_ids:
            try:
                replicas = await self.client.cluster.list_replicas(node)
            except RaftmqError:
                return False  # it has only just come back, and the connection to it not yet
            for replica in replicas:
                ends.setdefault((replica.topic, replica.partition), set()).add(
                    (replica.chain_index, replica.chain_hash)
                )
        return all(len(chains) == 1 for chains in ends.values()) and (TOPIC, 0) in ends

    async def can_produce(self) -> bool:
        """Return whether every partition accepts a record."""
        try:
            async with self.client.producer(TOPIC, delivery_timeout_ms=2_000) as producer:
                for _ in range(KEYS):
                    number, self.sent = self.sent, self.sent + 1
                    self.acked[number] = await producer.send(f"{number}".encode(), key=f"{number % KEYS}".encode())
        except RaftmqError:
            return False
        return True

    async def leader_of(self, partition: int) -> int:
        """Wait until the partition has a leader, and return its node id."""
        found = 0

        async def known() -> bool:
            nonlocal found
            topic = await self.client.admin.describe_topic(TOPIC)
            found = topic.partitions[partition].leader or 0
            return found != 0

        await until(known)
        return found
