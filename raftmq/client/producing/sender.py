"""Sends one partition's batches to its leader: in order, pipelined, and without duplicates.

        append            take                 acknowledged
    open ─────> sealed ─────────> window ───────────────────> finished
                  ^                  │
                  └──── go back ─────┘   an attempt failed: every batch not acknowledged returns to the queue

The sender is in one of two phases, like a Raft leader with a follower:

* **probe**: the first batch is sent alone, and retried until it is accepted or its delivery timeout expires. The sender
  acts on errors only in this phase, where no other batch is in flight and an error is unambiguous.
* **stream**: up to ``max_in_flight`` batches are in flight, numbered in order. The first failure ends the phase. The
  sender waits for the remaining batches, goes back to the first unacknowledged one (go-back-N), and probes. The broker
  rejects sequence gaps, so nothing after a lost batch can have been applied.

By default, an idempotent producer probes with a unary call, for which the node waits until the partition has a leader.
It pipelines on the node's ProduceStream, which is cheaper for both sides. A small batch then needs no task either.

A batch that is not full lingers only while others are in flight (as in RFC 896). An idle producer sends immediately,
and a busy one fills batches for up to ``linger_ms``.

When the first batch fails permanently, the batches after it must not leave a gap in the sequence:

* If neither it nor any later batch can have been applied, the same sequence numbers are reused.
* Otherwise, the batches with an unknown outcome also fail, with that outcome. The others are sent under a higher epoch,
  which fences batches that may still be in flight. A batch with an unknown outcome is never renumbered, because it
  could then be stored twice.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

from raftmq.client.completion.handler_records import HandlerRecords
from raftmq.client.net import protobuf_conversion
from raftmq.client.net.connection import CallSize
from raftmq.client.net.event_loop import SingleFlight
from raftmq.client.net.produce_stream import Abandon
from raftmq.client.net.router import Router
from raftmq.client.producing.accumulator import (
    SPAN_MAX_MS,
    OutgoingRecord,
    ProducerBatch,
    ProducerIdAndEpoch,
    ProducerSettings,
)
from raftmq.client.producing.receipts import Receiver
from raftmq.client.retry import leader_epoch, may_retry_read, most_informative_error, timeout_error
from raftmq.client.types import BatchReceipt, RecordReceipt
from raftmq.common import rpc_methods
from raftmq.errors import (
    DeadlineExceeded,
    FencedProducer,
    InternalError,
    MessageTooLarge,
    Outcome,
    OutOfOrderSequence,
    OverflowDropped,
    QueueFull,
    RaftmqError,
    TlsFailed,
    Unavailable,
    UnknownPartition,
    UnknownProducer,
    UnknownTopic,
    with_outcome,
)
from raftmq.v1 import broker_pb2, types_pb2


class ProducerIdSource(Protocol):
    """Supplies a producer's senders with the producer id and epoch to which their sequence numbers belong."""

    async def next_identity(self, stale: ProducerIdAndEpoch | None, *, timeout_ms: int) -> ProducerIdAndEpoch:
        """Return a producer id and epoch to replace `stale`, which this sender has used so far."""

    def transaction(self) -> types_pb2.Transaction | None:
        """Return the transaction that a batch sent now belongs to, if any."""

    async def close(self) -> None: ...


