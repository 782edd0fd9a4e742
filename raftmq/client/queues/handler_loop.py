"""Implements ``QueueWorker.run``, which passes a worker's messages to a handler concurrently.

    worker ──take──> a task for each message: handle ──> finished ──> acknowledge, in one batch
                                                                    └──> the next messages

The next message does not wait for an acknowledgement, which takes as long as committing a log entry. Otherwise a fast
handler would spend most of its time waiting. One loop starts all tasks, because a separate receive loop per concurrent
handler would cost more than many handlers do. For the same reason, the messages whose handlers return in one iteration
of the event loop are finished together.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from inspect import CORO_CREATED, getcoroutinestate
from typing import Any, Protocol, cast

from raftmq.client.callbacks import ThreadedCallback, is_async
from raftmq.client.net.event_loop import is_current_task_cancelling
from raftmq.client.queues.acknowledgements import Results
from raftmq.client.queues.leases import Lease
from raftmq.client.queues.message import QueueMessage

_log = logging.getLogger("raftmq.queue")

Handle = Callable[[QueueMessage], object]
"""An ``async def``, or a plain function, which runs on a thread."""
AsyncHandle = Callable[[QueueMessage], Awaitable[object]]
OnAcknowledged = Callable[[Sequence[QueueMessage], Results], None]
"""Receives the messages whose acknowledgement has finished, and the errors of those that failed."""


class MessageSource(Protocol):
    """The operations that `MessageHandler` needs from a queue consumer (`QueueWorker`)."""

    changed: asyncio.Event
    """Set when `take` may have a message, and when `is_over` may have changed."""

    @property
    def is_over(self) -> bool:
        """Whether the worker is closing, so that no more messages will arrive."""

    def request_messages(self, tasks: int) -> None:
        """Tell the worker that `tasks` more handler tasks are free to process a message."""

    def wrap_handler(self, handle: AsyncHandle) -> AsyncHandle:
        """Return `handle`, wrapped in a tracing span if the worker is traced."""

    def take(self, free: int) -> list[QueueMessage]:
        """Return at most `free` prefetched messages. If there are none and the worker has failed, raise its error."""

    def put_back(self, message: QueueMessage) -> None:
        """Return a message that the application has not seen to the front of the prefetch buffer."""

    def adjust_waiting_tasks(self, free: int) -> None:
        """Adjust the count of handler tasks that are waiting for a message by `free`, which may be negative."""

    def free_capacity(self, messages: Sequence[QueueMessage]) -> None:
        """Stop counting processed messages against the prefetch limit."""

    def acknowledge(self, messages: Sequence[QueueMessage], report: OnAcknowledged) -> None:
        """Acknowledge `messages` in the background, and pass each message's result to `report` exactly once."""

    def settled(self, messages: Sequence[QueueMessage]) -> None:
        """Stop tracking messages whose acknowledgement has succeeded or failed."""

    def reporting_lost_leases(self, on_lost: Callable[[Lease], None]) -> AbstractContextManager[None]:
        """Pass each lease that is lost during the block to `on_lost`."""

    def limit_stop_time(self) -> AbstractContextManager[None]:
        """Make the acknowledgements and releases that the block waits for fail if they take long."""


