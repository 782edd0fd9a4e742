"""Provides asyncio helpers: checks for the right loop and process, shared tasks, and iterators."""

from __future__ import annotations

import _thread
import asyncio
import inspect
import os
import select
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn, Self

from raftmq.client.net.grpc_process import wait_until_grpc_has_stopped
from raftmq.client.types import ConsumedBatch
from raftmq.errors import Outcome, Unavailable


class _ForkState:
    with_channels = 0
    """The pid of the process that first opened a channel, or 0 if none has. After fork(), gRPC's threads do not exist
    in the child and their locks stay locked, so calls hang or crash, even on new channels.
    """
    open_channels = 0
    may_have_stopped = False
    """Whether the last channel was closed after the last fork()."""
    is_child = False
    """Whether this process was made by fork() from one in which gRPC was running."""


def _before_fork() -> None:
    """Let the children of a process that has closed all its clients start gRPC afresh."""
    if _ForkState.may_have_stopped:
        _ForkState.may_have_stopped = False
        if not _ForkState.open_channels and wait_until_grpc_has_stopped() and not _ForkState.open_channels:
            _ForkState.with_channels = 0


def _after_fork_in_child() -> None:
    _ForkState.is_child = bool(_ForkState.with_channels)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)


def check_not_monkey_patched() -> None:
    """Check that gevent or eventlet has not patched threads or ``select``. Raises RuntimeError otherwise.

    gRPC needs the real ones, and would hang forever without them.
    """
    if not (inspect.isbuiltin(_thread.start_new_thread) and inspect.isbuiltin(select.select)):
        raise RuntimeError(
            "raftmq cannot be used where gevent or eventlet has patched Python's threads: let the server run its "
            "workers as threads or processes, as with `gunicorn -k gthread` or `celery -P threads`"
        )


def note_grpc_channel_opening() -> None:
    """Record that this process is about to open a gRPC channel. Raises RuntimeError if gRPC cannot work in it."""
    check_not_monkey_patched()
    check_fork_safety()
    _ForkState.with_channels = os.getpid()
    _ForkState.open_channels += 1


def note_grpc_channel_closed() -> None:
    _ForkState.open_channels -= 1
    _ForkState.may_have_stopped = not _ForkState.open_channels


def check_fork_safety() -> None:
    """Check that this process was not forked from one with gRPC channels. Raises RuntimeError otherwise."""
    if _ForkState.with_channels and _ForkState.with_channels != os.getpid():
        refuse_after_fork()


def refuse_after_fork() -> NoReturn:
    raise RuntimeError(
        "raftmq cannot be used after fork() in a child of a process that is connected: close all clients before "
        'forking, or use the "spawn" or "forkserver" start method of multiprocessing'
    )


def check_loop(what: str, loop: asyncio.AbstractEventLoop) -> None:
    """Check that the running event loop is `loop`, to which `what` belongs. Raises RuntimeError otherwise."""
    if asyncio.get_running_loop() is not loop:
        check_fork_safety()
        raise RuntimeError(
            f"{what} belongs to another event loop: create one client per event loop, or use raftmq.blocking, "
            "which works in any thread"
        )


class LoopAffinity:
    """Records the event loop in which an object was opened. `what` names the object in errors, as in "the consumer"."""

    __slots__ = ("_loop", "_thread", "_what")

    def __init__(self, what: str) -> None:
        self._what = what
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = 0
        """The thread in which the loop ran when the object was opened."""

    def bind_to_running_loop(self) -> None:
        """Record the running event loop as the one that the object belongs to."""
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()

    @contextmanager
    def bind_while_opening(self) -> Iterator[None]:
        """Record the running event loop for a block that opens the object.

        Iterations wait until it ends. If the block raises, the object is not open.
        """
        self.bind_to_running_loop()
        try:
            yield
        except BaseException:
            self._loop = None
            raise

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Run `callback` in the object's event loop, if that is running. This is thread-safe."""
        if self._loop is not None and self._loop.is_running():
            self._loop.call_soon_threadsafe(callback)

    def is_outside_loop(self) -> bool:
        """Return whether the caller certainly runs outside the object's event loop, so that `check` would raise.

        This is cheap enough to call per record, but misses another loop in the same thread.
        """
        return self._thread != threading.get_ident() or _ForkState.is_child

    def check(self) -> None:
        """Check that the object was opened in the running event loop. Raises RuntimeError otherwise."""
        if self._loop is None:
            raise RuntimeError(f"{self._what} is not open: use it inside `async with`")
        if self._loop is not asyncio.get_running_loop():
            check_loop(self._what, self._loop)


def is_current_task_cancelling() -> bool:
    """Return whether the current task is being cancelled. This distinguishes a real cancellation from the
    CancelledError that gRPC raises for a call on a closed channel.
    """
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class YieldTimer:
    """Lets a cancellation and other tasks through, while a loop over buffered records never has to wait."""

    INTERVAL_S = 0.1

    def __init__(self) -> None:
        self.due_at = 0.0
        """The event loop time from which the loop should call `yield_now`."""

    async def yield_now(self) -> None:
        await asyncio.sleep(0)
        self.due_at = asyncio.get_running_loop().time() + self.INTERVAL_S


class SingleFlight[Result]:
    """Runs `work` at most once at a time. Concurrent callers share its result, and can each give up independently."""

    def __init__(self, name: str, work: Callable[[], Coroutine[Any, Any, Result]]) -> None:
        self._name = name
        self._work = work
        self._task: asyncio.Task[Result] | None = None

    def start(self) -> asyncio.Task[Result]:
        """Start the shared task unless it is already running, and return it."""
        if self._task is None:
            self._task = asyncio.create_task(self._work(), name=self._name)
            self._task.add_done_callback(self._on_task_done)
        return self._task

    async def result(self, timeout_ms: int | None = None) -> Result:
        """Start the shared task unless it is already running, and wait for its result.

        Raises its error, TimeoutError after `timeout_ms`, or Unavailable after `close`.
        """
        task = self.start()
        await asyncio.wait({task}, timeout=None if timeout_ms is None else timeout_ms / 1000)
        if not task.done():
            raise TimeoutError
        if task.cancelled():
            raise Unavailable("the client or producer was closed during the call", outcome=Outcome.NOT_APPLIED)
        return task.result()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    def _on_task_done(self, task: asyncio.Task[Result]) -> None:
        self._task = None
        if not task.cancelled():
            task.exception()  # Marks the error as retrieved: callers that still wait get it by `result`.


class BatchIterator[V]:
    """An asynchronous iterator over the batches that `take` returns, until it returns None."""

    def __init__(self, take: Callable[[], Awaitable[ConsumedBatch[V] | None]]) -> None:
        self._take = take

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedBatch[V]:
        batch = await self._take()
        if batch is None:
            raise StopAsyncIteration
        return batch

    async def aclose(self) -> None:
        """Do nothing. This method exists for ``contextlib.aclosing``, as on generators."""