class ProducerIdManager:
    """Requests a producer id on first use, and a higher epoch when a partition must restart its sequence numbers.

    One producer id serves all partitions of a producer. Epochs fence each partition separately, so that a partition may
    move to a higher epoch while the others keep theirs.
    """

    def __init__(self, router: Router, settings: ProducerSettings) -> None:
        self._router = router
        self._settings = settings
        self._current_identity: ProducerIdAndEpoch | None = None
        self._shared_identity_request = SingleFlight("raftmq-producer-id", self._request_identity)
        self._failure: RaftmqError | None = None
        """The error of the last request for a producer id, or None if it succeeded."""

    async def next_identity(self, stale: ProducerIdAndEpoch | None, *, timeout_ms: int) -> ProducerIdAndEpoch:
        """Return the current producer id and epoch. If they equal `stale`, first request a new epoch from the cluster.

        All partitions wait for the same request, each for its own `timeout_ms`, and then get the error of the last
        attempt. An attempt whose response was lost wastes an id or an epoch, but does no other harm.
        """
        if self._current_identity is not None and self._current_identity != stale:
            return self._current_identity
        try:
            return await self._shared_identity_request.result(timeout_ms)
        except TimeoutError:
            silence = DeadlineExceeded("no node has assigned a producer id", outcome=Outcome.NOT_APPLIED)
            raise self._failure or silence from None

    def transaction(self) -> None:
        return None

    async def close(self) -> None:
        await self._shared_identity_request.close()

    async def _request_identity(self) -> ProducerIdAndEpoch:
        # No record waits longer than this. Partitions that began to wait later request an identity again.
        timeout_ms = self._settings.delivery_timeout_ms
        self._current_identity = await self._router.policy.call(
            self._send_init_producer, may_retry_read, timeout_ms=timeout_ms
        )
        return self._current_identity

    async def _send_init_producer(self) -> ProducerIdAndEpoch:
        request = broker_pb2.InitProducerRequest()
        if self._current_identity is not None:
            request.producer_id, request.producer_epoch = self._current_identity
        attempt_ms = self._settings.request_timeout_ms
        try:
            response = await self._router.send_to_any_node(
                rpc_methods.INIT_PRODUCER, request, timeout_ms=attempt_ms, judge=lambda _: False
            )
        except RaftmqError as error:
            self._failure = error
            raise
        self._failure = None
        return ProducerIdAndEpoch(response.producer_id, response.producer_epoch)


LOAD_BYTES = 8 * 1024
"""Smaller batches get no additional time for a slow connection."""
SLOW_S = 2.0
"""An acknowledgement that takes longer than this many seconds counts as slow."""
HOPELESS_SHARE = 0.1
"""The largest part of its delivery timeout by which a batch can fail early; see ``_fail_nearly_expired_batches``."""


