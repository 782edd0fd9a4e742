"""Exhaustive tests of small scenarios: broken links between three nodes, a crash at each step of a node, and a crash or
cancellation at each step of a replica move.

The quick tests run a sample of the cases, and those marked as slow run them all.
"""

from __future__ import annotations

import pytest

from raftmq.testing.sim.world.network import CutMode
from tests.testing.sim.exhaustive_scenarios import (
    Happens,
    cancel,
    crash_points,
    die,
    install_points,
    link_graphs,
    moves,
)

pytestmark = pytest.mark.extended

SLOW_MARKS = (pytest.mark.slow, pytest.mark.timeout(0))
WHOLE = pytest.param(1, marks=SLOW_MARKS, id="whole")
PARTS = 5
"""The longest scenarios are divided into interleaved parts, which can run in parallel."""


@pytest.mark.parametrize("every", [16, WHOLE])
@pytest.mark.parametrize("how", [CutMode.DROP, CutMode.HOLD])
def test_cluster_recovers_from_every_combination_of_broken_links(how: CutMode, every: int) -> None:
    results = list(link_graphs(how=how, every=every))
    assert len(results) == -(-64 // every)
    assert [(graph, result.error) for graph, result in results if not result.passed] == []


@pytest.mark.parametrize("every", [17, WHOLE])
@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize("node", [1, 2])
def test_cluster_survives_a_node_crash_at_any_step(node: int, power: bool, every: int) -> None:
    results = list(crash_points(node, power, every=every))
    assert len(results) >= 70 // every
    assert [(point, result.error) for point, result in results if not result.passed] == []


@pytest.mark.parametrize(
    "node, every, first",
    [
        pytest.param(1, 190, 0, id="sender"),
        pytest.param(3, 80, 0, id="installer"),
        *(pytest.param(1, PARTS, part, marks=SLOW_MARKS, id=f"sender, part {part}") for part in range(PARTS)),
        *(pytest.param(3, PARTS, part, marks=SLOW_MARKS, id=f"installer, part {part}") for part in range(PARTS)),
    ],
)
def test_snapshot_install_survives_a_crash_at_any_step(node: int, every: int, first: int) -> None:
    results = list(install_points(node, power=True, every=every, first=first))
    assert len(results) >= -(-200 // every)
    assert [(point, result.error) for point, result in results if not result.passed] == []
    assert sum(result.states["snapshots installed"] for _, result in results) >= len(results)


@pytest.mark.parametrize(
    "every, first", [(67, 0), *(pytest.param(PARTS, part, marks=SLOW_MARKS) for part in range(PARTS))]
)
@pytest.mark.parametrize("happens, node", [(die, 1), (cancel, 1)], ids=["die", "cancel"])
def test_simulated_replica_move_keeps_all_invariants_if_crashed_or_cancelled_at_any_step(
    happens: Happens, node: int, every: int, first: int
) -> None:
    results = [result for seed in (0, 1) for result in moves(happens, node, seed, every, first)]
    assert len(results) >= -(-120 // every)
    assert [(point, result.error) for point, result in results if not result.passed] == []
