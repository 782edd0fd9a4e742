"""Acknowledges, releases, retries or dead-letters queue messages, with one request per batch and partition. "Settle" in
this package means any of these four.

Settling a token again in the same way returns the same response. So every failed request is retried for as long as its
error is retriable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from raftmq.client.net import protobuf_conversion
from raftmq.client.net.protobuf_conversion import to_duration, validating_constructor
from raftmq.client.net.router import HasHeader, Router
from raftmq.client.producing.record_encoding import check_acks, delays_of, record_to_proto
from raftmq.client.queues.stop_limit import ShutdownTimeout
from raftmq.client.retry import OutcomeTracker
from raftmq.client.types import Acks, BatchReceipt, NewRecord
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.rpc import AnyMethod, Method
from raftmq.errors import InvalidArgument, Outcome, RaftmqError, with_outcome
from raftmq.v1 import queue_pb2, types_pb2

CALL_TIMEOUT_MS = 10_000
IN_FLIGHT_MAX = 2
"""The limit on requests in flight per partition. Further messages are collected for the next request."""
TOKENS_MAX = 1_000
"""The maximum number of tokens in a request, not counting those that must go with the last one."""
POLL_WAIT_S = 0.02
"""The longest time that background acknowledgements wait for a poll in flight, so that the next poll can carry them."""
ERROR_BYTES_MAX, REASON_BYTES_MAX = 1024, 128
"""The broker's size limits, in bytes, for an error text and for the reason for parking."""


class SettleKind(Enum):
    """The ways in which a queue consumer can finish with a message: acknowledge, release, retry or dead-letter it."""

    ACK = "ack"
    RELEASE = "release"
    RETRY = "retry"
    PARK = "park"


@dataclass(frozen=True, slots=True)
class SettleResult:
    """The result of acknowledging or rejecting a message."""

    already_processed: bool = False
    is_at_end: bool = False
    """Whether the message was parked or dropped instead of redelivered, after too many failures or deliveries."""


_SETTLED = SettleResult()


@dataclass(frozen=True, slots=True)
class AckReceipt:
    """The result of atomically acknowledging messages and publishing records."""

    receipt: BatchReceipt | None
    """The receipt of the records, which share a log entry with the acknowledgements. None if nothing was published."""
    already_processed: tuple[int, ...] = ()
    """The positions of messages whose processed key was already recorded. They are acknowledged; the rest stay
    leased."""


class SettleOptions(NamedTuple):
    """Describes how a message is acknowledged or rejected. Messages with equal options share a request."""

    kind: SettleKind
    delay_ms: int | None = None
    reason: str = ""
    error: str = ""
    undelivered: bool = False
    """For a release, whether the application never saw the message, so that it does not count as a delivery."""


_ACK = SettleOptions(SettleKind.ACK)
_UNDELIVERED = SettleOptions(SettleKind.RELEASE, undelivered=True)


