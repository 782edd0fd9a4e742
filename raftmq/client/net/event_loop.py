"""Provides asyncio helpers: checks for the right loop and process, shared tasks, a loop thread, and iterators."""

from __future__ import annotations

import _thread
import asyncio
import inspect
import os
import select
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn, Self

from raftmq.client.callbacks import ThreadPerCallExecutor, run_in_thread
from raftmq.client.types import ConsumedBatch
from raftmq.errors import Outcome, Unavailable


class _ForkState:
    with_channels = 0
    """The pid of the process that first opened a channel, or 0 if none has. After fork(), gRPC's threads do not exist
    in the child and their locks stay locked, so calls hang or crash, even on new channels.
    """
    is_child = False
    """Whether this process was made by fork() after this module was imported."""


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=partial(setattr, _ForkState, "is_child", True))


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


def check_fork_safety() -> None:
    """Check that this process was not forked from one with gRPC channels. Raises RuntimeError otherwise."""
    if _ForkState.with_channels and _ForkState.with_channels != os.getpid():
        refuse_after_fork()


def refuse_after_fork() -> NoReturn:
    raise RuntimeError(
        "raftmq cannot be used after fork() in a child of a process that has connected: connect in the children only, "
        'or use the "spawn" or "forkserver" start method of multiprocessing'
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


class LoopThread:
    """Runs an event loop on a daemon thread.

    If an application callback calls ``sys.exit`` on this thread, that would end only the thread. So SystemExit is
    raised instead in every application thread that is waiting for the client, or else in the next one that waits.
    """

    def __init__(self) -> None:
        check_not_monkey_patched()
        self._owner_pid = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._waiter_futures: set[Future[Any]] = set()
        """One future for each application thread that waits in `run`."""
        self._exit_exception: BaseException | None = None
        self._interrupted_waiters: frozenset[Future[Any]] = frozenset()
        """The waits that were interrupted to raise `_exit_exception`."""
        self._is_exit_pending = False
        """Whether `_exit_exception` still has to be raised in an application thread."""
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run_loop, name="raftmq-client", daemon=True)
        self._thread.start()

    def _run_loop(self) -> None:
        while not self._is_stopping:
            try:
                self._loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                self.leave(error)  # the loop keeps running, since the application has yet to close what it opened

    @property
    def is_here(self) -> bool:
        """Whether the event loop thread runs in this process. After fork(), the child has this object but not the
        thread.
        """
        return self._owner_pid == os.getpid()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread."""
        return threading.current_thread() is self._thread

    def run[R](self, work: Coroutine[Any, Any, R]) -> R:
        """Wait for the result of `work`, and cancel it if the wait is interrupted."""
        if not self.is_here:
            work.close()
            refuse_after_fork()
        if self.is_current:
            work.close()
            raise RuntimeError(
                "a callback that runs on the client's thread cannot wait for the client, because that would "
                "deadlock: make blocking calls from another thread"
            )
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        self._waiter_futures.add(future)
        try:
            result = future.result()
        except BaseException:
            if future in self._interrupted_waiters and self._exit_exception is not None:
                raise self._exit_exception from None
            future.cancel()
            raise
        finally:
            self._waiter_futures.discard(future)
        self.raise_exit()
        return result

    def leave(self, error: BaseException) -> None:
        """Raise `error`, such as a callback's SystemExit, in the application threads that are waiting for the client.

        This happens only once. Later waits are not interrupted, so that the application can close everything.
        """
        if self._exit_exception is None:
            self._exit_exception = error
            waits = tuple(self._waiter_futures)
            self._interrupted_waiters = frozenset(waits)
            ended = [future.cancel() for future in waits]
            self._is_exit_pending = True not in ended

    def raise_exit(self) -> None:
        """Raise the pending exception, such as SystemExit, that an application callback raised to exit the program.

        The exception is raised only once.
        """
        if self._is_exit_pending and self._exit_exception is not None:
            self._is_exit_pending = False
            raise self._exit_exception

    async def aside[R](self, work: Callable[[], R], pool: Executor | None = None) -> R:
        """Run `work` outside the event loop, on `pool` or a new thread, so that it can make blocking client calls."""
        return await run_in_thread(work, pool or ThreadPerCallExecutor())

    def soon(self, callback: Callable[[], None]) -> None:
        if not self.is_here:
            refuse_after_fork()
        self._loop.call_soon_threadsafe(callback)

    def stop(self) -> None:
        try:
            self.run(self._loop.shutdown_asyncgens())
        finally:
            self._is_stopping = True
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


class BatchIterator:
    """An asynchronous iterator over the batches that `take` returns, until it returns None."""

    def __init__(self, take: Callable[[], Awaitable[ConsumedBatch | None]]) -> None:
        self._take = take

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedBatch:
        batch = await self._take()
        if batch is None:
            raise StopAsyncIteration
        return batch

    async def aclose(self) -> None:
        """Do nothing. This method exists for ``contextlib.aclosing``, as on generators."""


class Waited[T]:
    """A blocking iterator that gets each item by running the coroutine `take` on an event loop thread. It ends when
    `take` returns None.

    An exception from a signal handler, such as Ctrl-C, can interrupt the wait just after `take` has returned an object.
    The next call then returns that object.
    """

    def __init__(self, thread: Callable[[], LoopThread], take: Callable[[], Coroutine[Any, Any, T | None]]) -> None:
        self._thread = thread
        self._take = take
        self._buffered_items: deque[T] = deque()

    @property
    def has_unseen(self) -> bool:
        """Whether an item has been fetched but not yet returned to the application."""
        return bool(self._buffered_items)

    def forget_unseen(self) -> None:
        self._buffered_items.clear()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        while True:
            try:
                return self._buffered_items.popleft()
            except IndexError:
                if not self._thread().run(self._buffer_next_item()):
                    raise StopIteration from None

    async def _buffer_next_item(self) -> bool:
        item = await self._take()
        if item is not None:
            self._buffered_items.append(item)
        return item is not None

    def close(self) -> None:
        """Do nothing. This method exists for ``contextlib.closing``, as on generators."""
