"""Workers of queue groups: a message is leased to one at a time, and delivered again until it is acknowledged."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Self

from raftmq.client._net.convert import in_range, partitions_of
from raftmq.client._net.event_loop import Opened
from raftmq.client._net.router import Router
from raftmq.client._queue.handling import AsyncHandle, MessageHandler
from raftmq.client._queue.key_runs import KeyRun, first_of_keys
from raftmq.client._queue.leases import Delivery, Leases
from raftmq.client._queue.settling import AckReceipt as AckReceipt
from raftmq.client._queue.settling import SettleAnswer, Settler
from raftmq.client.demand import Demand
from raftmq.client.queue_message import QueueMessage as QueueMessage
from raftmq.client.queue_message import ack_and_publish
from raftmq.client.receiving import ReceiveCalls, may_ask_again
from raftmq.client.receiving import WorkerSettings as WorkerSettings
from raftmq.client.retry import past_quotas
from raftmq.client.types import Acks, NewRecord
from raftmq.errors import InternalError, InvalidArgument, QueuePaused, RaftmqError, Unavailable
from raftmq.v1 import queue_pb2

_log = logging.getLogger("raftmq.queue")

POLL_MS = 20_000
"""How long a poll waits for messages at the partition's leader."""
RESERVED_MS = 500
PAUSED_MS_MIN = 100
"""A worker of a paused group waits at least this long between two calls."""
ENDING_MS = 2_000
"""How long a closing worker asks for the messages of its last polls; others come again when their leases run out."""


