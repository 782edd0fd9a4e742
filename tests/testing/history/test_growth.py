"""Tests the property that resource usage levels off."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.testing.history.jsonl_recorder import of
from raftmq.testing.history.properties.resource_leaks import growth

STEADY = {"threads": 20, "files": 60, "memory": 100 << 20, "disk": 10 << 20}


def samples(count: int, pid: int = 7, **steps: int) -> list[dict[str, Any]]:
    return [
        {"t": turn, "f": "usage", "node": 1, "pid": pid, **{k: v + turn * steps.get(k, 0) for k, v in STEADY.items()}}
        for turn in range(count)
    ]


def test_steady_usage_with_a_peak_holds() -> None:
    events = samples(20)
    events[-2]["memory"] = 4 << 30
    found = growth(of(events))
    assert (found.examined, found.violations) == (4, [])


@pytest.mark.parametrize(("name", "step"), [("threads", 4), ("files", 5), ("memory", 30 << 20), ("disk", 30 << 20)])
def test_each_leak_is_found(name: str, step: int) -> None:
    (violation,) = growth(of(samples(20, **{name: step}))).violations
    assert violation.startswith(f"node 1 (process 7): {name}")


def test_short_lived_processes_show_nothing() -> None:
    assert growth(of(samples(8, pid=7) + samples(8, pid=8))).examined == 0
