"""The scheduler, which limits the time that clients' work takes in each pass of the event loop.

A *step* is what a task does between two waits, or one callback. Every step belongs to a `Flow`, which stands for one
client connection. Steps run at once until they have used up the budget of a pass. Later ones wait in a fair queue, and
the scheduler runs one budget's worth of them at a time, which is a *turn*::

    a step is ready ──budget is left──> it runs
           └──────> its flow's lane ──its turn──> it runs

Whatever is not scheduled never waits for more than one budget: messages from peers, heartbeats and health checks.

The steps of one flow and class keep their order, because no step runs at once while any is waiting. Beyond that, a
scheduled task sees nothing that asyncio does not allow anyway: it is resumed some time after what it waited for, and
may be cancelled in between.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from functools import partial
from types import TracebackType
from typing import Any

from raftmq.node.scheduling.fair_queue import FairQueue, Lane
from raftmq.node.scheduling.load_history import Client, LoadHistory
from raftmq.node.scheduling.load_history import WorkClass as WorkClass

BUDGET_S = 0.005
"""The time for clients' work in one pass. A step that has begun is finished, or reaches a ``pause``."""
RENEW_BELOW_S = 0.6 * BUDGET_S
"""A smaller remainder is renewed in the next pass. Renewing in every pass would cost a callback each time. Renewing
only an empty budget would split requests that arrive together, which then need two rounds of replication."""
LONG_BUDGET_S = 3 * BUDGET_S
"""The budget grows to this when the rest of a pass takes long. Replication then has larger and fewer rounds."""
FREE_PASSES = 2
"""The passes between two turns. What a socket or gRPC has received needs them to reach the task that waits for it,
whose step would otherwise just miss the next turn."""
PAUSE_CHARGED_S = 0.001
"""A step is charged for its CPU time, or for its elapsed time up to this, so that blocking the loop is not free."""
PASS_MAX_S = 0.1
"""A longer pass adds only this much to the waits. A process that was frozen has not been overloaded."""
LOADED_SHARE, LOAD_WINDOW_S = 0.08, 0.1
"""A node is *loaded* while clients' steps take this share of its time, measured over this long."""
LOADED_FOR_S = 2.0
"""It stays loaded for this long, except while it is idle: a whole window has not needed a new budget."""
RIDE_ALONG_MS = 2_000
"""On a loaded node, work that nobody waits for may wait this long to ride along with other work."""
OVERLOADED_S = 1.0
"""A client whose request has waited this long for its turns is asked to slow down."""

Extension = Callable[[float, str], float]
"""The type of ``Scheduler.timeout_extension_s``."""
_Waiting = tuple["Flow", Callable[[], object], float]
"""A step with its flow, and the scheduler's age when it was queued."""


class Flow:
    """The work of one client connection."""

    __slots__ = ("blocked_bytes", "client", "held_back_since_s", "held_bytes", "lanes", "scheduler")

    def __init__(self, scheduler: Scheduler, user: str, connection: str) -> None:
        self.scheduler = scheduler
        self.client = Client(user, connection)
        self.lanes: tuple[Lane[_Waiting], Lane[_Waiting]] = (Lane(WorkClass.RELEASING), Lane(WorkClass.NEW))
        self.held_bytes = 0
        """The memory that is reserved for this connection."""
        self.blocked_bytes = 0
        """The size of its requests that are among the ``BlockedWrites``."""
        self.held_back_since_s: float | None = None
        """The event loop time since which flow control has left the connection's socket unread, if it does."""

    @property
    def has_new_work(self) -> bool:
        """Whether a step of the class NEW waits for its turn."""
        return bool(self.lanes[WorkClass.NEW].steps)

    def set_user(self, user: str) -> None:
        if user != self.client.user:
            self.client = Client(user, self.client.connection)

    def time_left_s(self, timeout_s: float, since_s: float) -> float:
        """Return what is left of a timeout for this client that began at the event loop time `since_s`, or 0.

        Call this again after that time, because the timeout may have been extended.
        """
        elapsed_s = asyncio.get_running_loop().time() - since_s
        if (left_s := round(timeout_s - elapsed_s, 3)) > 0:
            return left_s
        return max(0.0, round(left_s + self.scheduler.timeout_extension_s(elapsed_s, self.client.user), 3))

    def task[T](self, work: Coroutine[Any, Any, T], work_class: WorkClass = WorkClass.NEW) -> Coroutine[Any, Any, T]:
        """Return the coroutine for a new task that runs `work` in this flow. Tasks that it creates inherit the flow."""
        return _ScheduledCoroutine(work, self, work_class)

    def run[T](self, work: Coroutine[Any, Any, T], work_class: WorkClass = WorkClass.NEW) -> Awaitable[T]:
        """Return an awaitable that runs `work` in this flow, within the current task."""
        step = _running.step
        return (
            _ScheduledCoroutine(work, self, work_class) if step is None else _run_in_flow(step, work, self, work_class)
        )

    def call(self, callback: Callable[[], object], work_class: WorkClass = WorkClass.NEW) -> None:
        """Call `callback` as a step of its own: now, or when it has its turn."""
        if self.scheduler.is_busy or _running.step is not None:
            self.defer(callback, work_class)
        else:
            _Step(self, work_class).call(callback)

    def defer(self, callback: Callable[[], object], work_class: WorkClass = WorkClass.NEW) -> None:
        """Call `callback` as a step of its own, after the steps of this flow and class that are already waiting."""
        self.scheduler.enqueue(self, work_class, partial(_Step(self, work_class).call, callback))