class QueueWorker:
    """Takes messages of one topic for one group. Made by `Client.queue`; an ``async with`` block starts and stops it.

        async with client.queue("orders", "billing") as worker:
            async for message in worker:
                async with message:
                    await charge(message.value)

    **Leases.** The lease of a message is extended until the program settles the message, however long that takes; it
    runs out only when this process dies. With ``lease_ms`` the worker sets a limit instead: a message that is not
    settled by then is delivered again.

    **Logs** (``raftmq.queue``) warn of work that takes more than ten leases, of messages that the program drops without
    settling them (they are released after the time of a lease), and of code that blocks the event loop, during which no
    lease can be extended. Call such code by ``asyncio.to_thread``, or use `raftmq.blocking`: it has a thread for them.

    **Prefetch.** Messages are fetched ahead for a program that is quick. Those that wait behind slow work are released
    after a second, for workers that are free; with ``prefetch``, after the time of a lease. The end of the block
    releases all messages that the program did not take. None of this counts as a delivery.

    **Keys.** With ``key_run_max`` several messages of one key are leased at once. The program gets each when it is done
    with the one before; if that is retried or released, or takes over a second, those behind it go back unseen.

    **Partitions.** Without a list of partitions the worker takes messages of all, also of those added later.

    The worker survives changes of leader and deaths of nodes, and waits while its group is paused. Errors that it
    cannot survive are raised from the iteration.
    """

    def __init__(self, router: Router, topic: str, group: str, settings: WorkerSettings) -> None:
        self.topic = topic
        self.group = group
        self._router = router
        self._settings = settings
        self._calls = ReceiveCalls(router, self, settings)
        self._ready: deque[QueueMessage] = deque()
        self._runs: dict[KeyRun, None] = {}
        """Those with messages that wait for an earlier one, and are not in `_ready`."""
        self._demand = Demand(settings.prefetch)
        self._room = self._demand.most
        # Invariant: room + reserved room + messages held = the most that are held.
        self._reserved = 0
        self._changed = asyncio.Event()
        self._has_room = asyncio.Event()
        self._polls: dict[int, asyncio.Task[None]] = {}
        """By partition."""
        self._waiting: set[asyncio.Task[int]] = set()
        """Polls that wait for new messages."""
        self._releases: set[asyncio.Task[None]] = set()
        self._settlers: dict[int, Settler] = {}
        self._unpolled: set[int] = set()
        """Partitions that have not answered yet whether they have a message now."""
        self._error: RaftmqError | None = None
        self._is_closing = False
        self._has_warned = False
        """The warning that the program drops messages without settling them has been logged."""
        self._opened = Opened("the worker")
        self._loop: asyncio.AbstractEventLoop
        self._leases: Leases
        self._lease_s = 0.0
        self._idle: asyncio.Handle | None = None
        self._idle_due = 0.0  # uvloop's handle of a call that is due at once does not say when it runs

    # -- messages ----------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> QueueMessage:
        """The next message; waits without a limit."""
        self._opened.check()
        self._demand.ask(self._loop.time())
        messages = self._next(1) or await self._wait_for_next()
        self._give(messages)
        return messages[0]

    def _give(self, messages: Sequence[QueueMessage]) -> None:
        """The program gets `messages` now."""
        now = self._loop.time()
        for message in messages:
            message.delivery.taken = now
        self._demand.give(now)
        self._wake()
        self._schedule_idle_check()

    async def _wait_for_next(self) -> list[QueueMessage]:
        """Wait for the next message. Raises StopAsyncIteration once the worker closes."""
        self._demand.asking += 1
        self._wake()
        try:
            while not (messages := self._next(1)):
                if self._error is not None:
                    raise self._error
                if self._is_closing:
                    raise StopAsyncIteration
                self._changed.clear()
                await self._changed.wait()
        except asyncio.CancelledError:
            self._demand.leave(self._loop.time())
            raise
        finally:
            self._demand.asking -= 1
        return messages

    def _next(self, most: int) -> list[QueueMessage]:
        """The next messages whose leases surely last. Other workers may have the others by now. They are released, as
        their lease may last all the same: extended for another message, or by the broker's clock."""
        found: list[QueueMessage] = []
        ready, lease, lasts = self._ready, None, False
        while ready and len(found) < most:
            message = ready.popleft()
            if message.delivery.lease is not lease:
                lease = message.delivery.lease
                lasts = lease.left_ms > 0
            if lasts and not (message._key_run and message._key_run.is_broken):
                found.append(message)
            else:
                self._release([message])
        return found

    def _offer(self, message: QueueMessage) -> None:
        """The turn of a message has come that waited for another of its key."""
        self._ready.append(message)
        self._changed.set()
        self._schedule_idle_check()

    def _release(self, messages: Sequence[QueueMessage]) -> asyncio.Task[None]:
        """Release `messages` in the background; `close` waits for it."""
        task = asyncio.create_task(_release_all(messages))
        self._releases.add(task)
        task.add_done_callback(self._releases.discard)
        return task

    async def get(self, timeout_ms: int) -> QueueMessage | None:
        """The next message, or None if none arrives within `timeout_ms`."""
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await anext(self, None)
        except TimeoutError:
            return None

    async def polled(self, timeout_ms: int) -> None:
        """Return once a message is here, or all partitions have answered that they have none now, or after
        `timeout_ms`. Call this before `get` to take the messages that are there, without waiting for new messages."""
        self._opened.check()
        self._demand.leave(self._loop.time())
        self._wake()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while self._unpolled and not (self._ready or self._error or self._is_closing):
                    self._changed.clear()
                    await self._changed.wait()

    async def run(
        self,
        handle: Callable[[QueueMessage], object],
        *,
        concurrency: int = 1,
        stop: asyncio.Event | None = None,
    ) -> None:
        """Give every message to `handle`, `concurrency` of them at a time, until `stop` is set or this is cancelled.

        `handle` is an ``async def``, or a plain function, which runs on a thread and may block. A message is
        acknowledged when it returns, unless it has settled the message itself. The next message does not wait for that,
        so that this is many times as fast as a loop that waits for each acknowledgement. After a crash, messages come
        again whose acknowledgement was under way.

        If `handle` raises, the error is logged, and the message is retried with its text, until it is a dead letter.
        SystemExit ends this call instead, and the message is released.
        """
        self._opened.check()
        in_range(1, 2**31 - 1, concurrency=concurrency)
        self._room += self._demand.widen(concurrency * self._settings.key_run_max)
        await MessageHandler(MessageSource(self), handle, concurrency).run(stop)

    def _around(self, handle: AsyncHandle) -> AsyncHandle:
        """What `run` calls for each message."""
        return handle

    async def ack_and_publish(
        self,
        messages: Sequence[QueueMessage],
        records: Sequence[NewRecord],
        *,
        processed_keys: Sequence[bytes] = (),
        acks: Acks = Acks.ALL,
    ) -> AckReceipt:
        """Acknowledge `messages` (1 to 1,000, of one partition) and publish `records` (1 to 10,000) to that partition
        of the topic, as one entry of its log: both have happened, or neither.

        `processed_keys`: one for each message (empty: none), or empty. If some were remembered before, nothing is
        published: the receipt says which messages were acknowledged for that reason, and the others stay leased.

        Raises LeaseExpired if the lease of any message has run out: nothing was published or acknowledged. After
        InvalidArgument, QueueFull, MessageTooLarge and the like the messages stay leased. After an error with outcome
        UNKNOWN there is nothing to do: if the call was not applied, the messages are delivered again.
        """
        if len({message.partition for message in messages}) != 1:
            raise InvalidArgument("are not of one partition, or none at all", field="messages")
        return await ack_and_publish(messages, records, processed_keys, acks)

    # -- start and stop ----------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        with self._opened.opening():
            wanted = partitions_of(await self._router.metadata.topic(self.topic), self._settings.partitions)
        self._loop = asyncio.get_running_loop()
        self._leases = Leases(self._settler, partial(self._freed, 1), self._settings.lease_ms)
        self._demand.leave(self._loop.time())
        self._start_polls(wanted)
        if self._settings.partitions is None:
            self._router.metadata.watchers.add(self._follow_topic)
        return self

    def _start_polls(self, partitions: Sequence[int]) -> None:
        self._unpolled.update(partitions)
        for partition in partitions:
            name = f"raftmq-queue-{self.topic}-{partition}"
            self._polls[partition] = asyncio.create_task(self._poll(partition), name=name)

    def _follow_topic(self) -> None:
        """Poll partitions that the topic has got since this worker was opened."""
        topic = self._router.metadata.image.topics.get(self.topic)
        if topic is not None:
            self._start_polls(range(len(self._polls), len(topic.partitions)))

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop polling, release messages that the program has not taken, and wait until all others are settled."""
        self._is_closing = True
        self._router.metadata.watchers.discard(self._follow_topic)
        self._changed.set()
        for poll in self._polls.values():
            poll.cancel()
        if self._polls:
            await asyncio.wait(self._polls.values())
        if self._idle is not None:
            self._idle.cancel()
        for run in list(self._runs):
            run.end()
        back, self._ready = list(self._ready), deque()
        await asyncio.gather(_release_all(back), *self._releases)
        await asyncio.gather(*(settler.drained() for settler in self._settlers.values()))
        if self._polls:
            await self._leases.close()
        await self._calls.leave(self._polls, ENDING_MS)

    # -- for messages ------------------------------------------------------------------------------------------------

    def _settler(self, partition: int) -> Settler:
        """Settles the messages of a partition."""
        settler = self._settlers.get(partition)
        if settler is None:
            settler = self._settlers[partition] = Settler(
                self._router, self.topic, self.group, partition, self._settings.unavailable_timeout_ms
            )
        return settler

    def _forget(self, delivery: Delivery) -> None:
        """The message is settled, or another process will settle it."""
        self._leases.forget(delivery)

    def _abandoned(self, delivery: Delivery) -> None:
        """The program has dropped the message without settling it. Any thread may call this."""
        if not self._is_closing:
            with contextlib.suppress(RuntimeError):  # the event loop has ended
                self._loop.call_soon_threadsafe(self._abandon, delivery)

    def _abandon(self, delivery: Delivery) -> None:
        if not self._is_closing and self._leases.abandon(delivery) and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s was dropped without being settled, and is released after the time of its lease: settle each "
                "message by ack, release, retry or park, or take it by `async with message`",
                delivery,
            )

    def _freed(self, messages: int) -> None:
        """There is room for this many more messages."""
        self._room += messages
        self._wake()

    def _wake(self) -> None:
        """Poll the partitions, if more messages are wanted."""
        if not self._has_room.is_set() and self._is_due():
            self._has_room.set()

    # -- polling -----------------------------------------------------------------------------------------------------

    def _wanted(self) -> int:
        """How many more messages to ask for."""
        return min(self._room, self._demand.wanted(len(self._ready) + self._reserved))

    def _is_due(self) -> bool:
        return self._demand.is_due(self._wanted(), len(self._ready) + self._reserved)

    async def _poll(self, partition: int) -> None:
        """Poll a partition until the worker closes. A poll for messages that are there reserves room for them: surplus
        messages have to be released, which takes a call. A poll that waits for new messages reserves none: it
        would keep the other partitions from being polled."""
        try:
            while True:
                self._unpolled.add(partition)
                is_due = self._is_due()
                while not is_due:
                    self._has_room.clear()
                    await self._has_room.wait()
                    is_due = self._wanted() > 0  # polls that were woken at the same time may have reserved all room
                asked = max(1, self._wanted() // len(self._polls))
                reserved = _Reserved(self, asked)
                try:
                    found = await self._receive(partition, asked, reserved)
                finally:
                    reserved.end()
                if found < asked:  # the partition has no more messages now
                    self._has_none(partition)
                while found < asked and self._wanted() > 0:
                    asked = max(1, self._wanted() // len(self._polls))
                    found = await self._wait_at(partition, asked)
        except RaftmqError as error:
            self._error = error
        except Exception as error:  # noqa: BLE001 - a bug here must reach the program, which would wait forever
            self._error = InternalError(f"the worker failed: {error!r}")
            self._error.__cause__ = error
        self._changed.set()

    def _reserve(self, messages: int) -> None:
        self._reserved += messages
        self._freed(-messages)

    def _has_none(self, partition: int) -> None:
        self._unpolled.discard(partition)
        self._changed.set()

    async def _wait_at(self, partition: int, asked: int) -> int:
        """Poll until there are messages. Returns their number; 0 also if the program no longer asks for any: other
        workers are to get the next messages."""
        poll = asyncio.create_task(self._receive(partition, asked, None), name=f"raftmq-queue-wait-{partition}")
        self._waiting.add(poll)
        try:
            return await poll
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return 0
        finally:
            self._waiting.discard(poll)

    async def _receive(self, partition: int, asked: int, reserved: _Reserved | None) -> int:
        """Poll once; without `reserved` room, wait for messages. Returns their number."""
        request = self._calls.request(partition, asked, wait_ms=POLL_MS if reserved is None else 0)
        try:
            messages = await self._ask_past_pauses(request)
        except asyncio.CancelledError:
            await self._end(request)
            raise
        if reserved is not None:
            reserved.end()
        if surplus := self._add(messages):
            await asyncio.shield(self._release(surplus))
        return len(messages)

    def _add(self, messages: Sequence[QueueMessage]) -> Sequence[QueueMessage]:
        """Add the messages of an answer to this worker's. Returns the surplus, which the program will not need soon."""
        if not messages:
            return messages
        fitting = self._room if self._demand.is_ahead else self._wanted()
        kept = messages if self._is_closing else messages[: max(0, fitting)]
        self._room -= len(messages)
        lease = messages[0].delivery.lease
        self._leases.hold([message.delivery for message in messages], lease)
        self._lease_s = max(self._lease_s, lease.length_ms / 1000)
        self._ready.extend(kept if self._settings.key_run_max == 1 else first_of_keys(self, kept))
        if kept:
            self._changed.set()
            self._schedule_idle_check()
        return messages[len(kept) :]

    def _schedule_idle_check(self) -> None:
        """Release messages that the program does not ask for soon, so that other workers get them."""
        due = self._demand.idle_at(self._lease_s)
        if self._idle is not None:
            if self._idle_due <= due:
                return
            self._idle.cancel()
        self._idle_due = due
        self._idle = self._loop.call_at(due, self._check_idle)

    def _check_idle(self) -> None:
        self._idle = None
        if self._demand.asking or self._is_closing:
            return
        if self._demand.idle_at(self._lease_s) > self._loop.time():
            self._schedule_idle_check()
            return
        self._demand.be_idle()
        back, self._ready = list(self._ready), deque()
        if back:
            self._release(back)
        for poll in self._waiting:
            poll.cancel()

    async def _ask_past_pauses(self, request: queue_pb2.ReceiveRequest) -> list[QueueMessage]:
        """The messages of one poll. A pause of the group is no failure, and does not count towards
        ``unavailable_timeout_ms``. The poll is repeated under the same id: it gets what was lost with an answer."""
        while True:
            try:
                return await past_quotas(
                    lambda: self._calls.ask(request, may_ask_again, self._settings.unavailable_timeout_ms)
                )
            except QueuePaused as paused:
                self._has_none(request.partition)
                await asyncio.sleep(max(PAUSED_MS_MIN, paused.retry_after_ms) / 1000)

    async def _end(self, request: queue_pb2.ReceiveRequest) -> None:
        """End a poll that was cancelled. Its answer may be on its way, with messages that are leased: a repetition of
        the poll returns them at once, and they are released."""
        request.ClearField("max_wait")
        request.max_messages = 1  # for a leader that does not know the poll's id
        try:
            async with asyncio.timeout(ENDING_MS / 1000):
                messages = await self._calls.ask(request, lambda error: isinstance(error, Unavailable), ENDING_MS)
        except (RaftmqError, TimeoutError):
            return  # the lease ends by itself
        if surplus := self._add(messages):
            self._release(surplus)

    if not TYPE_CHECKING:  # names of former versions, which no editor is to suggest
        asked, settler, freed = polled, _settler, _freed
        forget = let_go = _forget
        abandoned = passed_over = _abandoned

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in _FORMER]


