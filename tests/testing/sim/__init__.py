"""Tests of the simulator, and of raftmq in it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from raftmq.testing.sim.simulation import Result


def expect_clean(results: Sequence[Result], *states: str) -> None:
    """None of the runs failed, and together they came through these states."""
    assert [result.error for result in results] == [""] * len(results)
    reached = sum((result.states for result in results), Counter[str]())
    assert [state for state in states if not reached[state]] == [], reached