class SettleCallback(Protocol):
    """Receives the result of acknowledging or rejecting a message. It is a future, or a callback object with the same
    methods.
    """

    def done(self) -> bool: ...
    def set_result(self, result: SettleResult, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...


Results = Mapping[int, SettleResult | BaseException]
"""The results of messages that were settled together, by position. Those that simply succeeded are left out."""


class PendingSettle(NamedTuple):
    """One or more messages that are waiting to be acknowledged or rejected in the same request."""

    options: SettleOptions
    tokens: Sequence[bytes]
    report: Callable[[Results], None]
    """Called once, when the request has ended."""
    processed_key: bytes = b""
    """The deduplication key of a single message."""
    is_doubtful: bool = False
    """Whether a failed request may have settled the messages."""


class HasToken(Protocol):
    token: bytes


class _AckBatch(NamedTuple):
    """Collects background acknowledgements until they are sent together in one request."""

    messages: list[Any]
    tokens: list[bytes]
    report: Callable[[Any, Results], None]


_token_of = attrgetter("token")


def tokens_of(pending: Sequence[PendingSettle]) -> list[bytes]:
    tokens: list[bytes] = []
    for settlement in pending:
        tokens += settlement.tokens
    return tokens


def _complete_callbacks(callbacks: Sequence[SettleCallback], results: Results) -> None:
    """Pass each message's result to its own callback."""
    for position, callback in enumerate(callbacks):
        if callback.done():
            continue
        result = results.get(position, _SETTLED)
        if isinstance(result, BaseException):
            callback.set_exception(result)
        else:
            callback.set_result(result)


class Settler:
    """Sends the acknowledgements and rejections for one partition of a queue. A failed request is retried for up to
    ``timeout_ms``.
    """

    def __init__(
        self,
        router: Router,
        topic: str,
        group: str,
        partition: int,
        timeout_ms: int,
        stop_limit: ShutdownTimeout | None = None,
    ) -> None:
        self._router = router
        self._stop_limit = stop_limit or ShutdownTimeout()
        self._topic = topic
        self._group = group
        self._partition = partition
        self._timeout_ms = timeout_ms
        self._pending_settlements: list[PendingSettle] = []
        self._ack_batch: _AckBatch | None = None
        self._is_send_scheduled = False
        self._calls: set[asyncio.Task[None]] = set()
        self._is_polling = False
        """Whether a poll that does not wait for messages is in flight, so that the next one is likely to follow
        soon."""
        self._poll_wait_timer: asyncio.TimerHandle | None = None

    def settle(
        self, token: bytes, kind: SettleKind, delay_ms: int | None, reason: str, error: str, processed_key: bytes
    ) -> asyncio.Future[SettleResult]:
        """Acknowledge or reject one message. The future raises LeaseExpired, InvalidArgument, or the last error if no
        node answered.
        """
        options = SettleOptions(kind, delay_ms, reason, error)
        callback: asyncio.Future[SettleResult] = asyncio.get_running_loop().create_future()
        self._pending_settlements.append(
            PendingSettle(options, (token,), partial(_complete_callbacks, (callback,)), processed_key)
        )
        self._schedule_send()
        return callback

    def release_unseen(self, token: bytes) -> asyncio.Future[SettleResult]:
        """Requeue a prefetched message that the application never received, without increasing its delivery count.

        The future raises the same errors as that of `settle`.
        """
        callback: asyncio.Future[SettleResult] = asyncio.get_running_loop().create_future()
        self._pending_settlements.append(
            PendingSettle(_UNDELIVERED, (token,), partial(_complete_callbacks, (callback,)))
        )
        self._schedule_send()
        return callback

    def ack_in_background[MessageT: HasToken](
        self, messages: Sequence[MessageT], report: Callable[[Sequence[MessageT], Results], None]
    ) -> None:
        """Acknowledge messages in the background. `report` receives each message and its result exactly once, together
        with other messages of the same request.
        """
        if len(messages) > TOKENS_MAX:
            for first in range(0, len(messages), TOKENS_MAX):
                self.ack_in_background(messages[first : first + TOKENS_MAX], report)
            return
        batch = self._ack_batch
        if batch is None or batch.report is not report or len(batch.tokens) + len(messages) > TOKENS_MAX:
            batch = self._ack_batch = _AckBatch([], [], report)
            self._pending_settlements.append(PendingSettle(_ACK, batch.tokens, partial(report, batch.messages)))
        batch.messages.extend(messages)
        batch.tokens.extend(map(_token_of, messages))
        if not self._is_polling:
            self._schedule_send()
        elif self._poll_wait_timer is None:
            self._poll_wait_timer = asyncio.get_running_loop().call_later(POLL_WAIT_S, self._end_poll_wait)

    def ack_together(self, acks: Sequence[tuple[bytes, SettleCallback]]) -> None:
        """Acknowledge messages in one request and in this order, and report each result to the message's callback."""
        tokens = [token for token, _ in acks]
        callbacks = [callback for _, callback in acks]
        self._pending_settlements.append(PendingSettle(_ACK, tokens, partial(_complete_callbacks, callbacks)))
        self._schedule_send()

    async def extend(
        self, tokens: Sequence[bytes], lease_ms: int | None, *, alone: bool = False
    ) -> tuple[int, dict[int, RaftmqError]]:
        """Extend the leases of the messages that `tokens` identify.

        Return the remaining milliseconds of the shortest lease, counted from the response, and the errors of the leases
        that were not extended, by index in `tokens`. Raises the last error if no node responded.
        """
        request = validating_constructor(queue_pb2.ExtendRequest)(
            topic=self._topic,
            group=self._group,
            tokens=tokens,
            lease=None if lease_ms is None else to_duration(lease_ms, "lease_ms"),
            alone=alone,
        )
        response, _, doubtful = await self._call_with_retries(rpc_methods.EXTEND, request)
        refused = {failure.position: _to_settle_error(failure.error, doubtful) for failure in response.failures}
        return int(response.lease.ToMilliseconds()), refused

    async def ack_and_publish(
        self, tokens: Sequence[bytes], processed_keys: Sequence[bytes], records: Sequence[NewRecord], acks: Acks
    ) -> AckReceipt:
        """Atomically acknowledge messages and publish records. Raises LeaseExpired, the error that rejected the
        records, or the last attempt's error, whose outcome is UNKNOWN if any attempt may have been applied.
        """
        check_acks(acks)
        request = validating_constructor(queue_pb2.AckAndPublishRequest)(
            topic=self._topic,
            group=self._group,
            tokens=tokens,
            processed_keys=processed_keys,
            records=[record_to_proto(record, self._router.metadata.clock) for record in records],
            delays_ms=delays_of(records),
            acks=acks.value,
        )
        request.timeout.FromMilliseconds(min(self._timeout_ms, CALL_TIMEOUT_MS))
        loop = asyncio.get_running_loop()
        began = loop.time()
        response, attempts, _ = await self._call_with_retries(rpc_methods.ACK_AND_PUBLISH, request)
        if not response.HasField("receipt"):
            return AckReceipt(None, tuple(response.already_processed))
        latency_us = int((loop.time() - began) * 1_000_000)
        return AckReceipt(protobuf_conversion.receipt(response.receipt, latency_us=latency_us, attempts=attempts))

    async def ack_in_transaction(self, transaction: types_pb2.Transaction, tokens: Sequence[bytes]) -> None:
        """Acknowledge messages as part of `transaction`.

        Raises the first error, such as LeaseExpired, if any message is rejected. The transaction must then be aborted.
        """
        for first in range(0, len(tokens), TOKENS_MAX):
            request = queue_pb2.AckRequest(
                topic=self._topic,
                group=self._group,
                tokens=tokens[first : first + TOKENS_MAX],
                transaction=transaction,
            )
            response, _, doubtful = await self._call_with_retries(rpc_methods.ACK, request)
            for failure in response.failures:
                raise _to_settle_error(failure.error, doubtful)

    # -- acknowledgements that travel with a poll ---------------------------------------------------------------------

    def take_acks_to_piggyback(self) -> list[PendingSettle]:
        """Remove and return the pending acknowledgements, to be piggybacked on a Receive request. The leader then
        writes one log entry for both.

        The caller must pass them to `report_ack_results` or `requeue_acks`.
        """
        self._is_polling = True
        acks = [
            pending
            for pending in self._pending_settlements
            if pending.options == _ACK and not (pending.processed_key or pending.is_doubtful)
        ]
        if sum([len(pending.tokens) for pending in acks]) > TOKENS_MAX:
            return []
        self._remove_pending(acks)
        return acks

    def report_ack_results(self, messages: Sequence[PendingSettle], response: queue_pb2.ReceiveResponse) -> None:
        """Report the results of the acknowledgements that were sent along with a Receive request.

        If the response has none, as for a topic that has become a mirror, send them again in a request of their own.
        """
        if response.HasField("acked"):
            self._end_poll_wait()
            _dispatch_settle_results(messages, response.acked, doubtful=False)
        else:
            self.requeue_acks(messages)

    def requeue_acks(self, messages: Sequence[PendingSettle]) -> None:
        """Requeue the acknowledgements that were piggybacked on a failed Receive request, to be sent in a request of
        their own.
        """
        self._pending_settlements[:0] = [message._replace(is_doubtful=True) for message in messages]
        self._end_poll_wait()

    def _end_poll_wait(self) -> None:
        self._is_polling = False
        if self._poll_wait_timer is not None:
            self._poll_wait_timer.cancel()
            self._poll_wait_timer = None
        if self._pending_settlements:
            self._schedule_send()

    async def wait_until_drained(self) -> None:
        """Wait until every pending acknowledgement and rejection has succeeded or failed."""
        self._end_poll_wait()
        while self._pending_settlements or self._calls:
            if self._calls:
                await asyncio.wait(set(self._calls))
            else:
                await asyncio.sleep(0)

    def _schedule_send(self) -> None:
        """Schedule the pending acknowledgements and rejections to be sent two event loop iterations from now.

        The delay lets a Receive request in the next iteration carry them instead.
        """
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, self._send_pending)

    def _send_pending(self) -> None:
        self._is_send_scheduled = False
        while self._pending_settlements and len(self._calls) < IN_FLIGHT_MAX:
            options = self._pending_settlements[0].options
            alike = []
            count = 0
            for pending in self._pending_settlements:
                if pending.options == options:
                    alike.append(pending)
                    if (count := count + len(pending.tokens)) >= TOKENS_MAX:
                        break
            self._remove_pending(alike)
            call = asyncio.create_task(self._settle(options, alike), name="raftmq-queue-settle")
            self._calls.add(call)
            call.add_done_callback(self._on_call_done)

    def _remove_pending(self, taken: Sequence[PendingSettle]) -> None:
        """Remove acknowledgements and rejections from the pending list, because a request now carries them."""
        self._ack_batch = None
        if len(taken) == len(self._pending_settlements):
            self._pending_settlements = []
        elif taken:
            taken_ids = set(map(id, taken))
            self._pending_settlements = [
                pending for pending in self._pending_settlements if id(pending) not in taken_ids
            ]

    def _on_call_done(self, call: asyncio.Task[None]) -> None:
        self._calls.discard(call)
        if self._pending_settlements:
            self._schedule_send()

    async def _settle(self, options: SettleOptions, messages: Sequence[PendingSettle]) -> None:
        tokens = tokens_of(messages)
        keys = [message.processed_key for message in messages for _ in message.tokens]
        try:
            method, request = build_settle_request(self._topic, self._group, options, tokens, keys)
            response, _, doubtful = await self._call_with_retries(method, request)
        except BaseException as error:
            if len(messages) > 1 and isinstance(error, InvalidArgument):
                # One message has an invalid value. Find it by bisection, and settle the others.
                half = len(messages) // 2
                await asyncio.gather(self._settle(options, messages[:half]), self._settle(options, messages[half:]))
                return
            for message in messages:
                doubt = OutcomeTracker(message.is_doubtful)
                errors = [doubt.of(error).copy() if isinstance(error, RaftmqError) else error for _ in message.tokens]
                message.report(dict(enumerate(errors)))
            if not isinstance(error, RaftmqError):
                raise
            return
        _dispatch_settle_results(messages, response, doubtful=doubtful)

    async def _call_with_retries[Request, Reply: HasHeader](
        self, method: Method[Request, Reply], request: Request
    ) -> tuple[Reply, int, bool]:
        """Send a request with retries. Return the response, the number of attempts, and whether an earlier attempt may
        have been applied.
        """
        doubt = OutcomeTracker()
        attempts = 0

        async def attempt() -> Reply:
            nonlocal attempts
            attempts += 1
            try:
                return await self._router.to_partition(
                    self._topic, self._partition, method, request, timeout_ms=min(self._timeout_ms, CALL_TIMEOUT_MS)
                )
            except RaftmqError as error:
                doubt.note(error)
                raise

        async def call_with_retries() -> Reply:
            try:
                return await self._router.policy.call(
                    attempt, lambda error: error.retriable, timeout_ms=self._timeout_ms
                )
            except RaftmqError as error:
                raise doubt.of(error) from None

        response = await self._stop_limit.call(call_with_retries())
        return response, attempts, doubt.is_there


