"""Runs the tasks that nobody awaits, and decides which unhandled errors stop a node.

asyncio only logs an error that escapes a callback or such a task. A node that went on would keep its leaderships with
half-changed state, so it stops instead. The exception is the work for one client or connection, which fails alone:
otherwise one bad request could stop every node that it is sent to.

The node's own work therefore catches only the errors that it expects, which is usually RaftmqError. It catches
``Exception`` only to raise it again, to stop the node, or to pass it to the client whose request caused it.
"""

from __future__ import annotations

import asyncio
import contextvars
import traceback
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from raftmq.errors import RaftmqError

_log = structlog.get_logger(__name__)


_NODE = "raftmq.node."
_CONNECTIONS = ("raftmq.node.broker.", "raftmq.node.net.", "raftmq.node.transport.wire.")
"""The packages of the node whose callbacks serve a single call or connection."""
_SCHEDULER = "raftmq.node.scheduling.scheduler"


def start_supervised[T](work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Run `work` in a task whose failure stops the node. The caller must keep a reference to the task."""
    task = asyncio.create_task(work, name=name)
    task.add_done_callback(_raise_failure)
    return task


def _raise_failure(task: asyncio.Task[Any]) -> None:
    """Raise the task's error from a callback, where the event loop's exception handler or the simulator sees it."""
    if not task.cancelled() and (error := task.exception()) is not None:
        raise error


def log_task_failure(error: BaseException) -> None:
    """Log the failure of a task that served a single call or connection."""
    _log.error("a call failed with a bug", exc_info=error)


class BackgroundTasks:
    """A set of running tasks, which the event loop itself references only weakly.

    A task that fails stops the node. If `on_error` is given, it receives the error instead.
    """

    def __init__(self, name: str, on_error: Callable[[BaseException], object] | None = None) -> None:
        self._name = name
        self._on_error = on_error
        self._tasks: dict[asyncio.Task[Any], None] = {}  # ordered, so that a simulation is repeatable

    def spawn[T](self, work: Coroutine[Any, Any, T], context: contextvars.Context | None = None) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name=self._name, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def wait(self) -> None:
        """Wait until no task is left."""
        while self._tasks:
            await asyncio.wait(list(self._tasks))

    async def close(self) -> None:
        """Cancel all tasks, including those that are started meanwhile, and wait until they have ended."""
        while self._tasks:
            self.cancel()
            await asyncio.wait(list(self._tasks))

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if self._on_error is None:
            _raise_failure(task)
        elif not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)


def fatal_loop_error(context: dict[str, Any]) -> BaseException | None:
    """Return the error in the `context` of an event loop's exception handler if it must stop the node, or else None.

    That is any error of a supervised task or of one of the node's own callbacks. asyncio also reports the errors of
    sockets and protocols, after it has closed the connection. And it reports a future whose error nobody retrieved,
    usually because the caller had gone, so there only a failed assertion counts.
    """
    error = context.get("exception")
    if not isinstance(error, BaseException) or not ("handle" in context or isinstance(error, AssertionError)):
        return None
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
    outermost = next((module for module in modules if module.startswith("raftmq.") and module != _SCHEDULER), "")
    return error if outermost.startswith(_NODE) and not outermost.startswith(_CONNECTIONS) else None


def complete_future[T](future: asyncio.Future[T], answer: T | RaftmqError) -> None:
    """Complete `future` with a result or an error, unless it is already done or cancelled."""
    if future.done():
        return
    if isinstance(answer, RaftmqError):
        future.set_exception(answer)
    else:
        future.set_result(answer)
