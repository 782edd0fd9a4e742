"""Provides the producer for applications that use OpenTelemetry. The plain class has no tracing overhead at all."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from raftmq.client.completion.failures import Failure
from raftmq.client.producing.producer import Producer, Schedule
from raftmq.client.producing.receipts import Receiver
from raftmq.client.producing.record_encoding import RECORD_BYTES, check_are_records
from raftmq.client.times import Time
from raftmq.client.tracing import (
    Tracing,
    append_trace_headers,
    record_attributes,
    require_tracing,
    with_headers,
)
from raftmq.client.types import BatchReceipt, HeaderPairs, Headers, Key, NewRecord, RecordReceipt
from raftmq.client.values import encode_value, header_pairs, key_bytes
from raftmq.errors import MessageTooLarge, RaftmqError

if TYPE_CHECKING:
    from opentelemetry.context import Context


FIELD_BYTES = 16
"""The maximum encoding overhead of a header, in bytes."""


class _SendSpan:
    """A tracing span for sending records. Records with the same parent span share it until one of them is acknowledged.

    These records have identical headers, which are built once and compress well.
    """

    def __init__(self, tracing: Tracing, topic: str, context: Context) -> None:
        self.context = context
        self.is_open = True
        self._tracing = tracing
        self._topic = topic
        self._span = tracing.start("send", topic, "PRODUCER", {})
        self.headers = tracing.headers(tracing.trace.set_span_in_context(self._span))
        self._in_flight = 0
        self._count = 0
        self._partitions: set[int] = set()

    def try_join(self, count: int) -> bool:
        """Add `count` records unless the span is ending. Any thread may call this."""
        if not self.is_open:
            return False
        self._in_flight += 1
        self._count += count
        return True

    def end(self, error: BaseException | None) -> None:
        self.is_open = False
        self._in_flight -= 1
        if error is not None:
            self._tracing.fail(self._span, error)
        if self._in_flight:
            return
        if self._count > 1:
            self._span.set_attribute("messaging.batch.message_count", self._count)
        if len(self._partitions) == 1:
            self._span.set_attribute("messaging.destination.partition.id", str(*self._partitions))
        self._span.end()

    @contextmanager
    def record_enqueue_errors(self) -> Iterator[None]:
        """Wrap a block that enqueues records. If it raises, the records are not sent and the span records the error."""
        try:
            yield
        except BaseException as error:
            self.end(error)
            raise

    def track_receipt[Receipt: (RecordReceipt, BatchReceipt)](
        self, receipt: asyncio.Future[Receipt]
    ) -> asyncio.Future[Receipt]:
        """Register the future of a record's acknowledgement with this span, which ends once all such futures complete.
        Return the same future.
        """
        receipt.add_done_callback(self._on_receipt)
        return receipt

    def _on_receipt[Receipt: (RecordReceipt, BatchReceipt)](self, future: asyncio.Future[Receipt]) -> None:
        # The method of the base class does not take the error from the program.
        error = None if future.cancelled() else asyncio.Future.exception(future)
        if error is None and not future.cancelled():
            self.note_stored(future.result())
        self.end(error)

    def note_stored(self, receipt: RecordReceipt | BatchReceipt) -> None:
        self._partitions.add(receipt.partition)
        if self._count == 1 and isinstance(receipt, RecordReceipt) and receipt.offset is not None:
            self._span.set_attributes(record_attributes(self._topic, receipt.partition, receipt.offset))


class _TracedReceiver:
    """Ends the span of a record that another thread has handed over."""

    def __init__(self, receiver: Receiver[RecordReceipt], span: _SendSpan) -> None:
        self._receiver = receiver
        self._span = span

    def succeed(self, receipt: RecordReceipt, /) -> None:
        self._span.note_stored(receipt)
        self._span.end(None)
        self._receiver.succeed(receipt)

    def fail(self, error: RaftmqError, failure: Failure, records: int, /) -> None:
        self._span.end(error)
        self._receiver.fail(error, failure, records)


class TracedProducer(Producer[Any]):
    """A producer that adds the context of the sending span to each record."""

    _send_span: _SendSpan | None = None

    async def enqueue(
        self,
        value: Any,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        **schedule: Any,
    ) -> asyncio.Future[RecordReceipt]:
        put = partial(super().enqueue, value, key, partition, timestamp_ms=timestamp_ms, **schedule)
        if (send_span := self._begin_send_span()) is None:
            return await put(headers=headers)
        with send_span.record_enqueue_errors():
            try:
                receipt = await put(headers=append_trace_headers(headers, send_span.headers))
            except MessageTooLarge:
                receipt = await put(headers=headers)  # it may fit the limits without the trace headers
        return send_span.track_receipt(receipt)

    def send_nowait(
        self,
        value: Any,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        **schedule: Any,
    ) -> asyncio.Future[RecordReceipt]:
        put = partial(super().send_nowait, value, key, partition, timestamp_ms=timestamp_ms, **schedule)
        if (send_span := self._begin_send_span()) is None:
            return put(headers=headers)
        with send_span.record_enqueue_errors():
            try:
                receipt = put(headers=append_trace_headers(headers, send_span.headers))
            except MessageTooLarge:
                receipt = put(headers=headers)
        return send_span.track_receipt(receipt)

    async def enqueue_batch(
        self, records: Sequence[NewRecord], partition: int | None = None, *, expected_offset: int | None = None
    ) -> asyncio.Future[BatchReceipt]:
        put = partial(super().enqueue_batch, partition=partition, expected_offset=expected_offset)
        if (send_span := self._begin_send_span(len(records))) is None:
            return await put(records)
        with send_span.record_enqueue_errors():
            try:
                receipt = await put(self._with_trace_headers(records, send_span.headers))
            except MessageTooLarge:
                receipt = await put(records)
        return send_span.track_receipt(receipt)

    def _hand_over(
        self,
        receiver: Receiver[RecordReceipt],
        reserve: Callable[[int], object],
        value: Any,
        key: Key,
        partition: int | None,
        headers: Headers,
        timestamp_ms: Time | None,
        schedule: Schedule,
    ) -> None:
        if (send_span := self._begin_send_span()) is None:
            super()._hand_over(receiver, reserve, value, key, partition, headers, timestamp_ms, schedule)
            return
        put = partial(super()._hand_over, _TracedReceiver(receiver, send_span), reserve, value, key, partition)
        with send_span.record_enqueue_errors():
            try:
                put(append_trace_headers(headers, send_span.headers), timestamp_ms, schedule)
            except MessageTooLarge:
                put(headers, timestamp_ms, schedule)

    def _begin_send_span(self, count: int = 1) -> _SendSpan | None:
        """Return the span for `count` more records, or None if there is nothing to trace."""
        tracing = require_tracing()
        if tracing.is_idle():
            return None
        send_span = self._send_span
        context = tracing.context.get_current()
        if send_span is None or send_span.context is not context or not send_span.try_join(count):
            send_span = _SendSpan(tracing, self.topic, context)
            send_span.try_join(count)
            # Without an enclosing span, records are unrelated, so each starts its own trace.
            is_shared = tracing.trace.get_current_span(context).get_span_context().is_valid
            self._send_span = send_span if is_shared else None
        return send_span

    def _with_trace_headers(self, records: Sequence[NewRecord], more: HeaderPairs) -> Sequence[NewRecord]:
        """Return the records with the trace headers `more` added, or unchanged if the batch would then be too large."""
        check_are_records(records)
        traced = with_headers(self._with_encoded_values(records), more)
        return traced if sum(map(_max_encoded_size, traced)) <= self._max_record_bytes else records


def _max_encoded_size(record: NewRecord) -> int:
    """Return an upper bound on the record's encoded size in bytes."""
    headers = sum(len(name) + len(value) + FIELD_BYTES for name, value in header_pairs(record.headers))
    content = len(encode_value(record.value) or b"") + len(key_bytes(record.key) or b"")
    return content + headers + RECORD_BYTES + FIELD_BYTES