class MessageHandler:
    """Passes the messages of `source` to `handle`, up to `concurrency` at a time."""

    def __init__(self, source: MessageSource, handle: Handle, concurrency: int) -> None:
        self._source = source
        self._pool = ThreadPoolExecutor(concurrency, thread_name_prefix="raftmq-worker")  # starts threads when needed
        called = cast(AsyncHandle, handle) if is_async(handle) else ThreadedCallback(handle, self._pool)
        self._handle = source.wrap_handler(called)
        self._concurrency = concurrency
        self._tasks: dict[QueueMessage, asyncio.Task[None]] = {}
        """The handler tasks in start order, so that simulated runs are repeatable."""
        self._running_handler_count = 0
        """The number of tasks whose handler has not returned. The other tasks are settling their messages."""
        self._settling_messages: set[QueueMessage] = set()
        """The messages of those other tasks."""
        self._handled_messages: list[QueueMessage] = []
        """The messages whose handlers have returned since the last call of `_finish`."""
        self._loop = asyncio.get_running_loop()
        self._acks_in_flight = 0
        """The number of acknowledgements in flight."""
        self._acks_done = asyncio.Event()
        self._ack_callback = self._on_acknowledged
        """Always the same object, so that acknowledgements of several calls can share a batch."""
        self._is_stopping = False
        self._exit_exception: BaseException | None = None
        """The exception, such as SystemExit, with which the handler exited the application."""

    async def run(self, stop: asyncio.Event | None) -> None:
        """Process messages until `stop` is set or the worker closes, then wait for the running handlers. A SystemExit
        from the handler is re-raised.
        """
        with self._source.reporting_lost_leases(self._cancel_handlers):
            await self._run(stop)

    def _cancel_handlers(self, lease: Lease) -> None:
        """Cancel the handlers of a lost lease, because other workers may have their messages."""
        for message, task in self._tasks.items():
            is_held = not (message.is_settled or message._is_in_transaction or message in self._settling_messages)
            if message.delivery.lease is lease and is_held:
                _log.warning("%r has lost its lease, so its handler is cancelled", message)
                if getcoroutinestate(cast("Any", task.get_coro())) == CORO_CREATED:
                    self._loop.call_soon(task.cancel)  # it must begin, to free its slot
                else:
                    task.cancel()

    async def _run(self, stop: asyncio.Event | None) -> None:
        stopping = asyncio.create_task((stop or asyncio.Event()).wait())
        stopping.add_done_callback(self._stop)
        start = self._loop.create_task
        tasks = self._tasks
        work_on = self._process_message
        try:
            while not (self._is_stopping or self._source.is_over):
                free = self._concurrency - self._running_handler_count
                messages = self._source.take(free) if free else []
                for message in messages:
                    tasks[message] = start(work_on(message))
                self._running_handler_count += len(messages)
                if not messages:
                    await self._wait_for_change(free)
                if self._exit_exception is not None:
                    raise self._exit_exception
            while self._running_handler_count > len(self._handled_messages):
                await self._wait_for_change(0)
            with self._source.limit_stop_time():
                while settling := [task for task in self._tasks.values() if not task.done()]:
                    await asyncio.wait(settling)
                self._finish()
                while self._acks_in_flight:
                    self._acks_done.clear()
                    await self._acks_done.wait()
            if self._exit_exception is not None:
                raise self._exit_exception
        finally:
            ending = [*self._tasks.values(), stopping]
            for task in ending:
                task.cancel()
            with self._source.limit_stop_time():
                await asyncio.wait(ending)
            self._finish()
            for message in reversed(self._tasks):  # their tasks were cancelled before they began
                self._source.put_back(message)
            self._pool.shutdown(wait=False)

    async def _wait_for_change(self, free: int) -> None:
        """Wait until the worker's state changes, for example because a message arrived or a handler finished."""
        self._source.adjust_waiting_tasks(free)
        try:
            self._source.changed.clear()
            await self._source.changed.wait()
        finally:
            self._source.adjust_waiting_tasks(-free)

    async def _process_message(self, message: QueueMessage) -> None:
        error: BaseException | None
        try:
            try:
                await self._handle(message)
                error = await message._find_settle_error() if message._has_pending_settlement else None
            except GeneratorExit:
                raise
            except BaseException as raised:  # noqa: BLE001  `_return_to_queue` raises it again, or logs it
                error = raised
            if error is not None:
                self._free_handler_slots(1)
                self._settling_messages.add(message)
                try:
                    await self._return_to_queue(message, error)
                finally:
                    self._settling_messages.discard(message)
                return
            self._handled_messages.append(message)
            if len(self._handled_messages) == self._running_handler_count:
                self._finish()
            elif len(self._handled_messages) == 1:
                self._loop.call_soon(self._finish)
                self._source.changed.set()  # `run` then wakes up right after `_finish`
        finally:
            del self._tasks[message]

    def _finish(self) -> None:
        """Free the slots of the handlers that have returned, and acknowledge their messages."""
        finished = self._handled_messages
        self._handled_messages = []
        if not finished:
            return
        self._free_handler_slots(len(finished))
        if not self._is_stopping:
            self._source.free_capacity(finished)
        if unsettled := [message for message in finished if message._needs_ack]:
            self._acks_in_flight += len(unsettled)
            self._source.acknowledge(unsettled, self._ack_callback)

    async def _return_to_queue(self, message: QueueMessage, error: BaseException) -> None:
        """Return a message to the queue after its handler raised `error`, and log the error. The log includes the
        traceback, because the cause may lie deep in a library.
        """
        if isinstance(error, SystemExit | KeyboardInterrupt):
            self._exit_exception = error
            await message._return_to_queue(error)
            self._source.changed.set()
            return
        if isinstance(error, asyncio.CancelledError) and is_current_task_cancelling():
            await message._return_to_queue(error)
            raise error
        end = ""
        try:
            if not await message._return_to_queue(error):
                where = f"raftmq queue peek {message.topic} {message.group}"
                end = f", on its last attempt: it is now a dead letter ({where}), unless the group drops dead letters"
        finally:
            _log.warning("%r was not handled%s: %r", message, end, error, exc_info=error)

    def _on_acknowledged(self, messages: Sequence[QueueMessage], results: Results) -> None:
        self._source.settled(messages)
        for position, result in results.items():
            if isinstance(result, BaseException):  # the message is redelivered, and processing continues
                _log.warning("%r was not handled: %r", messages[position], result)
        self._acks_in_flight -= len(messages)
        if not self._acks_in_flight:
            self._acks_done.set()

    def _free_handler_slots(self, slots: int) -> None:
        """Mark `slots` handler tasks as free, and ask the queue consumer for that many more messages."""
        self._running_handler_count -= slots
        self._source.request_messages(slots)
        self._source.changed.set()

    def _stop(self, stopping: asyncio.Task[bool]) -> None:
        self._is_stopping = True
        self._source.changed.set()
