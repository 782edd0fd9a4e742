"""A few dozen seeds at every run of the tests; ``make sim`` runs more."""

from __future__ import annotations

from functools import partial

import pytest

from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.replica_state import Core
from raftmq.node import wiring
from raftmq.node.replica import io_rounds, replica
from raftmq.testing.sim.simulation import run_seed

pytestmark = pytest.mark.extended

SEEDS = 40
FIRST = 1_000
RARE = (926, 1_410)
"""These damage an entry just after its trim, and restore compacted records just after they were given up."""


@pytest.mark.parametrize("seed", [*range(FIRST, FIRST + SEEDS), *RARE])
def test_simulated_cluster_keeps_all_invariants(seed: int) -> None:
    result = run_seed(seed)
    assert result.passed, result.describe_failure()


@pytest.mark.parametrize("seed", range(FIRST, FIRST + 4))
def test_simulation_violates_no_invariant_when_replicas_apply_only_a_few_raft_entries_at_a_time(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wiring, "RaftConfig", partial(RaftConfig, max_inflight_entries=8))
    monkeypatch.setattr(io_rounds.RoundOutput, "_applies_left", 2)
    for module in (io_rounds, replica):
        monkeypatch.setattr(module, "APPLY_PER_REPLICA", 1)
    result = run_seed(seed)
    assert result.passed, result.describe_failure()


def test_failed_seed_reports_its_repro_command_and_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Core, "send_after_persist", Core.send_now)
    result = run_seed(FIRST)
    again = run_seed(FIRST)
    story = result.describe_failure()
    assert not result.passed
    assert (again.digest, again.error) == (result.digest, result.error), "it is the same failure every time"
    assert f"raftmq sim --seed {FIRST}" in story
    assert "node 1: boot" in story
    assert all(line in story for line in result.trace[-20:])