class PartitionSender:
    """Manages the open batch, the send queue and the in-flight window of one partition. Call `start` before use."""

    def __init__(
        self,
        topic: str,
        partition: int,
        router: Router,
        settings: ProducerSettings,
        identities: ProducerIdSource,
        *,
        on_sealed: Callable[[int], None],
        on_finished: Callable[[ProducerBatch], None],
    ) -> None:
        self._topic = topic
        self._partition = partition
        self._router = router
        self._settings = settings
        self._acks = settings.acks.value
        self.max_batch_bytes = settings.max_batch_bytes
        """Size at which a batch is full; may change at any time."""
        self._producer_id_source = identities
        self._on_sealed = on_sealed
        self._on_finished = on_finished

        self._open: ProducerBatch | None = None
        self._sealed_batches: deque[ProducerBatch] = deque()
        self._in_flight_batches: list[ProducerBatch] = []
        # Invariant: in _in_flight_batches, followed by _sealed_batches, numbered batches come first, and in order.
        self._send_tasks: set[asyncio.Task[None]] = set()
        self._directly_sent_batches: dict[ProducerBatch, Abandon] = {}
        """The batches that are in flight without a task."""
        self._pipelines_on_stream = settings.idempotent if settings.stream is None else settings.stream
        self._in_flight_limit = settings.max_in_flight
        """The current limit on batches in flight. It drops below ``max_in_flight`` while acknowledgements are slow."""
        self._is_pipelining = False
        self._must_stop_pipelining = False
        """Whether the stream phase must end, so that no more batches may be launched."""
        self._is_sealing = False
        """Whether the open batch is about to be closed and sent. Other batches must not overtake it."""
        self._linger_timer: asyncio.TimerHandle | None = None
        self._span: asyncio.TimerHandle | None = None
        """Seals the open batch if it waits behind others for long."""
        self._loop = asyncio.get_running_loop()
        self._fatal_error: RaftmqError | None = None
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        """None after the program has cancelled it, as when it cancels all tasks. The next batch starts it again."""
        self._is_stopped = False

        self._identity: ProducerIdAndEpoch | None = None if settings.idempotent else ProducerIdAndEpoch(0, 0)
        self._stale_identity: ProducerIdAndEpoch | None = None
        self._next_sequence = 0
        self._acked_leader_epoch = 0
        self._topic_id: int | None = None
        # Invariant: the three fields above belong to the current producer id and epoch.

    # -- filling

    def new_batch(self, whole: Receiver[BatchReceipt] | None = None) -> ProducerBatch:
        return ProducerBatch(self._settings, self._on_finished, whole)

    def append(self, record: OutgoingRecord, receiver: Receiver[RecordReceipt], owner: HandlerRecords | None) -> None:
        """Add a record to the open batch. Raises the sender's fatal error."""
        size = record[1]
        batch = self._open
        if batch is None or batch.size + size > self.max_batch_bytes:
            self.raise_if_dead()
            self.seal()
            batch = self._open = self.new_batch()
            if self._sealed_batches or self._in_flight_batches:
                span_ms = min(SPAN_MAX_MS, self._settings.delivery_timeout_ms / 10)
                self._span = self._loop.call_later(span_ms / 1000, self.seal)
            self._send_ready_batches()
        batch.add_record(record, receiver, owner)
        if batch.count >= self._settings.max_batch_records:
            self.seal()

    def batch_with_room(self, size: int) -> ProducerBatch | None:
        """Return the open batch if it has room for a record of `size` bytes, and will not be full after it."""
        batch = self._open
        if batch is None or batch.size + size > self.max_batch_bytes:
            return None
        return batch if batch.count + 1 < self._settings.max_batch_records else None

    def append_batch(self, batch: ProducerBatch) -> None:
        """Queue a complete batch for sending, behind all records that were appended earlier."""
        self.seal()
        self._queue(batch)

    def seal(self) -> None:
        """Close the open batch, if there is one, so that it is sent without waiting for more records."""
        batch = self._open
        self._open = None
        if batch is not None:
            self._stop_timers()
            batch.deadline = self._loop.time() + self._settings.delivery_timeout_ms / 1000
            batch.seal()
            self._queue(batch)

    def _queue(self, batch: ProducerBatch) -> None:
        self._sealed_batches.append(batch)
        self._send_ready_batches()
        self._on_sealed(self._partition)

    def raise_if_dead(self) -> None:
        if self._fatal_error is not None:
            raise self._fatal_error

    def unfinished_batches(self) -> list[ProducerBatch]:
        """Return all batches that are neither acknowledged nor failed yet."""
        return [*self._in_flight_batches, *self._sealed_batches, *([self._open] if self._open is not None else [])]

    # -- life

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name=f"raftmq-producer-{self._topic}-{self._partition}")
        self._task.add_done_callback(self._on_task_done)

    async def stop(self) -> None:
        """Stop sending, and fail all unacknowledged batches. Each error says whether its batch may have been
        appended.
        """
        if tasks := self._cancel_sending():
            await asyncio.wait(tasks)
        self._fail_permanently(Unavailable("the producer is closed", outcome=Outcome.NOT_APPLIED))

    def fail(self, error: RaftmqError) -> None:
        """Fail all batches, and every later `append`, with `error`. The caller must still call `stop`."""
        self._cancel_sending()
        self._fail_permanently(error)

    def _cancel_sending(self) -> list[asyncio.Task[None]]:
        self._is_stopped = True
        self._is_pipelining = False
        self._stop_timers()
        for abandon in list(self._directly_sent_batches.values()):
            abandon()
        tasks = [task for task in (self._task, *self._send_tasks) if task is not None]
        for task in tasks:
            task.cancel()
        return tasks

    def start_over(self) -> None:
        """Restart the sequence numbers at 0 under a new producer id or epoch. All batches must have finished."""
        assert not self.unfinished_batches()
        self._stale_identity = self._identity
        self._identity = None
        self._must_stop_pipelining = True  # the first batch is sent alone

    async def _run(self) -> None:
        if self._is_pipelining:  # the previous task was cancelled
            await self._wait_until_pipelining_ends()
        while True:
            if self._open is None and not self._sealed_batches:
                await self._wait()
            elif await self._send_oldest_batch_alone():
                await self._pipeline_batches()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._must_stop_pipelining = True
            if task is self._task and not self._is_stopped:
                self._task = None
                self._send_ready_batches()
        elif (error := task.exception()) is not None:
            self._fail_after_crash(error)

    def _fail_after_crash(self, error: BaseException) -> None:
        """Fail the batches after a bug in the sender, so that no caller waits forever."""
        for batch in self.unfinished_batches():
            batch.note_send_outcome(Outcome.UNKNOWN if batch.attempts else Outcome.NOT_APPLIED)
        self._fail_permanently(InternalError(f"the producer failed: {error!r}"))
        self._loop.call_exception_handler({"message": "raftmq producer failed", "exception": error})

    # -- probe

    async def _send_oldest_batch_alone(self) -> bool:
        """Send only the oldest queued batch, retrying until it is accepted or fails permanently. Return True if
        accepted.
        """
        assert not self._in_flight_batches
        if not self._sealed_batches:
            self.seal()
        # The batch stays in the queue: if the sender is stopped meanwhile, the batch fails with the others.
        batch = self._sealed_batches[0]
        if isinstance(batch.last_error, OverflowDropped):
            # The topic's overflow policy dropped the batch while it was in flight. A retry would bypass that policy.
            self._fail_oldest_batch(batch, batch.last_error)
            return False
        if batch.last_error is not None and batch.outcome is not Outcome.NOT_APPLIED and not self._settings.idempotent:
            self._fail_oldest_batch(batch, batch.last_error)  # the attempt was cancelled
            return False

        async def attempt() -> None:
            await self._sequence_first_batch(batch)
            await self._send(batch, on_stream=bool(self._settings.stream))

        def judge(error: RaftmqError) -> bool:
            return self._may_retry(batch, error) and not (isinstance(error, QueueFull) and self._may_split(batch))

        allowed_ms = self._delivery_time_left_ms(batch)
        try:
            await self._router.policy.call(attempt, judge, timeout_ms=allowed_ms)
        except RaftmqError as error:
            if isinstance(error, MessageTooLarge):
                await self._router.refresh_quietly(
                    self._delivery_time_left_ms(batch)
                )  # the topic's limit was probably lowered
            if not (isinstance(error, MessageTooLarge | QueueFull) and self._split_first_batch(batch)):
                if isinstance(error, DeadlineExceeded) and batch.last_rejection is not None:
                    error = timeout_error(batch.last_rejection, self._settings.delivery_timeout_ms)
                # The delivery timeout has expired.
                elif self._may_retry(batch, error) and not isinstance(error, UnknownProducer):
                    error = timeout_error(batch.last_error or error, self._settings.delivery_timeout_ms)
                self._fail_oldest_batch(batch, error)
                if isinstance(error, DeadlineExceeded) and batch.outcome is not Outcome.NOT_APPLIED:
                    self._fail_nearly_expired_batches(error, allowed_ms)
            return False
        self._sealed_batches.popleft()
        return True

    async def _sequence_first_batch(self, batch: ProducerBatch) -> None:
        if self._identity is None:
            self._identity = await self._producer_id_source.next_identity(
                self._stale_identity, timeout_ms=self._delivery_time_left_ms(batch)
            )
            self._next_sequence = self._acked_leader_epoch = 0
            self._topic_id = self._router.metadata.image.topic_id(self._topic)
        self._assign_sequence(batch)

    def _may_retry(self, batch: ProducerBatch, error: RaftmqError) -> bool:
        """Return whether retrying the batch may succeed, without regard to the delivery timeout."""
        if batch.outcome is not Outcome.NOT_APPLIED and not self._settings.idempotent:
            return False
        if isinstance(error, (OutOfOrderSequence, UnknownProducer)):
            # A deposed leader that does not know of its successor lacks the batches that the successor acknowledged.
            return leader_epoch(error) < self._acked_leader_epoch and not self._is_topic_recreated_error(error)
        if isinstance(error, (UnknownTopic, UnknownPartition)):
            # The node that answered may have stale metadata, unless the refreshed metadata says the same.
            return self._router.metadata.image.has_partition(self._topic, self._partition)
        return error.retriable and (self._settings.wait_if_full or not isinstance(error, QueueFull))

    def _is_topic_recreated_error(self, error: RaftmqError) -> bool:
        """Return whether `error` is an UnknownProducer error that occurred because the topic was deleted and
        recreated.
        """
        present = self._router.metadata.image.topic_id(self._topic)
        is_another = None not in (present, self._topic_id) and present != self._topic_id
        return is_another and isinstance(error, UnknownProducer)

    def _fail_oldest_batch(self, batch: ProducerBatch, error: RaftmqError) -> None:
        """Handle the final failure of the oldest queued batch, after a non-retriable error or the delivery timeout.

        Depending on the error, the later batches fail too, or are sent with new sequence numbers.
        """
        if isinstance(error, (OutOfOrderSequence, FencedProducer)) or self._settings.in_transaction:
            # Acknowledged records are missing, or another producer has taken over, so no further batch can be sent. A
            # transaction that lacks one of its records must not be committed.
            self._fail_permanently(error)
            return
        if self._is_topic_recreated_error(error):
            for b in self._sealed_batches:
                b.outcome = Outcome.NOT_APPLIED  # if it was applied, it was deleted with the old topic
        starts_over = isinstance(error, UnknownProducer) and bool(batch.sequence)
        if not starts_over or batch.outcome is not Outcome.NOT_APPLIED:
            self._sealed_batches.popleft()
            batch.fail(with_outcome(error, batch.outcome))
        if not self._settings.idempotent:
            return
        doubtful = [b for b in self._sealed_batches if b.outcome is not Outcome.NOT_APPLIED]
        if self._identity is not None and (starts_over or doubtful or batch.outcome is not Outcome.NOT_APPLIED):
            self._stale_identity = self._identity
            self._identity = None
        elif batch.sequence is not None:
            self._next_sequence = batch.sequence
        self._sealed_batches = deque(b for b in self._sealed_batches if b.outcome is Outcome.NOT_APPLIED)
        for b in self._sealed_batches:
            b.clear_sequence()
        for b in doubtful:
            b.fail(Unavailable("an earlier batch failed while this one was in flight", outcome=b.outcome))

    def _fail_nearly_expired_batches(self, error: DeadlineExceeded, allowed_ms: int) -> None:
        """Fail the batches that are about to expire, if the probe that has timed out had only `allowed_ms` itself.

        Behind an expired batch, each probe gets only the time between two batches. If that is less than a round trip,
        a producer that keeps sending would never succeed again, even with a healthy cluster. The next probe needs time
        for two requests, as it begins a new epoch. After `_fail_oldest_batch`, no queued batch is numbered or can be
        applied.
        """
        needed_ms = min(2 * self._settings.request_timeout_ms, HOPELESS_SHARE * self._settings.delivery_timeout_ms)
        while (
            allowed_ms < needed_ms
            and self._sealed_batches
            and self._delivery_time_left_ms(self._sealed_batches[0]) < needed_ms
        ):
            batch = self._sealed_batches.popleft()
            batch.fail(with_outcome(error, batch.outcome))

    def _may_split(self, batch: ProducerBatch) -> bool:
        """Splitting is not possible if a batch may have been applied, because it must keep its sequence number."""
        return batch.is_divisible and all(b.outcome is Outcome.NOT_APPLIED for b in self._sealed_batches)

    def _split_first_batch(self, batch: ProducerBatch) -> bool:
        """Split the first batch, which is too large for the topic or for the free depth of a queue, and return whether
        that was possible.
        """
        if not self._may_split(batch):
            return False
        self._next_sequence = batch.sequence or 0
        self._sealed_batches.popleft()
        for b in self._sealed_batches:
            b.clear_sequence()
        self._sealed_batches.extendleft(reversed(batch.split_in_half()))
        return True

    # -- stream

    async def _pipeline_batches(self) -> None:
        """Pipeline batches up to the in-flight limit until an attempt fails, then rewind to the first unacknowledged
        batch.
        """
        self._is_pipelining = True
        self._must_stop_pipelining = False
        self._send_ready_batches()
        await self._wait_until_pipelining_ends()

    async def _wait_until_pipelining_ends(self) -> None:
        while not self._must_stop_pipelining or self._send_tasks or self._directly_sent_batches:
            await self._wait()
        self._is_pipelining = False
        self._requeue_in_flight()

    def _requeue_in_flight(self) -> None:
        """Requeue the in-flight batches for a retry, except those that must not be sent twice."""
        window = self._in_flight_batches
        self._in_flight_batches = []
        for batch in reversed(window):
            if batch.outcome is Outcome.NOT_APPLIED or self._settings.idempotent:
                self._sealed_batches.appendleft(batch)
            else:
                assert batch.last_error is not None
                batch.fail(with_outcome(batch.last_error, batch.outcome))

    def _send_ready_batches(self) -> None:
        """Send the batches that fit the in-flight window. If the sender is not pipelining, wake its task instead."""
        if self._must_stop_pipelining or not self._is_pipelining:
            self._wake.set()
            if self._task is None and not self._is_stopped and self.unfinished_batches():
                self.start()
            return
        while not self._is_sealing and len(self._in_flight_batches) < self._in_flight_limit:
            if self._sealed_batches:
                batch = self._move_to_in_flight()
                if not self._try_send_directly(batch):
                    self._start_send_task(self._send_in_flight(batch))
            elif self._open is None or (self._in_flight_batches and self._should_linger(self._open)):
                return
            else:
                self._is_sealing = True
                self._loop.call_soon(self._seal_and_send)

    def _move_to_in_flight(self) -> ProducerBatch:
        """Move the first queued batch into the in-flight window."""
        batch = self._sealed_batches.popleft()
        self._assign_sequence(batch)
        self._in_flight_batches.append(batch)
        batch.window_position = len(self._in_flight_batches)
        return batch

    def _should_linger(self, batch: ProducerBatch) -> bool:
        """Return whether an unsent batch is still within ``linger_ms``, and if so, set a timer for the end of that
        time.
        """
        left_s = batch.created + self._settings.linger_ms / 1000 - self._loop.time()
        if left_s > 0 and self._linger_timer is None:
            self._linger_timer = self._loop.call_later(left_s, self._on_linger_expired)
        return left_s > 0

    def _on_linger_expired(self) -> None:
        self._linger_timer = None
        self._send_ready_batches()

    def _stop_timers(self) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        if self._span is not None:
            self._span.cancel()
            self._span = None

    def _start_send_task(self, flight: Coroutine[Any, Any, None]) -> None:
        # Tasks start in the order of their creation, and so do their calls, so batches are sent in order.
        task = self._loop.create_task(flight)
        self._send_tasks.add(task)
        task.add_done_callback(self._on_request_done)

    def _seal_and_send(self) -> None:
        """Close and send the first batch, which was still open when it was scheduled. Closing it this late lets it
        include all records that were appended in that event loop iteration.
        """
        self._is_sealing = False
        try:
            if (
                self._is_pipelining
                and self._open is not None
                and not self._sealed_batches
                and not self._must_stop_pipelining
            ):
                self.seal()
            else:
                self._send_ready_batches()
        except Exception as error:  # noqa: BLE001
            self._fail_after_crash(error)

    def _try_send_directly(self, batch: ProducerBatch) -> bool:
        """Try to send a small batch directly on the open produce stream, which avoids the cost of an asyncio task.
        Return whether the batch was sent.

        This is not possible while a task is sending, because this batch could overtake that task's batch.
        """
        if not self._pipelines_on_stream or self._send_tasks or batch.size >= LOAD_BYTES:
            return False
        began = self._loop.time()
        try:
            timeout_ms = self._attempt_timeout_ms(batch, began)
            channel = self._router.channel_for(self._topic, self._partition)
        except RaftmqError:
            return False  # the task gets the same error, and handles it
        abandon = channel.submit(
            self._request(batch), timeout_ms, partial(self._on_direct_send_done, batch, began, timeout_ms)
        )
        if abandon is None:
            return False
        batch.attempts += 1
        self._directly_sent_batches[batch] = abandon
        return True

    def _on_direct_send_done(
        self, batch: ProducerBatch, began: float, timeout_ms: int, result: broker_pb2.ProduceResponse | RaftmqError
    ) -> None:
        """Handle the response or error for a batch that was sent directly on the stream, and send the next batches."""
        del self._directly_sent_batches[batch]
        try:
            if isinstance(result, RaftmqError):
                raise result
            self._router.learn(self._topic, self._partition, result.header)
            self._on_acknowledged(batch, began, result)
        except RaftmqError as error:
            self._note_failure(batch, timeout_ms, error)
            self._must_stop_pipelining = True
            if self._is_pipelining:
                self._start_send_task(self._router.refresh_after(error, batch.deadline))
        except Exception as error:  # noqa: BLE001
            self._fail_after_crash(error)
        self._send_ready_batches()

    async def _send_in_flight(self, batch: ProducerBatch) -> None:
        try:
            await self._send(batch, on_stream=self._pipelines_on_stream)
        except RaftmqError:
            # `_send_oldest_batch_alone` acts on the error, when no other batch is in flight.
            self._must_stop_pipelining = True

    def _on_request_done(self, task: asyncio.Task[None]) -> None:
        self._send_tasks.discard(task)
        self._on_task_done(task)
        self._send_ready_batches()

    # -- both

    def _assign_sequence(self, batch: ProducerBatch) -> None:
        if self._settings.idempotent and batch.sequence is None:
            assert self._identity is not None
            batch.assign_sequence(self._identity, self._next_sequence)
            self._next_sequence += batch.count

    async def _send(self, batch: ProducerBatch, *, on_stream: bool) -> None:
        """Send a batch once. Raises RaftmqError, after noting in the batch whether it may have been applied."""
        began = self._loop.time()
        timeout_ms = self._attempt_timeout_ms(batch, began)
        left_ms = int((batch.deadline - began) * 1000)
        request = self._request(batch)
        protobuf_conversion.set_duration(request.timeout, timeout_ms)
        load = CallSize(sent=batch.size, limit_ms=left_ms) if batch.size >= LOAD_BYTES else None
        batch.attempts += 1
        try:
            response = await self._router.produce(
                request, timeout_ms=timeout_ms, left_ms=left_ms, stream=on_stream, load=load
            )
        except RaftmqError as error:
            self._note_failure(batch, timeout_ms, error)
            raise
        except asyncio.CancelledError:
            self._note_failure(batch, timeout_ms, Unavailable("the send was cancelled", outcome=Outcome.UNKNOWN))
            raise
        self._on_acknowledged(batch, began, response)

    def _attempt_timeout_ms(self, batch: ProducerBatch, now: float) -> int:
        """Return the timeout of the next attempt to send `batch`. Raises DeadlineExceeded if its delivery timeout has
        expired.
        """
        timeout_ms = int(min((batch.deadline - now) * 1000, self._settings.request_timeout_ms))
        if timeout_ms <= 0:
            raise DeadlineExceeded(
                "the delivery timeout expired before the batch could be sent", outcome=Outcome.NOT_APPLIED
            )
        return timeout_ms

    def _request(self, batch: ProducerBatch) -> broker_pb2.ProduceRequest:
        return broker_pb2.ProduceRequest(
            topic=self._topic,
            partition=self._partition,
            batch=batch.message,
            acks=self._acks,
            expected_offset=batch.expected_offset,
            transaction=self._producer_id_source.transaction(),
        )

    def _note_failure(self, batch: ProducerBatch, timeout_ms: int, error: RaftmqError) -> None:
        batch.note_send_outcome(error.outcome)
        # A certificate problem lasts, so it explains a timeout better than the silence of another node does.
        before = batch.last_error
        batch.last_error = most_informative_error(before, error) if isinstance(before, TlsFailed) else error
        if not isinstance(error, DeadlineExceeded) or timeout_ms == self._settings.request_timeout_ms:
            batch.last_rejection = error if error.retry_after_ms and error.outcome is Outcome.NOT_APPLIED else None

    def _on_acknowledged(self, batch: ProducerBatch, began: float, response: broker_pb2.ProduceResponse) -> None:
        ended = self._loop.time()
        receipt = response.receipt
        self._adapt_in_flight_limit(batch, ended - began)
        self._acked_leader_epoch = max(self._acked_leader_epoch, receipt.leader_epoch)
        self._topic_id = self._topic_id or self._router.metadata.image.topic_id(self._topic)
        if batch in self._in_flight_batches:
            self._in_flight_batches.remove(batch)
        if not batch.finished.done():  # The batch has failed already if the sender was stopped meanwhile.
            latency_us = int((ended - batch.created) * 1_000_000)
            batch.succeed(protobuf_conversion.receipt(receipt, latency_us=latency_us, attempts=batch.attempts))

    def _adapt_in_flight_limit(self, batch: ProducerBatch, seconds: float) -> None:
        """Adapt the limit on in-flight batches to the connection's speed, given that `batch` took `seconds`.

        Batches beyond what the connection can carry in `SLOW_S` would only wait on the wire, and would have to be
        resent if the connection broke. The lower limit follows from what was in flight with `batch`, not from the
        present limit, so that one delay does not count once for each batch.
        """
        if not self._in_flight_batches:  # the batch was sent alone
            fits = int(SLOW_S / max(seconds, 0.001))
        else:
            fits = int(batch.window_position * SLOW_S / seconds) if seconds > SLOW_S else self._in_flight_limit + 1
        self._in_flight_limit = min(max(fits, 1), self._settings.max_in_flight)

    def _fail_permanently(self, error: RaftmqError) -> None:
        """Fail all batches, and every later `append`, with `error`."""
        if self._fatal_error is not None:
            return
        self._fatal_error = error
        batches = self.unfinished_batches()
        self._in_flight_batches = []
        self._sealed_batches = deque()
        self._open = None
        for batch in batches:
            batch.fail(with_outcome(error, batch.outcome))

    async def _wait(self) -> None:
        await self._wake.wait()
        self._wake.clear()

    def _delivery_time_left_ms(self, batch: ProducerBatch) -> int:
        return int((batch.deadline - self._loop.time()) * 1000)
