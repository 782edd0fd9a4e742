"""A message of a queue that is leased to a worker."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
from collections.abc import Callable, Coroutine, Sequence
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar

from raftmq.client._net.event_loop import check_loop, is_cancelled
from raftmq.client._queue.leases import Delivery
from raftmq.client._queue.leases import Lease as Lease
from raftmq.client._queue.settling import AckReceipt, SettleKind, SettleResult
from raftmq.client.tracing import processing, sending, with_work
from raftmq.client.types import Acks, BatchReceipt, NewRecord
from raftmq.errors import InvalidArgument, LeaseExpired, Outcome, PreconditionFailed, RaftmqError, Unavailable
from raftmq.v1 import queue_pb2

if TYPE_CHECKING:
    from raftmq.client._queue.key_runs import KeyRun
    from raftmq.client.queue import QueueWorker

LEASE_MS_MIN, LEASE_MS_MAX = 100, 12 * 3_600_000
"""The broker's limits: a worker that assumed a longer lease would work on while another worker has the message."""

RETURNS_MAX = 10
"""After so many deliveries without a failure, work that is cancelled has failed: see `QueueMessage._hand_back`."""

P = ParamSpec("P")
R = TypeVar("R")
Verdict = Callable[Concatenate["QueueMessage", P], Coroutine[Any, Any, R]]