_FORMER = {"asked", "settler", "freed", "forget", "let_go", "abandoned", "passed_over"}


class _Reserved:
    """Room for the messages of one poll, until `end`, or for RESERVED_MS if the partition does not answer."""

    def __init__(self, worker: QueueWorker, messages: int) -> None:
        self._worker = worker
        self._messages = messages
        self._timer = asyncio.get_running_loop().call_later(RESERVED_MS / 1000, self.end)
        worker._reserve(messages)

    def end(self) -> None:
        self._timer.cancel()
        messages, self._messages = self._messages, 0
        if messages:
            self._worker._reserve(-messages)


class MessageSource:
    """What `MessageHandler` needs of a worker."""

    def __init__(self, worker: QueueWorker) -> None:
        self._worker = worker
        self.changed = worker._changed
        """Set when `take` may have a message, and when `is_over` may have changed."""
        self.asks()

    @property
    def is_over(self) -> bool:
        """There will be no more messages."""
        return self._worker._is_closing

    def asks(self) -> None:
        """One more task could work on a message."""
        self._worker._demand.ask(self._worker._loop.time())

    def around(self, handle: AsyncHandle) -> AsyncHandle:
        return self._worker._around(handle)

    def take(self, free: int) -> list[QueueMessage]:
        """Messages that are here, at most `free`. Raises the worker's error where there are none."""
        worker = self._worker
        if messages := worker._next(free):
            worker._give(messages)
        elif worker._error is not None:
            raise worker._error
        return messages

    def put_back(self, message: QueueMessage) -> None:
        """The program has not seen the message."""
        message.delivery.taken = None
        self._worker._ready.appendleft(message)

    def waits(self, free: int) -> None:
        """So many more tasks wait for a message from now on; below 0: fewer."""
        self._worker._demand.asking += free
        self._worker._wake()

    def make_room(self, delivery: Delivery) -> None:
        self._worker._leases.make_room(delivery)

    def acknowledge(self, message: QueueMessage, answer: SettleAnswer) -> None:
        if message._key_run is None:
            self._worker._settler(message.partition).ack(message.token, answer)
        else:
            message._key_run.acknowledge(message, answer)


async def _release_all(messages: Sequence[QueueMessage]) -> None:
    await asyncio.gather(*(message._give_back() for message in messages), return_exceptions=True)
