"""One short seed of the simulated year. ``python -m tests.year`` runs more and longer ones."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.year.bounds import CACHES, GROUPS, leaks
from tests.year.census import Census
from tests.year.lifetime import run_seed

pytestmark = pytest.mark.extended


def test_nodes_leak_no_state_over_a_simulated_year_of_churn() -> None:
    outcome = run_seed(1, rounds=4)
    assert outcome.restarts
    assert outcome.leader_changes
    assert not outcome.leaks, "\n".join(outcome.leaks)


def test_memory_leak_check_flags_growth_in_total_entries_but_not_moves_between_nodes() -> None:
    def nodes(place: str, *counts: int) -> list[Census]:
        return [Census(Counter({place: count})) for count in counts]

    assert not leaks(nodes("Any._table", 2, 0), nodes("Any._table", 1, 1))
    assert leaks(nodes("Any._table", 2, 0), nodes("Any._table", 2, 1))
    assert not leaks(nodes("Traffic.produced", 0), nodes("Traffic.produced", GROUPS))
    assert leaks(nodes("Traffic.produced", 0), nodes("Traffic.produced", GROUPS + 1))
    assert leaks(
        nodes("ReceiveMethod._round_robin_counters", 0),
        nodes("ReceiveMethod._round_robin_counters", CACHES["ReceiveMethod._round_robin_counters"] + 1),
    )
    assert leaks([Census()], [Census(names={"Any._name": "a deleted topic"})])
