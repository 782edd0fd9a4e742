"""Holds the messages that a worker has received and the application has not taken yet."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from operator import attrgetter
from typing import Any

from raftmq.client.mailbox import Mailbox
from raftmq.client.queues.acknowledgements import Settler
from raftmq.client.queues.key_ordering import SameKeySequence, first_per_key
from raftmq.client.queues.leases import LeaseRenewer
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.prefetch import IDLE_S, Demand
from raftmq.client.values import Codec
from raftmq.client.verdicts import InvalidValue
from raftmq.errors import RaftmqError

_log = logging.getLogger("raftmq.queue")

YIELD_S = 0.01
"""How long the application gets messages without a wait, before the event loop has a turn to receive and
acknowledge. A shorter time would cut a small response in two, and each half would get its own polls from then on."""
_delivery_of = attrgetter("delivery")


class PrefetchBuffer:
    """The ready messages of one worker, and how many more it wants. Any thread may call `take`."""

    def __init__(
        self, settler: Callable[[int], Settler], prefetch: int | None, lease_ms: int | None, codec: Codec | None = None
    ) -> None:
        self.settler = settler
        self._codec = codec
        self.loop = asyncio.get_running_loop()
        self.mailbox = Mailbox.of(self.loop)
        self.demand = Demand(prefetch)
        self.leases = LeaseRenewer(settler, self.free_slots, lease_ms)
        self.ready: deque[QueueMessage] = deque()
        self.same_key_sequences: dict[SameKeySequence, None] = {}
        """The key runs with messages that wait for an earlier one, and so are not in `ready`."""
        self.changed = asyncio.Event()
        """Set when there may be a message or an error, and when the worker closes."""
        self.wants_messages = asyncio.Event()
        self.long_polls: set[asyncio.Task[int]] = set()
        """Polls that wait for new messages. They are cancelled if the application stops asking."""
        self.error: RaftmqError | None = None
        self.is_closing = False
        self._error_taken = asyncio.Event()
        self._slots_free = self.demand.most
        # Invariant: free slots + reserved slots + messages held = the prefetch limit.
        self._slots_reserved = 0
        self._release_tasks: set[asyncio.Task[None]] = set()
        self._lease_s = 0.0
        self._idle_timer: asyncio.Handle | None = None
        self._idle_check_at = 0.0  # uvloop's handle has no time if the call is due immediately
        self._is_refill_scheduled = False
        self._yield_at = 0.0
        self.demand.leave(self.loop.time())

    # -- for the application

    def take(self, now: float) -> QueueMessage[Any] | None:
        """Return the next message whose lease is certainly valid, or None. The caller must then call `refill_soon`.

        Other workers may already have the messages before it. Those are released, because their lease may still be
        valid if it was extended for another message, or by the broker's clock.
        """
        ready = self.ready
        while ready and not self.is_closing:
            message = ready[0]
            del ready[0]  # atomic with the check above: see ``mailbox``
            delivery = message.delivery
            lease = delivery.lease
            if (now - lease.since) * 1000 + 1 < lease.length_ms and not (
                message._key_run and message._key_run.is_broken
            ):
                delivery.taken = now
                self.demand.note_delivered(now)
                if not message._needs_admission or self._admit(message):
                    return message
            else:
                self.mailbox.post(self.release, [message])
        return None

    def _admit(self, message: QueueMessage[Any]) -> bool:
        """Parse the message's value. Return False instead, and finish the message, if it is invalid or has expired.

        This happens when its turn has come, so that it does not overtake an earlier message with its key.
        """
        if message._deadline_ms and message._sender.time_ms() >= message._deadline_ms:
            self.mailbox.post(self.settle_in_background, _expire(message))
            return False
        try:
            if self._codec is not None:
                message.value = self._codec.decode(message.value)
        except InvalidValue as error:
            self.mailbox.post(self.settle_in_background, _dead_letter(message, error))
            return False
        return True

    def refill_soon(self, schedule: Callable[[Callable[[], None]], object]) -> None:
        """Have the event loop replace the messages that were taken. `schedule` gets a call to it from this thread."""
        if not self._is_refill_scheduled:
            self._is_refill_scheduled = True
            schedule(self._refill)

    def is_yield_due(self) -> bool:
        """Return whether a caller in the event loop must let it run before it takes another message."""
        if not self.ready or (now := self.loop.time()) < self._yield_at:
            return False
        self._yield_at = now + YIELD_S
        return True

    async def wait_for_change(self, asking: int) -> None:
        """Wait for `changed` on behalf of `asking` tasks or threads that could each take a message."""
        self.demand.asking += asking
        try:
            self._refill()
            self.changed.clear()
            await self.changed.wait()
        finally:
            self.demand.asking -= asking
        now = self.loop.time()
        self.demand.note_active(now)  # a thread that has waited long needs a moment to take its message
        self._yield_at = now + YIELD_S

    async def wait_for_message(self) -> bool:
        """Wait until a message is ready, or return False once the worker closes. Raises the error of a poll."""
        try:
            while not self.ready and not self.is_closing:
                self.raise_error()
                await self.wait_for_change(1)
        except asyncio.CancelledError:
            self.demand.leave(self.loop.time())
            raise
        return not self.is_closing

    def raise_error(self) -> None:
        """Raise the error of a poll, if there is one, and let the polls try again."""
        if (error := self.error) is not None:
            self.error = None
            self._error_taken.set()
            raise error

    def raise_limit(self, handlers: int) -> None:
        self._slots_free += self.demand.raise_prefetch_limit(handlers)

    # -- for the polls

    async def report(self, error: RaftmqError) -> None:
        """Pass the error of a poll to the application, and wait until it has been raised there."""
        self.error = error
        self._error_taken.clear()
        self.changed.set()
        await self._error_taken.wait()

    def count_to_request(self) -> int:
        unstarted = len(self.ready) + self._slots_reserved
        return min(self._slots_free, self.demand.count_to_fetch(unstarted, self.leases.held_bytes))

    def is_fetch_due(self) -> bool:
        return self.demand.is_due(self.count_to_request(), len(self.ready) + self._slots_reserved)

    def wake_pollers(self) -> None:
        """Poll the partitions, if more messages are wanted."""
        if not self.wants_messages.is_set() and self.is_fetch_due():
            self.wants_messages.set()

    def reserve_slots(self, messages: int) -> None:
        self._slots_reserved += messages
        self.free_slots(-messages)

    def free_slots(self, messages: int) -> None:
        self._slots_free += messages
        self.wake_pollers()

    def add(self, messages: Sequence[QueueMessage], *, has_key_runs: bool) -> Sequence[QueueMessage]:
        """Add the messages of one response, and return those that do not fit, for the caller to release.

        They may take the slots of other polls, which might wait for a quota and then lose their messages in turn.
        """
        if not messages:
            return messages
        fitting = self._slots_free + self._slots_reserved
        if not self.demand.is_prefetching:
            fitting = min(fitting, self.demand.count_to_fetch(len(self.ready), self.leases.held_bytes))
        kept = messages if self.is_closing else messages[: max(0, fitting)]
        self._slots_free -= len(messages)
        lease = messages[0].delivery.lease
        self.leases.start_renewing(list(map(_delivery_of, messages)), lease)
        if kept and lease.is_suspect and not self.leases.admit_crash_suspect(kept[0].delivery):
            return messages
        self._lease_s = max(self._lease_s, lease.length_ms / 1000)
        if self._codec is not None:
            for message in kept:
                message._needs_admission = True
        self.ready.extend(first_per_key(self, kept) if has_key_runs else kept)
        if kept:
            self.changed.set()
            self._schedule_idle_check()
        return messages[len(kept) :]

    def make_available(self, message: QueueMessage) -> None:
        """Add a message that was waiting for an earlier one with the same key."""
        self.ready.append(message)
        self.changed.set()
        self._schedule_idle_check()

    # -- giving messages back

    def release(self, messages: Sequence[QueueMessage]) -> asyncio.Task[None]:
        """Release messages that the application has not seen, in the background."""
        return self.settle_in_background(_release_all(messages))

    def settle_in_background(self, settling: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `settling` in a task that closing the worker waits for."""
        task = asyncio.create_task(settling)
        self._release_tasks.add(task)
        task.add_done_callback(self._release_tasks.discard)
        return task

    async def release_everything(self) -> None:
        """Release all messages of a worker that is closing, and wait for the releases so far."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        for run in list(self.same_key_sequences):
            run.end()
        self._release_beyond(0)
        await asyncio.gather(*self._release_tasks)

    def _release_beyond(self, kept: int) -> None:
        surplus = []
        ready = self.ready
        for _ in range(len(ready) - kept):
            if ready:  # another thread may be taking messages
                message = ready[-1]
                del ready[-1]
                surplus.append(message)
        if surplus:
            self.release(surplus[::-1])

    def _refill(self) -> None:
        self._is_refill_scheduled = False
        if self.is_closing:
            return
        if self.ready and self.ready[0].delivery.lease.received_at < self.loop.time() - IDLE_S:
            self._release_beyond(self.demand.most_to_keep)  # the application has slowed down
        self.wake_pollers()
        self._schedule_idle_check()

    def _schedule_idle_check(self) -> None:
        """Set a timer that requeues prefetched messages if the application does not ask for them soon, so that other
        consumers get them.
        """
        due = self.demand.idle_at(self._lease_s)
        if self._idle_timer is not None:
            if self._idle_check_at <= due:
                return
            self._idle_timer.cancel()
        self._idle_check_at = due
        self._idle_timer = self.loop.call_at(due, self._requeue_if_idle)

    def _requeue_if_idle(self) -> None:
        self._idle_timer = None
        if self.demand.asking or self.is_closing:
            return
        if self.demand.idle_at(self._lease_s) > self.loop.time():
            self._schedule_idle_check()
            return
        self.demand.become_idle()
        self._release_beyond(0)
        for poll in self.long_polls:
            poll.cancel()


async def _expire(message: QueueMessage) -> None:
    _log.info("%r is not handled, because its caller has given up", message)
    try:
        await message._expire()
    except RaftmqError as failure:
        _log.warning("%r has expired, and could not be finished: %r", message, failure)
        if failure.retriable:
            await _release_all([message])


async def _dead_letter(message: QueueMessage, error: InvalidValue) -> None:
    try:
        await message.park(error.reason, error=error.__cause__ or error)
    except RaftmqError as failure:
        _log.warning("%r is %s, and could not be dead-lettered: %r", message, error.reason, failure)
        if failure.retriable:
            await _release_all([message])
    else:
        _log.warning("%r is %s, and is now a dead letter", message, error.reason)


async def _release_all(messages: Sequence[QueueMessage]) -> None:
    await asyncio.gather(*(message._release_unseen() for message in messages), return_exceptions=True)
