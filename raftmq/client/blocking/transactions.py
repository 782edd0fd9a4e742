"""Provides transactions for the blocking client.

Records are passed to the client's thread in the background, because waiting for each handoff would dominate the
application's time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from raftmq.client.blocking.admin import BlockingMessage, Facade, waited
from raftmq.client.net.event_loop import LoopThread, Waited
from raftmq.client.queues.message import QueueMessage
from raftmq.client.transactions.producer import TransactionProducer
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import Headers
from raftmq.errors import InvalidArgument, Outcome, RaftmqError, Unavailable

POSTED_MAX = 10_000
"""`send` blocks once this many records are waiting for the client's thread."""


class _PostedRecord(NamedTuple):
    producer: TransactionProducer
    context: object
    record: tuple[Any, ...]
    schedule: dict[str, int]


class BlockingTransaction(Facade[Transaction]):
    """The blocking version of `Transaction`. `send` usually returns immediately, and is safe to call from any
    thread."""

    _what = "transaction"
    commit_offsets = waited(Transaction.commit_offsets)

    def __init__(self, thread: LoopThread, inner: Transaction, reading: Sequence[Waited[Any]]) -> None:
        """Wrap the asynchronous transaction `inner`.

        `reading` holds the blocking iterators of the consumer whose offsets the transaction commits.
        """
        super().__init__(thread, inner)
        self._source_iterators = reading
        self._posted_records: deque[_PostedRecord] = deque()
        self._enqueue_task: asyncio.Task[None] | None = None

    @property
    def id(self) -> str:
        return self._inner.id

    def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: int | None = None,
        *,
        deliver_at_ms: int = 0,
        deliver_after_ms: int = 0,
        expires_at_ms: int = 0,
        priority: int = 0,
    ) -> None:
        """Append a record to `topic`. See `Transaction.send`.

        Errors that can be detected locally are raised immediately. All others are raised when the block ends.
        """
        self._expect_open()
        producer = self._inner.producers.get(topic) or self._thread.run(self._inner._producer(topic))
        producer._validate_record(value, key, partition, headers, timestamp_ms)
        schedule = {}
        if deliver_at_ms or deliver_after_ms or expires_at_ms or priority:
            schedule = {
                "deliver_at_ms": deliver_at_ms,
                "deliver_after_ms": deliver_after_ms,
                "expires_at_ms": expires_at_ms,
                "priority": priority,
            }
        record = (value, key, partition, headers, timestamp_ms)
        self._posted_records.append(_PostedRecord(producer, producer._capture_trace_context(), record, schedule))
        if len(self._posted_records) == 1:  # if two threads both wake it, or neither does, `_drain_posted` recovers
            self._thread.soon(self._start_enqueue_task)
        elif len(self._posted_records) > POSTED_MAX:
            self._thread.run(self._drain_posted())

    def ack(self, message: BlockingMessage | QueueMessage) -> None:
        """Acknowledge a queue message as part of this transaction. See `Transaction.ack`."""
        self._expect_open()
        self._inner._add_message(message.inner if isinstance(message, BlockingMessage) else message)

    def _expect_open(self) -> None:
        if not self._open:
            raise RuntimeError("the transaction is not open: use it inside `with`")

    def __exit__(self, *raised: Any) -> None:
        self._open = False
        if self._client_thread.is_here:
            self._client_thread.run(self._end_transaction(*raised))

    # -- on the client's thread

    def _start_enqueue_task(self) -> None:
        if self._enqueue_task is None or self._enqueue_task.done():
            self._enqueue_task = asyncio.create_task(self._enqueue_posted(), name="raftmq-transaction")

    async def _enqueue_posted(self) -> None:
        """Pass the records that `send` queued to their producers in order, waiting for buffer space when necessary."""
        while self._posted_records:
            posted = self._posted_records[0]
            try:
                await posted.producer._enqueue_in_trace_context(posted.context, *posted.record, **posted.schedule)
            except RaftmqError as error:
                self._inner._fail(error)
            except Exception as error:  # noqa: BLE001  such as a priority that is not a number
                self._inner._fail(InvalidArgument(f"{error!r}", field="value"))
            self._posted_records.popleft()

    async def _drain_posted(self) -> None:
        while self._posted_records:
            self._start_enqueue_task()
            assert self._enqueue_task is not None
            await asyncio.wait({self._enqueue_task})

    async def _end_transaction(self, *raised: Any) -> None:
        error = raised[1]
        try:
            if error is None:
                if any(reading.has_unseen for reading in self._source_iterators):
                    text = (
                        "the transaction is aborted, because the application was interrupted while it was receiving a "
                        "record"
                    )
                    raise Unavailable(text, outcome=Outcome.NOT_APPLIED)
                await self._drain_posted()
        except BaseException as failure:
            await self._abort(failure)
            raise
        if error is None:
            await self._inner.__aexit__(None, None, None)
        else:
            await self._abort(error)

    async def _abort(self, error: BaseException) -> None:
        if self._enqueue_task is not None:
            self._enqueue_task.cancel()
        self._posted_records.clear()
        for reading in self._source_iterators:
            reading.forget_unseen()  # the record is redelivered
        await self._inner.__aexit__(type(error), error, error.__traceback__)
