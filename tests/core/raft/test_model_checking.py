"""Bounded model checking of membership changes interleaved with elections. See ``walk.py``."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import pytest

from raftmq.core.raft.membership import quorum_value
from raftmq.core.raft.types import Membership

from .harness import members
from .walk import Budget, start, walk

pytestmark = pytest.mark.extended

STATES = int(os.environ.get("RAFTMQ_WALK_STATES", "500"))
"""In each scope. 500 states are a second, and some five steps deep."""
DEPTH = 6
"""In steps. One more is four times as many states."""

FIRST = members(1, 2, 3, learners=[4, 5])
SCOPES = {
    "two of three replaced while somebody is elected": (FIRST, [members(1, 4, 5)], Budget(changes=0)),
    "the leader leaves": (FIRST, [members(2, 3, 4)], Budget(changes=0)),
    "one joins, and goes at once": (
        members(1, 2, 3, learners=[4]),
        [members(1, 2, 3, 4), members(1, 2, 3)],
        Budget(elections=1, losses=0),
    ),
    "nothing is lost, so that it goes deeper": (FIRST, [members(1, 4, 5)], Budget(0, 0, 0, 0)),
}


@pytest.mark.parametrize("scope", SCOPES)
def test_interleaved_membership_changes_and_elections_keep_raft_invariants(scope: str) -> None:
    """Every state is checked for R1, R4, R5 and R11, and for messages sent before their content was durable."""
    first, targets, budget = SCOPES[scope]
    walked = walk(start(first, *targets, budget=budget), STATES)
    assert walked.states == STATES or not budget.elections, "a bound was reached, or everything"
    assert walked.elected if budget.elections else walked.left_joint


@pytest.mark.slow
@pytest.mark.timeout(0)
@pytest.mark.parametrize("scope", SCOPES)
def test_all_interleavings_up_to_the_depth_bound_keep_raft_invariants(scope: str) -> None:
    first, targets, budget = SCOPES[scope]
    walked = walk(start(first, *targets, budget=budget), depth=DEPTH)
    assert (walked.depth, walked.states > STATES or not budget.elections) == (DEPTH, True)


def _new_half(membership: Membership, value: Any) -> Any:
    """The majority of the incoming voters decides alone."""
    return quorum_value(replace(membership, outgoing=frozenset()), value)


def test_model_checker_catches_a_joint_quorum_that_ignores_outgoing_voters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftmq.core.raft.leader.quorum_value", _new_half)
    first, targets, budget = SCOPES["nothing is lost, so that it goes deeper"]
    with pytest.raises(AssertionError, match="without a quorum"):
        walk(start(first, *targets, budget=budget), STATES)
