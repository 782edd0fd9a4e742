"""Holds a producer's records until they are acknowledged, in batches whose total size is limited by the producer's
buffer size.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import repeat
from typing import NamedTuple

from raftmq.client.completion.handler_records import HandlerRecords
from raftmq.client.producing.receipts import Receiver
from raftmq.client.types import Acks, BatchReceipt, Compression, RecordReceipt, make_rows
from raftmq.core.records.batch import COUNT_MAX, FLAG_TRANSACTIONAL, build_batch, decode_records
from raftmq.core.records.protobuf_wire import encode_records
from raftmq.errors import InvalidArgument, MessageTooLarge, Outcome, RaftmqError, Unavailable
from raftmq.v1 import types_pb2

BATCH_HEADER_BYTES = 128
"""Upper bound of the header that is sent beside the records."""
SPAN_MAX_MS = 1_000
"""The longest time for which a batch takes records. Its delivery timeout runs from its end, so a record is retried for
at most this much longer than its own."""


@dataclass(frozen=True, slots=True)
class ProducerSettings:
    """The settings of a producer, with times in milliseconds. See `Client.producer`."""

    acks: Acks
    linger_ms: float
    max_batch_bytes: int
    max_batch_records: int
    max_in_flight: int
    delivery_timeout_ms: int
    request_timeout_ms: int
    idempotent: bool
    compression: Compression
    stream: bool | None = False
    """Whether batches are sent on a ProduceStream instead of in one call each. See ``sender`` for the default, None."""
    in_transaction: bool = False
    """Whether records belong to a transaction, which must not commit if any of them fails."""
    wait_if_full: bool = True
    opens_without_cluster: bool = False


_CERTAINTY = {Outcome.NOT_APPLIED: 0, Outcome.UNKNOWN: 1, Outcome.APPLIED: 2}


class ProducerIdAndEpoch(NamedTuple):
    """The producer id and epoch to which a batch's sequence number belongs. A non-idempotent producer has id 0."""

    producer_id: int
    epoch: int


@dataclass(frozen=True, slots=True)
class EncodedRecords:
    """Validated records, encoded as in a ``RecordSet``. They are not validated again."""

    data: bytes
    size: int
    """The size that the records count as in buffers and batches, which is at least their real size in bytes."""
    count: int = 1
    first_timestamp_ms: int = 0
    last_timestamp_ms: int = 0
    priority: int = 0
    """The highest priority of the records."""


type OutgoingRecord = tuple[bytes, int, int, int, bytes | None, int | None]
"""One validated record: its encoding and size as in `EncodedRecords`, timestamp, priority, key and partition."""


