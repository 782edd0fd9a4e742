"""Provides the producer, which chooses partitions, limits memory use, and returns a receipt for every record."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from math import inf
from typing import Any, Self

from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import Router
from raftmq.client.producing.accumulator import (
    BATCH_HEADER_BYTES,
    BufferBudget,
    EncodedRecords,
    ProducerBatch,
    ProducerSettings,
)
from raftmq.client.producing.record_encoding import RECORD_BYTES, check_are_records, encode, encode_batch
from raftmq.client.producing.sender import PartitionSender, ProducerIdManager, ProducerIdSource
from raftmq.client.types import BatchReceipt, Headers, NewRecord, RecordReceipt, TopicDescription
from raftmq.core.records.batch import partition_for_key
from raftmq.core.records.protobuf_wire import encode_headers, encode_with_headers, encoded_size
from raftmq.errors import InvalidArgument, KeyRequired, MessageTooLarge, Overloaded, UnknownPartition
from raftmq.v1 import broker_pb2

_log = logging.getLogger("raftmq.producer")

YIELD_PASSES = 4
"""The number of event loop iterations that a busy `enqueue` loop gives up per batch. Sending a batch, and reading an
acknowledgement, each take several. With fewer, batches pile up in the buffer while the nodes are idle."""
TOPIC_AGE_MAX_S = 1.0
"""How long an idle producer trusts the partition count, which a busy one gets with each response."""
CONFIRM_MS = 2_000


class Producer:
    """Appends records to a topic. Create it with `Client.producer`; leaving its ``async with`` block flushes it.

    Within a partition, records are stored in the order in which they were sent. A record with a key goes to that key's
    partition. For records without a key, the producer picks a partition per batch.

    A record's error is raised when its receipt is awaited, and has an ``outcome``. NOT_APPLIED means that the record
    certainly was not stored, and UNKNOWN that it may have been. A record is never retried after its error is raised.
    """

    def __init__(
        self,
        topic: str,
        router: Router,
        settings: ProducerSettings,
        *,
        buffer_bytes: int,
        identities: ProducerIdSource | None = None,
    ) -> None:
        self.topic = topic
        self._router = router
        self._settings = settings
        self._producer_id_source = identities or ProducerIdManager(router, settings)
        self._buffer_budget = BufferBudget(buffer_bytes)
        self._senders: dict[int, PartitionSender] = {}
        self._partitions = 0
        self._cluster_image = router.metadata.image
        self._last_seen_topics: dict[str, TopicDescription] = {}
        """The topics of `_cluster_image` when they were last read. A newer mapping may have other limits or partitions.
        """
        self._topic: TopicDescription | None = None
        self._max_record_bytes = 0
        self._max_batch_bytes = 0
        self._needs_keys = False
        self._sticky_partition = -1
        """The partition for records without a key until its batch is full, or -1 if none is chosen yet."""
        self._bytes_since_yield = 0
        """The bytes of records enqueued since `enqueue` last yielded to other tasks."""
        self._topic_confirmed_at = 0.0
        """The event loop time at which the last stored batch was begun, or the partition count was asked for."""
        self._topic_check_lock = asyncio.Lock()
        self._topic_check_waiters = 0
        """The calls that hold or wait for `_topic_check_lock`. Later ones must queue behind them, to keep the order."""
        self._failure_logged_at = -inf
        self._open = False
        self._loop_affinity = LoopAffinity("the producer")

    # -- one record

    async def send(
        self,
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
    ) -> RecordReceipt:
        """Append a record, and wait until it is acknowledged. Timestamps are milliseconds since the Unix epoch.

        The keyword options affect only queue groups (see `Client.queue`); consumers read the record immediately.

        - deliver_at_ms, deliver_after_ms: delay delivery until a time, or by a duration on the cluster's clock.
        - expires_at_ms: do not deliver at or after this time. 0 means never expire.
        - priority: 0 to 255. Higher priorities are delivered first, among the oldest 1,048,576 ready records.

        Cancelling this call, for example with ``asyncio.timeout``, does not withdraw a buffered record. It is still
        stored once the cluster accepts it, unless the producer's `delivery_timeout_ms` expires first. If your
        application may resend the record, give it a message id with `Client.send_once`.

        Raises the errors of `enqueue`, and any RaftmqError with the record's outcome.
        """
        receipt = await self.enqueue(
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
        return await receipt

    async def enqueue(
        self,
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
    ) -> asyncio.Future[RecordReceipt]:
        """Queue a record for sending, and return a future for its receipt. This waits for buffer space.

        The first record with a key after an idle second also waits for the topic's partition count, for up to two
        seconds.

        Raises MessageTooLarge, InvalidArgument and UnknownPartition, all with outcome NOT_APPLIED, and any fatal error
        of the producer.
        """
        if (
            type(value) is bytes
            and not (headers or timestamp_ms)
            and 0 == deliver_at_ms == deliver_after_ms == expires_at_ms == priority
            and (plain := self._append_plain(value, key, partition)) is not None
        ):
            return plain
        data, size, timestamp = self._encode_one(
            value, key, headers, timestamp_ms, deliver_at_ms, expires_at_ms, priority, deliver_after_ms
        )
        if self._topic_check_waiters or (key is not None and partition is None and self._is_topic_check_due()):
            receipt = await self._append_after_topic_check(data, size, timestamp, priority, key, partition)
        else:
            if not self._buffer_budget.try_take(size):
                await self._buffer_budget.take(size)
            receipt = self._append(data, size, timestamp, priority, key, partition)
        self._bytes_since_yield += size
        if self._bytes_since_yield + size > self._max_batch_bytes:
            # While the buffer has space, nothing here suspends. A loop that only calls `enqueue` would starve all other
            # tasks, including those that send its records. Yielding between two batches keeps them full.
            self._bytes_since_yield = 0
            for _ in range(YIELD_PASSES):
                await asyncio.sleep(0)
        return receipt

    def send_nowait(
        self,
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
    ) -> asyncio.Future[RecordReceipt]:
        """Queue a record like `enqueue`, but raise Overloaded instead of waiting if the buffer is full.

        It does not wait for the partition count either, so the first record after partitions were added to an idle
        producer's topic can go to its key's former partition.
        """
        data, size, timestamp = self._encode_one(
            value, key, headers, timestamp_ms, deliver_at_ms, expires_at_ms, priority, deliver_after_ms
        )
        if not self._buffer_budget.try_take(size):
            raise Overloaded(
                f"the producer's buffer of {self._buffer_budget.limit} bytes is full", field="buffer_bytes"
            )
        return self._append(data, size, timestamp, priority, key, partition)

    def _validate_record(
        self, value: bytes | None, key: bytes | None, partition: int | None, headers: Headers, timestamp_ms: int | None
    ) -> None:
        """Validate a record without queuing it, raising the errors that `enqueue` raises immediately. This is
        thread-safe.
        """
        if key is None and self._needs_keys:
            self._keyless_partition()
        are_bytes = type(value) is bytes and (key is None or type(key) is bytes)
        is_plain = are_bytes and not (headers or timestamp_ms) and partition is None
        if is_plain and len(value or b"") + len(key or b"") < self._max_record_bytes // 2:
            return  # the common case
        size = encode(NewRecord(value, key, headers, timestamp_ms), self._router.metadata.clock).size
        topic = self._router.metadata.image.topics.get(self.topic) or self._topic
        if topic is not None and size > (most := self._record_size_limit(topic)):
            raise _too_large_error(size, most)
        if topic is not None and partition is not None and not 0 <= partition < len(topic.partitions):
            raise self._unknown_partition_error(len(topic.partitions))

    # -- many records

    async def send_batch(
        self, records: Sequence[NewRecord], partition: int | None = None, *, expected_offset: int | None = None
    ) -> BatchReceipt:
        """Append records to one partition atomically, and wait until they are acknowledged. See `enqueue_batch`."""
        return await (await self.enqueue_batch(records, partition, expected_offset=expected_offset))

    async def enqueue_batch(
        self, records: Sequence[NewRecord], partition: int | None = None, *, expected_offset: int | None = None
    ) -> asyncio.Future[BatchReceipt]:
        """Queue records to be sent as one batch. They share one future, which is several times cheaper per record.

        Records with keys require a `partition`, because their keys could map to several. So does `expected_offset`,
        which appends the batch only at exactly that offset; otherwise the future raises UnexpectedOffset. Raises the
        errors of `enqueue`.
        """
        await self._wait_for_topic_check()
        self._check_open()
        self._refresh_topic()
        check_are_records(records)
        if partition is None and expected_offset is not None:
            raise InvalidArgument("expected_offset requires an explicit partition", field="partition")
        validating_constructor(broker_pb2.ProduceRequest)(
            expected_offset=expected_offset
        )  # raises here, in the caller's task
        if partition is None and any(record.key is not None for record in records):
            raise InvalidArgument("a batch with keyed records requires an explicit partition", field="partition")
        if partition is None or (self._needs_keys and any(record.key is None for record in records)):
            partition = self._keyless_partition()
        sender = self._sender(partition)
        whole: asyncio.Future[BatchReceipt] = asyncio.get_running_loop().create_future()
        batch = sender.new_batch(whole)
        batch.expected_offset = expected_offset
        encoded = encode_batch(records)
        if encoded is not None and encoded.size <= self._max_record_bytes:
            batch.add(encoded)
        else:
            for record in records:
                batch.add(self._encode(record))
        batch.seal()
        await self._buffer_budget.take(batch.size)
        try:
            self._check_open()
            sender.raise_if_dead()
        except BaseException:
            self._buffer_budget.release(batch.size)
            raise
        sender.append_batch(batch)
        return whole

    # -- life

    @property
    def buffered_bytes(self) -> int:
        """The bytes of records that are not yet acknowledged or failed. This is at most ``buffer_bytes``."""
        return self._buffer_budget.used

    async def flush(self) -> None:
        """Send all batches immediately, and wait until every record queued so far is acknowledged or has failed.

        Errors of records are raised by their receipts, not by this method.
        """
        await self._wait_for_topic_check()
        waiting: list[asyncio.Future[None]] = []
        for _, sender in sorted(self._senders.items()):
            sender.seal()
            waiting += [batch.finished for batch in sender.unfinished_batches()]
        if waiting:
            self._loop_affinity.check()
            await asyncio.wait(waiting)

    async def close(self) -> None:
        """Wait until all records are acknowledged or have failed, then stop. This takes at most the delivery timeout.

        If the call is cancelled, all unacknowledged records fail.
        """
        try:
            try:
                await self._wait_for_topic_check()
            finally:
                self._open = False
                self._buffer_budget.close()
            await self.flush()
        finally:
            for _, sender in sorted(self._senders.items()):
                await sender.stop()
            await self._producer_id_source.close()

    async def __aenter__(self) -> Self:
        topic = await self._router.metadata.topic(self.topic)
        # A partition never accepts a batch that has more records than its depth limit.
        records = min(self._settings.max_batch_records, topic.max_depth_records or 2**31)
        self._settings = replace(self._settings, max_batch_records=records)
        self._apply_topic_limits(topic)
        self._loop_affinity.bind_to_running_loop()
        self._topic_confirmed_at = asyncio.get_running_loop().time()
        self._open = True
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # -- inside

    def _capture_trace_context(self) -> object:
        """Capture the caller's tracing context for a record that is enqueued later. Without tracing, this returns
        None.
        """
        return None

    def _enqueue_in_trace_context(
        self, _: object, /, *record: Any, **schedule: Any
    ) -> Coroutine[Any, Any, asyncio.Future[RecordReceipt]]:
        """Enqueue a record on behalf of another thread. The traced subclass uses that thread's captured tracing
        context.
        """
        return self.enqueue(*record, **schedule)

    def _is_topic_check_due(self) -> bool:
        return (
            not self._buffer_budget.used
            and asyncio.get_running_loop().time() > self._topic_confirmed_at + TOPIC_AGE_MAX_S
        )

    async def _append_after_topic_check(
        self, data: bytes, size: int, timestamp_ms: int, priority: int, key: bytes | None, partition: int | None
    ) -> asyncio.Future[RecordReceipt]:
        """Append a record once the partition count is current, so that its key does not go to the partition that it
        had before the topic changed. If no node answers soon, the old count stands.
        """
        self._topic_check_waiters += 1
        try:
            async with self._topic_check_lock:
                if self._is_topic_check_due():
                    await self._router.refresh_if_topic_changed(self.topic, CONFIRM_MS)
                    self._topic_confirmed_at = asyncio.get_running_loop().time()
                if self._buffer_budget.try_take(size):
                    return self._append(data, size, timestamp_ms, priority, key, partition)
        finally:
            self._topic_check_waiters -= 1
        await self._buffer_budget.take(size)
        return self._append(data, size, timestamp_ms, priority, key, partition)

    async def _wait_for_topic_check(self) -> None:
        if self._topic_check_waiters:
            async with self._topic_check_lock:
                pass

    def _append_plain(
        self, value: bytes, key: bytes | None, partition: int | None
    ) -> asyncio.Future[RecordReceipt] | None:
        """Append a record on the fast path, which is for records with only a value and an optional key.

        Returns None if the record must take the slow path, which validates everything and opens batches.
        """
        if (
            not self._buffer_budget.used  # no batch is open
            or not self._open
            or self._topic_check_waiters
            or (key is not None and type(key) is not bytes)
            or self._cluster_image.topics is not self._last_seen_topics
            or self._loop_affinity.is_outside_loop()
        ):
            return None
        if partition is None:
            partition = self._sticky_partition if key is None else partition_for_key(key, self._partitions)
        elif key is None and self._needs_keys:
            return None
        sender = self._senders.get(partition)
        if sender is None or partition >= self._partitions:
            return None
        size = encoded_size(None if key is None else len(key), len(value)) + RECORD_BYTES
        if self._bytes_since_yield + 2 * size > self._max_batch_bytes:
            return None  # the slow path yields after this record
        receipt = sender.append_plain(value, key, size, self._buffer_budget)
        if receipt is not None:
            self._bytes_since_yield += size
        return receipt

    def _append(
        self, data: bytes, size: int, timestamp_ms: int, priority: int, key: bytes | None, partition: int | None
    ) -> asyncio.Future[RecordReceipt]:
        """Append a record whose buffer space is already reserved. An error releases the space."""
        try:
            if not self._open or self._loop_affinity.is_outside_loop():
                self._check_open()
            if self._cluster_image.topics is not self._last_seen_topics:
                self._refresh_topic()
            if partition is None:
                partition = self._keyless_partition() if key is None else partition_for_key(key, self._partitions)
            elif key is None and self._needs_keys:
                self._keyless_partition()
            sender = self._senders.get(partition)
            if sender is None or partition >= self._partitions:
                sender = self._sender(partition)
            return sender.append(data, size, timestamp_ms, priority)
        except BaseException:
            self._buffer_budget.release(size)
            raise

    def _encode_one(
        self,
        value: bytes | None,
        key: bytes | None,
        headers: Headers,
        timestamp_ms: int | None,
        deliver_at_ms: int,
        expires_at_ms: int,
        priority: int,
        deliver_after_ms: int,
    ) -> tuple[bytes, int, int]:
        """Return a record's encoding, its size in the buffer and its timestamp.

        Most records have only a key, a value and headers, and are encoded without building an object. Raises
        MessageTooLarge or InvalidArgument.
        """
        timestamp = 0
        if (
            type(value) is bytes
            and (key is None or type(key) is bytes)
            and not timestamp_ms
            and 0 == deliver_at_ms == deliver_after_ms == expires_at_ms == priority
            and (encoded := encode_headers(headers) if headers else b"") is not None
        ):
            data = encode_with_headers(key, value, encoded)
            size = len(data) + RECORD_BYTES
        else:
            schedule = (deliver_at_ms, expires_at_ms, priority, deliver_after_ms)
            record = self._encode(NewRecord(value, key, headers, timestamp_ms, *schedule))
            data = record.data
            size = record.size
            timestamp = record.last_timestamp_ms
        if size > self._max_record_bytes:
            self._check_size(size)
        return data, size, timestamp

    def _encode(self, record: NewRecord) -> EncodedRecords:
        """Encode a record. Raises InvalidArgument, and MessageTooLarge if it exceeds the topic's limit."""
        self._check_open()
        encoded = encode(record, self._router.metadata.clock)
        self._check_size(encoded.size)
        return encoded

    def _check_size(self, size: int) -> None:
        self._check_open()
        if size > self._max_record_bytes:
            self._refresh_topic()
        if size > self._max_record_bytes:
            raise _too_large_error(size, self._max_record_bytes)

    def rotate_partition(self) -> None:
        """Send the following records without a key to the next partition, without waiting for the batch to fill."""
        if self._sticky_partition >= 0:
            self._sticky_partition = self._next_sticky_partition(self._sticky_partition)

    def _keyless_partition(self) -> int:
        """Return the sticky partition for records without a key. Raises KeyRequired for a compacted topic."""
        if self._needs_keys:
            raise KeyRequired(f"{self.topic} is a compacted topic, so every record needs a key", field="key")
        if not 0 <= self._sticky_partition < self._partitions:
            self._sticky_partition = self._next_sticky_partition(-1)
        return self._sticky_partition

    def _next_sticky_partition(self, present: int) -> int:
        """Return the next partition for records without a key, in round-robin order after `present`.

        Partitions without a leader are skipped, unless none has a leader.
        """
        turn = [(present + step) % self._partitions for step in range(1, self._partitions + 1)]
        image = self._router.metadata.image
        return next((p for p in turn if image.leader(self.topic, p).node_id is not None), turn[0])

    def _sender(self, partition: int) -> PartitionSender:
        if not 0 <= partition < self._partitions:
            raise self._unknown_partition_error(self._partitions)
        sender = self._senders.get(partition)
        if sender is None:
            sender = self._senders[partition] = PartitionSender(
                self.topic,
                partition,
                self._router,
                self._settings,
                self._producer_id_source,
                on_sealed=self._on_batch_sealed,
                on_finished=self._on_batch_finished,
            )
            sender.max_batch_bytes = self._max_batch_bytes
            sender.start()
        return sender

    def _apply_topic_limits(self, topic: TopicDescription) -> None:
        """Apply the limits and the number of partitions of `topic` to new records and batches."""
        most = self._settings.max_batch_bytes
        self._topic = topic
        self._partitions = len(topic.partitions)
        self._max_record_bytes = self._record_size_limit(topic)
        self._max_batch_bytes = min(most, self._max_record_bytes)
        self._needs_keys = not topic.deletes
        if self._needs_keys:
            self._sticky_partition = -1  # so that records without a key take the slow path
        for _, sender in sorted(self._senders.items()):
            sender.max_batch_bytes = self._max_batch_bytes

    def _record_size_limit(self, topic: TopicDescription) -> int:
        """Return the maximum size of a record in bytes."""
        most = topic.max_batch_bytes
        return most - BATCH_HEADER_BYTES if most else self._settings.max_batch_bytes

    def _unknown_partition_error(self, partitions: int) -> UnknownPartition:
        """Return the error for a partition that is not known. If it was just added, a later attempt will find it."""
        self._loop_affinity.call_soon(self._router.metadata.refresh_soon)
        return UnknownPartition(f"{self.topic} has partitions 0 to {partitions - 1}", field="partition")

    def _refresh_topic(self) -> None:
        """Read the topic's metadata again: the topic may have been altered, or deleted and created again."""
        self._last_seen_topics = self._cluster_image.topics
        topic = self._last_seen_topics.get(self.topic)
        if topic is not None and topic is not self._topic:
            self._apply_topic_limits(topic)

    def _on_batch_sealed(self, partition: int) -> None:
        if partition == self._sticky_partition and self._partitions > 1:
            self._sticky_partition = self._next_sticky_partition(partition)

    def _on_batch_finished(self, batch: ProducerBatch) -> None:
        self._buffer_budget.release(batch.size)
        if batch.error is None:
            self._topic_confirmed_at = batch.created
        elif batch.is_unawaited and batch.created > self._failure_logged_at + 1:
            self._failure_logged_at = batch.created
            _log.warning("%d records for %s have failed: %r", batch.count, self.topic, batch.error)

    def _check_open(self) -> None:
        if not self._open:
            raise RuntimeError("the producer is not open: use it inside `async with`")
        self._loop_affinity.check()


def _too_large_error(size: int, most: int) -> MessageTooLarge:
    limit = f"{most} (the setting max_batch_bytes, less the batch header)"
    return MessageTooLarge(f"the record has {size} bytes before compression, but the limit is {limit}", field="value")
