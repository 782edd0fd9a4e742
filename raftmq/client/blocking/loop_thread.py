"""Runs the asynchronous client on a thread of its own, and lets other threads wait for it."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import copy_context
from functools import cached_property
from typing import Any
from weakref import WeakSet

from raftmq.client.mailbox import Mailbox
from raftmq.client.net.event_loop import check_not_monkey_patched, refuse_after_fork

CANCELLATION_S = 1.0
"""How long the tasks that outlive the client get to end. One may be waiting for the very thread that closes it."""
_CLOSED = "the client is closed"

_threads: WeakSet[LoopThread] = WeakSet()


def _note_fork() -> None:
    for thread in _threads:
        if thread._thread is not None:
            thread.is_here = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_note_fork)


class LoopThread:
    """Runs an event loop on a daemon thread, from its first use on. Until then, a child of fork() can use it too.

    If an application callback calls ``sys.exit`` on this thread, that would end only the thread. So SystemExit is
    raised instead in every application thread that is waiting for the client, or else in the next one that waits.
    """

    def __init__(self) -> None:
        check_not_monkey_patched()
        self.is_here = True
        """Whether the thread runs in this process. After fork(), the child has this object but not the thread."""
        _threads.add(self)
        self._thread: threading.Thread | None = None
        self._start_lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop
        self._waiter_futures: set[Future[Any]] = set()
        """One future for each application thread that waits in `run`."""
        self._exit_exception: BaseException | None = None
        self._interrupted_waiters: frozenset[Future[Any]] = frozenset()
        """The waits that were interrupted to raise `_exit_exception`."""
        self._is_exit_pending = False
        """Whether `_exit_exception` still has to be raised in an application thread."""
        self._is_cancelling_tasks = False
        self._is_stopping = False

    @cached_property
    def mailbox(self) -> Mailbox:
        """The event loop's mailbox. Reading it starts the thread."""
        with self._start_lock:
            if self._thread is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(target=self._run_loop, name="raftmq-client", daemon=True)
                self._thread.start()
        return Mailbox.of(self._loop)

    def _run_loop(self) -> None:
        while not self._is_stopping:
            try:
                self._loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                self.leave(error)  # the loop keeps running, since the application has yet to close what it opened

    @property
    def is_running(self) -> bool:
        return self.is_here and not self._is_stopping

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread."""
        return threading.current_thread() is self._thread

    def run[R](self, work: Coroutine[Any, Any, R]) -> R:
        """Wait for the result of `work`, and cancel it if the wait is interrupted. It begins after everything that
        was posted to the mailbox. Raises RuntimeError if the client is closed before `work` has ended.
        """
        if not self.is_here:
            work.close()
            refuse_after_fork()
        if self.is_current:
            work.close()
            raise RuntimeError(
                "a callback that runs on the client's thread cannot wait for the client, because that would "
                "deadlock: make blocking calls from another thread"
            )
        if self._is_stopping:
            work.close()
            raise RuntimeError(_CLOSED)
        self.mailbox.hurry()
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        self._waiter_futures.add(future)
        try:
            if not self.is_running:  # `stop` may have missed this future
                future.cancel()
            result = future.result()
        except BaseException:
            if future in self._interrupted_waiters and self._exit_exception is not None:
                raise self._exit_exception from None
            if self._is_cancelling_tasks and future.cancelled():
                raise RuntimeError(_CLOSED) from None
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

    def check(self) -> None:
        """Raise what `run` would, for a call that does not wait for the thread."""
        if not self.is_here:
            refuse_after_fork()
        if self._is_exit_pending:
            self.raise_exit()

    def stop(self) -> None:
        """End the thread, and with it the calls for which other threads are waiting."""
        self._is_cancelling_tasks = True
        try:
            self.run(_cancel_other_tasks())
        finally:
            self._is_stopping = True
            self._loop.call_soon_threadsafe(self._loop.stop)
            assert self._thread is not None
            self._thread.join()
            for future in tuple(self._waiter_futures):
                future.cancel()
            self._loop.close()


async def _cancel_other_tasks() -> None:
    if cancelled := [task for task in asyncio.all_tasks() if task is not asyncio.current_task() and task.cancel()]:
        await asyncio.wait(cancelled, timeout=CANCELLATION_S)
    await asyncio.get_running_loop().shutdown_asyncgens()


async def run_in_thread[R](work: Callable[[], R]) -> R:
    """Run `work` on a new thread, where it can make blocking calls to the client, and return its result or raise its
    exception, including SystemExit.

    If the calling task is cancelled, `work` still runs to completion. The cancellation takes effect at the task's next
    ``await``.
    """
    outcome: Future[tuple[Any, BaseException | None]] = Future()

    def run() -> None:
        try:
            outcome.set_result((work(), None))
        except BaseException as error:  # noqa: BLE001  raised again in the task that waits
            outcome.set_result((None, error))

    threading.Thread(target=copy_context().run, args=(run,), name="raftmq-callback", daemon=True).start()
    ended = asyncio.wrap_future(outcome)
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
