"""Tests that the simulator's consumer group workload reaches its states and is deterministic."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.testing.sim.scenarios.consumer_group_scenario import GroupPlan, MemberLifetime
from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault, draw
from raftmq.testing.sim.simulation import Result, run_plan, run_seed
from tests.testing.sim import expect_clean
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended

SECOND = 1_000_000
GROUP = GroupPlan(
    name="readers", commit="manual", commit_interval_ms=50, assignor="sticky", session_ms=1_000, rebalance_ms=1_000,
    process_ms=2.0, max_bytes=200, partitions=1, grace_ms=1_000, reclaim_bytes=400, trim_ms=100, is_timely=True,
    is_primed=True,
    lives=(
        MemberLifetime(0, 3 * SECOND, "stay", oversleeps=2 * SECOND),
        MemberLifetime(0, 3 * SECOND, "stay", instance="named"),
        MemberLifetime(SECOND // 10, SECOND, "kill"),
        MemberLifetime(SECOND, 2 * SECOND, "leave", instance="named"),
        MemberLifetime(2 * SECOND, 2 * SECOND, "leave"),
    ),
)  # fmt: skip


def crowded(seed: int) -> Plan:
    """Return a plan with three nodes, one of which is usually down, and members that join, leave and stall."""
    down = [
        ScheduledFault(
            200_000 + number * 400_000, ("isolate", "kill", "power")[number % 3], 300_000, (seed + number, number, 0)
        )
        for number in range(8)
    ]
    small = small_plan(seed)
    producers = [replace(small.producers[0], topic="t0", partitions=4, pause_ms=50.0)]
    return replace(small, topics={"t0": 4}, producers=producers, safety=4 * SECOND, group=GROUP, steps=down)


def run(seed: int) -> Result:
    return run_plan(crowded(seed))


@pytest.mark.quick
def test_group_invariants_hold_under_member_churn_and_coordinator_failures(caplog: pytest.LogCaptureFixture) -> None:
    results = [run(seed) for seed in (5, 6, 8)]
    expect_clean(
        results,
        "trims applied",
        "snapshots installed",
        "members fenced",
        "members killed",
        "members overslept",
        "partitions lost",
        "group commits ok",
        "group commits failed",
        "committed offsets answered",
    )
    assert caplog.messages == [], "nobody is warned of faults that were made on purpose"


def test_simulation_with_a_consumer_group_is_deterministic() -> None:
    first = run(1)
    second = run(1)
    assert (first.digest, first.events, first.states) == (second.digest, second.events, second.states)


def test_some_random_simulation_scenarios_have_a_consumer_group_and_those_have_one_producer() -> None:
    plans = [draw(seed) for seed in range(200)]
    assert 20 < sum(plan.group is not None for plan in plans) < 60
    assert all(len(plan.producers) == 1 and not plan.thin and not plan.published for plan in plans if plan.group)


def test_simulation_with_a_consumer_group_counts_started_members_in_its_result() -> None:
    seed = next(seed for seed in range(200) if draw(seed).group is not None)
    assert run_seed(seed).states["members started"]
