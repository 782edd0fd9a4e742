"""Tests that the simulator's retention scenario reaches its states and catches injected bugs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import Offset
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.partition import log_maintenance
from raftmq.node.partition.log_maintenance import Retention
from raftmq.testing.sim.scenarios.retention_scenario import RetentionPlan
from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault, draw
from raftmq.testing.sim.simulation import Result, run_plan
from tests.mutants.replicas import trim_what_is_kept_for_ever
from tests.testing.sim import expect_clean
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended

Patch = pytest.MonkeyPatch
FORGETFUL = RetentionPlan(size_bytes=300, trim_ms=40, part_bytes=1, bytes_per_s=1_500)
BY_AGE = replace(FORGETFUL, size_bytes=0, age_ms=400)
KEEPS_ALL = replace(FORGETFUL, size_bytes=0)
ABSENCES = ("isolate", "kill", "isolate", "power", "pause", "kill", "isolate")


def dense(seed: int) -> Plan:
    """Return a plan with three nodes that retain 300 bytes and send one record at a time. One of them is
    usually down."""
    steps = [
        ScheduledFault(200_000 + number * 260_000, kind, 220_000, (seed * 7 + number, number, number))
        for number, kind in enumerate(ABSENCES)
    ]
    return replace(small_plan(seed), safety=2_400_000, retention=FORGETFUL, steps=steps)


def run(seed: int, retention: RetentionPlan = FORGETFUL) -> Result:
    return run_plan(replace(dense(seed), retention=retention))


def test_interrupted_snapshot_installs_resume_without_violations() -> None:
    results = [run(seed) for seed in range(6)]
    expect_clean(
        results,
        "trims applied",
        "snapshots installed",
        "snapshots interrupted UNAVAILABLE",
        "snapshots interrupted by a crash",
        "snapshots resumed",
        "reads below the log start",
    )


@pytest.mark.quick
def test_simulation_with_snapshots_is_deterministic() -> None:
    assert run(3).digest == run(3).digest


def test_simulation_seeds_cover_size_based_age_based_and_unlimited_retention() -> None:
    plans = [draw(seed).retention for seed in range(200)]
    assert sum(plan.size_bytes > 0 for plan in plans) > 30
    assert sum(plan.age_ms > 0 for plan in plans) > 5
    assert sum(not plan.removes_records for plan in plans) > 100


# -- bugs, put back ----------------------------------------------------------------------------------------------------


def trim_one_too_many(patch: Patch) -> None:
    """Inject a bug that trims the oldest records that should be kept."""
    plan = log_maintenance.plan_trim

    def planned(extents: Any, *rest: Any, **more: Any) -> Any:
        command = plan(extents, *rest, **more)
        if command is None:
            return None
        following = [extent for extent in extents if extent.next_offset > command.log_start_offset]
        return replace(command, log_start_offset=Offset(following[-1].next_offset))

    patch.setattr(log_maintenance, "plan_trim", planned)


def move_log_start_backwards(patch: Patch) -> None:
    """Inject a bug that brings back records that were reported as trimmed."""
    apply = PartitionMachine._apply_command

    def applying(self: Any, entry: Any) -> None:
        apply(self, entry)
        self.log_start_offset = Offset(min(self.log_start_offset, entry.index % 7))

    patch.setattr(PartitionMachine, "_apply_command", applying)


def trim_before_it_is_old(patch: Patch) -> None:
    """Inject a bug that trims records at half of the topic's retention age."""
    plan = log_maintenance.plan_trim

    def planned(extents: Any, wanted: Retention, *rest: Any, **more: Any) -> Any:
        return plan(extents, replace(wanted, age_ms=wanted.age_ms // 2), *rest, **more)

    patch.setattr(log_maintenance, "plan_trim", planned)


def start_later_than_any_trim(patch: Patch) -> None:
    """Inject a bug that drops a partition's first record without a trim in the log."""
    apply = PartitionMachine._apply_batch

    def applying(self: Any, entry: Any) -> Any:
        self.log_start_offset = Offset(max(self.log_start_offset, min(1, self.next_offset)))
        return apply(self, entry)

    patch.setattr(PartitionMachine, "_apply_batch", applying)


BUGS: list[tuple[Callable[[Patch], None], RetentionPlan, str]] = [
    (trim_one_too_many, FORGETFUL, "L13"),
    (trim_what_is_kept_for_ever, KEEPS_ALL, "L13"),
    (trim_before_it_is_old, BY_AGE, "L13"),
    (start_later_than_any_trim, KEEPS_ALL, "L13"),
    (move_log_start_backwards, FORGETFUL, "whose records must still be readable"),
]


@pytest.mark.parametrize(("bug", "plan", "caught_by"), BUGS, ids=[bug.__name__ for bug, *_ in BUGS])
def test_simulator_catches_injected_retention_bugs(
    bug: Callable[[Patch], None], plan: RetentionPlan, caught_by: str, monkeypatch: Patch
) -> None:
    bug(monkeypatch)
    errors = [result.error for result in (run(seed, plan) for seed in range(6)) if result.error]
    assert any(caught_by in error for error in errors), errors


def test_age_retention_trims_only_records_that_are_old_enough() -> None:
    results = [run(seed, BY_AGE) for seed in range(2)]
    expect_clean(results)
    assert all(result.states["trims applied"] for result in results)
