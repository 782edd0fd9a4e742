"""Provides the producer, which chooses partitions, limits memory use, and returns a receipt for every record."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Self

from raftmq.client.completion.failures import close_at_end_of_block, is_interruption
from raftmq.client.completion.handler_records import HandlerRecords, records_of_caller
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.mailbox import Mailbox
from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import Router
from raftmq.client.producing.accumulator import (
    BATCH_HEADER_BYTES,
    BufferBudget,
    EncodedRecords,
    OutgoingRecord,
    ProducerBatch,
    ProducerSettings,
)
from raftmq.client.producing.receipts import ProducerFailures, ReceiptFuture, Receiver
from raftmq.client.producing.record_encoding import RECORD_BYTES, check_are_records, encode, encode_batch
from raftmq.client.producing.sender import PartitionSender, ProducerIdManager, ProducerIdSource
from raftmq.client.retry import may_retry_read
from raftmq.client.times import Duration, Time
from raftmq.client.types import (
    BatchReceipt,
    Headers,
    Key,
    NewRecord,
    RecordReceipt,
    TopicDescription,
    Value,
)
from raftmq.client.values import Codec, key_bytes
from raftmq.core.records.batch import partition_for_key
from raftmq.core.records.protobuf_wire import encode_headers, encode_with_headers, encoded_size
from raftmq.errors import (
    InvalidArgument,
    KeyRequired,
    MessageTooLarge,
    Outcome,
    Overloaded,
    RaftmqError,
    Unavailable,
    UnknownPartition,
    with_outcome,
)
from raftmq.v1 import broker_pb2

_log = logging.getLogger("raftmq.producer")

YIELD_PASSES = 4
"""The number of event loop iterations that a busy `enqueue` loop gives up per batch. Sending a batch, and reading an
acknowledgement, each take several. With fewer, batches pile up in the buffer while the nodes are idle."""
TOPIC_AGE_MAX_S = 1.0
"""How long an idle producer trusts the partition count, which a busy one gets with each response."""
CONFIRM_MS = 2_000
Schedule = tuple[Time, Time, int, Duration]
"""A record's ``deliver_at_ms``, ``expires_at_ms``, ``priority`` and ``deliver_after_ms``, as in `NewRecord`."""
UNSCHEDULED: Schedule = (0, 0, 0, 0)


