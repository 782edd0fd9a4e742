"""Small scopes: broken links between three nodes; crashes at every turn of a node; moves of a replica, at each turn of
which a node dies, or somebody cancels. Thinned out, and wholly in those that are marked as slow."""

from __future__ import annotations

import pytest

from raftmq.testing.sim.exhaustive_scenarios import (
    Happens,
    cancel,
    crash_points,
    die,
    install_points,
    link_graphs,
    moves,
)
from raftmq.testing.sim.world.network import Cut

SLOW_MARKS = (pytest.mark.slow, pytest.mark.timeout(0))
WHOLE = pytest.param(1, marks=SLOW_MARKS, id="whole")


@pytest.mark.parametrize("every", [16, WHOLE])
@pytest.mark.parametrize("how", [Cut.DROP, Cut.HOLD])
def test_every_graph_of_broken_links_heals(how: Cut, every: int) -> None:
    results = list(link_graphs(how=how, every=every))
    assert len(results) == -(-64 // every)
    assert [(graph, result.error) for graph, result in results if not result.passed] == []


@pytest.mark.parametrize("every", [17, WHOLE])
@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize("node", [1, 2])
def test_a_node_may_crash_at_any_turn(node: int, power: bool, every: int) -> None:
    results = list(crash_points(node, power, every=every))
    assert len(results) >= 70 // every
    assert [(point, result.error) for point, result in results if not result.passed] == []


@pytest.mark.parametrize(
    "node, every",
    [
        pytest.param(1, 190, id="sender"),
        pytest.param(3, 80, id="installer"),
        pytest.param(1, 1, marks=SLOW_MARKS, id="sender, whole"),
        pytest.param(3, 1, marks=SLOW_MARKS, id="installer, whole"),
    ],
)
def test_a_node_may_crash_at_any_turn_while_a_snapshot_is_installed(node: int, every: int) -> None:
    results = list(install_points(node, power=True, every=every))
    assert len(results) >= -(-200 // every)
    assert [(point, result.error) for point, result in results if not result.passed] == []
    assert sum(result.states["snapshots installed"] for _, result in results) >= len(results)


@pytest.mark.parametrize("every", [67, WHOLE])
@pytest.mark.parametrize("happens, node", [(die, 1), (cancel, 1)], ids=["die", "cancel"])
def test_a_move_comes_to_an_end_whatever_happens_at_any_turn(happens: Happens, node: int, every: int) -> None:
    results = list(moves(happens, node, every=every))
    assert len(results) >= -(-120 // every)
    assert [(point, result.error) for point, result in results if not result.passed] == []