class Scheduler:
    """The scheduler of one node. `clock` returns seconds; the simulator passes one that counts steps.

    The budget is measured with `clock`. So are shares, unless `work_clock` is given: a step then costs what that clock
    shows, or its elapsed time up to `PAUSE_CHARGED_S` if that is more.

    It may be created on any thread, and is used on the event loop after ``start``.
    """

    def __init__(
        self, clock: Callable[[], float] = time.perf_counter, work_clock: Callable[[], float] | None = None
    ) -> None:
        self.clock = clock
        self._work_clock = work_clock
        self.history = LoadHistory()
        self.background = Flow(self, "", "background tasks")
        """The flow of work that belongs to no connection, such as expiries. It counts as one user."""
        self.paused_s: Callable[[float], float] = lambda _within_s: 0.0
        """Returns for how long the node has not run within the given number of seconds until now."""
        self.is_busy = False
        """Whether steps have to wait. ``_dispatch`` is then due or running."""
        self.left_s: float = BUDGET_S
        """What is left of the budget."""
        self.low_s = RENEW_BELOW_S
        """A step that leaves no more than this calls ``on_budget_low``. It is 0 while a renewal is due."""
        self.age_s = 0.0
        """A clock that runs while the scheduler is busy. It measures the waits."""
        self._queue: FairQueue[_Waiting] = FairQueue()
        self._last_dispatch_at_s = self._ended_s = 0.0
        self._budget_s = BUDGET_S
        self._spent_s = 0.0
        """The time that steps have taken since `_window_began_s`, which is on the event loop's clock."""
        self._window_began_s = self._loaded_until_s = self._idle_from_s = -math.inf
        self._after_turn_callbacks: list[Callable[[], object]] = []
        self._context = contextvars.Context()

    def start(self) -> None:
        """Make the tasks that a step creates on this event loop inherit its flow and class."""
        loop = asyncio.get_running_loop()
        loop.set_task_factory(partial(_create_task, loop.get_task_factory()))

    @property
    def is_loaded(self) -> bool:
        """Whether the least urgent work, such as acknowledgements, should wait for other work or for a pause."""
        return asyncio.get_running_loop().time() < min(self._loaded_until_s, self._idle_from_s)

    @property
    def was_loaded(self) -> bool:
        """Like ``is_loaded``, but also true in the pauses between bursts."""
        return asyncio.get_running_loop().time() < self._loaded_until_s

    def waiting_ms(self) -> int:
        """Return the longest time that a step has recently waited."""
        return int(1000 * self.history.longest_wait_s(self.clock()))

    def timeout_extension_s(self, elapsed_s: float, user: str) -> float:
        """Return for how much of the last `elapsed_s` seconds this node could not have heard a client of `user`.

        That is its pauses, plus one wait of that user for a turn, in which a heartbeat may be now. Every timeout that
        the node applies to a client is extended by this, and by nothing that other users do.
        """
        return self.paused_s(elapsed_s) + self.history.longest_wait_of(user, self.clock(), elapsed_s)

    def add_wait(self, step: _Step, waited_s: float) -> None:
        step.waited_s += waited_s
        now_s = self._last_dispatch_at_s if self.is_busy else self.clock()
        self.history.add(now_s, step.flow.client, step.work_class, waited_s, 0.0)

    def after_turn(self, callback: Callable[[], object]) -> None:
        """Call `callback` once the next turn is over. The scheduler must be busy."""
        self._after_turn_callbacks.append(callback)

    def enqueue(self, flow: Flow, work_class: WorkClass, step: Callable[[], object]) -> None:
        self._queue.add(flow.client.user, flow.lanes[work_class], (flow, step, self.age_s))
        self.become_busy()

    def become_busy(self, free_passes: int = 0) -> None:
        if not self.is_busy:
            self.is_busy = True
            self._last_dispatch_at_s = self._ended_s = self.clock()
            self._dispatch_after(free_passes)

    def on_budget_low(self) -> None:
        if self.left_s <= 0:
            self.become_busy(FREE_PASSES)
        elif not self.is_busy:
            self.low_s = 0.0
            asyncio.get_running_loop().call_soon(self._renew_budget, context=self._context)

    def _renew_budget(self) -> None:
        self.low_s = RENEW_BELOW_S
        if not self.is_busy:
            self._measure_load()
            self._budget_s = self.left_s = BUDGET_S

    def _dispatch(self) -> None:
        """Run waiting steps for one budget."""
        now_s = self.clock()
        self.age_s += min(now_s - self._last_dispatch_at_s, PASS_MAX_S)
        self._last_dispatch_at_s = now_s
        self._measure_load()
        self._budget_s = self.left_s = min(max(BUDGET_S, now_s - self._ended_s), LONG_BUDGET_S)
        try:
            self._run_queued_steps()
        finally:
            self._ended_s = self.clock()
            self.is_busy = bool(self._queue.size or self.left_s <= 0)
            while self._after_turn_callbacks:
                asyncio.get_running_loop().call_soon(self._after_turn_callbacks.pop(), context=self._context)
            if self.is_busy:
                self._dispatch_after(FREE_PASSES)
                self.left_s = 0.0

    def _dispatch_after(self, passes: int) -> None:
        callback = partial(self._dispatch_after, passes - 1) if passes else self._dispatch
        asyncio.get_running_loop().call_soon(callback, context=self._context)

    def _measure_load(self) -> None:
        now_s = asyncio.get_running_loop().time()
        self._spent_s += self._budget_s - self.left_s
        self._idle_from_s = now_s + LOAD_WINDOW_S
        if (window_s := now_s - self._window_began_s) >= LOAD_WINDOW_S:
            if self._spent_s >= LOADED_SHARE * window_s:
                self._loaded_until_s = now_s + LOADED_FOR_S
            self._spent_s = 0.0
            self._window_began_s = now_s

    def _run_queued_steps(self) -> None:
        """Reading the work clock is a system call, and matters only for a long step. So the short steps before it are
        taken to have worked all their time."""
        queue = self._queue
        work_clock = self._work_clock
        worked_s = work_clock() if work_clock else 0.0
        while queue.size and self.left_s > 0:
            lane, (flow, step, since_s) = queue.take()
            left_s = self.left_s
            try:
                step()
            finally:
                cost_s = left_s - self.left_s
                if work_clock and cost_s > PAUSE_CHARGED_S:
                    before_s, worked_s = worked_s, work_clock()
                    cost_s = min(cost_s, max(worked_s - before_s, PAUSE_CHARGED_S))
                else:
                    worked_s += cost_s
                queue.charge_step(lane, cost_s)
                self.history.add(self._last_dispatch_at_s, flow.client, lane.work_class, self.age_s - since_s, cost_s)


