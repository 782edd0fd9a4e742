"""A node's own background work survives only the errors that it expects. Any other error stops the node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.gathering import gather_results
from raftmq.errors import NoLeader, PermissionDenied
from raftmq.mirror.rpc_helpers import map_concurrently
from raftmq.node.controller import control_loop
from raftmq.node.controller.control_loop import ControlLoop
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.node.coordinator.committed_offset_poller import GroupPositions
from raftmq.testing.sim.world.cluster import Failure
from tests.node.controller.nodes import formed
from tests.support.coordinator.positions import LIMIT, Cluster

BUG = AssertionError("a broken invariant")
EXPECTED = NoLeader("an election is in progress")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with formed(Cluster(4)) as cluster:
        yield cluster


async def end_with(outcome: object) -> object:
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def expect_stop(cluster: Cluster, bug: Exception) -> None:
    with pytest.raises(Failure, check=lambda failure: failure.__cause__ is bug):
        cluster.pass_time(30)


async def test_gathered_results_have_the_expected_errors_and_a_bug_is_raised() -> None:
    assert await gather_results(map(end_with, [1, EXPECTED, None])) == [1, EXPECTED, None]
    with pytest.raises(AssertionError):
        await gather_results(map(end_with, [EXPECTED, ValueError(), BUG]))


async def test_denied_request_of_a_mirror_does_not_hide_a_bug_in_another() -> None:
    with pytest.raises(AssertionError):
        await map_concurrently([PermissionDenied("no"), BUG], end_with)


@pytest.mark.parametrize("bug", [BUG, KeyError(1)], ids=repr)
def test_control_loop_survives_an_expected_error_but_not_a_bug(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, bug: Exception
) -> None:
    monkeypatch.setattr(ControlLoop, "_register_node", lambda _: end_with(EXPECTED))
    cluster.pass_time(1)
    monkeypatch.setattr(ControlLoop, "_register_node", lambda _: end_with(bug))
    expect_stop(cluster, bug)


def test_driver_of_operations_survives_an_expected_error_but_not_a_bug(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = cluster.leader()
    monkeypatch.setattr(Operations, "_run_round", lambda _: end_with(EXPECTED))
    cluster.do(leader, cluster.node_core(leader).operations.drain_node(cluster.others(leader)[0], 10_000))
    cluster.pass_time(2)
    monkeypatch.setattr(Operations, "_run_round", lambda _: end_with(BUG))
    expect_stop(cluster, BUG)


def test_failed_leader_transfer_does_not_hide_a_bug_in_another(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.begin(LIMIT)
    transfers = [control_loop.LeadershipTransfer(group, 1, 2) for group in (1, 2)]
    monkeypatch.setattr(control_loop, "plan_transfers", lambda *_, **__: transfers)
    monkeypatch.setattr(
        ControlLoop, "_transfer_leadership", lambda _, one: end_with(EXPECTED if one.group == 1 else BUG)
    )
    leader = cluster.leader()
    monkeypatch.setattr(cluster.at(leader), "leaders", dict)
    cluster.node_core(leader)._control_loop._last_balanced_state = None, 0
    expect_stop(cluster, BUG)


def test_coordinator_without_a_leader_does_not_hide_a_bug_in_polling_another(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.begin(LIMIT)
    first = cluster.coordinators()[0]
    monkeypatch.setattr(
        GroupPositions, "_poll_coordinator", lambda _, at, topics: end_with(EXPECTED if at == first else BUG)
    )
    expect_stop(cluster, BUG)
