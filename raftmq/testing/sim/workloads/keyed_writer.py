"""The producer of records with keys and tombstones, for the compaction workload and for pair runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.producing.producer import Producer
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import RecordReceipt
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import FencedProducer, RaftmqError
from raftmq.testing.clients.producer import Abort, track_send
from raftmq.testing.sim.models.client_history import ClientTransaction
from raftmq.testing.sim.models.keyed_records import Position, Write
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.workloads.workload import ClientTask

BATCH_RECORDS_MAX = 4
BURST_SHARE = 0.3
"""The share of batches that are bursts, if the plan has any."""
RESULT_KEY = b"result"
"""The key of the records that consumers write in their transactions."""

Body = Callable[[Transaction, int], Awaitable[None]]
"""The work of a transaction. It is called with the transaction and its index in the history."""


@frozen
class WriterPlan:
    topic: str
    keys: int
    tombstone_share: float
    pause_ms: float
    timeout_ms: int
    """How long the writer waits for one attempt."""
    transaction_timeout_ms: int
    burst_records: int = 0
    """The size of a burst, whose records have one key and so go to one partition."""
    wall_ms: Callable[[], int] | None = None
    """Returns the virtual time of day. If it is given, some records are scheduled for later."""


class Writer:
    """Writes records for one client, and adds each write to the history."""

    def __init__(self, task: ClientTask, plan: WriterPlan) -> None:
        self._task = task
        self._plan = plan
        self._oracle = task.oracle
        self._transactional_id_generation = 0
        """Part of the transactional id, since a client that was fenced cannot use its id again."""

    async def produce(self) -> None:
        """Send small batches until the task is stopped."""
        task = self._task
        while not task.should_stop():
            with self._oracle.tolerating_errors():
                async with self.producer() as producer:
                    while not task.should_stop():
                        await asyncio.wait([await self.send(producer, write) for write in self._draw_batch()])
                        await self._pause()
            await self._pause()

    async def transact(self, records_min: int, *, pauses_before_abort: bool = False) -> None:
        """Run transactions of a few records until the task is stopped, and abort some of them."""
        rng = self._task.rng

        async def body(commits: bool, transaction: Transaction, number: int) -> None:
            writes = [self._draw_record(number) for _ in range(rng.randint(records_min, BATCH_RECORDS_MAX))]
            await asyncio.wait([await self.send(transaction, write) for write in writes])
            if pauses_before_abort and not commits:
                await self._pause()

        while not self._task.should_stop():
            commits = rng.random() < 0.7
            await self.transaction(partial(body, commits), commits=commits)
            await self._pause()

    async def write_aborted_records(self, partition: int, count: int) -> None:
        """Write `count` records to a partition in a transaction, and abort it."""

        async def body(transaction: Transaction, number: int) -> None:
            await asyncio.wait(
                [await self.send(transaction, self._draw_record(number), partition) for _ in range(count)]
            )

        await self.transaction(body, commits=False)

    async def write_until_accepted(self, partition: int, key: bytes, *, is_tombstone: bool = False) -> None:
        """Write new records to a partition until one is acknowledged."""
        while True:
            write = self._oracle.begin_write(key, is_tombstone=is_tombstone)
            with self._oracle.tolerating_errors():
                async with self.producer() as producer:
                    await asyncio.wait([await self.send(producer, write, partition)])
            if write.answer is Answer.OK:
                return
            await asyncio.sleep(0.1)

    def producer(self) -> Producer:
        timeout_ms = self._plan.timeout_ms
        return self._task.client.producer(
            self._plan.topic, delivery_timeout_ms=3 * timeout_ms, request_timeout_ms=timeout_ms
        )

    async def send(
        self, sender: Producer | Transaction, write: Write, partition: int | None = None
    ) -> asyncio.Future[RecordReceipt]:
        """Send `write` through a producer or a transaction. The future completes once the outcome is recorded."""
        rng = self._task.rng
        at_ms = 0
        if self._plan.wall_ms is not None and rng.random() < 0.3:
            # The client would count `deliver_after_ms` by the real clock, and the run could not be repeated.
            at_ms = self._plan.wall_ms() + rng.choice((50, 300, 1_000))
        enqueue = sender.enqueue if isinstance(sender, Producer) else partial(sender.send, self._plan.topic)
        call = enqueue(write.value, write.key, partition, write.headers, deliver_at_ms=at_ms)
        return await track_send(call, partial(self._record_success, write), partial(self._record_failure, write))

    def _record_success(self, write: Write, receipt: RecordReceipt) -> None:
        write.note_success(self._oracle.next_unique_time())
        write.receipt = Position(receipt.batch.topic_id, receipt.partition, receipt.offset)

    def _record_failure(self, write: Write, error: BaseException) -> None:
        if isinstance(error, RaftmqError):
            write.note_failure(self._oracle.next_unique_time(), error)
        elif not isinstance(error, asyncio.CancelledError):
            raise error

    async def transaction(self, body: Body, *, commits: bool, consumer: GroupConsumer | None = None) -> bool:
        """Run `body` in a transaction, and add the outcome to the history. Returns whether it began."""
        has_begun = False
        name = f"{self._task.name}-{self._transactional_id_generation}"
        request = ClientTransaction(name, invoked=self._oracle.next_unique_time())
        number = len(self._oracle.transactions)
        self._oracle.transactions.append(request)
        timeout_ms = self._plan.transaction_timeout_ms
        try:
            async with self._task.client.transaction(name, consumer, timeout_ms=timeout_ms) as transaction:
                has_begun = True
                await body(transaction, number)
                if not commits:
                    raise Abort
            request.note_success(self._oracle.next_unique_time())
        except Abort:
            request.answer = Answer.FAILED
        except RaftmqError as error:
            request.note_failure(self._oracle.next_unique_time(), error)
            self._transactional_id_generation += isinstance(error, FencedProducer)
        return has_begun

    async def send_output_record(self, transaction: Transaction, number: int) -> None:
        """Write an output record in a transaction that consumes a message, to reveal later whether it committed."""
        write = self._oracle.begin_write(RESULT_KEY, transaction=number)
        await self.send(transaction, write)

    def _draw_batch(self) -> list[Write]:
        rng = self._task.rng
        if self._plan.burst_records and rng.random() < BURST_SHARE:
            key = self._draw_key()
            return [self._oracle.begin_write(key) for _ in range(self._plan.burst_records)]
        return [self._draw_record() for _ in range(rng.randint(1, BATCH_RECORDS_MAX))]

    def _draw_record(self, transaction: int | None = None) -> Write:
        key = self._draw_key()
        share = self._plan.tombstone_share
        is_tombstone = share > 0 and self._task.rng.random() < share
        return self._oracle.begin_write(key, is_tombstone=is_tombstone, transaction=transaction)

    def _draw_key(self) -> bytes:
        return b"key %d" % self._task.rng.randrange(self._plan.keys)

    async def _pause(self) -> None:
        await self._task.rest(self._task.rng.expovariate(1.0) * self._plan.pause_ms / 1000)
