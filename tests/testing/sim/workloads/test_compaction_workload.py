"""Log compaction in the simulator removes records and keeps the latest value per key, and injected bugs are caught."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault, draw
from raftmq.testing.sim.simulation import run_plan
from raftmq.testing.sim.workloads.compaction_workload import CompactionPlan
from tests.mutants import compaction as bugs
from tests.testing.sim import expect_clean
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended

SECOND = 1_000_000


def compacted(seed: int, delete_retention_ms: int) -> Plan:
    """A few keys change in transactions, and a node is down for longer than the others wait for it."""
    keys = CompactionPlan(5, 0.3, delete_retention_ms, pause_ms=20.0, look_ms=40, in_transactions=True)
    steps = [ScheduledFault(200_000, ("kill", "power")[seed % 2], 600_000, (seed, 0, 0))]
    return replace(small_plan(seed), safety=3 * SECOND // 2, compaction=keys, steps=steps)


def test_compaction_keeps_latest_values_across_a_snapshot_install() -> None:
    expect_clean(
        [run_plan(compacted(seed, 50)) for seed in range(2)],
        "records that compaction had removed before a read",
        "snapshots installed",
    )


def test_some_simulation_seeds_enable_log_compaction_with_and_without_transactions() -> None:
    plans = [plan.compaction for plan in map(draw, range(300)) if plan.compaction is not None]
    assert 20 < len(plans) < 70
    assert {plan.in_transactions for plan in plans} == {False, True}


@pytest.mark.parametrize("bug", [bugs.deletions_go_at_once, bugs.aborted_records_replace])
def test_simulator_catches_injected_compaction_bugs(
    bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    bug(monkeypatch)
    assert any(run_plan(compacted(seed, 60_000)).error.startswith("K1") for seed in range(8))
