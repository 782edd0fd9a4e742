"""Implements ``QueueWorker.run``, which passes a worker's messages to a handler concurrently.

    worker ──take──> a task for each message: handle ──> acknowledge
                                                └──> the next message

The next message does not wait for an acknowledgement, which takes as long as committing a log entry. Otherwise a fast
handler would spend most of its time waiting. One loop starts all tasks, because a separate receive loop per concurrent
handler would cost more than many handlers do.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol, cast

from raftmq.client._net.callbacks import ThreadedCallback, is_async
from raftmq.client._net.event_loop import is_cancelled
from raftmq.client._queue.leases import Delivery
from raftmq.client._queue.settling import SettleCallback, SettleResult
from raftmq.client.queue_message import QueueMessage

_log = logging.getLogger("raftmq.queue")

Handle = Callable[[QueueMessage], object]
"""An ``async def``, or a plain function, which runs on a thread."""
AsyncHandle = Callable[[QueueMessage], Awaitable[object]]


class MessageSource(Protocol):
    """The operations that `MessageHandler` needs from a worker."""

    changed: asyncio.Event
    """Set when `take` may have a message, and when `is_over` may have changed."""

    @property
    def is_over(self) -> bool:
        """Whether the worker is closing, so that no more messages will arrive."""

    def asks(self) -> None:
        """Report that one more task is free to process a message."""

    def around(self, handle: AsyncHandle) -> AsyncHandle:
        """Return `handle`, wrapped in a tracing span if the worker is traced."""

    def take(self, free: int) -> list[QueueMessage]:
        """Return at most `free` prefetched messages. If there are none and the worker has failed, raise its error."""

    def put_back(self, message: QueueMessage) -> None:
        """Return a message that the application has not seen to the front of the prefetch buffer."""

    def waits(self, free: int) -> None:
        """Add `free`, which may be negative, to the number of tasks that wait for a message."""

    def free_capacity(self, delivery: Delivery) -> None:
        """Stop counting a processed message against the prefetch limit."""

    def acknowledge(self, message: QueueMessage, callback: SettleCallback) -> None:
        """Acknowledge `message` in the background, and report the result to `callback`."""


class _Acknowledgement:
    """A ``settling.SettleCallback`` that calls `ended` with the error, or with None on success."""

    __slots__ = ("_ended", "_message")

    def __init__(self, message: QueueMessage, ended: Callable[[QueueMessage, BaseException | None], None]) -> None:
        self._message: QueueMessage | None = message
        self._ended = ended

    def done(self) -> bool:
        return self._message is None

    def set_result(self, _: SettleResult, /) -> None:
        self._end(None)

    def set_exception(self, error: BaseException, /) -> None:
        self._end(error)

    def _end(self, error: BaseException | None) -> None:
        message, self._message = self._message, None
        assert message is not None
        message.settled()
        self._ended(message, error)


class MessageHandler:
    """Passes the messages of `source` to `handle`, up to `concurrency` at a time."""

    def __init__(self, source: MessageSource, handle: Handle, concurrency: int) -> None:
        self._source = source
        self._pool = ThreadPoolExecutor(concurrency, thread_name_prefix="raftmq-worker")  # starts threads when needed
        called = cast(AsyncHandle, handle) if is_async(handle) else ThreadedCallback(handle, self._pool)
        self._handle = source.around(called)
        self._concurrency = concurrency
        self._tasks: dict[QueueMessage, asyncio.Task[None]] = {}
        """The handler tasks in start order, so that simulated runs are repeatable."""
        self._working = 0
        """The number of tasks whose handler has not returned. The other tasks are settling their messages."""
        self._acks_in_flight = 0
        """The number of acknowledgements in flight."""
        self._acks_done = asyncio.Event()
        self._is_stopping = False
        self._exit: BaseException | None = None
        """The exception, such as SystemExit, with which the handler exited the application."""

    async def run(self, stop: asyncio.Event | None) -> None:
        """Process messages until `stop` is set or the worker closes, then wait for the running handlers. A SystemExit
        from the handler is re-raised.
        """
        stopping = asyncio.create_task((stop or asyncio.Event()).wait())
        stopping.add_done_callback(self._stop)
        start = asyncio.get_running_loop().create_task
        try:
            while not (self._is_stopping or self._source.is_over):
                free = self._concurrency - self._working
                messages = self._source.take(free) if free else []
                for message in messages:
                    self._tasks[message] = start(self._work_on(message))
                self._working += len(messages)
                if not messages:
                    await self._wait(free)
                if self._exit is not None:
                    raise self._exit
            while working := [task for task in self._tasks.values() if not task.done()]:
                await asyncio.wait(working)
            while self._acks_in_flight:
                self._acks_done.clear()
                await self._acks_done.wait()
            if self._exit is not None:
                raise self._exit
        finally:
            ending = [*self._tasks.values(), stopping]
            for task in ending:
                task.cancel()
            await asyncio.wait(ending)
            for message in reversed(self._tasks):  # their tasks were cancelled before they began
                self._source.put_back(message)
            self._pool.shutdown(wait=False)

    async def _wait(self, free: int) -> None:
        """Wait until the source or the number of free tasks changes."""
        self._source.waits(free)
        try:
            self._source.changed.clear()
            await self._source.changed.wait()
        finally:
            self._source.waits(-free)

    async def _work_on(self, message: QueueMessage) -> None:
        error: BaseException | None
        try:
            try:
                await self._handle(message)
                error = await message._find_settle_error() if message._has_pending_settlement else None
            except GeneratorExit:
                raise
            except BaseException as raised:  # noqa: BLE001  `_hand_back` raises it again, or logs it
                error = raised
            self._free()
            if error is not None:
                await self._hand_back(message, error)
                return
            if not self._is_stopping:
                self._source.free_capacity(message.delivery)
            if message._needs_ack:
                self._acks_in_flight += 1
                self._source.acknowledge(message, _Acknowledgement(message, self._acknowledged))
        finally:
            del self._tasks[message]

    async def _hand_back(self, message: QueueMessage, error: BaseException) -> None:
        """Return a message to the queue after its handler raised `error`, and log the error. The log includes the
        traceback, because the cause may lie deep in a library.
        """
        if isinstance(error, SystemExit | KeyboardInterrupt):
            self._exit = error
            await message._hand_back(error)
            self._source.changed.set()
            return
        if isinstance(error, asyncio.CancelledError) and is_cancelled():
            await message._hand_back(error)
            raise error
        end = ""
        try:
            if not await message._hand_back(error):
                where = f"raftmq queue peek {message.topic} {message.group}"
                end = f", on its last attempt: it is now a dead letter ({where}), unless the group drops dead letters"
        finally:
            _log.warning("%r was not handled%s: %r", message, end, error, exc_info=error)

    def _acknowledged(self, message: QueueMessage, error: BaseException | None) -> None:
        if error is not None:  # the message is redelivered, and processing continues
            _log.warning("%r was not handled: %r", message, error)
        self._acks_in_flight -= 1
        if not self._acks_in_flight:
            self._acks_done.set()

    def _free(self) -> None:
        """Free a handler slot, and ask the worker for another message."""
        self._working -= 1
        self._source.asks()
        self._source.changed.set()

    def _stop(self, stopping: asyncio.Task[bool]) -> None:
        self._is_stopping = True
        self._source.changed.set()