class ProducerBatch:
    """A batch of records that a producer sends to one partition, with the receivers of their results.

    A batch is open (`add`), then sealed (`seal`), then numbered if the producer is idempotent (`assign_sequence`). It
    ends exactly once, with `succeed` or `fail`.
    """

    def __init__(
        self,
        settings: ProducerSettings,
        on_finished: Callable[[ProducerBatch], None],
        whole: Receiver[BatchReceipt] | None = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.created = loop.time()
        self.deadline = self.created + settings.delivery_timeout_ms / 1000
        """The end of the delivery timeout, which starts again when the batch stops taking records."""
        self.size = 0
        """Upper bound of the serialised records before compression, in bytes."""
        self.count = 0
        self.message: types_pb2.RecordBatch | None = None
        self.expected_offset: int | None = None
        """Append the batch only if it gets this offset."""
        self.sequence: int | None = None
        self.attempts = 0
        self.window_position = 0
        """The number of batches in flight, with this one, when it was last pipelined."""
        self.outcome = Outcome.NOT_APPLIED
        """The strongest outcome of all attempts so far, in the order NOT_APPLIED, UNKNOWN, APPLIED."""
        self.last_error: RaftmqError | None = None
        self.last_rejection: RaftmqError | None = None
        """Why the last attempt was rejected. An attempt that the end of the delivery time cuts short does not count."""
        self.error: RaftmqError | None = None
        """The error with which the batch has failed permanently."""
        self.finished: asyncio.Future[None] = loop.create_future()
        self.whole = whole
        """The receiver of a batch that was enqueued as a whole. Its records have no `receivers`."""
        self.receivers: list[Receiver[RecordReceipt]] = []
        self.owners: list[HandlerRecords | None] = []
        """For each receiver, the handler that has enqueued its record, if any has."""
        self._records: list[bytes] = []
        self._plain_keys: list[bytes | None] = []
        self._plain_values: list[bytes] = []
        """Plain records, which are encoded all at once. They follow `_records`."""
        self._first_timestamp_ms = self._last_timestamp_ms = self._priority = 0
        self._on_finished = on_finished
        self._settings = settings

    def add(self, records: EncodedRecords) -> None:
        assert self.message is None
        self._encode_plain()
        self._records.append(records.data)
        if not self.count:
            self._first_timestamp_ms = records.first_timestamp_ms
        self._last_timestamp_ms = records.last_timestamp_ms
        self._priority = max(self._priority, records.priority)
        self.count += records.count
        self.size += records.size

    def add_record(
        self, record: OutgoingRecord, receiver: Receiver[RecordReceipt], owner: HandlerRecords | None
    ) -> None:
        """Add one encoded record. Either all records of a batch have a receiver, or none has."""
        data, size, timestamp_ms, priority, _, _ = record
        self._encode_plain()
        self._records.append(data)
        if not self.count:
            self._first_timestamp_ms = timestamp_ms
        self._last_timestamp_ms = timestamp_ms
        if priority > self._priority:
            self._priority = priority
        self.count += 1
        self.size += size
        self.receivers.append(receiver)
        self.owners.append(owner)

    def add_plain(
        self,
        value: bytes,
        key: bytes | None,
        size: int,
        receiver: Receiver[RecordReceipt],
        owner: HandlerRecords | None,
    ) -> None:
        """Add a record that has only a value and an optional key."""
        self._plain_values.append(value)
        self._plain_keys.append(key)
        self.count += 1
        self.size += size
        self.receivers.append(receiver)
        self.owners.append(owner)

    def _encode_plain(self) -> None:
        if self._plain_values:
            self._records.append(encode_records(self._plain_keys, self._plain_values))
            self._plain_keys = []
            self._plain_values = []
            self._last_timestamp_ms = 0

    def seal(self) -> None:
        """Close the batch by concatenating and compressing its records. Raises InvalidArgument if it has no records or
        too many.
        """
        assert self.message is None
        if not 1 <= self.count <= COUNT_MAX:
            raise InvalidArgument(f"a batch must have 1 to {COUNT_MAX} records, not {self.count}", field="records")
        self._encode_plain()
        header = types_pb2.BatchHeader(
            count=self.count,
            first_timestamp_ms=self._first_timestamp_ms,
            last_timestamp_ms=self._last_timestamp_ms,
            priority=self._priority,
            flags=FLAG_TRANSACTIONAL if self._settings.in_transaction else 0,
        )
        self.message = build_batch(header, b"".join(self._records), self._settings.compression.value)
        self._records = []

    def assign_sequence(self, identity: ProducerIdAndEpoch, sequence: int) -> None:
        assert self.message is not None
        assert self.sequence is None
        self.sequence = sequence
        header = self.message.header
        header.producer_id, header.producer_epoch = identity
        header.first_sequence = sequence

    def clear_sequence(self) -> None:
        """Remove the batch's sequence number, so that it can get a new one.

        This is only safe if the broker has not appended the batch. Otherwise it could be stored twice.
        """
        assert self.outcome is Outcome.NOT_APPLIED
        self.sequence = None

    @property
    def is_divisible(self) -> bool:
        """Whether the batch may be split: it has several records, is surely not appended, and need not be atomic."""
        return self.outcome is Outcome.NOT_APPLIED and self.whole is None and self.count > 1

    def split_in_half(self) -> tuple[ProducerBatch, ProducerBatch]:
        """Split this batch into two halves that are ready to send. This batch finishes when both halves have
        finished.
        """
        assert self.is_divisible
        assert self.message is not None
        records = decode_records(self.message.header, self.message.records)
        middle = self.count // 2
        second_size = sum(record.ByteSize() for record in records[middle:])
        first = self._build_sub_batch(records, slice(middle), self.size - second_size)
        second = self._build_sub_batch(records, slice(middle, None), second_size)

        def on_half_finished(_: asyncio.Future[None]) -> None:
            if first.finished.done() and second.finished.done() and not self.finished.done():
                self.finished.set_result(None)

        first.finished.add_done_callback(on_half_finished)
        second.finished.add_done_callback(on_half_finished)
        return first, second

    def _build_sub_batch(self, records: list[types_pb2.Record], half: slice, size: int) -> ProducerBatch:
        records = records[half]
        part = ProducerBatch(self._settings, self._on_finished)
        part.created = self.created
        part.deadline = self.deadline
        part.receivers = self.receivers[half]
        part.owners = self.owners[half]
        part.attempts = self.attempts
        part.last_error = self.last_error
        part.last_rejection = self.last_rejection
        data = types_pb2.RecordSet(records=records).SerializeToString()
        priority = max(record.priority for record in records)
        part.add(EncodedRecords(data, size, len(records), records[0].timestamp_ms, records[-1].timestamp_ms, priority))
        part.seal()
        return part

    def note_send_outcome(self, outcome: Outcome) -> None:
        """Record whether a failed send may have appended the batch. Once it may have (UNKNOWN or APPLIED), a later
        attempt cannot reset that to NOT_APPLIED.
        """
        if _CERTAINTY[outcome] > _CERTAINTY[self.outcome]:
            self.outcome = outcome

    def succeed(self, receipt: BatchReceipt) -> None:
        if self.whole is not None:
            self.whole.succeed(receipt)
        receipts = make_rows(RecordReceipt, repeat(receipt), range(len(self.receivers)))
        for receiver, record_receipt in zip(self.receivers, receipts, strict=True):
            receiver.succeed(record_receipt)
        self._finish()

    def fail(self, error: RaftmqError) -> None:
        """End the batch with `error`, which the producer passes to the receivers."""
        self.error = error
        self._finish()

    def _finish(self) -> None:
        assert not self.finished.done()
        self._on_finished(self)
        self.finished.set_result(None)  # last, so that a flush ends after those who wait for a receipt


class BufferBudget:
    """Limits the bytes buffered in a producer. Callers that do not fit wait in FIFO order."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._woken_waiter_count = 0
        """The number of callers that were granted buffer space and have not resumed yet. No other caller may overtake
        them, or records would be reordered.
        """
        # Invariant: either the first waiting caller does not fit, or a caller is resuming and will
        # call `_admit_waiters` again.

    def try_take(self, size: int) -> bool:
        """Reserve `size` bytes if they are free and no caller is waiting. Any thread may call this.

        Raises MessageTooLarge if `size` exceeds the limit.
        """
        if size > self.limit:
            raise MessageTooLarge(
                f"{size} bytes exceed the producer's buffer size of {self.limit} bytes: increase buffer_bytes",
                field="buffer_bytes",
            )
        if self._waiters or self._woken_waiter_count or self.used + size > self.limit:
            return False
        self.used += size
        return True

    def try_take_up_to(self, size: int, limit: int) -> bool:
        """Reserve `size` bytes for a caller that cannot wait, if they fit into `limit`. Any thread may call this."""
        if self.used + size > limit:
            return False
        self.used += size
        return True

    async def take(self, size: int) -> None:
        """Reserve `size` bytes, waiting in FIFO order.

        Raises MessageTooLarge, or Unavailable if the producer closes.
        """
        if self.try_take(size):
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((size, turn))
        try:
            await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                self._woken_waiter_count -= 1
                self.release(size)  # The bytes were granted at the moment of the cancellation.
            else:
                self._waiters = deque(waiter for waiter in self._waiters if waiter[1] is not turn)
                self._admit_waiters()
            raise
        self._woken_waiter_count -= 1
        self._admit_waiters()

    def release(self, size: int) -> None:
        self.used -= size
        assert self.used >= 0
        self._admit_waiters()

    def close(self) -> None:
        """Fail all callers that are waiting for buffer space with Unavailable."""
        line = self._waiters
        self._waiters = deque()
        for _, turn in line:
            if not turn.done():
                turn.set_exception(Unavailable("the producer is closed", outcome=Outcome.NOT_APPLIED))

    def _admit_waiters(self) -> None:
        while self._waiters:
            size, turn = self._waiters[0]
            if not turn.done():
                if self.used + size > self.limit:
                    return
                self.used += size
                self._woken_waiter_count += 1
                turn.set_result(None)
            self._waiters.popleft()
