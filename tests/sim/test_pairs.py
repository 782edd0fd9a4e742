"""Seeds use every pair of features on one topic, unless raftmq rejects the pair."""

from __future__ import annotations

from functools import cache

import pytest

from raftmq.sim.pairs.features import FEATURES, PAIR_STATES, pair_state, pairs_of
from raftmq.sim.plan import draw
from raftmq.sim.simulation import run_seed

SEEDS = 600
RUNS_MAX = 40


@cache
def drawn_pairs() -> dict[int, set[str]]:
    """Return the pairs that each pair seed draws."""
    plans = {seed: draw(seed).pairs for seed in range(SEEDS)}
    return {seed: set(map(pair_state, pairs_of(plan.features))) for seed, plan in plans.items() if plan is not None}


def test_every_pair_acts_in_a_run_or_is_rejected() -> None:
    """A run reports a pair only if it saw the effects of both features, or the error that rejects them."""
    missing, seeds = set(PAIR_STATES), dict(drawn_pairs())
    for _ in range(RUNS_MAX):
        seed = max(seeds, key=lambda seed: len(seeds[seed] & missing))
        if not seeds.pop(seed) & missing:
            break
        result = run_seed(seed)
        assert result.passed, result.story()
        missing -= set(+result.states)
    assert sorted(missing) == []


def test_the_seeds_of_a_short_batch_draw_every_pair() -> None:
    drawn = set[str]().union(*(pairs for seed, pairs in drawn_pairs().items() if seed < 200))
    assert sorted(set(PAIR_STATES) - drawn) == []
