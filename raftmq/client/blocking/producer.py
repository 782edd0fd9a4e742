"""Provides the blocking version of the producer."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from raftmq.client.blocking.facade import Facade
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.blocking.receipts import CallbackReceiver, DeliveryCallback, DeliveryCallbacks, ThreadReceiptFuture
from raftmq.client.completion.failures import is_interruption
from raftmq.client.producing.producer import UNSCHEDULED, Producer
from raftmq.client.producing.receipts import ReceiptFuture, Unwatched
from raftmq.client.times import Duration, Time
from raftmq.client.types import BatchReceipt, Headers, Key, NewRecord, RecordReceipt, Value
from raftmq.errors import Overloaded, RaftmqError

POSTED_BYTES_MAX = 64 * 1024 * 1024
"""`post` cannot wait, so it may fill the buffer up to this size even if ``buffer_bytes`` is smaller."""
_UNWATCHED = Unwatched()


class BlockingProducer[V = Value](Facade[Producer[V]]):
    """The blocking version of `Producer`. It adds `post`, which never blocks.

    `enqueue` and `enqueue_batch` return a ``concurrent.futures.Future``, whose callbacks must not block.
    """

    _what = "producer"

    def __init__(self, thread: LoopThread, inner: Producer[V]) -> None:
        super().__init__(thread, inner)
        self._callbacks = DeliveryCallbacks(thread)
        self._wait_for_space = partial(wait_for_buffer_space, thread, inner)

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def buffered_bytes(self) -> int:
        """The total size of the records that are not yet acknowledged or failed."""
        return self._inner.buffered_bytes

    def send(
        self,
        value: V | bytes,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        *,
        deliver_at_ms: Time = 0,
        deliver_after_ms: Duration = 0,
        expires_at_ms: Time = 0,
        priority: int = 0,
    ) -> RecordReceipt:
        """Append a record, and wait until it is acknowledged. See `Producer.send`."""
        return self._thread.run(
            self._inner.send(
                value,
                key,
                partition,
                headers,
                timestamp_ms,
                deliver_at_ms=deliver_at_ms,
                deliver_after_ms=deliver_after_ms,
                expires_at_ms=expires_at_ms,
                priority=priority,
            )
        )

    def send_batch(
        self,
        records: Sequence[NewRecord[V | bytes]],
        partition: int | None = None,
        *,
        expected_offset: int | None = None,
    ) -> BatchReceipt:
        """Append records to one partition atomically, and wait until they are acknowledged."""
        return self._thread.run(self._inner.send_batch(records, partition, expected_offset=expected_offset))

    def enqueue(
        self,
        value: V | bytes,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        *,
        deliver_at_ms: Time = 0,
        deliver_after_ms: Duration = 0,
        expires_at_ms: Time = 0,
        priority: int = 0,
    ) -> Future[RecordReceipt]:
        """Queue a record for sending, and return a future for its receipt. This waits only for buffer space.

        See `Producer.enqueue`.
        """
        self._client_thread.check()
        receipt: ThreadReceiptFuture[RecordReceipt] = ThreadReceiptFuture()
        schedule = (deliver_at_ms, expires_at_ms, priority, deliver_after_ms)
        self._inner._hand_over(receipt, self._wait_for_space, value, key, partition, headers, timestamp_ms, schedule)
        return receipt

    def post(
        self,
        value: V | bytes,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        on_delivery: DeliveryCallback | None = None,
    ) -> None:
        """Queue a record and return immediately, even if the cluster is unreachable.

        `on_delivery` is called with the record's receipt, or with its error and outcome. Without a callback, errors
        that can be detected locally are raised (InvalidArgument, MessageTooLarge, UnknownPartition), and later errors
        are raised by `flush` and by closing. So is an error whose callback raises an exception.

        Raises Overloaded, without queueing the record, if 64 MiB or a larger ``buffer_bytes`` are already waiting.
        """
        self._client_thread.check()
        receiver = _UNWATCHED if on_delivery is None else CallbackReceiver(self._callbacks, on_delivery)
        try:
            self._inner._hand_over(
                receiver, self._take_space, value, key, partition, headers, timestamp_ms, UNSCHEDULED
            )
        except RaftmqError as error:
            if on_delivery is None or isinstance(error, Overloaded):
                raise
            self._inner._hand_over_failure(receiver, error)

    def enqueue_batch(
        self,
        records: Sequence[NewRecord[V | bytes]],
        partition: int | None = None,
        *,
        expected_offset: int | None = None,
    ) -> Future[BatchReceipt]:
        """Queue records to be sent as one batch, with one future. See `Producer.enqueue_batch`."""
        receipt: ThreadReceiptFuture[BatchReceipt] = ThreadReceiptFuture()

        async def enqueue() -> None:
            source = await self._inner.enqueue_batch(records, partition, expected_offset=expected_offset)
            source.add_done_callback(partial(_pass_on, receipt))

        self._thread.run(enqueue())
        return receipt

    def flush(self) -> None:
        """Send all queued records, and wait until every delivery callback has been called. See `Producer.flush`."""
        self._client_thread.run(self._flush())

    def clear_failures(self) -> list[RaftmqError]:
        """Take the errors of all records that have failed so far. See `Producer.clear_failures`."""
        return self._inner.clear_failures()

    def __exit__(self, *raised: Any) -> None:
        try:
            if self._client_thread.is_running and not is_interruption(raised[1]):  # a second Ctrl-C must end closing
                self._client_thread.run(self._wait_for_records())
        except SystemExit:  # raised by a callback; the other records are still delivered
            self._client_thread.run(self._wait_for_records())
            raise
        finally:
            super().__exit__(*raised)
        if self._client_thread.is_running:
            self._client_thread.run(self._callbacks.wait())

    def _take_space(self, size: int) -> None:
        budget = self._inner._buffer_budget
        if not budget.try_take_up_to(size, max(budget.limit, POSTED_BYTES_MAX)):
            raise Overloaded(f"the send buffer is full: {budget.used} bytes are waiting to be delivered", field="value")

    # -- on the client's thread

    async def _wait_for_records(self) -> None:
        await self._inner._wait_for_records(at_once=True)
        await self._callbacks.wait()

    async def _flush(self) -> None:
        await self._wait_for_records()
        self._inner._raise_failure()


def wait_for_buffer_space(thread: LoopThread, producer: Producer[Any], size: int) -> None:
    """Block until `size` bytes of the producer's buffer are reserved."""
    thread.run(producer._buffer_budget.take(size))


def _pass_on[Result](target: ThreadReceiptFuture[Result], source: asyncio.Future[Result]) -> None:
    """Give `target` the result of `source`, without taking its error."""
    assert isinstance(source, ReceiptFuture)
    if source.untaken is None:
        target.succeed(source.result())
    else:
        target.fail(*source.untaken)
