"""Counts the bytecode steps that production code executes in a simulation.

The count does not depend on the machine or its load. It depends on the version of Python.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import raftmq

_PACKAGE = f"{Path(raftmq.__file__).parent}/"
_SIMULATED = f"{_PACKAGE}testing/"
_CHECKS = (f"{_PACKAGE}testing/sim/invariant_checker.py", f"{_PACKAGE}testing/sim/invariants/")
"""The simulator's checks call production code too, which does not count."""


def is_production(file: str) -> bool:
    return file.startswith(_PACKAGE) and not file.startswith(_SIMULATED)


@dataclass(slots=True)
class TracedCall:
    """One call of a function, or one resumption of a coroutine, with the steps in its own body."""

    module: str
    function: str
    depth: int
    steps: int = 0

    def count(self, _frame: FrameType, event: str, _argument: object) -> Any:
        if event == "opcode":
            self.steps += 1
        return self.count


def _traced_call(frame: FrameType) -> TracedCall | None:
    """Return the record for a new frame, or None if the frame belongs to the simulator, a library or a test."""
    file = frame.f_code.co_filename
    function = frame.f_code.co_qualname
    depth = 0
    if file == "<string>" and frame.f_back is not None:  # a generated method counts for its caller's module
        file = frame.f_back.f_code.co_filename
        function = f"{type(frame.f_locals.get('self')).__name__} (generated)"
    if not is_production(file):
        return None
    caller = frame.f_back
    while caller is not None and not caller.f_code.co_filename.startswith(_SIMULATED):
        caller = caller.f_back
        depth = depth + 1
    if caller is not None and caller.f_code.co_filename.startswith(_CHECKS):
        return None
    return TracedCall(file.removeprefix(_PACKAGE), function, depth)


@contextmanager
def tracing() -> Iterator[list[TracedCall]]:
    """Provide a list that receives the calls of production code, in order, for the duration of a block."""
    calls: list[TracedCall] = []

    def on_call(frame: FrameType, _event: str, _argument: object) -> Any:
        call = _traced_call(frame)
        if call is None:
            return None
        calls.append(call)
        frame.f_trace = call.count  # Unless this is set first, Python reports no steps for a function's first call.
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        return call.count

    before = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield calls
    finally:
        sys.settrace(before)


def total_steps(calls: list[TracedCall]) -> int:
    return sum(call.steps for call in calls)


def describe(calls: list[TracedCall]) -> str:
    """Return the calls as an indented trace, followed by the steps of the most expensive functions."""
    by_function: dict[str, int] = {}
    for call in calls:
        name = f"{call.module} {call.function}"
        by_function[name] = by_function.get(name, 0) + call.steps
    trace = [f"{' ' * call.depth}{call.function} {call.steps}" for call in calls]
    largest = sorted(by_function.items(), key=lambda item: -item[1])[:30]
    return "\n".join([*trace, "", *(f"{steps:6} {name}" for name, steps in largest)])


class LongestStep:
    """Counts the lines that production code executes between two returns to the simulator, and keeps the maximum."""

    def __init__(self) -> None:
        self.lines = 0
        self.function = ""
        """The function with which the longest step began."""
        self._current = self._depth = 0
        self._is_checking = False

    def on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        if self._is_checking:
            return None
        file = frame.f_code.co_filename
        if file.startswith(_CHECKS):
            self._is_checking = True
            frame.f_trace_lines = False
            return self._on_check_event
        if not is_production(file):
            return None
        self._depth += 1
        return self._on_event

    def _on_check_event(self, _frame: FrameType, event: str, _argument: object) -> Any:
        self._is_checking = event != "return"
        return self._on_check_event

    def _on_event(self, frame: FrameType, event: str, _argument: object) -> Any:
        if event == "line":
            self._current += 1
        elif event == "return":
            self._depth -= 1
            if not self._depth:
                if self._current > self.lines:
                    self.lines = self._current
                    self.function = frame.f_code.co_qualname
                self._current = 0
        return self._on_event


@contextmanager
def longest_step() -> Iterator[LongestStep]:
    """Measure the longest uninterrupted run of production code during a block."""
    longest = LongestStep()
    before = sys.gettrace()
    sys.settrace(longest.on_call)
    try:
        yield longest
    finally:
        sys.settrace(before)
