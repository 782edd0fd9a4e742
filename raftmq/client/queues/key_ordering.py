"""Keeps messages with the same key in order when a queue consumer receives several of them at once.

    acknowledged | acknowledgement in flight | ... held back | being processed | waiting
    ------------------------------------------ offsets ---------------------------------->

The broker delivers no other message with that key until all of these are settled, and the worker must keep them in
order. Two rules ensure that:

- The application gets a message only after the previous one is acknowledged or parked, or its handler has returned. If
  the previous one ends in any other way, the waiting messages are released unseen.
- A message is never acknowledged or parked before the earlier ones. It is sent in the same request under the same
  lease, or after their response.

So the messages that the broker considers done are always a prefix of the run. After any failure, the rest are
redelivered in order, and no message is redelivered after a later one is done.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from raftmq.client.queues.acknowledgements import SettleCallback, Settler, SettleResult
from raftmq.client.queues.leases import LeasedDelivery
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.prefetch import IDLE_S
from raftmq.errors import LeaseExpired

KEY_RUN_MAX = 1_000
"""The maximum number of messages in a run. Their acknowledgements must fit into one request with others."""


class SameKeySequenceOwner(Protocol):
    """The methods of a queue consumer that `SameKeySequence` needs to deliver messages with the same key in order."""

    same_key_sequences: dict[SameKeySequence, None]
    settler: Callable[[int], Settler]

    def make_available(self, message: QueueMessage) -> None: ...
    def release(self, messages: Sequence[QueueMessage]) -> asyncio.Task[None]: ...


def first_per_key(worker: SameKeySequenceOwner, messages: Sequence[QueueMessage]) -> list[QueueMessage]:
    """Return the messages that can be processed now: the first one of each key, and all those without a key.

    The later messages of each key are queued in a `SameKeySequence`, which preserves their order.
    """
    first: list[QueueMessage] = []
    by_key: dict[bytes, list[QueueMessage]] = {}
    for message in messages:
        same = [] if message.key is None else by_key.setdefault(message.key, [])
        if not same:
            first.append(message)
        same.append(message)
    for same in by_key.values():
        if len(same) > 1:
            SameKeySequence(worker, same)
    return first


class SameKeySequence:
    """A sequence of two or more leased messages with the same key, which the application receives one at a time.

    It holds no reference to the message that the application has, so that a dropped message can be garbage collected.
    """

    def __init__(self, worker: SameKeySequenceOwner, messages: Sequence[QueueMessage]) -> None:
        self.is_broken = False
        """Whether a background acknowledgement has failed, so that no later message may be acknowledged."""
        self._worker = worker
        self._current: LeasedDelivery = messages[0].delivery
        self._waiting_messages = deque(messages[1:])
        self._deferred_acks: list[tuple[bytes, SettleCallback]] = []
        self._acks_in_flight = 0
        self._acks_done = asyncio.Event()
        """Set while no acknowledgement is in flight, in which case none is held back either."""
        self._acks_done.set()
        self._slow_check_timer = asyncio.get_running_loop().call_later(IDLE_S, self._requeue_if_slow)
        messages[0]._key_run = self
        worker.same_key_sequences[self] = None

    def deliver_next(self) -> None:
        """Make the next message with this key available to the application, now that the previous one is finished."""
        if self._waiting_messages:
            message = self._waiting_messages.popleft()
            message._key_run, self._current = self, message.delivery
            self._worker.make_available(message)
        if not self._waiting_messages:
            self.end()

    def end(self) -> None:
        """Release the messages that the application has not received yet."""
        self._slow_check_timer.cancel()
        self._worker.same_key_sequences.pop(self, None)
        back = list(self._waiting_messages)
        self._waiting_messages = deque()
        if back:
            self._worker.release(back)

    def _requeue_if_slow(self) -> None:
        """Requeue the prefetched messages with this key if the current one is slow to process. Otherwise they would use
        up prefetch capacity that other keys need, and keep their shared lease from expiring.
        """
        loop = asyncio.get_running_loop()
        taken = self._current.taken
        due = IDLE_S + (loop.time() if taken is None else taken)
        if due <= loop.time():
            self.end()
        else:
            self._slow_check_timer = loop.call_at(max(due, loop.time() + IDLE_S / 10), self._requeue_if_slow)

    # -- acknowledgements, in order ----------------------------------------------------------------------------------

    async def wait_for_earlier_acks(self) -> None:
        """Wait until all earlier messages with this key are acknowledged.

        Raises LeaseExpired if one of them may be redelivered instead.
        """
        await self._acks_done.wait()
        if self.is_broken:
            raise _out_of_order_error()

    def acknowledge(self, message: QueueMessage, callback: SettleCallback) -> None:
        """Acknowledge `message` after its handler has returned, and move on to the next message with the same key.

        The next message does not wait for the response, unless the lease may have expired or differs from the others'.
        """
        message._key_run, lease = None, message.delivery.lease
        is_sure = lease.left_ms > 0 and not lease.is_fixed
        self._deferred_acks.append((message.token, _SequenceSettleCallback(self, callback, goes_on=not is_sure)))
        if not self._acks_in_flight:
            self._send_deferred_acks()
        if is_sure:
            self.deliver_next()

    def _send_deferred_acks(self) -> None:
        acks = self._deferred_acks
        self._deferred_acks = []
        self._acks_in_flight = len(acks)
        if not acks:
            self._acks_done.set()
            return
        self._acks_done.clear()
        if self.is_broken:
            for _, callback in acks:
                callback.set_exception(_out_of_order_error())
        else:
            self._worker.settler(self._current.partition).ack_together(acks)

    def _on_settled(self, *, is_done: bool, goes_on: bool) -> None:
        self._acks_in_flight -= 1
        if not is_done:
            self.is_broken = True
            self.end()
        elif goes_on:
            self.deliver_next()
        if not self._acks_in_flight:
            self._send_deferred_acks()


class _SequenceSettleCallback:
    """A callback for the result of an acknowledgement or rejection. It also notifies the message's `SameKeySequence`,
    so that later messages with its key can proceed.
    """

    __slots__ = ("_callback", "_sequence", "_should_deliver_next")

    def __init__(self, run: SameKeySequence, callback: SettleCallback, *, goes_on: bool) -> None:
        self._sequence = run
        self._callback = callback
        self._should_deliver_next = goes_on

    def done(self) -> bool:
        return self._callback.done()

    def set_result(self, result: SettleResult, /) -> None:
        self._callback.set_result(result)
        self._sequence._on_settled(is_done=True, goes_on=self._should_deliver_next)

    def set_exception(self, error: BaseException, /) -> None:
        self._callback.set_exception(error)
        self._sequence._on_settled(is_done=False, goes_on=False)


def _out_of_order_error() -> LeaseExpired:
    return LeaseExpired("an earlier message with the same key was not acknowledged: both will be redelivered in order")