def _verdict(method: Verdict[P, R]) -> Verdict[P, R]:
    """Lets a message know which verdict it is to get. Without ``await``, nothing of `method` runs: the message would be
    acknowledged, though the program has parked it, say."""

    @wraps(method)
    def call(message: QueueMessage, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        message._asked = lambda later: method(later, *args, **kwargs)  # no reference to the message: see `__del__`
        return method(message, *args, **kwargs)

    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(call)
    else:  # for mocks of a message
        call._is_coroutine = asyncio.coroutines._is_coroutine  # type: ignore[attr-defined]
    return call


class QueueMessage:
    """A message that is leased to this worker. Settle it once, by one of the methods, or by ``async with``:

        async with message:       # acknowledged at the end of the block; retried where the block raises
            await handle(message.value)

    Every method raises LeaseExpired if the lease has run out: another worker may have the message by then. In a group
    with ``late_acks``, `ack` does so only if another has it. After an error whose outcome is NOT_APPLIED, such as
    InvalidArgument, the message is still this worker's, and can be settled again.
    """

    __slots__ = ("_asked", "_is_promised", "_key_run", "_processing", "_refusal", "_worker", "append_time_ms",
                 "attempt", "delivery", "failures", "first_delivery_time_ms", "headers", "is_settled", "key",
                 "offset", "partition", "timestamp_ms", "token", "topic", "value")  # fmt: skip

    def __init__(self, worker: QueueWorker, wire: queue_pb2.QueueMessage, lease: Lease) -> None:
        record = wire.record
        self.topic = worker.topic
        self.partition = wire.partition
        self.offset = wire.offset
        self.token = wire.token
        """Identifies the lease: other processes may pass it to `Queues.settle` until the lease runs out."""
        self.key: bytes | None = record.key if record.HasField("key") else None
        self.value: bytes | None = record.value if record.HasField("value") else None
        self.headers = (
            tuple([(header.name, header.value) for header in headers[:]]) if (headers := record.headers) else ()
        )
        self.timestamp_ms = record.timestamp_ms or None
        """The producer's time in milliseconds since the Unix epoch; None: the producer set none."""
        self.append_time_ms = wire.append_time_ms
        self.first_delivery_time_ms = wire.first_delivery_time_ms or None
        """When the message was first delivered, since the Unix epoch; None: the cluster was too old to keep that."""
        self.attempt = wire.attempt
        """Which delivery of the message this is, from 1."""
        self.failures = wire.failures
        """How many deliveries have failed."""
        self._worker = worker
        self._key_run: KeyRun | None = None
        """The messages of its key that were leased with it, while it is the one whose turn it is."""
        self._asked: Callable[[QueueMessage], Coroutine[Any, Any, object]] | None = None
        """The verdict that the program has asked for, until it is awaited."""
        self._refusal: RaftmqError | None = None
        """Why the last verdict was not applied."""
        self._is_promised = False
        """A transaction that is open will acknowledge it."""
        self._processing: contextlib.AbstractContextManager[object] | None = None
        """The ``async with`` block that the program is in."""
        self.delivery = Delivery(self.topic, self.partition, self.offset, self.token, lease)
        """What the worker knows of the message."""
        self.is_settled = False
        """The program has settled the message, or another process will."""

    def __repr__(self) -> str:
        return f"<QueueMessage {self.delivery} attempt {self.attempt}>"

    def __del__(self) -> None:
        """The program has dropped the message, and can no longer settle it."""
        if not getattr(self, "is_settled", True):
            self._worker._abandoned(self.delivery)

    @property
    def group(self) -> str:
        """The group that the message was delivered to."""
        return self._worker.group

    @property
    def time_ms(self) -> int:
        """The producer's time, or when the record was appended where the producer set none; since the Unix epoch."""
        return self.timestamp_ms or self.append_time_ms

    @property
    def lease_left_ms(self) -> int:
        """For how many milliseconds the lease surely lasts, by this process's clock; 0: it may be over."""
        return self.delivery.lease.left_ms

    @_verdict
    async def ack(self, *, processed_key: bytes = b"") -> bool:
        """Acknowledge the message: it will not be delivered again. `processed_key` identifies the work, and is
        remembered in the same step. Returns False if it was known before: the work was done for another message."""
        result = await self._settle(SettleKind.ACK, processed_key=processed_key)
        return not result.already_processed

    @_verdict
    async def ack_and_publish(
        self, records: Sequence[NewRecord], *, processed_key: bytes = b"", acks: Acks = Acks.ALL
    ) -> BatchReceipt | None:
        """Acknowledge and publish `records` in one log entry: both happen, or neither. The records are appended to the
        partition of this message, and delivered to this group as well: mark them with a header, and acknowledge those.

        Returns None if `processed_key` was remembered before: the work had been done already, for another message. Then
        this message is acknowledged, and nothing is published.

        Raises LeaseExpired: nothing was published. After an error with outcome UNKNOWN there is nothing to do: if the
        call was not applied, the message is delivered again.
        """
        self._asked = None
        keys = [processed_key] if processed_key else []
        return (await ack_and_publish([self], records, keys, acks)).receipt

    @_verdict
    async def release(self) -> None:
        """Let the message be delivered again at once. This counts as a delivery, not as a failure."""
        await self._settle(SettleKind.RELEASE)

    @_verdict
    async def retry(self, *, delay_ms: int | None = None, error: str = "") -> bool:
        """Report that the work failed: the message is delivered again after `delay_ms`; None: after the group's
        back-off. `error`: what went wrong, for operators; its first 1,024 bytes are kept. Returns False if the message
        has failed too often, and was parked or dropped, as the group's settings say."""
        result = await self._settle(SettleKind.RETRY, delay_ms=delay_ms, error=error)
        return not result.is_at_end

    @_verdict
    async def park(self, reason: str, *, error: str = "") -> None:
        """Do not deliver the message any more, until an operator redrives it. `reason`: why, in a few words, to find it
        by; its first 128 bytes are kept. `error`: as in `retry`."""
        await self._settle(SettleKind.PARK, reason=reason, error=error)

    async def extend(self, lease_ms: int | None = None, *, alone: bool = False) -> None:
        """Let the lease last for `lease_ms` from now, 100 ms to 12 h; None: as the group's settings say. This extends
        the lease for all its messages: those that came in the same answer.

        `alone`: for this message only, and until exactly then, which may be sooner than before, down to 0. From then on
        that holds for every call, and the worker does not extend its lease by itself."""
        low = 0 if alone else LEASE_MS_MIN
        if lease_ms is not None and not low <= lease_ms <= LEASE_MS_MAX:
            raise InvalidArgument(f"{lease_ms} is not in {low} to {LEASE_MS_MAX}", field="lease_ms")
        check_loop("the message", self.delivery.lease.loop)
        began, before = asyncio.get_running_loop().time(), self.delivery.lease
        alone = alone or before.is_fixed
        if alone:  # before the call: it may shorten the lease, and fail all the same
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
        self.delivery.lease.length_ms, self.delivery.lease.since = left_ms, began
        if alone and not self.is_settled:
            self._worker._leases.watch(self.delivery)

    async def _give_back(self) -> None:
        """Release the message, which the program has not seen: that counts as no delivery."""
        self._leave_key()
        try:
            await self._worker._settler(self.partition).give_back(self.token)
        except BaseException as failure:
            self._failed(failure)
            raise
        self.settled()

    async def _settle(
        self,
        kind: SettleKind,
        *,
        delay_ms: int | None = None,
        reason: str = "",
        error: str = "",
        processed_key: bytes = b"",
    ) -> SettleResult:
        self._asked = None
        check_loop("the message", self.delivery.lease.loop)
        settler = self._worker._settler(self.partition)
        try:
            if self._key_run is not None and kind is not SettleKind.RELEASE:
                await self._key_run.until_acknowledged()
            result = await settler.settle(self.token, kind, delay_ms, reason, error, processed_key)
        except BaseException as failure:
            self._failed(failure)
            raise
        if kind in (SettleKind.ACK, SettleKind.PARK):
            self._closed()
        else:
            self.settled()
        return result

    def _closed(self) -> None:
        """The message is acknowledged or parked: its key goes on."""
        run, self._key_run = self._key_run, None
        self.settled()
        if run is not None:
            run.go_on()

    def _leave_key(self) -> None:
        """The message may come again: those of its key that wait behind it go back."""
        run, self._key_run = self._key_run, None
        if run is not None:
            run.end()

    def _failed(self, failure: BaseException) -> None:
        """A verdict has failed. If it surely was not applied, the message is still this worker's."""
        if isinstance(failure, RaftmqError) and not _is_over(failure):
            self._refusal = failure
        else:
            self.settled()

    def _promise(self) -> None:
        """A transaction is going to acknowledge the message."""
        self._asked, self._refusal, self._is_promised = None, None, True

    def _disappoint(self, error: BaseException) -> None:
        """The transaction was aborted because of `error`, and has not acknowledged it: it is still this worker's."""
        self._is_promised = False
        if not self.is_settled:
            text = f"the transaction was aborted: {type(error).__name__}: {error}"
            self._refusal = error if isinstance(error, RaftmqError) else PreconditionFailed(text)

    def settled(self) -> None:
        """Stop extending the lease: the message is settled, or another process will do that by its token in time."""
        self._refusal = None
        self._leave_key()
        if not self.is_settled:
            self.is_settled = True
            self._worker._forget(self.delivery)

    async def __aenter__(self) -> Self:
        self._processing = processing(self)
        self._processing.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        block, self._processing = self._processing, None
        if block is not None:
            block.__exit__(kind, error, trace)
        if error is None and self._has_open_verdict:
            error = await self._find_refusal()
        if error is not None:
            await self._hand_back(error)
        elif self._is_done:
            await self.ack()

    @property
    def _is_done(self) -> bool:
        """The program is done with the message, if it needs it no longer, and nothing has settled it, or will."""
        return not (self.is_settled or self._is_promised)

    @property
    def _has_open_verdict(self) -> bool:
        """The program has asked for a verdict that was not given yet, or was refused."""
        return self._asked is not None or self._refusal is not None

    async def _find_refusal(self) -> RaftmqError | None:
        """Why the message did not get the verdict that the program wanted; None: it got it, or the program wanted none.
        A verdict that was asked for, and not awaited, is given now."""
        if self._asked is not None:
            await asyncio.sleep(0)  # the program may have made a task of it, which begins now
        if self._asked is not None and not self.is_settled:
            with contextlib.suppress(RaftmqError):  # `_refusal` has it
                await self._asked(self)
        return None if self.is_settled else self._refusal

    async def _hand_back(self, error: BaseException) -> bool:
        """Let the message be delivered again, because the work on it has raised `error`, unless it is settled. Returns
        False if it has failed too often; see `retry`.

        The work has failed, too, if something that it waited for was cancelled. It has not if it was cancelled itself,
        or if the program ends; unless that has happened to this message often: it may be what ends the program, or take
        longer than the program ever waits.
        """
        await self._find_refusal()
        if error is self._refusal and isinstance(error, Unavailable):
            self.settled()  # nobody has taken the verdict for long: the message comes again when its lease has run out
        if self.is_settled:
            return True
        is_cancelled_elsewhere = isinstance(error, asyncio.CancelledError) and not is_cancelled()
        with contextlib.suppress(RaftmqError):  # `error` is more important
            if isinstance(error, Exception) or is_cancelled_elsewhere or self.attempt - self.failures > RETURNS_MAX:
                text = "something that the work waited for was cancelled" if is_cancelled_elsewhere else error
                return await self.retry(error=f"{type(error).__name__}: {text}")
            await self.release()
        return True


async def ack_and_publish(
    messages: Sequence[QueueMessage], records: Sequence[NewRecord], processed_keys: Sequence[bytes], acks: Acks
) -> AckReceipt:
    """See `QueueWorker.ack_and_publish`. The worker forgets messages that are settled or may be delivered again."""
    check_loop("the message", messages[0].delivery.lease.loop)
    settler = messages[0]._worker._settler(messages[0].partition)
    records = with_work(records)
    try:
        with sending(messages[0].topic, records, is_fixed=True):
            tokens = [message.token for message in messages]
            await after_earlier_ones(messages)
            receipt = await settler.ack_and_publish(tokens, processed_keys, records, acks)
    except RaftmqError as error:
        for message in messages:
            message._failed(error)
        raise
    _forget([messages[at] for at in receipt.already_processed] if receipt.receipt is None else messages)
    return receipt


async def after_earlier_ones(messages: Sequence[QueueMessage]) -> None:
    """Return when `messages` may be acknowledged: see `KeyRun.until_acknowledged`, and what it raises."""
    for message in messages:
        if message._key_run is not None:
            await message._key_run.until_acknowledged()


def _is_over(error: BaseException) -> bool:
    """Whether messages are this worker's no longer, or perhaps not, after a verdict that has failed with `error`."""
    return isinstance(error, LeaseExpired) or getattr(error, "outcome", None) is not Outcome.NOT_APPLIED


def _forget(messages: Sequence[QueueMessage]) -> None:
    for message in messages:
        message._closed()