class _Step:
    """What the running code is charged to."""

    __slots__ = ("began_s", "flow", "is_prompt", "waited_s", "work_class")

    def __init__(self, flow: Flow, work_class: WorkClass) -> None:
        self.flow = flow
        self.work_class = work_class
        self.waited_s = 0.0
        self.is_prompt = False
        """Whether the task's next step runs without waiting."""

    def call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        scheduler = self.flow.scheduler
        _running.step = self
        self.began_s = scheduler.clock()
        try:
            return function(*arguments)
        finally:
            _running.step = None
            scheduler.left_s -= scheduler.clock() - self.began_s
            if scheduler.left_s <= scheduler.low_s:
                scheduler.on_budget_low()


class _CurrentStep(threading.local):
    step: _Step | None = None


_running = _CurrentStep()


class _ScheduledCoroutine[T](_Step, Coroutine[Any, Any, T]):
    """A coroutine that resumes another one only when it has its turn."""

    __slots__ = ("_error", "_work")

    def __init__(self, work: Coroutine[Any, Any, T], flow: Flow, work_class: WorkClass) -> None:
        _Step.__init__(self, flow, work_class)
        self._work = work
        self._error: BaseException | None = None
        """What the next step raises in the coroutine."""

    def __next__(self) -> Any:
        if self.is_prompt:
            self.is_prompt = False
        elif self.flow.scheduler.is_busy:
            return _Turn(self)
        if self._error is None:
            return self.call(self._work.send, None)
        return self.call(self._work.throw, self._take_error())

    def _take_error(self) -> BaseException | None:
        """Return the error without keeping it in a variable, which would form a cycle with its traceback."""
        error = self._error
        self._error = None
        return error

    def send(self, _value: None, /) -> Any:
        return self.__next__()

    def throw(self, error: Any, _value: Any = None, _traceback: TracebackType | None = None, /) -> Any:
        self._error = error
        del error
        return self.__next__()

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self

    def __iter__(self) -> _ScheduledCoroutine[T]:
        return self

    @property
    def cr_code(self) -> Any:
        """With `cr_frame`, this shows the work in a task's description and stack."""
        return getattr(self._work, "cr_code", None)

    @property
    def cr_frame(self) -> Any:
        return getattr(self._work, "cr_frame", None)


