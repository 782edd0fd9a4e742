"""An event loop under virtual time. Each simulated process has one.

The loop has no selector and no threads, and runs only when the simulation calls ``run``. The loop of a paused process
is not run. The loop of a killed process is never run again, so not even its ``finally`` blocks execute. The order is
deterministic: callbacks run in the order in which they became ready, and timers in the order of (time, creation).
"""

from __future__ import annotations

import asyncio
from asyncio import _enter_task, _get_running_loop, _leave_task, _set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from math import ceil
from typing import Any

CALLBACKS_MAX = 100_000
"""The limit for one turn. A process that runs more callbacks without waiting is in a busy loop."""


class Handle:
    """A scheduled callback that ``asyncio`` can cancel."""

    __slots__ = ("_args", "_callback", "_context", "_is_cancelled", "_when")

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None, when: float):
        self._callback = callback
        self._args = args
        self._context = context
        self._when = when
        self._is_cancelled = False

    def cancel(self) -> None:
        self._is_cancelled = True

    def cancelled(self) -> bool:
        return self._is_cancelled

    def when(self) -> float:
        return self._when


@contextmanager
def simulated_loops() -> Iterator[None]:
    """Provide a context in which simulated loops can run.

    Each loop installs itself as the running loop, and the original is restored on exit. This happens once for thousands
    of turns, because asyncio asks the kernel for the process id whenever the running loop changes.

    A thread has only one current task, so a task that runs the simulation is not the current one meanwhile.
    """
    before = _get_running_loop()
    caller = asyncio.current_task(before) if before else None
    if caller:
        _leave_task(caller.get_loop(), caller)
    try:
        yield
    finally:
        _set_running_loop(before)
        if caller:
            _enter_task(caller.get_loop(), caller)


class _NumberedTask[T](asyncio.Task[T]):
    """A task whose hash does not depend on its address. ``TaskGroup`` cancels its tasks in the order of a set."""

    def __init__(self, number: int, coro: Coroutine[Any, Any, T], **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop of one simulated process. ``micros`` returns the process's monotonic time in microseconds.

    ``due`` is called when callbacks become ready while the loop is not running, to request a turn.
    """

    def __init__(self, name: str, micros: Callable[[], int], due: Callable[[], None]) -> None:
        self.name = name
        self.failures: list[BaseException] = []
        """The exceptions that callbacks raised. Production would log them, but the simulation treats them as bugs."""
        self._clock_micros = micros
        self._due = due
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[int, int, Handle]] = []
        self._sequence_numbers = count()
        self._is_running = False
        self.timers_run = 0
        self._task_factory: Callable[..., Any] = self._create_numbered_task

    # -- the world's side --------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run ready callbacks until none are left. Must be called inside ``simulated_loops``."""
        _set_running_loop(self)
        self._is_running = True
        try:
            self._run_ready()
        finally:
            self._is_running = False

    def _run_ready(self) -> None:
        now = self._clock_micros()
        timers = self._timers
        ready = self._ready
        while timers and timers[0][0] <= now:
            handle = heappop(timers)[2]
            if not handle._is_cancelled:
                self.timers_run += 1
                ready.append(handle)
        left = CALLBACKS_MAX
        while ready:
            handle = ready.popleft()
            if handle._is_cancelled:
                continue
            left -= 1
            assert left, f"{self.name} spins: {handle._callback}"
            try:
                if handle._context is None:
                    handle._callback(*handle._args)
                else:
                    handle._context.run(handle._callback, *handle._args)
            except Exception as error:  # noqa: BLE001  whatever a callback raises is the finding
                self.failures.append(error)

    def close(self) -> None:
        """End the remaining tasks after the run, because abandoned coroutines warn when they are collected."""
        with simulated_loops():
            _set_running_loop(self)
            for _ in range(10):
                tasks = asyncio.all_tasks(self)
                if not tasks:
                    break
                for task in tasks:
                    task.cancel()
                self._run_ready()
        self._ready.clear()
        self._timers.clear()

    def next_timer_deadline(self) -> int | None:
        """Return when the earliest timer is due, by the process's own clock."""
        timers = self._timers
        while timers:
            due, _, handle = timers[0]
            if not handle._is_cancelled:
                return due
            heappop(timers)
        return None

    # -- asyncio's side ----------------------------------------------------------------------------------------------

    def time(self) -> float:
        return self._clock_micros() / 1_000_000

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        handle = Handle(callback, args, context, 0.0)
        self._ready.append(handle)
        if not self._is_running:
            self._due()
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        return self.call_at(self._clock_micros() / 1_000_000 + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        handle = Handle(callback, args, context, when)
        # Round up, so that a timer never fires early.
        heappush(self._timers, (ceil(when * 1_000_000), next(self._sequence_numbers), handle))
        if not self._is_running:
            self._due()
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        task: asyncio.Task[T] = self._task_factory(self, coro, name=name or "task", context=context)
        return task

    def _create_numbered_task[T](self, _loop: object, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        return _NumberedTask(next(self._sequence_numbers), coro, loop=self, **options)

    def get_task_factory(self) -> Any:
        return self._task_factory

    def set_task_factory(self, factory: Any) -> None:
        self._task_factory = factory

    def run_in_executor[T](self, executor: object, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Run `func` in zero virtual time. It runs as an ordinary callback of this loop."""
        answer: asyncio.Future[T] = self.create_future()

        def work() -> None:
            if answer.done():
                return
            try:
                answer.set_result(func(*args))
            except Exception as error:  # noqa: BLE001  raised where it is awaited
                answer.set_exception(error)

        self.call_soon(work)
        return answer

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._is_running

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore the error.

        Only destructors call this, at times that the garbage collector chooses, so nothing may depend on it.
        """

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore the error, as ``call_exception_handler`` does."""

    def _timer_handle_cancelled(self, handle: object) -> None:
        """Do nothing when asyncio reports a cancelled timer. This loop discards cancelled timers when they are due."""
