"""Fails a test in which one callback or one pass of a simulated node's event loop does too much work.

Work is counted in the function calls of production code, so the result does not depend on the machine. The node's
scheduler uses the same count as its clock. Work that takes its turns therefore stays within a few budgets, however much
of it there is, and work that does not is reported with the name of the function that made most of its calls.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any

from raftmq.node.scheduling.scheduler import BUDGET_S
from raftmq.testing.sim.world.cluster import SimCluster
from tests.support.steps import is_production

BUDGET_CALLS = 10_000
"""Python makes about this many calls in the 5 ms of a real budget."""
CALLBACK_CALLS_MAX = 4 * BUDGET_CALLS
PASS_CALLS_MAX = 6 * BUDGET_CALLS
TURN_MICROS = (20_000, 30_000)
"""Work takes no virtual time, so a node has to wait for its CPU, or requests would never pile up."""


class WorkBounds:
    def __init__(self) -> None:
        self.calls = 0
        self.callers: Counter[CodeType] = Counter()
        """The calls that each function has made in the current callback."""
        self.largest = {"callback": (0, ""), "pass": (0, "")}
        self._is_counted: dict[CodeType, bool] = {}

    def on_event(self, frame: FrameType, event: str, _argument: object) -> None:
        caller = frame if event == "c_call" else frame.f_back if event == "call" else None
        if caller is not None:
            code = caller.f_code
            if (is_counted := self._is_counted.get(code)) is None:
                is_counted = self._is_counted[code] = is_production(code.co_filename)
            if is_counted:
                self.calls += 1
                self.callers[code] += 1

    def clock(self) -> float:
        return self.calls * BUDGET_S / BUDGET_CALLS

    def record(self, unit: str, callers: Counter[CodeType]) -> None:
        if (calls := callers.total()) > self.largest[unit][0]:
            self.largest[unit] = calls, ", ".join(f"{code.co_qualname} ({n})" for code, n in callers.most_common(5))

    def check(self) -> None:
        for unit, bound in (("callback", CALLBACK_CALLS_MAX), ("pass", PASS_CALLS_MAX)):
            calls, names = self.largest[unit]
            assert calls <= bound, f"one {unit} made {calls} calls, and {bound} are allowed. Most came from {names}"


class _ReadyCallbacks(deque[Any]):
    """A loop's queue of callbacks. The loop takes one before it runs it, and asks whether there are more afterwards."""

    def __init__(self, waiting: deque[Any], bounds: WorkBounds) -> None:
        super().__init__(waiting)
        self._bounds = bounds
        self._is_running = False
        self._left_in_pass = 0
        self._pass: Counter[CodeType] = Counter()

    def popleft(self) -> Any:
        self._left_in_pass = (self._left_in_pass or len(self)) - 1
        self._is_running = True
        self._bounds.callers.clear()
        return super().popleft()

    def __bool__(self) -> bool:
        if self._is_running:
            self._is_running = False
            self._bounds.record("callback", self._bounds.callers)
            self._pass.update(self._bounds.callers)
            if not self._left_in_pass:
                self._bounds.record("pass", self._pass)
                self._pass.clear()
        return len(self) > 0


@contextmanager
def bounded_work(cluster: SimCluster) -> Iterator[WorkBounds]:
    """Check the callbacks and passes of the cluster's running nodes during a block."""
    bounds = WorkBounds()
    before = sys.getprofile()
    for node in cluster.nodes.values():
        if (process := node.process) is not None:
            process.loop._ready = _ReadyCallbacks(process.loop._ready, bounds)
            process.core.scheduler.clock = bounds.clock
            process.turn_micros = TURN_MICROS
    sys.setprofile(bounds.on_event)
    try:
        yield bounds
    finally:
        sys.setprofile(before)
    bounds.check()
