"""Decides when the gRPC calls that a node has accepted are started.

Starting a call takes several tasks and timers, and its sender is not known until then. So a node with many calls starts
only a few of each connection, and keeps the others as the library delivered them::

    accepted ──> held ──its source's window has room──> ready ──`STARTS` in each pass──> started ──> its first turn
                                   ^                                                                      │
                                   └──────────────────────── ``leave_window`` ────────────────────────────┘

A *source* is one method on one connection. Ready calls take turns by host, and then by source. A call that waits for
records or for a quorum has left its window, so only requests that arrive slowly can hold up their own source.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable

from raftmq.node.net.call_slots import CallSlots
from raftmq.node.scheduling.fair_queue import FairQueue, Lane

STARTS = 16
"""The calls that a pass of the event loop can start. That is not scheduled, so this bounds the time that it takes."""
WINDOW, WINDOW_MIN = 32, 4
"""The calls of one source that may be ready or started before their first turn: at most, and at least."""
ALL_WINDOWS = 256
"""Divided by the number of sources, this is the window. Starting more calls takes time from those that have started."""
FEW_CALLS = 256
"""While fewer are in flight and none waits, a call needs no window."""
START_COST_S = 0.001
"""What the fair queue charges for a start. It sets how many calls a source that was idle may start ahead of others."""

Start = Callable[[], asyncio.Task[None]]


class _CallSource(Lane["_Call"]):
    __slots__ = ("held", "in_window", "key")

    def __init__(self, key: tuple[str, str]) -> None:
        super().__init__()
        self.key = key
        self.held: deque[tuple[Start, float]] = deque()
        """The calls beyond the window, each with the time of its arrival."""
        self.in_window = 0


class _Call:
    """A call in its source's window."""

    __slots__ = ("held_s", "on_leave", "source", "start")

    def __init__(
        self, source: _CallSource, start: Start, held_s: float, on_leave: Callable[[_CallSource], None]
    ) -> None:
        self.source = source
        self.start = start
        self.held_s = held_s
        self.on_leave: Callable[[_CallSource], None] | None = on_leave

    def leave(self, _task: object = None) -> None:
        if (on_leave := self.on_leave) is not None:
            self.on_leave = None
            on_leave(self.source)


_current: contextvars.ContextVar[_Call | None] = contextvars.ContextVar("grpc_call", default=None)


def leave_window() -> float:
    """Let the current call's source start another call, and return for how many seconds this one was held."""
    if (call := _current.get()) is None:
        return 0.0
    call.leave()
    return call.held_s


def add_held_time(seconds: float) -> None:
    """Count a wait of the current call for its turn to be read."""
    if (call := _current.get()) is not None:
        call.held_s += seconds


class CallQueue:
    """The calls that are accepted but not started. They share the bound of those that wait for one of `slots`."""

    def __init__(self, slots: CallSlots) -> None:
        self._slots = slots
        self._sources: dict[tuple[str, str], _CallSource] = {}
        self._ready: FairQueue[_Call] = FairQueue()
        self._starts_left = STARTS
        self._is_start_scheduled = False

    def add(self, method: str, peer: Callable[[], str], start: Start) -> bool:
        """Start a call now or later, and return whether it joins others that wait. `peer` returns its client's address.

        A call that has no room to wait is started, so that the interceptor can reject it.
        """
        is_backlog = bool(self._slots.unstarted or not self._starts_left)
        if (not is_backlog and self._slots.used_slots < FEW_CALLS) or not self._slots.has_room_to_wait():
            self._starts_left = max(0, self._starts_left - 1)
            if not self._starts_left:
                self._start_soon()
            start()
            return False
        key = peer(), method
        if (source := self._sources.get(key)) is None:
            source = self._sources[key] = _CallSource(key)
        self._slots.unstarted += 1
        source.held.append((start, asyncio.get_running_loop().time()))
        self._fill_window(source)
        return is_backlog

    def clear(self) -> None:
        """Forget the calls that have not started."""
        for source in self._sources.values():
            source.held.clear()
        while self._ready.size:
            self._take_next_call().leave()
        self._slots.unstarted = 0

    def _take_next_call(self) -> _Call:
        source, call = self._ready.take()
        self._ready.charge_step(source, START_COST_S)
        return call

    def _fill_window(self, source: _CallSource) -> None:
        window = max(WINDOW_MIN, min(WINDOW, ALL_WINDOWS // len(self._sources)))
        while source.held and source.in_window < window:
            start, since_s = source.held.popleft()
            call = _Call(source, start, asyncio.get_running_loop().time() - since_s, self._on_left_window)
            source.in_window += 1
            self._ready.add(source.key[0].rpartition(":")[0], source, call)
            self._start_soon()

    def _on_left_window(self, source: _CallSource) -> None:
        source.in_window -= 1
        self._fill_window(source)
        if not source.in_window:
            del self._sources[source.key]

    def _start_soon(self) -> None:
        if not self._is_start_scheduled:
            self._is_start_scheduled = True
            # A call must not inherit the context of the one that made room for it.
            asyncio.get_running_loop().call_soon(self._start_ready, context=contextvars.Context())

    def _start_ready(self) -> None:
        self._is_start_scheduled = False
        starts = min(STARTS, self._ready.size)
        self._starts_left = STARTS - starts
        self._slots.unstarted -= starts
        if not self._starts_left:
            self._start_soon()
        for _ in range(starts):
            _current.set(call := self._take_next_call())
            call.start().add_done_callback(call.leave)
            del call.start  # the call's context would keep the library's state in a cycle
