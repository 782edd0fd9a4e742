"""All machines are busy with something else, for long: see ``sim.overload``."""

from __future__ import annotations

import pytest

from raftmq.node.replica.liveness import election_timeout
from raftmq.testing.sim.simulation import run_seed

SEED = 81


def test_leaderships_last_and_producers_are_answered() -> None:
    result = run_seed(SEED)
    assert result.passed, result.story()
    assert result.faults["overloaded"]


def test_four_voters_whose_messages_are_slow_do_not_split_their_votes_again_and_again() -> None:
    result = run_seed(963)
    assert result.passed, result.story()
    assert result.faults["overloaded"]


def test_leaders_that_are_there_are_replaced_where_nobody_waits_for_them_any_longer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(election_timeout, "CEILING", 1)
    assert run_seed(SEED).error.startswith("overload: ")