def _dispatch_settle_results(messages: Sequence[PendingSettle], response: Any, *, doubtful: bool) -> None:
    """Pass the broker's result for each acknowledged or rejected message to that message's callback.

    `response` identifies the messages by the position of their tokens in the request.
    """
    refused = {failure.position: failure.error for failure in response.failures}
    already_processed = set(getattr(response, "already_processed", ()))
    ended = set(getattr(response, "at_end", ()))
    first = 0
    for message in messages:
        results: dict[int, SettleResult | BaseException] = {}
        for position in range(first, first + len(message.tokens)) if refused or already_processed or ended else ():
            if position in refused:
                results[position - first] = _to_settle_error(refused[position], doubtful or message.is_doubtful)
            elif position in already_processed or position in ended:
                results[position - first] = SettleResult(position in already_processed, position in ended)
        first += len(message.tokens)
        message.report(results)


def _to_settle_error(error: Any, doubtful: bool) -> RaftmqError:
    """Convert the error with which the broker refused an acknowledgement or rejection to an exception.

    The outcome is UNKNOWN if `doubtful` is set, because an earlier attempt may have ended the lease.
    """
    rejection = grpc_status.from_message(error)
    return with_outcome(rejection, Outcome.UNKNOWN) if doubtful else rejection


def build_settle_request(
    topic: str, group: str, options: SettleOptions, tokens: Sequence[bytes], processed_keys: Sequence[bytes] = ()
) -> tuple[AnyMethod, Any]:
    """Return the gRPC method and the request that acknowledge or reject the messages with these tokens. Raises
    InvalidArgument for invalid values.
    """
    match options.kind:
        case SettleKind.ACK:
            keys = processed_keys if any(processed_keys) else ()
            ack = validating_constructor(queue_pb2.AckRequest)(
                topic=topic, group=group, tokens=tokens, processed_keys=keys
            )
            return rpc_methods.ACK, ack
        case SettleKind.RELEASE:
            return rpc_methods.RELEASE, validating_constructor(queue_pb2.ReleaseRequest)(
                topic=topic, group=group, tokens=tokens, undelivered=options.undelivered
            )
        case SettleKind.RETRY:
            retry = validating_constructor(queue_pb2.RetryRequest)(
                topic=topic,
                group=group,
                tokens=tokens,
                delay=None if options.delay_ms is None else to_duration(options.delay_ms, "delay_ms"),
                error=_truncate_text(options.error),
            )
            return rpc_methods.RETRY, retry
        case SettleKind.PARK:
            park = validating_constructor(queue_pb2.ParkRequest)(
                topic=topic,
                group=group,
                tokens=tokens,
                reason=_truncate_text(options.reason, REASON_BYTES_MAX),
                error=_truncate_text(options.error),
            )
            return rpc_methods.PARK, park


def _truncate_text(text: str, most: int = ERROR_BYTES_MAX) -> str:
    """Truncate `text` to the `most` bytes that the broker accepts, replacing any unpaired surrogates."""
    return text.encode(errors="replace")[:most].decode(errors="ignore")
