"""Implements ``QueueWorker.run``, which passes a worker's messages to a handler concurrently.

The handler's kind decides once where it runs. Either way, each message ends in one verdict:

    async def: a task for each message ───┬── returned ──────────> acknowledged in the background
    plain: threads that take messages ────┴── raised, or late ───> retried with the cause, or released

Tasks start eagerly, so a handler that does not wait costs no iteration of the event loop. A thread keeps its slot while
messages are ready, and reports to the loop through its mailbox. If a plain handler raises or returns an awaitable, a
task takes that slot over.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import current_task
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context, copy_context
from functools import partial
from threading import get_ident
from typing import Any

from raftmq.client.callbacks import is_async
from raftmq.client.completion.handler_records import hold_first_message
from raftmq.client.handling.functions import Handle, is_work_left
from raftmq.client.handling.threads import HandlerThreads
from raftmq.client.net.event_loop import is_current_task_cancelling
from raftmq.client.queues.background_acks import BackgroundAcks
from raftmq.client.queues.leases import Lease
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.prefetch_buffer import YIELD_S, PrefetchBuffer
from raftmq.client.queues.stop_limit import ShutdownTimeout
from raftmq.client.verdicts import DeadLetter, Retry, retry_reason, verdict_in

_log = logging.getLogger("raftmq.queue")


class HandlerLoop:
    """Passes the messages of `buffer` to `handle`, up to `concurrency` at a time and for up to `limit_ms` each."""

    def __init__(
        self,
        buffer: PrefetchBuffer,
        acks: BackgroundAcks,
        stop_limit: ShutdownTimeout,
        handle: Handle,
        concurrency: int,
        limit_ms: int | None,
        stop: asyncio.Event,
    ) -> None:
        self._buffer = buffer
        self._acks = acks
        self._stop_limit = stop_limit
        self._handle = handle
        self._limit_ms = limit_ms
        self._stop = stop
        self._loop = buffer.loop
        self._loop_id = id(buffer.loop)
        self._context = copy_context()
        self._threads = None if is_async(handle) else HandlerThreads(buffer.mailbox, self._work_on_thread)
        self._concurrency = self._free_slots = concurrency
        self._running: dict[QueueMessage, asyncio.Task[None] | None] = {}
        """The messages whose handlers have not ended, each with its task unless it is on a thread."""
        self._overdue: set[QueueMessage] = set()
        """The running messages that have exceeded the time limit, or whose threads were left behind."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        """The tasks that run a handler or return its message, in start order, so that simulated runs are repeatable."""
        self._limit_timer: asyncio.Handle | None = None
        self._is_ending = False
        self._exit_exception: BaseException | None = None
        """The exception, such as SystemExit, with which the handler exited the application."""

    async def run(self) -> None:
        """Process messages until `stop` is set or the worker closes, then wait for the running handlers and their
        acknowledgements. A SystemExit from the handler is raised again.
        """
        buffer = self._buffer
        stopping = asyncio.create_task(self._stop.wait())
        stopping.add_done_callback(lambda _: buffer.changed.set())
        buffer.leases.on_lost[self._cancel_handlers] = None
        buffer.demand.note_request(self._loop.time())
        self._check_time_limits()
        try:
            await self._start_handlers()
            await self._wait_for_handlers()
        except BaseException:
            self._is_ending = True
            for task in self._running.copy().values():
                if task is not None:
                    task.cancel()
            try:
                await self._wait_for_handlers()  # a thread cannot be cancelled
            except asyncio.CancelledError:
                self._leave_threads_behind()
                raise
            raise
        finally:
            stopping.cancel()
            del buffer.leases.on_lost[self._cancel_handlers]
            if self._limit_timer is not None:
                self._limit_timer.cancel()
            if self._threads is not None:
                self._threads.close()
        with self._stop_limit.enforce():
            await self._acks.wait()

    @property
    def _goes_on(self) -> bool:
        return not (self._is_ending or self._buffer.is_closing or self._stop.is_set())

    async def _start_handlers(self) -> None:
        buffer = self._buffer
        while self._goes_on:
            if not (self._free_slots and buffer.ready):
                if self._free_slots:
                    buffer.raise_error()
                await buffer.wait_for_change(self._free_slots)
            elif self._threads is not None:
                for _ in range(min(self._free_slots, len(buffer.ready))):
                    self._free_slots -= 1
                    self._threads.start()
                await buffer.wait_for_change(self._free_slots)
            elif buffer.is_yield_due():
                await asyncio.sleep(0)
            else:
                self._start_tasks()
        self._raise_exit()

    def _start_tasks(self) -> None:
        """Start a handler for each ready message that has a slot, until the event loop needs a turn."""
        take, time, is_stopped = self._buffer.take, self._loop.time, self._stop.is_set
        process, handle = self._process, self._handle
        start = partial(asyncio.Task, loop=self._loop, eager_start=True)
        now = time()
        yield_at = now + YIELD_S
        while message := take(now):
            self._free_slots -= 1
            task = start(process(message, handle))
            if not task.done():
                self._track(task)
            if not self._free_slots or self._is_ending or is_stopped() or (now := time()) > yield_at:
                break
        self._buffer.refill_soon(self._loop.call_soon)

    async def _wait_for_handlers(self) -> None:
        """Wait until all handlers have ended, and the messages of those that failed are returned."""
        self._is_ending = True
        while self._free_slots < self._concurrency:
            await self._buffer.wait_for_change(0)
        with self._stop_limit.enforce():
            while self._tasks:
                await asyncio.wait(self._tasks)
        self._raise_exit()

    def _leave_threads_behind(self) -> None:
        """Release the messages of the handlers that are still on threads. An expired lease would count as a failure."""
        self._buffer.mailbox.drain()
        for message, task in self._running.copy().items():
            if task is None and message not in self._overdue:
                self._overdue.add(message)
                self._buffer.settle_in_background(_release_left_behind(message))

    def _raise_exit(self) -> None:
        error, self._exit_exception = self._exit_exception, None
        if error is not None:
            raise error

    def _start_task(self, work: Coroutine[Any, Any, None], context: Context | None = None) -> None:
        self._track(asyncio.Task(work, loop=self._loop, context=context, eager_start=True))

    def _track(self, task: asyncio.Task[None]) -> None:
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def _free_slot(self) -> None:
        self._free_slots += 1
        self._buffer.changed.set()

    # -- in a task

    async def _process(self, message: QueueMessage, handle: Callable[[QueueMessage], Awaitable[object]]) -> None:
        self._running[message] = task = current_task()
        message.delivery.is_kept_alive = True
        message._marks = (hold_first_message(id(task), self._loop_id),)
        error: BaseException | None = None
        try:
            result = await handle(message)
            if message._requested_settlement or message._settle_error:
                error = await message._find_settle_error()
            if result is not None and message._deadline_ms and error is None:
                await message._check_was_answered(result)
        except GeneratorExit:
            raise
        except BaseException as raised:  # noqa: BLE001  `_return_to_queue` has it raised again, or logs it
            error = raised
        del self._running[message]
        message._stop_holding()
        self._free_slots += 1
        self._buffer.changed.set()
        self._buffer.demand.note_request(self._loop.time())
        if message in self._overdue:
            self._overdue.discard(message)
            error = self._time_limit_error()
        if error is None:
            self._acks.add(message)
        else:
            await self._return_to_queue(message, error)

    async def _return_to_queue(self, message: QueueMessage, error: BaseException) -> None:
        """Return a message to the queue after its handler raised `error`, and log the error. The log includes the
        traceback, because the cause may lie deep in a library.
        """
        is_exit = isinstance(error, SystemExit | KeyboardInterrupt)
        if is_exit:
            self._exit_exception = error
            self._is_ending = True
        if is_exit or (isinstance(error, asyncio.CancelledError) and is_current_task_cancelling()):
            await message._return_to_queue(error)
            return
        verdict = verdict_in(error)
        where = f"raftmq queue peek {message.topic} {message.group}"
        end = f", and is dead-lettered ({where})" if isinstance(verdict, DeadLetter) else ""
        try:
            if not await message._return_to_queue(error):
                end = f", on its last attempt: it is now a dead letter ({where}), unless the group drops dead letters"
        finally:
            if isinstance(verdict, Retry) and not end:
                delay = "the queue's back-off" if verdict.delay_ms is None else f"{verdict.delay_ms / 1000:g} s"
                _log.info("%r is retried after %s: %s", message, delay, retry_reason(verdict))
            else:
                trace = None if isinstance(verdict, Retry | DeadLetter) else error
                _log.warning("%r was not handled%s: %r", message, end, error, exc_info=trace)

    # -- on a thread

    def _work_on_thread(self) -> Callable[[], None]:
        """Handle messages while some are ready. Return what the event loop must do with this thread's slot."""
        buffer = self._buffer
        post = buffer.mailbox.post
        while self._goes_on and (message := buffer.take(self._loop.time())) is not None:
            buffer.refill_soon(post)
            self._running[message] = None
            message.delivery.is_kept_alive = True
            context = self._context.copy()
            rest = context.run(self._call_on_thread, message)
            if rest is not None:
                return partial(self._finish_in_task, message, rest, context)
            buffer.demand.note_request(self._loop.time())
            post(self._on_returned, message)
        return self._free_slot

    def _call_on_thread(self, message: QueueMessage) -> Callable[[QueueMessage], Awaitable[object]] | None:
        """Call a plain handler, and return what is left of its work for the event loop, if anything is."""
        message._hold(get_ident())
        try:
            result = self._handle(message)
            if result is not None:
                if is_work_left(result):
                    return lambda _: result
                if message._deadline_ms:
                    return lambda _: asyncio.sleep(0, result)
        except BaseException as error:  # noqa: BLE001  the task raises it again
            return partial(_raise, error)
        finally:
            message._stop_holding()
        return (lambda _: asyncio.sleep(0)) if message._has_pending_settlement else None

    def _on_returned(self, message: QueueMessage) -> None:
        del self._running[message]
        if message in self._overdue:
            self._overdue.discard(message)  # it has had its verdict
        else:
            self._acks.add(message)

    def _finish_in_task(
        self, message: QueueMessage, rest: Callable[[QueueMessage], Awaitable[object]], context: Context
    ) -> None:
        if message in self._overdue:
            self._on_returned(message)
            self._free_slot()
        else:
            self._start_task(self._process(message, rest), context)

    # -- time limits

    def _check_time_limits(self) -> None:
        """End the handlers that have exceeded the time limit, and set a timer for the next one that may."""
        if self._limit_ms is None:
            return
        self._buffer.mailbox.drain()
        now = self._loop.time()
        next_due = now + self._limit_ms / 1000
        for message, task in self._running.copy().items():
            delivery = message.delivery
            if message.is_settled or delivery.lease.is_fixed or message in self._overdue:
                continue
            due = max((delivery.taken or 0) + self._limit_ms / 1000, delivery.extended_to)
            if due > now:
                next_due = min(next_due, due)
                continue
            self._overdue.add(message)
            delivery.is_kept_alive = False
            if task is None:
                self._start_task(self._return_to_queue(message, self._time_limit_error()))
            else:
                task.cancel()
        self._limit_timer = self._loop.call_at(next_due, self._check_time_limits)

    def _time_limit_error(self) -> TimeoutError:
        return TimeoutError(f"the handler did not finish within the worker's lease_ms of {self._limit_ms} ms")

    def _cancel_handlers(self, lease: Lease) -> None:
        """Cancel the handlers of a lost lease, because other workers may have their messages."""
        for message, task in self._running.copy().items():
            if task is not None and message.delivery.lease is lease and message._needs_ack:
                _log.warning("%r has lost its lease, so its handler is cancelled", message)
                task.cancel()


async def _release_left_behind(message: QueueMessage) -> None:
    await message._return_to_queue(SystemExit("the handler did not finish before its worker stopped"))


def _raise(error: BaseException, _message: QueueMessage) -> Awaitable[object]:
    raise error
