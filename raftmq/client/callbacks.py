"""Calls application callbacks, which may be coroutine functions or plain functions.

A plain function may block, so a per-message callback runs on a thread, where it has no event loop. It may return a
coroutine, which is then awaited in the loop.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import copy_context
from functools import partial
from threading import Thread
from typing import Any

_WITHOUT_LOOP = ("no running event loop", "There is no current event loop")
"""The prefixes of the error messages that asyncio raises on a thread without an event loop."""


def is_async(function: Callable[..., object]) -> bool:
    """Return whether `function` is an ``async def``, a method or ``partial`` of one, or an object with an asynchronous
    ``__call__``.
    """
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


class ThreadPerCallExecutor(Executor):
    """An executor that starts a new daemon thread for each call."""

    def submit[R](self, function: Callable[..., R], /, *args: Any, **kwargs: Any) -> Future[R]:
        result: Future[R] = Future()

        def run() -> None:
            try:
                result.set_result(function(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001  raised where the result is awaited
                result.set_exception(error)

        Thread(target=run, name="raftmq-callback", daemon=True).start()
        return result


async def run_in_thread[R](work: Callable[[], R], pool: Executor) -> R:
    """Run `work` on a thread of `pool`, and return its result or raise its exception, including SystemExit.

    If the calling task is cancelled, `work` still runs to completion. The cancellation takes effect at the task's next
    ``await``.
    """

    def run() -> tuple[R | None, BaseException | None]:
        try:
            return work(), None
        except BaseException as error:  # noqa: BLE001  raised again in the task that waits
            return None, error

    ended: asyncio.Future[tuple[Any, BaseException | None]]
    ended = asyncio.get_running_loop().run_in_executor(pool, copy_context().run, run)
    is_cancelled = False
    while not ended.done():
        try:
            await asyncio.wait({ended})
        except asyncio.CancelledError:
            is_cancelled = True
    if is_cancelled and (task := asyncio.current_task()) is not None:
        task.uncancel()
        task.cancel()
    result, error = ended.result()
    if error is not None:
        raise error
    return result  # type: ignore[no-any-return]


async def call(function: Callable[..., object], *args: object) -> None:
    """Call a plain or coroutine function in the event loop. A plain function must not block, and may return an
    awaitable.
    """
    result = function(*args)
    if inspect.isawaitable(result):
        await result


class ThreadedCallback:
    """Runs a plain `function` on the threads of `pool`.

    If the function turns out to return awaitables or to need the event loop, for example to create a task, it is called
    in the loop from then on.
    """

    def __init__(self, function: Callable[..., object], pool: Executor) -> None:
        self._function = function
        self._pool = pool
        self._needs_event_loop = False

    async def __call__(self, *args: object) -> None:
        call = partial(self._function, *args)
        result = call() if self._needs_event_loop else await self._call_in_thread(call)
        if inspect.isawaitable(result):
            self._needs_event_loop = True
            await result

    async def _call_in_thread(self, call: Callable[[], object]) -> object:
        try:
            return await run_in_thread(call, self._pool)
        except RuntimeError as error:
            if not str(error).startswith(_WITHOUT_LOOP):
                raise
        self._needs_event_loop = True
        return call()