class Producer[V = Value]:
    """Appends records to a topic. Create it with `Client.producer`; leaving its ``async with`` block flushes it.

    Within a partition, records are stored in the order in which they were sent. A record with a key goes to that key's
    partition. For records without a key, the producer picks a partition per batch.

    A record's error is raised when its receipt is awaited, and has an ``outcome``. NOT_APPLIED means that the record
    certainly was not stored, and UNKNOWN that it may have been. A record is never retried after its error is raised.

    Until the program takes a record's error from its receipt, or calls `clear_failures`, it is also raised by `flush`,
    by closing and at the end of the process, and the message or offset that led to the record is not acknowledged.
    """

    def __init__(
        self,
        topic: str,
        router: Router,
        settings: ProducerSettings,
        *,
        buffer_bytes: int,
        open_objects: OpenObjects,
        identities: ProducerIdSource | None = None,
        codec: Codec | None = None,
    ) -> None:
        self.topic = topic
        self._router = router
        self._settings = settings
        self._codec = codec
        self._producer_id_source = identities or ProducerIdManager(router, settings)
        self._buffer_budget = BufferBudget(buffer_bytes)
        self._senders: dict[int, PartitionSender] = {}
        self._partitions = 0
        self._cluster_image = router.metadata.image
        self._last_seen_topics: dict[str, TopicDescription] = {}
        """The topics of `_cluster_image` when they were last read. A newer mapping may have other limits or partitions.
        """
        self._topic: TopicDescription | None = None
        """None while no node has answered since the producer was opened."""
        self._max_record_bytes = 0
        self._max_batch_bytes = 0
        self._needs_keys = False
        self._sticky_partition = -1
        """The partition for records without a key until its batch is full, or -1 if none is chosen yet."""
        self._bytes_since_yield = 0
        """The bytes of records enqueued since `enqueue` last yielded to other tasks."""
        self._topic_confirmed_at = 0.0
        """The event loop time at which the last stored batch was begun, or the partition count was asked for."""
        self._topic_check: asyncio.Task[None] | None = None
        self._held_records: list[tuple[OutgoingRecord, Receiver[RecordReceipt], HandlerRecords | None]] = []
        """The records that wait for `_topic_check`. Later ones must queue behind them, to keep the order."""
        self._open_objects = open_objects
        self._failures = ProducerFailures(topic, open_objects.failure_watchers)
        self._is_interrupted = False
        """Whether Ctrl-C or a cancellation hides the error of closing, so that the process must report it at exit."""
        self._open = False
        self._takes_handovers = False
        """Whether other threads may hand records over. Closing ends that first, and then takes those records."""
        self._loop: asyncio.AbstractEventLoop
        self._loop_id = 0
        self._mailbox: Mailbox
        self._loop_affinity = LoopAffinity("the producer")

    # -- one record

    async def send(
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
        """Append a record, and wait until it is acknowledged.

        A time is a datetime with a time zone, or milliseconds since the Unix epoch. A delay can be a timedelta.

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
    ) -> asyncio.Future[RecordReceipt]:
        """Queue a record for sending, and return a future for its receipt. This waits for buffer space.

        The first record with a key after an idle second is sent once the topic's partition count is confirmed, or after
        two seconds.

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
        self._check_open()
        schedule = (deliver_at_ms, expires_at_ms, priority, deliver_after_ms)
        record = self._encode_one(value, key, partition, headers, timestamp_ms, schedule)
        size = record[1]
        if not self._buffer_budget.try_take(size):
            await self._buffer_budget.take(size)
        receipt = self._append_with_future(record)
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
    ) -> asyncio.Future[RecordReceipt]:
        """Queue a record like `enqueue`, but raise Overloaded instead of waiting if the buffer is full."""
        self._check_open()
        schedule = (deliver_at_ms, expires_at_ms, priority, deliver_after_ms)
        record = self._encode_one(value, key, partition, headers, timestamp_ms, schedule)
        if not self._buffer_budget.try_take(record[1]):
            raise Overloaded(
                f"the producer's buffer of {self._buffer_budget.limit} bytes is full", field="buffer_bytes"
            )
        return self._append_with_future(record)

    def _hand_over(
        self,
        receiver: Receiver[RecordReceipt],
        reserve: Callable[[int], object],
        value: V | bytes,
        key: Key,
        partition: int | None,
        headers: Headers,
        timestamp_ms: Time | None,
        schedule: Schedule,
    ) -> None:
        """Queue a record from another thread, without waiting for the event loop.

        `reserve` takes its size from the buffer if that is full. Errors that are known at once are raised.
        """
        if self._takes_handovers:
            record = self._encode_one(value, key, partition, headers, timestamp_ms, schedule)
            if not self._buffer_budget.try_take(record[1]):
                reserve(record[1])
            self._mailbox.post(self._append_handed_over, record, receiver, records_of_caller(self._loop_id))
        if not self._takes_handovers:  # another thread may have closed the producer meanwhile
            raise self._not_open_error("with")

    def _hand_over_failure(self, receiver: Receiver[RecordReceipt], error: RaftmqError) -> None:
        """Fail a record that `_hand_over` has rejected like one that a node has rejected. Any thread may call this."""
        self._mailbox.post(self._fail, error, [receiver], [records_of_caller(self._loop_id)])

    # -- many records

    async def send_batch(
        self,
        records: Sequence[NewRecord[V | bytes]],
        partition: int | None = None,
        *,
        expected_offset: int | None = None,
    ) -> BatchReceipt:
        """Append records to one partition atomically, and wait until they are acknowledged. See `enqueue_batch`."""
        return await (await self.enqueue_batch(records, partition, expected_offset=expected_offset))

    async def enqueue_batch(
        self,
        records: Sequence[NewRecord[V | bytes]],
        partition: int | None = None,
        *,
        expected_offset: int | None = None,
    ) -> asyncio.Future[BatchReceipt]:
        """Queue records to be sent as one batch. They share one future, which is several times cheaper per record.

        Records with keys require a `partition`, because their keys could map to several. So does `expected_offset`,
        which appends the batch only at exactly that offset; otherwise the future raises UnexpectedOffset. Raises the
        errors of `enqueue`.
        """
        await self._take_waiting_records()
        self._check_open()
        if self._topic is None:
            await self._find_topic()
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
        whole: ReceiptFuture[BatchReceipt] = ReceiptFuture(loop=self._loop)
        batch = sender.new_batch(whole)
        batch.expected_offset = expected_offset
        given = self._with_encoded_values(records)
        encoded = encode_batch(given)
        if encoded is not None and encoded.size <= self._max_record_bytes:
            batch.add(encoded)
        else:
            for record in given:
                batch.add(self._encode(record))
        batch.seal()
        await self._buffer_budget.take(batch.size)
        try:
            self._check_open()
            sender.raise_if_dead()
        except BaseException:
            self._buffer_budget.release(batch.size)
            raise
        owner = records_of_caller(self._loop_id)
        batch.owners.append(owner)
        sender.append_batch(batch)
        if owner is not None:
            owner.pending += 1
        return whole

    # -- life

    @property
    def buffered_bytes(self) -> int:
        """The bytes of records that are not yet acknowledged or failed."""
        return self._buffer_budget.used

    async def flush(self) -> None:
        """Send all batches immediately, and wait until every record queued so far is acknowledged or has failed.

        Raises the error of a failed record, whichever task has enqueued it, until the program has taken that error
        from the record's receipt or has called `clear_failures`. Its ``outcome`` is that of the record.
        """
        await self._wait_for_records(at_once=True)
        self._raise_failure()

    def clear_failures(self) -> list[RaftmqError]:
        """Take the errors of all records that have failed so far, and return one for each cause.

        Call this only if the program can do without those records, or sends them again.
        """
        return self._failures.clear()

    async def close(self) -> None:
        """Flush, and then stop. This takes at most the delivery timeout, and raises the errors of `flush`.

        If the call is cancelled, all unacknowledged records fail.
        """
        try:
            try:
                self._takes_handovers = False
                await self._take_waiting_records()
            finally:
                self._open = False
                self._buffer_budget.close()
            await self.flush()
        except asyncio.CancelledError:
            self._is_interrupted = True
            raise
        finally:
            self._open_objects.discard(self)
            for _, sender in sorted(self._senders.items()):
                await sender.stop()
            if self._is_interrupted:
                self._open_objects.report_at_exit(self._failures.error)
            await self._producer_id_source.close()

    async def __aenter__(self) -> Self:
        if self._settings.opens_without_cluster:
            await self._try_to_find_topic()
        else:
            self._adopt_topic(await self._router.metadata.topic(self.topic))
        self._loop_affinity.bind_to_running_loop()
        self._loop = asyncio.get_running_loop()
        self._loop_id = id(self._loop)
        self._mailbox = Mailbox.of(self._loop)
        self._topic_confirmed_at = self._loop.time()
        self._open = self._takes_handovers = True
        self._open_objects.add_producer(self)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if is_interruption(error):
            self._is_interrupted = True
            self._log_why_closing_waits()
        await close_at_end_of_block(self.close(), error)

    # -- inside

    def _log_why_closing_waits(self) -> None:
        batches = [batch for sender in self._senders.values() for batch in sender.unfinished_batches()]
        if error := next(filter(None, (batch.last_error for batch in batches)), None):
            _log.warning(
                "closing waits for %d unsent records for %s, unless it is interrupted too: %r",
                sum(batch.count for batch in batches),
                self.topic,
                error,
            )

    async def _try_to_find_topic(self) -> None:
        """Find the topic if the cluster answers soon, so that a wrong name is an error when the producer opens."""
        try:
            async with asyncio.timeout(CONFIRM_MS / 1000):
                self._adopt_topic(await self._router.metadata.topic(self.topic))
        except TimeoutError:
            pass
        except RaftmqError as error:
            if not error.retriable:
                raise

    async def _find_topic(self) -> None:
        """Wait for the cluster for up to the delivery timeout. Raises the last error, with outcome NOT_APPLIED."""
        find = partial(self._router.metadata.topic, self.topic)
        try:
            topic = await self._router.policy.call(find, may_retry_read, timeout_ms=self._settings.delivery_timeout_ms)
        except RaftmqError as error:
            raise with_outcome(error, Outcome.NOT_APPLIED) from None
        self._adopt_topic(topic)

    def _adopt_topic(self, topic: TopicDescription) -> None:
        # A partition never accepts a batch that has more records than its depth limit.
        records = min(self._settings.max_batch_records, topic.max_depth_records or 2**31)
        self._settings = replace(self._settings, max_batch_records=records)
        self._apply_topic_limits(topic)

    async def _wait_for_records(self, *, at_once: bool = False) -> None:
        """Wait until every record queued so far is acknowledged or has failed. With `at_once`, no batch lingers."""
        await self._take_waiting_records()
        waiting: list[asyncio.Future[None]] = []
        for _, sender in sorted(self._senders.items()):
            if at_once:
                sender.seal()
            waiting += [batch.finished for batch in sender.unfinished_batches()]
        if waiting:
            self._loop_affinity.check()
            await asyncio.wait(waiting)

    async def _take_waiting_records(self) -> None:
        """Wait until the records that were queued so far, on any thread, are in batches."""
        if self._open:
            self._loop_affinity.check()
            self._mailbox.drain()
        if self._topic_check is not None:
            await asyncio.wait({self._topic_check})  # its callbacks run in order, so `_on_topic_checked` comes first

    def _raise_failure(self) -> None:
        if (error := self._failures.error()) is not None:
            raise error

    def _failed_since(self, since: float) -> RaftmqError | None:
        return self._failures.error(since)

    def _unfinished_error(self) -> RaftmqError | None:
        if unsent := self._buffer_budget.used:
            text = f"{unsent} bytes of records for topic {self.topic} were still unsent: close the producer first"
            return Unavailable(text, outcome=Outcome.UNKNOWN)
        return self._failures.error()

    def _is_topic_check_due(self) -> bool:
        is_old = self._loop.time() > self._topic_confirmed_at + TOPIC_AGE_MAX_S
        return is_old and not any(sender.unfinished_batches() for sender in self._senders.values())

    def _start_topic_check(self) -> None:
        if self._topic is None:
            check = self._find_topic()
        else:
            check = self._router.refresh_if_topic_changed(self.topic, CONFIRM_MS)
        self._topic_check = asyncio.create_task(check, name="raftmq-topic-check")
        self._topic_check.add_done_callback(self._on_topic_checked)

    def _on_topic_checked(self, check: asyncio.Task[None]) -> None:
        """Append the held records once the partition count is current, so that a key does not go to the partition that
        it had before the topic changed. If no node answers soon, the old count stands.
        """
        self._topic_confirmed_at = self._loop.time()
        self._topic_check = None
        held, self._held_records = self._held_records, []
        error = None if check.cancelled() else check.exception()
        for record, receiver, owner in held:
            if isinstance(error, RaftmqError):
                self._buffer_budget.release(record[1])
                self._fail(error, [receiver], [owner])
                self._note_finished([owner])
            else:
                self._append_or_fail(record, receiver, owner)

    def _append_plain(self, value: Any, key: Key, partition: int | None) -> asyncio.Future[RecordReceipt] | None:
        """Append a record on the fast path, which is for records with only a value and an optional key.

        Returns None if the record must take the slow path, which validates everything and opens batches.
        """
        if (
            not self._buffer_budget.used  # no batch is open
            or not self._open
            or self._topic_check is not None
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
        batch = sender.batch_with_room(size)
        if batch is None or not self._buffer_budget.try_take(size):
            return None
        receipt: ReceiptFuture[RecordReceipt] = ReceiptFuture()  # naming the loop would take half as long again
        owner = records_of_caller(self._loop_id)
        if owner is not None:
            owner.pending += 1
        batch.add_plain(value, key, size, receipt, owner)
        self._bytes_since_yield += size
        return receipt

    def _append_with_future(self, record: OutgoingRecord) -> asyncio.Future[RecordReceipt]:
        receipt: ReceiptFuture[RecordReceipt] = ReceiptFuture(loop=self._loop)
        owner = records_of_caller(self._loop_id)
        self._append(record, receipt, owner)
        if owner is not None:
            owner.pending += 1
        return receipt

    def _append_handed_over(
        self, record: OutgoingRecord, receiver: Receiver[RecordReceipt], owner: HandlerRecords | None
    ) -> None:
        if owner is not None:
            owner.pending += 1
        self._append_or_fail(record, receiver, owner)

    def _append_or_fail(
        self, record: OutgoingRecord, receiver: Receiver[RecordReceipt], owner: HandlerRecords | None
    ) -> None:
        """Append a record whose caller has returned, so that only its receiver can get an error."""
        try:
            self._append(record, receiver, owner)
        except RaftmqError as error:
            self._fail(error, [receiver], [owner])
            self._note_finished([owner])

    def _append(self, record: OutgoingRecord, receiver: Receiver[RecordReceipt], owner: HandlerRecords | None) -> None:
        """Append a record whose buffer space is already reserved. An error releases the space."""
        _, size, _, _, key, partition = record
        try:
            if not self._open:
                raise Unavailable("the producer is closed", outcome=Outcome.NOT_APPLIED)
            if self._topic_check is None and (
                self._topic is None or (key is not None and partition is None and self._is_topic_check_due())
            ):
                self._start_topic_check()
            if self._topic_check is not None:
                self._held_records.append((record, receiver, owner))
                return
            if self._cluster_image.topics is not self._last_seen_topics:
                self._refresh_topic()
            if partition is None:
                partition = self._keyless_partition() if key is None else partition_for_key(key, self._partitions)
            sender = self._senders.get(partition)
            if sender is None or partition >= self._partitions:
                sender = self._sender(partition)
            sender.append(record, receiver, owner)
        except BaseException:
            self._buffer_budget.release(size)
            raise

    def _encode_one(
        self,
        value: object,
        key: Key,
        partition: int | None,
        headers: Headers,
        timestamp_ms: Time | None,
        schedule: Schedule,
    ) -> OutgoingRecord:
        """Validate and encode a record. Any thread may call this.

        Most records have only a key, a value and headers, and are encoded without building an object. Raises
        MessageTooLarge, InvalidArgument or UnknownPartition.
        """
        timestamp = 0
        if (
            type(value) is bytes
            and (key is None or type(key) is bytes)
            and not timestamp_ms
            and schedule == UNSCHEDULED
            and (encoded := encode_headers(headers) if headers else b"") is not None
        ):
            data = encode_with_headers(key, value, encoded)
            size = len(data) + RECORD_BYTES
        else:
            given: Any = value if self._codec is None else self._encoded_value(value)
            record = encode(NewRecord(given, key, headers, timestamp_ms, *schedule), self._router.metadata.clock)
            data, size, timestamp = record.data, record.size, record.last_timestamp_ms
            key = None if key is None else bytes(key_bytes(key) or b"")  # the caller may reuse its buffer
        if size > self._max_record_bytes or partition is not None or (key is None and self._needs_keys):
            self._check_limits(size, key, partition)
        return data, size, timestamp, schedule[2], key, partition

    def _encoded_value(self, value: Any) -> Any:
        """Encode a value of the producer's type, if it has one. Bytes count as encoded already."""
        return value if self._codec is None or type(value) is bytes else self._codec.encode(value)

    def _with_encoded_values(self, records: Sequence[NewRecord[Any]]) -> Sequence[NewRecord[Any]]:
        if self._codec is None:
            return records
        return [record._replace(value=self._encoded_value(record.value)) for record in records]

    def _check_limits(self, size: int, key: bytes | None, partition: int | None) -> None:
        """Check a record against what the client last heard of the topic. Any thread may call this."""
        if not isinstance(partition, int | None):
            raise InvalidArgument(f"must be an integer, not {type(partition).__name__}", field="partition")
        topic = self._cluster_image.topics.get(self.topic) or self._topic
        if topic is None:
            return  # the record's receipt gets any error
        if size > (most := self._record_size_limit(topic)):
            raise _too_large_error(size, most)
        if key is None and not topic.deletes:
            raise self._key_required_error()
        if partition is not None and not 0 <= partition < len(topic.partitions):
            raise self._unknown_partition_error(len(topic.partitions))

    def _encode(self, record: NewRecord) -> EncodedRecords:
        """Encode a record of a batch. Raises InvalidArgument, and MessageTooLarge if it exceeds the topic's limit."""
        encoded = encode(record, self._router.metadata.clock)
        if encoded.size > self._max_record_bytes:
            raise _too_large_error(encoded.size, self._max_record_bytes)
        return encoded

    def rotate_partition(self) -> None:
        """Send the following records without a key to the next partition, without waiting for the batch to fill."""
        if self._sticky_partition >= 0:
            self._sticky_partition = self._next_sticky_partition(self._sticky_partition)

    def _keyless_partition(self) -> int:
        """Return the sticky partition for records without a key. Raises KeyRequired for a compacted topic."""
        if self._needs_keys:
            raise self._key_required_error()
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

    def _key_required_error(self) -> KeyRequired:
        return KeyRequired(f"{self.topic} is a compacted topic, so every record needs a key", field="key")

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
        elif batch.whole is None:
            self._fail(batch.error, batch.receivers, batch.owners)
        else:
            self._fail(batch.error, [batch.whole], batch.owners, batch.count)
        self._note_finished(batch.owners)

    def _fail(
        self,
        error: RaftmqError,
        receivers: Sequence[Receiver[Any]],
        owners: Sequence[HandlerRecords | None],
        records_each: int = 1,
    ) -> None:
        self._failures.add(error, zip(receivers, owners, strict=True), records_each)

    def _note_finished(self, owners: Sequence[HandlerRecords | None]) -> None:
        if any(owners):
            for owner, count in Counter(filter(None, owners)).items():
                owner.note_finished(count)

    def _check_open(self) -> None:
        if not self._open:
            raise self._not_open_error("async with")
        self._loop_affinity.check()

    def _not_open_error(self, block: str) -> Exception:
        return RuntimeError(f"the producer is not open: use it inside `{block}`")


def _too_large_error(size: int, most: int) -> MessageTooLarge:
    limit = f"{most} (the setting max_batch_bytes, less the batch header)"
    return MessageTooLarge(f"the record has {size} bytes before compression, but the limit is {limit}", field="value")
