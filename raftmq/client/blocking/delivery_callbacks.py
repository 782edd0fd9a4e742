"""Runs the delivery callbacks for records sent with `BlockingProducer.post`, and logs failures that have no
callback.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable

from raftmq.client.net.event_loop import LoopThread
from raftmq.client.types import RecordReceipt
from raftmq.errors import RaftmqError

_log = logging.getLogger("raftmq.producer")

LOG_EVERY_S = 1.0
"""The interval between error logs. Thousands of records may fail at once, so they share one log line."""

DeliveryCallback = Callable[[RecordReceipt | RaftmqError], object]
"""Called once per record, on the client's thread. It must be fast, and must not make blocking calls to the client. It
may be an ``async def``, which runs in the client's event loop."""


class Deliveries:
    """Runs the delivery callbacks of one producer on the client's thread."""

    def __init__(self, topic: str, thread: LoopThread) -> None:
        self._topic = topic
        self._thread = thread
        self._callback_tasks: set[asyncio.Task[None]] = set()
        """Asynchronous callbacks that have not ended yet."""
        self._unlogged_errors: list[RaftmqError] = []
        """Errors that are not logged yet."""
        self._log_timer: asyncio.TimerHandle | None = None

    def tell(
        self, callback: DeliveryCallback | None, end: RecordReceipt | RaftmqError, is_told: Callable[[], None]
    ) -> None:
        """Call a record's delivery callback with its receipt or error (`end`), and call `is_told` once the callback has
        finished.
        """
        result: object = None
        try:
            if callback is not None:
                result = callback(end)
            elif isinstance(end, RaftmqError):
                self._schedule_error_log(end)
        except BaseException as error:  # noqa: BLE001  it must not stop other records
            self._on_callback_error(error)
        if inspect.isawaitable(result):
            task = asyncio.create_task(self._await_callback(result, is_told), name="raftmq-on-delivery")
            self._callback_tasks.add(task)
            task.add_done_callback(self._callback_tasks.discard)
        else:
            is_told()

    async def _await_callback(self, result: Awaitable[object], is_told: Callable[[], None]) -> None:
        try:
            await result
        except BaseException as error:  # noqa: BLE001
            self._on_callback_error(error)
        finally:
            is_told()

    def _on_callback_error(self, error: BaseException) -> None:
        if isinstance(error, SystemExit | KeyboardInterrupt):
            self._thread.leave(error)
        else:
            context = {"message": "a delivery callback failed", "exception": error}
            asyncio.get_running_loop().call_exception_handler(context)

    def _schedule_error_log(self, error: RaftmqError) -> None:
        self._unlogged_errors.append(error)
        if self._log_timer is None:
            self._log_timer = asyncio.get_running_loop().call_later(LOG_EVERY_S, self._log)

    def _log(self) -> None:
        lost = self._unlogged_errors
        self._unlogged_errors = []
        self._log_timer = None
        _log.error(
            "%d posted records were not delivered to topic %s, the first of them because of: %s (%s, outcome %s). "
            "`on_delivery` receives each error",
            len(lost),
            self._topic,
            lost[0],
            lost[0].reason,
            lost[0].outcome.value,
        )

    async def end(self) -> None:
        """Wait until all asynchronous delivery callbacks have finished and all errors are logged."""
        if self._callback_tasks:
            await asyncio.wait(self._callback_tasks)
        if self._log_timer is not None:
            self._log_timer.cancel()
            self._log()
