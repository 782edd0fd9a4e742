"""Tests a cluster whose machines are all overloaded for a long time. See ``sim.scenarios.overload``."""

from __future__ import annotations

import pytest

from raftmq.node.replica.liveness import election_timeout
from raftmq.testing.sim.simulation import run_seed

pytestmark = pytest.mark.extended

SEED = 81


def test_overloaded_cluster_keeps_its_leaders_and_acks_producers() -> None:
    result = run_seed(SEED)
    assert result.passed, result.describe_failure()
    assert result.faults["overloaded"]


def test_four_slow_voters_do_not_split_votes_repeatedly() -> None:
    result = run_seed(963)
    assert result.passed, result.describe_failure()
    assert result.faults["overloaded"]


def test_overload_scenario_fails_without_adaptive_election_timeouts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(election_timeout, "CEILING", 1)
    assert run_seed(SEED).error.startswith("overload: ")