class _Turn:
    """What a task waits for until its next step may run. It follows asyncio's protocol for futures.

    The scheduler calls the task's callback itself. A real future would leave that to the next pass, so the scheduler
    could not stop when the budget is used up.
    """

    __slots__ = ("_asyncio_future_blocking", "_callback", "_context", "_since_s", "_step")

    def __init__(self, step: _Step) -> None:
        self._asyncio_future_blocking = True
        self._step = step

    def __await__(self) -> Generator[Any]:
        yield self

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def add_done_callback(self, callback: Callable[[_Turn], object], *, context: contextvars.Context) -> None:
        flow = self._step.flow
        self._callback = callback
        self._context = context
        self._since_s = flow.scheduler.age_s
        flow.scheduler.enqueue(flow, self._step.work_class, self._resume)

    def _resume(self) -> None:
        step = self._step
        step.waited_s += step.flow.scheduler.age_s - self._since_s
        step.is_prompt = True
        try:
            self._context.run(self._callback, self)
        finally:
            del self._callback  # If the task fails, its traceback leads here, and the cycle would keep its variables.

    def result(self) -> None:
        """Do nothing, because a turn cannot fail."""

    def cancel(self, msg: object = None) -> bool:
        """Refuse, so that the task is cancelled when it has its turn. Cleaning up is work too."""
        return False


def _create_task(
    factory: Callable[..., Any] | None, loop: asyncio.AbstractEventLoop, work: Any, **options: Any
) -> asyncio.Future[Any]:
    if (step := _running.step) is not None and type(work) is not _ScheduledCoroutine:
        work = _ScheduledCoroutine(work, step.flow, step.work_class)
    return asyncio.Task(work, loop=loop, **options) if factory is None else factory(loop, work, **options)


async def _run_in_flow[T](step: _Step, work: Coroutine[Any, Any, T], flow: Flow, work_class: WorkClass) -> T:
    before = step.flow, step.work_class
    step.flow = flow
    step.work_class = work_class
    try:
        return await work
    finally:
        step.flow, step.work_class = before


# -- for the running step ----------------------------------------------------------------------------------------------


def current_flow() -> Flow | None:
    """Return the flow of the running step, or None in code that is not scheduled."""
    step = _running.step
    return None if step is None else step.flow


def current_user() -> str:
    """Return the user whom the running step is charged to."""
    step = _running.step
    return "" if step is None else step.flow.client.user


def add_wait_s(waited_s: float) -> None:
    """Count a wait of the current task in another queue of this node like a wait for its turn.

    On a node that is not loaded, the cause is a slow link, and the wait does not count.
    """
    if (step := _running.step) is not None and step.flow.scheduler.was_loaded:
        step.flow.scheduler.add_wait(step, waited_s)


def collect_wait_s() -> float:
    """Return how long the current task has waited for its turns since it last called this."""
    if (step := _running.step) is None:
        return 0.0
    waited_s = step.waited_s
    step.waited_s = 0.0
    return waited_s


def is_budget_exhausted() -> bool:
    """Return whether the running step has used up the budget."""
    step = _running.step
    return step is not None and step.flow.scheduler.clock() - step.began_s >= step.flow.scheduler.left_s


async def pause() -> None:
    """Wait for the next turn if the budget is used up. A task that is not scheduled always yields to the event loop."""
    if (step := _running.step) is None:
        await asyncio.sleep(0)
    elif is_budget_exhausted():
        await _Turn(step)


async def iterate_with_pauses[T](items: Iterable[T] | None) -> AsyncIterator[T]:
    """Iterate over `items` with a ``pause`` after each. Use it for loops whose length a client controls."""
    for item in items or ():
        yield item
        if is_budget_exhausted():
            await pause()


async def switch_work_class(work_class: WorkClass) -> None:
    """Move the current task to another class of work, and wait for a turn there if steps are waiting."""
    if (step := _running.step) is not None and step.work_class is not work_class:
        step.work_class = work_class
        if step.flow.scheduler.is_busy:
            await _Turn(step)


async def await_with_priority[T](result: Awaitable[T]) -> T:
    """Await `result`, and continue without waiting for a turn if it suspends only once.

    Use it where a wait would keep something scarce or unaccounted, and ``pause`` as soon as that is dealt with.
    """
    if (step := _running.step) is None:
        return await result
    step.is_prompt = True
    try:
        return await result
    finally:
        step.is_prompt = False
