"""The producers in a simulation that combines broker features on one topic."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.producing.producer import Producer
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import RecordReceipt
from raftmq.errors import FencedProducer, RaftmqError
from raftmq.testing.clients.producer import Abort, track_send
from raftmq.testing.sim.models.client_history import ClientTransaction
from raftmq.testing.sim.models.keyed_records import Position, Write
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.pairs.feature_catalog import DEPTH_RECORDS, DROP_OLDEST, SCHEDULES
from raftmq.testing.sim.pairs.feature_selection import TOPIC
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask

TRANSACTION_TIMEOUT_MS = 1_000
BATCH_RECORDS_MAX = 4
BURST_RECORDS = DEPTH_RECORDS + 1
BURST_SHARE = 0.3
"""The share of batches that are meant to overflow a partition, in runs that drop the oldest records."""
RESULT_KEY = b"result"
"""The key of the records that consumers write in their transactions."""

Body = Callable[[Transaction, int], Awaitable[None]]
"""The work of a transaction. It is called with the transaction and its index in the request history."""


class Writer:
    """Writes records for one client, and adds each write to the request history."""

    def __init__(self, context: Context, task: ClientTask) -> None:
        self._context = context
        self._task = task
        self._transactional_id_generation = 0
        """Part of the transactional id, since a client that was fenced cannot use its id again."""

    async def produce(self) -> None:
        """Send small batches until the task is stopped."""
        task = self._task
        while not task.should_stop():
            with self._context.oracle.tolerating_errors():
                async with self.producer() as producer:
                    while not task.should_stop():
                        await asyncio.wait([await self.send(producer, write) for write in self._draw_batch()])
                        await self._pause()
            await self._pause()

    async def transact(self) -> None:
        """Run transactions of a few records until the task is stopped, and abort some of them."""
        rng = self._task.rng

        async def body(transaction: Transaction, number: int) -> None:
            writes = [self._draw_record(number) for _ in range(rng.randint(2, BATCH_RECORDS_MAX))]
            await asyncio.wait([await self.send(transaction, write) for write in writes])

        while not self._task.should_stop():
            await self.transaction(body, commits=rng.random() < 0.7)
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
        context = self._context
        while True:
            write = context.oracle.begin_write(key, is_tombstone=is_tombstone)
            with context.oracle.tolerating_errors():
                async with self.producer() as producer:
                    await asyncio.wait([await self.send(producer, write, partition)])
            if write.answer is Answer.OK:
                return
            await asyncio.sleep(0.1)

    def producer(self) -> Producer:
        timeout_ms = self._context.timeout_ms
        return self._task.client.producer(TOPIC, delivery_timeout_ms=3 * timeout_ms, request_timeout_ms=timeout_ms)

    async def send(
        self, sender: Producer | Transaction, write: Write, partition: int | None = None
    ) -> asyncio.Future[RecordReceipt]:
        """Send `write` through a producer or a transaction. The future completes once the outcome is recorded."""
        rng = self._task.rng
        is_scheduled = SCHEDULES in self._context.features and rng.random() < 0.3
        # The client would count `deliver_after_ms` by the real clock, and the run could not be repeated.
        at_ms = self._context.wall_ms() + rng.choice((50, 300, 1_000)) if is_scheduled else 0
        enqueue = sender.enqueue if isinstance(sender, Producer) else partial(sender.send, TOPIC)
        call = enqueue(write.value, write.key, partition, write.headers, deliver_at_ms=at_ms)
        return await track_send(call, partial(self._record_success, write), partial(self._record_failure, write))

    def _record_success(self, write: Write, receipt: RecordReceipt) -> None:
        write.note_success(self._context.now())
        write.receipt = Position(receipt.batch.topic_id, receipt.partition, receipt.offset)

    def _record_failure(self, write: Write, error: BaseException) -> None:
        if isinstance(error, RaftmqError):
            write.note_failure(self._context.now(), error)
        elif not isinstance(error, asyncio.CancelledError):
            raise error

    async def transaction(self, body: Body, *, commits: bool, consumer: GroupConsumer | None = None) -> bool:
        """Run `body` in a transaction, and add the outcome to the request history. Returns whether it began."""
        context = self._context
        has_begun = False
        name = f"{self._task.name}-{self._transactional_id_generation}"
        request = ClientTransaction(name, invoked=context.now())
        number = len(context.oracle.transactions)
        context.oracle.transactions.append(request)
        try:
            async with self._task.client.transaction(name, consumer, timeout_ms=TRANSACTION_TIMEOUT_MS) as transaction:
                has_begun = True
                await body(transaction, number)
                if not commits:
                    raise Abort
            request.note_success(context.now())
        except Abort:
            request.answer = Answer.FAILED
        except RaftmqError as error:
            request.note_failure(context.now(), error)
            self._transactional_id_generation += isinstance(error, FencedProducer)
        return has_begun

    async def send_output_record(self, transaction: Transaction, number: int) -> None:
        """Write an output record in a transaction that consumes a message, to reveal later whether it committed."""
        write = self._context.oracle.begin_write(RESULT_KEY, transaction=number)
        await self.send(transaction, write)

    def _draw_batch(self) -> list[Write]:
        """Return a few random records, or sometimes a burst with one key that exceeds its partition's length limit.

        Without bursts, consumers and retention keep the partitions so short that almost no run drops a record.
        """
        context = self._context
        rng = self._task.rng
        if DROP_OLDEST in context.features and rng.random() < BURST_SHARE:
            key = b"key %d" % rng.randrange(context.plan.keys)
            return [context.oracle.begin_write(key) for _ in range(BURST_RECORDS)]
        return [self._draw_record() for _ in range(rng.randint(1, BATCH_RECORDS_MAX))]

    def _draw_record(self, transaction: int | None = None) -> Write:
        context = self._context
        rng = self._task.rng
        key = b"key %d" % rng.randrange(context.plan.keys)
        is_tombstone = context.compacts and rng.random() < 0.3
        return context.oracle.begin_write(key, is_tombstone=is_tombstone, transaction=transaction)

    async def _pause(self) -> None:
        await self._task.rest(self._task.rng.expovariate(1.0) * self._context.plan.pause_ms / 1000)
