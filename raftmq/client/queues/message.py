"""Provides `QueueMessage`, a message that a queue consumer has received and must acknowledge."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Coroutine, Sequence
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Protocol, Self, TypeVar

from raftmq.client.completion.handler_records import (
    HandlerRecords,
    Holder,
    holder_for,
    is_caller_among,
    note_verdict,
    wait_until_stored,
)
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.handling.requests import DEADLINE, Status, parse_deadline, send_reply, send_status
from raftmq.client.handling.sender import Sender
from raftmq.client.net.event_loop import check_loop, is_current_task_cancelling
from raftmq.client.queues.acknowledgements import AckReceipt, SettleCallback, SettleKind, Settler, SettleResult
from raftmq.client.queues.leases import Lease as Lease
from raftmq.client.queues.leases import LeasedDelivery, LeaseRenewer
from raftmq.client.times import Duration, to_ms
from raftmq.client.tracing import is_tracing, processing, trace_send, with_work
from raftmq.client.types import Acks, BatchReceipt, Headers, NewRecord, Value, id_in
from raftmq.client.verdicts import DeadLetter, InvalidValue, Retry, describe_error, verdict_in
from raftmq.errors import InvalidArgument, LeaseExpired, Outcome, PreconditionFailed, RaftmqError, Unavailable
from raftmq.v1 import queue_pb2

LEASE_MS_MIN, LEASE_MS_MAX = 100, 12 * 3_600_000
"""The broker's limits on a lease. A worker that assumed a longer lease would keep processing a message that another
worker has.
"""

RETURNS_MAX = 10
"""After this many deliveries without a failure, a cancelled handler counts as a failure. See
`QueueMessage._return_to_queue`.
"""

_CANCELLED_ELSEWHERE = "CancelledError: an operation that the handler was awaiting was cancelled"

P = ParamSpec("P")
R = TypeVar("R")
SettleMethod = Callable[Concatenate["QueueMessage[Any]", P], Coroutine[Any, Any, R]]


class MessageOwner(Protocol):
    """The operations that a message needs from the worker that leased it."""

    topic: str
    group: str
    _leases: LeaseRenewer
    _open_objects: OpenObjects
    _sender: Sender | None

    def _settler(self, partition: int) -> Settler: ...
    def _acknowledge_in_background(self, message: QueueMessage[Any], *, from_thread: bool = False) -> bool: ...
    def _forget(self, delivery: LeasedDelivery) -> None: ...
    def _on_message_abandoned(self, delivery: LeasedDelivery) -> None: ...


class KeyOrder(Protocol):
    """Keeps messages with the same key in order when they are leased together. `SameKeySequence` implements it."""

    is_broken: bool

    def deliver_next(self) -> None: ...
    def end(self) -> None: ...
    async def wait_for_earlier_acks(self) -> None: ...
    def acknowledge(self, message: QueueMessage[Any], callback: SettleCallback) -> None: ...


def _remember_settlement_call[**P, R](method: SettleMethod[P, R]) -> SettleMethod[P, R]:
    """Decorate a method such as `ack` or `retry` so that the message remembers the call even if the caller forgets
    ``await``.

    `method` never runs in that case, so a message that the application meant to dead-letter would otherwise be
    acknowledged.
    """

    @wraps(method)
    def call(message: QueueMessage[Any], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        message._requested_settlement = lambda later: method(
            later, *args, **kwargs
        )  # no reference to the message: see `__del__`
        return method(message, *args, **kwargs)

    return inspect.markcoroutinefunction(call)


class QueueMessage[V = bytes | None]:
    """A message that is leased to this queue consumer. Acknowledge or reject it once, with one of its methods or with
    ``async with``:

        async with message:       # acknowledged in the background after the block; retried if the block raises
            await handle(message.value)

    A block or handler that raises `Retry` chooses the delay, and one that raises `DeadLetter` parks the message.

    An acknowledgement first waits for the records that the task or thread has enqueued through the same client since
    it took the message or entered its block. If one has failed and the program has not taken its error, `ack` raises
    that error, and the message stays leased. In a task or thread that was only handed the message, `ack` does the same
    for all of the client's records to other topics.

    Every method raises LeaseExpired if the lease has expired, because another worker may have the message by then. In a
    group with ``late_acks``, `ack` raises it only if another worker does have it. After an error with outcome
    NOT_APPLIED, such as InvalidArgument, this worker still holds the message and can settle it again.
    """

    __slots__ = (
        "__dict__",  # for the attributes with a default, which most messages never set
        "_worker",
        "append_time_ms",
        "attempt",
        "delivery",
        "failures",
        "first_delivery_time_ms",
        "offset",
        "partition",
        "token",
        "topic",
        "value",
    )

    key: bytes | None = None
    value: V
    headers: tuple[tuple[str, bytes], ...] = ()
    timestamp_ms: int | None = None
    """The producer's timestamp in milliseconds since the Unix epoch, or None if it set none."""
    is_settled: bool = False
    """Whether the application has settled the message, or handed it to another process."""
    _deadline_ms = 0
    """If the message is a request, when its caller gives up."""
    _needs_admission = False
    """Whether the message has a deadline to check, or a value to parse, before the application gets it."""
    _has_reply = False
    """Whether the application has called `reply` or `Client.reply` for the message."""
    _has_handler_failed = False
    """Whether the message is dead-lettered for a mistake of its handler, and not by its choice."""
    _key_run: KeyOrder | None = None
    """The messages with the same key that were leased with this one. It is set while this is the key's current message.
    """
    _requested_settlement: Callable[[QueueMessage[Any]], Coroutine[Any, Any, object]] | None = None
    """The settlement that the application has called but not yet awaited."""
    _settle_error: RaftmqError | None = None
    """The error that rejected the last settlement."""
    _reply_error: RaftmqError | None = None
    """The error of the last reply, which counts as `_settle_error` until another reply is sent."""
    _is_handled = False
    """Whether the worker acknowledges the message in the background."""
    _is_in_transaction = False
    """Whether an open transaction will acknowledge the message."""
    _processing_context: contextlib.AbstractContextManager[object] | None = None
    """The ``async with`` block that the application is in."""
    _marks: tuple[tuple[Holder, HandlerRecords], ...] = ()
    """The tasks and threads that hold the message, each with the beginning of its records since then."""
    _records: tuple[HandlerRecords, ...] = ()
    """The records of those that no longer hold it."""

    def __init__(self, worker: MessageOwner, wire: queue_pb2.QueueMessage, lease: Lease) -> None:
        self._worker = worker
        self.topic = worker.topic
        self.partition = wire.partition
        self.offset = wire.offset
        self.token = wire.token
        """Identifies the lease. Any process can pass it to `Queues.settle` until the lease expires."""
        self.delivery = LeasedDelivery(self.topic, self.partition, self.offset, self.token, lease)
        """The worker's internal state for the message."""
        record = wire.record
        self.value = record.value or (b"" if record.HasField("value") else None)  # type: ignore[assignment]
        if record.HasField("key"):
            self.key = record.key
        if record.headers:
            self.headers = tuple([(header.name, header.value) for header in record.headers[:]])
            if self.headers[0][0] == DEADLINE:
                self._deadline_ms = parse_deadline(self.headers[0][1], self.topic, record.expires_at_ms)
                self._needs_admission = True
        if record.timestamp_ms:
            self.timestamp_ms = record.timestamp_ms
        self.append_time_ms = wire.append_time_ms
        self.first_delivery_time_ms = wire.first_delivery_time_ms or None
        """The first delivery time in milliseconds since the Unix epoch, or None if the cluster was too old to record
        it."""
        self.attempt = wire.attempt
        """The number of this delivery, starting at 1."""
        self.failures = wire.failures
        """The number of deliveries that have failed."""

    def __repr__(self) -> str:
        return f"<QueueMessage {self.delivery} attempt {self.attempt}>"

    def __del__(self) -> None:
        """Notify the worker if the message is garbage-collected without being acknowledged or rejected."""
        if not self.is_settled:
            self._worker._on_message_abandoned(self.delivery)

    @property
    def group(self) -> str:
        """The name of the work queue (queue group) that the message was delivered to."""
        return self._worker.group

    @property
    def id(self) -> str | None:
        """The id that the sender gave the record, or None. See `NewRecord`."""
        return id_in(self.headers)

    @property
    def time_ms(self) -> int:
        """The producer's timestamp, or the append time if it set none, in milliseconds since the Unix epoch."""
        return self.timestamp_ms or self.append_time_ms

    @property
    def lease_left_ms(self) -> int:
        """The milliseconds for which the lease is certain to last, by this process's clock. At 0, it may have
        expired."""
        return self.delivery.lease.left_ms

    @_remember_settlement_call
    async def ack(self, *, processed_key: bytes = b"") -> bool:
        """Acknowledge the message, so that it is not delivered again.

        `processed_key` is a deduplication key that is recorded atomically with the acknowledgement. Returns False if it
        had already been recorded for another message.
        """
        result = await self._settle(SettleKind.ACK, processed_key=processed_key)
        return not result.already_processed

    @_remember_settlement_call
    async def ack_and_publish(
        self, records: Sequence[NewRecord], *, processed_key: bytes = b"", acks: Acks = Acks.ALL
    ) -> BatchReceipt | None:
        """Atomically acknowledge the message and publish `records`, as one log entry.

        The records are appended to this message's partition, so this group receives them too. Mark them with a header,
        and acknowledge those when they arrive.

        Returns None if `processed_key` had already been recorded for another message. This message is then
        acknowledged, and nothing is published.

        Raises LeaseExpired, in which case nothing was published. An error with outcome UNKNOWN needs no handling: if
        the call was not applied, the message is redelivered.
        """
        self._requested_settlement = None
        keys = [processed_key] if processed_key else []
        return (await ack_and_publish([self], records, keys, acks)).receipt

    @_remember_settlement_call
    async def release(self, *, undelivered: bool = False) -> None:
        """Release the message for immediate redelivery. This counts as a delivery unless `undelivered` is set, and
        never as a failure.
        """
        if undelivered:
            self._requested_settlement = None
            check_loop("the message", self.delivery.lease.loop)
            note_verdict(self._handler_records(), will_be_repeated=True)
            await self._release_unseen()
        else:
            await self._settle(SettleKind.RELEASE)

    @_remember_settlement_call
    async def retry(self, *, delay_ms: Duration | None = None, error: str | BaseException = "") -> bool:
        """Mark the message as failed, and redeliver it after `delay_ms`, or after the queue's back-off if that is None.

        `error` is a text or an exception that describes the failure for operators, and its first 1,024 bytes are kept.
        Returns False if the message has failed too often and was parked or dropped, according to the group's settings.
        """
        result = await self._settle(SettleKind.RETRY, delay_ms=to_ms(delay_ms), error=error)
        return not result.is_at_end

    @_remember_settlement_call
    async def park(self, reason: str, *, error: str | BaseException = "") -> None:
        """Dead-letter the message. It is not delivered again until an operator redrives it.

        `reason` is a short text to filter by, and its first 128 bytes are kept. `error` is the same as in `retry`.
        """
        await self._settle(SettleKind.PARK, reason=reason, error=error)

    @_remember_settlement_call
    async def reply(self, value: Value, *, headers: Headers = ()) -> None:
        """Reply to this request, and wait until the reply is stored. The message must still be acknowledged.

        Raises the errors of `Client.reply`. After one, the end of the handler or block retries the message.
        """
        self._requested_settlement = None
        self._has_reply = True
        if self._settle_error is self._reply_error:
            self._settle_error = None
        try:
            await self._send_reply(value, headers)
        except RaftmqError as error:
            self._settle_error = self._reply_error = error
            raise

    async def extend(self, lease_ms: Duration | None = None, *, alone: bool = False) -> None:
        """Extend the lease (visibility timeout) to `lease_ms` from now (100 ms to 12 h), or by the queue's lease time
        if that is None.

        This extends all messages that share the lease, which are those from the same response.

        With `alone`, only this message is affected, and its lease ends at exactly that time, which may be sooner than
        before, down to 0. All later calls then behave as `alone`, and the worker stops extending the lease
        automatically.
        """
        lease_ms = to_ms(lease_ms)
        low = 0 if alone else LEASE_MS_MIN
        if lease_ms is not None and not low <= lease_ms <= LEASE_MS_MAX:
            raise InvalidArgument(f"must be between {low} and {LEASE_MS_MAX}, not {lease_ms}", field="lease_ms")
        check_loop("the message", self.delivery.lease.loop)
        began = asyncio.get_running_loop().time()
        before = self.delivery.lease
        alone = alone or before.is_fixed
        if alone:  # set first, since a failed call may still shorten the lease
            surely_ms = min(before.left_ms, LEASE_MS_MIN if lease_ms is None else lease_ms)
            self.delivery.lease = Lease(surely_ms, began, is_fixed=True)
        try:
            left_ms, refused = await self._worker._settler(self.partition).extend([self.token], lease_ms, alone=alone)
        except RaftmqError as error:
            if alone and error.outcome is Outcome.NOT_APPLIED:
                self.delivery.lease = before
                self._worker._leases.watch(self.delivery)
            raise
        if refused:
            raise refused[0]
        self.delivery.lease.length_ms = left_ms
        self.delivery.lease.since = began
        self.delivery.lease.ends_by = self.delivery.lease.loop.time() + left_ms / 1000
        self.delivery.extended_to = began + left_ms / 1000
        if alone and not self.is_settled:
            self._worker._leases.watch(self.delivery)

    @property
    def _sender(self) -> Sender:
        assert self._worker._sender is not None
        return self._worker._sender

    async def _send_reply(self, value: Value, headers: Headers) -> None:
        check_loop("the message", self.delivery.lease.loop)
        await send_reply(self._sender, self, value, headers)

    async def _check_was_answered(self, result: object) -> None:
        """Tell the caller of a request if its handler has returned `result` instead of replying.

        Raises DeadLetter for a request with an id, whose repeats would wait in vain. A retry would repeat its effect.
        """
        if self._has_reply or not self._needs_ack:
            return
        mistake = TypeError(f"the handler returned a {type(result).__name__} instead of calling reply()")
        if self.id is None:  # the result may stand for work that replies later
            await self._tell_caller(Status.RETRYING, describe_error(mistake))
            return
        self._has_handler_failed = True
        raise DeadLetter("no reply") from mistake

    async def _expire(self) -> None:
        """Finish a request that is past its deadline. Its caller can repeat one with an id only once it knows that."""
        if self.id is not None:
            await send_status(self._sender, self, Status.EXPIRED, str(self.offset))
        await self.ack()

    async def _release_unseen(self) -> None:
        """Release a message that the application has not seen, which does not count as a delivery."""
        self._requeue_key_followers()
        try:
            await self._worker._settler(self.partition).release_unseen(self.token)
        except BaseException as failure:
            self._on_settle_failed(failure)
            raise
        self.settled()

    async def _settle(
        self,
        kind: SettleKind,
        *,
        delay_ms: int | None = None,
        reason: str = "",
        error: str | BaseException = "",
        processed_key: bytes = b"",
    ) -> SettleResult:
        self._requested_settlement = None
        check_loop("the message", self.delivery.lease.loop)
        settler = self._worker._settler(self.partition)
        if kind is SettleKind.ACK:
            await self._wait_for_records()
        else:
            note_verdict(self._handler_records(), will_be_repeated=kind is not SettleKind.PARK)
        try:
            error = checked_error_text(error, reason, delay_ms)
            if self._key_run is not None and kind is not SettleKind.RELEASE:
                await self._key_run.wait_for_earlier_acks()
            result = await settler.settle(self.token, kind, delay_ms, reason, error, processed_key)
        except BaseException as failure:
            self._on_settle_failed(failure)
            raise
        if kind in (SettleKind.ACK, SettleKind.PARK):
            self._mark_finished()
        else:
            self.settled()
        if self._deadline_ms and kind is SettleKind.RETRY:
            await self._tell_caller(Status.FAILED if result.is_at_end else Status.RETRYING, error)
        elif self._deadline_ms and kind is SettleKind.PARK:
            # Only now is it certain that no other worker gets the request. An earlier one may still be handling it.
            is_rejected = self.attempt == 1 and not self._has_handler_failed
            text = f"{reason}: {error}" if error else reason
            await self._tell_caller(Status.REFUSED if is_rejected else Status.FAILED, text)
        return result

    async def _tell_caller(self, status: Status, text: str) -> None:
        with contextlib.suppress(RaftmqError):  # the caller then gets only its timeout, and a repeat asks the queue
            await send_status(self._sender, self, status, text)

    def _hold(self, identity: int) -> None:
        """Count the records that the caller enqueues from now on as this message's. `identity` identifies the caller's
        task or thread.
        """
        holder = holder_for(identity)
        if not self._marks or self._marks[-1][0] is not holder:
            self._marks += ((holder, holder.mark(id(self.delivery.lease.loop))),)

    def _stop_holding(self) -> None:
        """Count no more records as this message's, because its block or handler has ended."""
        for holder, mark in self._marks:
            if mark.is_used:
                self._records += holder.since(mark, id(self.delivery.lease.loop))
        self._marks = ()

    def _handler_records(self) -> tuple[HandlerRecords, ...]:
        records = self._records
        for holder, mark in self._marks:
            if mark.is_used:
                records += holder.since(mark, id(self.delivery.lease.loop))
        return records

    async def _wait_for_records(self) -> None:
        """Wait until the records of this message are stored, and raise the error of one whose failure stands."""
        if records := self._handler_records():
            await wait_until_stored(records)
        if not is_caller_among([holder for holder, _ in self._marks]):
            await self._worker._open_objects.wait_for_relayed_records(self.topic, self.delivery.taken or 0)

    def _mark_finished(self) -> None:
        """Mark an acknowledged or dead-lettered message as finished, and make the next message with its key
        available.
        """
        run = self._key_run
        self._key_run = None
        self.settled()
        if run is not None:
            run.deliver_next()

    def _requeue_key_followers(self) -> None:
        """Requeue the prefetched messages that follow this one with the same key, because this one may be redelivered
        and must come first.
        """
        run = self._key_run
        self._key_run = None
        if run is not None:
            run.end()

    def _on_settle_failed(self, failure: BaseException) -> None:
        """Handle an acknowledgement or rejection that failed. If it certainly was not applied, the message stays leased
        to this consumer.
        """
        if isinstance(failure, RaftmqError) and not _may_have_lost_lease(failure):
            self._settle_error = failure
        else:
            self.settled()

    def _join_transaction(self) -> None:
        """Record that a transaction will acknowledge the message."""
        self._requested_settlement = None
        self._settle_error = None
        self._is_in_transaction = True

    def _leave_transaction(self, error: BaseException) -> None:
        """Detach the message from a transaction that `error` has aborted. The message stays leased to this consumer."""
        self._is_in_transaction = False
        if not self.is_settled:
            text = f"the transaction was aborted: {describe_error(error)}"
            self._settle_error = error if isinstance(error, RaftmqError) else PreconditionFailed(text)

    def settled(self) -> None:
        """Stop extending the lease, because the message is acknowledged or rejected, or another process will do that
        with its token.
        """
        self._settle_error = None
        self._requeue_key_followers()
        if not self.is_settled:
            self.is_settled = True
            self._marks = self._records = ()
            self._worker._forget(self.delivery)

    async def __aenter__(self) -> Self:
        self._enter_block(id(asyncio.current_task()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not (self._leave_block(kind, error, trace) and self._worker._acknowledge_in_background(self)):
            await self._settle_after_block(error)

    def _enter_block(self, identity: int) -> None:
        self._hold(identity)
        if is_tracing():
            self._processing_context = processing(self)
            self._processing_context.__enter__()

    def _leave_block(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """End the block on the application's thread. Return whether an acknowledgement is all that may be left."""
        self._stop_holding()
        if (block := self._processing_context) is not None:
            self._processing_context = None
            block.__exit__(kind, error, trace)
        return error is None and not self._has_pending_settlement

    async def _settle_after_block(self, error: BaseException | None) -> None:
        if error is None and self._has_pending_settlement:
            error = await self._find_settle_error()
        if error is not None:
            await self._return_to_queue(error)
        elif self._needs_ack:
            await self.ack()

    @property
    def _needs_ack(self) -> bool:
        """Whether the message still needs an acknowledgement: it is neither acknowledged nor rejected, and not part of
        a transaction, and no acknowledgement is in progress in the background.
        """
        return not (self.is_settled or self._is_in_transaction or self._is_handled)

    @property
    def _has_pending_settlement(self) -> bool:
        """Whether the application called a method such as `ack` or `retry` that has not run yet, or that failed."""
        return self._requested_settlement is not None or self._settle_error is not None

    async def _find_settle_error(self) -> RaftmqError | None:
        """Return the error with which the application's call to `ack`, `retry` or a similar method failed, or None if
        it succeeded or there was none.

        A settlement that was called but never awaited runs now.
        """
        if self._requested_settlement is not None:
            await asyncio.sleep(0)  # the application may have wrapped it in a task, which starts now
        if self._requested_settlement is not None and not self.is_settled:
            with contextlib.suppress(RaftmqError):  # the error is kept in `_settle_error`
                await self._requested_settlement(self)
        return None if self.is_settled else self._settle_error

    async def _return_to_queue(self, error: BaseException) -> bool:
        """Return the message to the queue because processing raised `error`, unless it is already acknowledged or
        rejected.

        Returns False if it has failed too often; see `retry`. Processing also counts as failed if something that it
        awaited was cancelled. It does not count as failed if the handler itself was cancelled or the application is
        exiting, unless that has often happened to this message, which may be crashing the application or always take
        too long.
        """
        await self._find_settle_error()
        note_verdict(self._handler_records(), will_be_repeated=True)
        if error is self._settle_error and isinstance(error, Unavailable):
            self.settled()  # no node accepted the settlement in time; it is redelivered when the lease expires
        if self.is_settled:
            return True
        is_cancelled_elsewhere = isinstance(error, asyncio.CancelledError) and not is_current_task_cancelling()
        is_exit = isinstance(error, SystemExit | KeyboardInterrupt | GeneratorExit | asyncio.CancelledError)
        verdict = verdict_in(error)
        with contextlib.suppress(RaftmqError):  # the caller reports `error` instead
            if isinstance(verdict, DeadLetter):
                self._has_handler_failed |= isinstance(verdict, InvalidValue)  # some other record did not parse
                await self.park(verdict.reason, error=verdict.__cause__ or "")
                return True
            if isinstance(verdict, Retry):
                return await self.retry(delay_ms=verdict.delay_ms, error=verdict)
            if not is_exit or is_cancelled_elsewhere or self.attempt - self.failures > RETURNS_MAX:
                return await self.retry(error=_CANCELLED_ELSEWHERE if is_cancelled_elsewhere else error)
            await self.release()
        return True


async def ack_and_publish(
    messages: Sequence[QueueMessage[Any]], records: Sequence[NewRecord], processed_keys: Sequence[bytes], acks: Acks
) -> AckReceipt:
    """Atomically acknowledge `messages` and publish `records`, for `QueueWorker.ack_and_publish`.

    The worker stops tracking messages that are settled or may be redelivered.
    """
    check_loop("the message", messages[0].delivery.lease.loop)
    settler = messages[0]._worker._settler(messages[0].partition)
    records = with_work(records)
    await wait_for_records(messages)
    try:
        with trace_send(messages[0].topic, records, is_fixed=True):
            tokens = [message.token for message in messages]
            await wait_for_earlier_acks(messages)
            receipt = await settler.ack_and_publish(tokens, processed_keys, records, acks)
    except RaftmqError as error:
        for message in messages:
            message._on_settle_failed(error)
        raise
    _mark_all_finished([messages[at] for at in receipt.already_processed] if receipt.receipt is None else messages)
    return receipt


async def wait_for_records(messages: Sequence[QueueMessage[Any]]) -> None:
    """Wait until the records that were enqueued for `messages` are stored. Raises the error of one that has failed."""
    for message in messages:
        await message._wait_for_records()


async def wait_for_earlier_acks(messages: Sequence[QueueMessage[Any]]) -> None:
    """Wait until all earlier messages with the same keys are acknowledged.

    Raises LeaseExpired if one of them may be redelivered instead.
    """
    for message in messages:
        if message._key_run is not None:
            await message._key_run.wait_for_earlier_acks()


def checked_error_text(error: object, reason: object, delay_ms: object) -> str:
    """Return the text of a verdict's `error`. Raises InvalidArgument if one of the arguments has the wrong type."""
    if not isinstance(reason, str):
        raise InvalidArgument(f"must be a str, not {type(reason).__name__}", field="reason")
    if not isinstance(delay_ms, int | float | None):
        raise InvalidArgument(f"must be a number, not {type(delay_ms).__name__}", field="delay_ms")
    if not isinstance(error, str | BaseException):
        raise InvalidArgument(f"must be a str or an exception, not {type(error).__name__}", field="error")
    return error if isinstance(error, str) else describe_error(error)


def _may_have_lost_lease(error: BaseException) -> bool:
    """Return whether the message may no longer be leased after its acknowledgement or rejection failed: the lease
    expired, or the request may have been applied.
    """
    return isinstance(error, LeaseExpired) or getattr(error, "outcome", None) is not Outcome.NOT_APPLIED


def _mark_all_finished(messages: Sequence[QueueMessage[Any]]) -> None:
    for message in messages:
        message._mark_finished()
