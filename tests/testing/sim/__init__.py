"""Tests of the simulator, and of raftmq in it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from raftmq.testing.sim.simulation import Result


def expect_clean(results: Sequence[Result], *states: str) -> None:
    """Assert that no run failed, and that together the runs reached all of `states`."""
    errors = [result.error for result in results if result.error]
    assert not errors, errors
    reached = sum((result.states for result in results), Counter[str]())
    assert [state for state in states if not reached[state]] == [], reached
