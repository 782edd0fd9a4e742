"""Tests shrinking a failing simulation to fewer faults with the same failure."""

from __future__ import annotations

import pytest

from raftmq.core.raft.replica_state import Core
from raftmq.testing.sim import seed_runner as module
from raftmq.testing.sim.scenarios.scenario_generator import Plan, draw
from raftmq.testing.sim.seed_runner import shrink
from raftmq.testing.sim.simulation import Result

pytestmark = pytest.mark.extended

SEED = next(seed for seed in range(1000) if len(draw(seed).steps) >= 15)


def test_shrinking_a_failed_simulation_keeps_only_the_faults_needed_for_the_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The run fails whenever two particular faults occur, whichever others do."""
    steps = draw(SEED).steps
    guilty = [steps[3], steps[-2]]

    def run_plan(plan: Plan) -> Result:
        fails = all(step in plan.steps for step in guilty)
        return Result(plan.seed, "", 0, 0, "both happened" if fails else "")

    monkeypatch.setattr(module, "run_plan", run_plan)
    runs: list[int] = []
    plan, result = shrink(SEED, lambda left, run: runs.append(run))
    assert (plan.steps, result.error) == (guilty, "both happened")
    assert runs[-1] <= 200


def test_shrinking_a_failed_simulation_removes_all_faults_if_the_failure_needs_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Core, "send_after_persist", Core.send_now)
    plan, result = shrink(SEED)
    assert plan.steps == []
    assert "R9" in result.error


def test_shrinking_a_simulation_seed_that_passes_raises_value_error() -> None:
    with pytest.raises(ValueError, match="there is no failure to minimize"):
        shrink(1)
