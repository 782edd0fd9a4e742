"""Lets a test advance the running loop's clock instead of waiting.

A test sets a timeout to a minute, which even a busy machine never reaches, and then makes it expire at a chosen moment.
gRPC's own deadlines use the real clock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


class LoopClock:
    """The loop's real clock, plus the time that the test has skipped. It lasts as long as the loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._real = self._loop.time
        self._ahead_s = 0.0
        self._loop.time = self._time  # type: ignore[method-assign]

    def advance(self, seconds: float) -> None:
        """Move the clock forward by `seconds`."""
        self._ahead_s += seconds

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """Skip whatever time the loop would sleep, unless its threads are at work. Not for work with sockets, for which
        nothing would wait any more."""
        selector = self._loop._selector  # type: ignore[attr-defined]
        select = selector.select
        run = self._loop.run_in_executor
        on_threads = list[asyncio.Future[object]]()

        def noted(*arguments: Any) -> asyncio.Future[object]:
            on_threads.append(run(*arguments))
            return on_threads[-1]

        def without_sleep(timeout: float | None = None) -> object:
            if timeout and all(work.done() for work in on_threads):
                self.advance(timeout)
                timeout = 0
            return select(timeout)

        with patch.object(selector, "select", without_sleep), patch.object(self._loop, "run_in_executor", noted):
            yield

    @contextmanager
    def virtual(self) -> Iterator[None]:
        """Like `hurried`, but running code takes no time, so that waits can be compared exactly."""
        with patch.object(self, "_real", return_value=self._real()), self.hurried():
            yield

    def at_call(self, number: int, seconds: float) -> Callable[..., None]:
        """A function that advances the clock when it is called for the `number`-th time, whatever it is called with."""
        left = number

        def called(*_arguments: object) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                self.advance(seconds)

        return called

    def _time(self) -> float:
        return self._real() + self._ahead_s


async def pass_time(clock: LoopClock, seconds: float) -> None:
    """Advance the clock, and let the timers that are due, and the tasks that they wake, run."""
    clock.advance(seconds)
    for _ in range(20):
        await asyncio.sleep(0)
