"""Clients of every protocol, at every node, get on while links stay cut."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from itertools import permutations
from random import Random

import pytest

from raftmq.common.process_layout import ID_STEP
from raftmq.testing.history.connected_nodes import find_largest_component
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.progress.link_graphs import draw_cuts
from raftmq.testing.sim.progress.runner import ProgressRun
from raftmq.testing.sim.scenarios.scenario_generator import draw_link_cut_plan
from raftmq.testing.sim.simulation import Simulation, run_plan
from raftmq.testing.sim.world.network import CutMode

pytestmark = pytest.mark.extended

ONE_LINK = [(1, 2), (2, 1)]


@contextmanager
def running(nodes=3, **changes):
    simulation = Simulation(replace(draw_link_cut_plan(1), nodes=nodes, replication_factor=3, **changes))
    try:
        simulation._form_cluster()
        progress = ProgressRun(simulation.cluster)
        progress.start()
        yield simulation.cluster, progress
        progress.finish()
    finally:
        simulation.cluster.close()


def find_relayed(cluster):
    links = permutations(cluster.nodes, 2)
    return {(a, b): path for a, b in links if (path := cluster.nodes[a].process.links.path_to(b))}


def test_clients_get_on_with_one_link_cut_and_its_traffic_returns():
    with running() as (cluster, progress):
        progress.freeze(ONE_LINK, CutMode.DROP)
        assert find_relayed(cluster) == dict.fromkeys(ONE_LINK, (3,))
        progress.freeze([], CutMode.DROP)
        assert find_relayed(cluster) == {}


def test_repeated_cuts_of_one_link_are_bypassed_before_a_node_falls_out_of_sync():
    with running() as (cluster, progress):
        for _ in range(2):
            for link in ONE_LINK:
                cluster.network.cut(*link, CutMode.DROP)
            assert not cluster.run(
                10_000_000, lambda: any(one.replicas.probation.left_out for one in cluster.node_cores)
            )
            assert find_relayed(cluster) == dict.fromkeys(ONE_LINK, (3,))
            cluster.network.heal_all()
            assert cluster.run(60_000_000, lambda: not find_relayed(cluster))
            progress.freeze([], CutMode.DROP)


def test_progress_check_finds_the_stall_of_a_cluster_without_relays():
    with pytest.raises(Violated, match=r"^progress"), running(relays=False) as (_, progress):
        progress.freeze(ONE_LINK, CutMode.DROP)


def test_clients_leave_an_isolated_node():
    with running() as (cluster, progress):
        progress.freeze([*ONE_LINK, (1, 3), (3, 1)], CutMode.DROP)
        assert cluster.network.path_changes == {}


def test_clients_get_on_with_five_nodes_in_a_line():
    with running(5) as (cluster, progress):
        progress.freeze([(a, b) for a, b in permutations(cluster.nodes, 2) if abs(a - b) > 1], CutMode.DROP)
        assert find_relayed(cluster)[1, 5] == (2, 3, 4)


def test_clients_get_on_with_the_link_cut_between_two_hosts_of_several_processes():
    with running(processes=2) as (cluster, progress):
        cuts = [(a, b) for a, b in permutations(cluster.nodes, 2) if (a % ID_STEP, b % ID_STEP) in ONE_LINK]
        progress.freeze(cuts, CutMode.DROP)
        assert list(find_relayed(cluster)) == cuts
        assert set(find_relayed(cluster).values()) == {(3,), (1003,)}


def test_node_that_restarts_behind_a_broken_link_serves_its_clients_again():
    with running() as (cluster, progress):
        progress.freeze(ONE_LINK, CutMode.DROP)
        for number in (1, 3):
            cluster.nodes[number].kill()
            cluster.nodes[number].store.kill()
            cluster.nodes[number].boot()
            progress.freeze(ONE_LINK, CutMode.DROP)
        assert find_relayed(cluster) == dict.fromkeys(ONE_LINK, (3,))


def test_node_without_a_replica_learns_of_a_new_leader_that_it_has_just_taken_for_dead():
    with running(5) as (_, progress):
        isolation = [link for link in permutations(range(1, 6), 2) if 1 in link]
        progress.freeze([*isolation, (2, 4), (2, 5), (4, 2), (4, 3), (3, 5)], CutMode.REFUSE)


def test_clients_get_on_under_a_random_link_graph_in_the_same_way_each_time():
    result = run_plan(draw_link_cut_plan(8))
    assert result.passed, result.describe_failure()
    assert result.states["link graphs frozen"]
    assert run_plan(draw_link_cut_plan(8)).digest == result.digest


def test_component_needs_both_directions():
    assert find_largest_component([1, 2, 3], [(1, 2), (2, 3), (3, 1)]) == {1, 2, 3}
    assert find_largest_component([1, 2, 3], [(1, 2), (2, 3), (3, 2)]) == {2, 3}


def test_every_graph_of_three_nodes_with_a_connected_majority_is_drawn():
    """Of the 64 graphs, 25 have no cycle, and one has no cut."""
    rng = Random(1)
    assert len({tuple(draw_cuts(rng, [1, 2, 3], [[1, 2, 3]])) for _ in range(5_000)}) == 64 - 25 - 1
