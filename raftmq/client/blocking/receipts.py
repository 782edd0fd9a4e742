"""Passes the results of records to other threads: through futures, or to delivery callbacks."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import Any

from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.completion.failures import Failure
from raftmq.client.types import RecordReceipt
from raftmq.errors import RaftmqError

DeliveryCallback = Callable[[RecordReceipt | RaftmqError], object]
"""Called once per record, on the client's thread. It must be fast, and must not make blocking calls to the client. It
may be an ``async def``, which runs in the client's event loop."""


class ThreadReceiptFuture[Result](Future[Result]):
    """The future for a receipt, for which any thread can wait. `result` and `exception` take its error. It cannot be
    cancelled, because the record cannot be withdrawn.

    A future's lock and condition cost more time and memory than sending its record does, and most are never waited
    for. So the state of the base class is created when something first uses it.
    """

    _outcome: Result | RaftmqError | None = None
    _untaken: tuple[Failure, int] | None = None
    _is_watched = False

    def __init__(self) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        running: Future[Result] = Future()
        running.set_running_or_notify_cancel()
        if name not in vars(running):
            raise AttributeError(name)
        self._is_watched = True
        for attribute, value in vars(running).items():
            vars(self).setdefault(attribute, value)  # another thread may be doing the same
        self._publish()
        return vars(self)[name]

    def succeed(self, receipt: Result, /) -> None:
        self._outcome = receipt
        if self._is_watched:
            asyncio.get_running_loop().call_soon(self._publish)

    def fail(self, error: RaftmqError, failure: Failure, records: int, /) -> None:
        self._untaken = failure, records
        self._outcome = error
        if self._is_watched:
            asyncio.get_running_loop().call_soon(self._publish)

    def result(self, timeout: float | None = None) -> Result:
        if self._outcome is not None and not isinstance(self._outcome, RaftmqError):
            return self._outcome
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        untaken, self._untaken = self._untaken, None
        if untaken is not None:
            untaken[0].add(-untaken[1])
        return error

    def _publish(self) -> None:
        """Give the outcome to the base class. The loop and the first watcher may both try."""
        with suppress(InvalidStateError):
            if isinstance(self._outcome, RaftmqError):
                self.set_exception(self._outcome)
            elif self._outcome is not None:
                self.set_result(self._outcome)


class DeliveryCallbacks:
    """Runs the delivery callbacks of one producer on the client's thread."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._tasks: set[asyncio.Task[None]] = set()
        """Asynchronous callbacks that have not ended yet."""

    def call(
        self, callback: DeliveryCallback, end: RecordReceipt | RaftmqError, on_failure: Callable[[], None] | None = None
    ) -> None:
        """Pass `end` to `callback`, and call `on_failure` if that raises an error."""
        try:
            result = callback(end)
        except BaseException as error:  # noqa: BLE001  it must not stop other records
            self._on_error(error, on_failure)
            return
        if result is not None and inspect.isawaitable(result):
            rest = self._await_callback(result, on_failure)
            task = asyncio.create_task(rest, name="raftmq-on-delivery", eager_start=True)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def wait(self) -> None:
        """Wait until the asynchronous callbacks have finished."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _await_callback(self, result: Awaitable[object], on_failure: Callable[[], None] | None) -> None:
        try:
            await result
        except BaseException as error:  # noqa: BLE001
            self._on_error(error, on_failure)

    def _on_error(self, error: BaseException, on_failure: Callable[[], None] | None) -> None:
        if isinstance(error, SystemExit | KeyboardInterrupt):
            self._thread.leave(error)
            return
        if on_failure is not None:
            on_failure()
        context = {"message": "a delivery callback failed", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)


class CallbackReceiver:
    """Passes a record's result to its delivery callback, which takes the record's error unless it raises."""

    __slots__ = ("_callback", "_callbacks")

    def __init__(self, callbacks: DeliveryCallbacks, callback: DeliveryCallback) -> None:
        self._callbacks = callbacks
        self._callback = callback

    def succeed(self, receipt: RecordReceipt, /) -> None:
        self._callbacks.call(self._callback, receipt)

    def fail(self, error: RaftmqError, failure: Failure, records: int, /) -> None:
        failure.add(-records)
        self._callbacks.call(self._callback, error, partial(failure.add, records))
