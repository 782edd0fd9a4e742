"""Lets the waits that end at the same time share one timer of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

Callback = Callable[[], None]


class SharedTimers:
    """Times are those of the event loop, in seconds."""

    def __init__(self) -> None:
        self._due: dict[float, tuple[asyncio.TimerHandle, dict[Callback, None]]] = {}

    def add(self, at_s: float, callback: Callback) -> None:
        if (due := self._due.get(at_s)) is None:
            due = self._due[at_s] = asyncio.get_running_loop().call_at(at_s, self._fire, at_s), {}
        due[1][callback] = None

    def discard(self, at_s: float, callback: Callback) -> None:
        if (due := self._due.get(at_s)) is not None:
            timer, callbacks = due
            callbacks.pop(callback, None)
            if not callbacks:
                timer.cancel()
                del self._due[at_s]

    def _fire(self, at_s: float) -> None:
        for callback in self._due.pop(at_s)[1]:
            callback()
