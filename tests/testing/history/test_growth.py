"""Tests the property that resource usage levels off."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.testing.history.jsonl_recorder import history_from_events
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.resource_leaks import DISK_BYTES, TASKS, growth
from tests.testing.history.events import fault, history
from tests.testing.history.storage_lines import bulk, storage_samples

STEADY = {"threads": 20, "files": 60, "memory": 100 << 20, "disk": 10 << 20}


def samples(count: int, pid: int = 7, **steps: int) -> list[dict[str, Any]]:
    return [
        {"t": turn, "f": "usage", "node": 1, "pid": pid, **{k: v + turn * steps.get(k, 0) for k, v in STEADY.items()}}
        for turn in range(count)
    ]


def test_resource_leak_check_accepts_steady_usage_with_one_peak() -> None:
    events = samples(20)
    events[-2]["memory"] = 4 << 30
    found = growth(history_from_events(events))
    assert (found.examined, found.violations) == (4, [])


@pytest.mark.parametrize(("name", "step"), [("threads", 4), ("files", 5), ("memory", 30 << 20), ("disk", 30 << 20)])
def test_resource_leak_check_flags_steadily_growing_thread_file_memory_or_disk_usage(name: str, step: int) -> None:
    (violation,) = growth(history_from_events(samples(20, **{name: step}))).violations
    assert violation.startswith(f"node 1 (process 7): {name}")


def test_resource_leak_check_ignores_short_lived_processes() -> None:
    assert growth(history_from_events(samples(8, pid=7) + samples(8, pid=8))).examined == 0


def with_storage(**changes: Any) -> Findings:
    return growth(history_from_events(history(bulk(), storage_samples(**changes))))


def test_resource_leak_check_accepts_a_steady_task_count_disk_usage_and_write_volume() -> None:
    found = with_storage()
    assert (found.examined, found.violations, found.unclear) == (6, [], [])


@pytest.mark.parametrize(
    ("name", "allowed", "subject"),
    [
        ("more_tasks", TASKS, "node 1 (process 7): tasks"),
        ("used", DISK_BYTES, "all nodes: disk bytes"),
        # The last quarter has four intervals with one record each.
        ("writes", 1_000 // 4 + DISK_BYTES // 4, "all nodes: bytes written per record"),
    ],
)
def test_resource_leak_check_flags_task_disk_or_write_growth_just_above_the_allowed_limit(
    name: str, allowed: int, subject: str
) -> None:
    assert with_storage(**{name: allowed}).violations == []
    (violation,) = with_storage(**{name: allowed + 1}).violations
    assert violation.startswith(subject)


def test_resource_leak_check_reports_nothing_for_a_run_that_took_no_samples():
    found = growth(history_from_events(history(bulk())))
    assert (found.examined, found.violations, found.unclear) == (0, [], [])


def test_resource_leak_check_allows_disk_usage_to_move_between_nodes() -> None:
    assert with_storage(disk=5 << 30).violations == []


def test_resource_leak_check_ignores_extra_disk_writes_during_a_fault() -> None:
    events = storage_samples()
    events[-1]["written"] += 5 << 30
    assert growth(history_from_events(history(bulk(), events))).count == 1
    assert (
        growth(history_from_events(history(bulk(), events, fault(events[-1]["t"] - 2, events[-1]["t"] - 1)))).count == 0
    )


def test_resource_leak_check_ignores_growth_before_the_steady_state() -> None:
    assert with_storage(count=40, more_tasks=1_000, used=5 << 30).count == 2
    found = with_storage(count=40, more_tasks=1_000, used=5 << 30, steady_from=10)
    assert (found.examined, found.violations, found.unclear) == (6, [], [])


@pytest.mark.parametrize("changes", [{"steady_from": None}, {"steady_from": 9}, {"tasks": None}, {"written": 0}])
def test_resource_leak_check_is_inconclusive_with_too_few_samples(changes: dict[str, Any]) -> None:
    found = with_storage(**changes)
    assert (found.count, len(found.unclear)) == (0, 1)
