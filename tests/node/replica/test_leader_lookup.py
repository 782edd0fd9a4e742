"""A node finds a group's leader from its own replica or from the leader's notices."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.common.ids import GroupId, NodeId, ReplicaId, StoreId, Term
from raftmq.node.io_interfaces import LeaderNotice
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.status import ReplicaStatus

GROUP = GroupId(7)
Leader = tuple[int, int] | None
"""(node, term)."""


def leader_of(
    *, own: Leader = None, term: int | None = None, told: Leader = None, status: ReplicaStatus = ReplicaStatus.RUNNING
) -> Leader:
    """Look up the leader. The local replica is in `term` and follows `own`; with no `term`, there is no
    local replica."""
    groups: dict[GroupId, Any] = {}
    if term is not None:
        leader = None if own is None else ReplicaId(NodeId(own[0]), StoreId(1))
        groups[GROUP] = SimpleNamespace(status=status, node=SimpleNamespace(leader=leader, term=Term(term)))
    leaders = {} if told is None else {GROUP: LeaderNotice(GROUP, Term(told[1]), NodeId(told[0]), ())}
    replicas = SimpleNamespace(group=groups.get, leaders=leaders)
    return LocalReplicas.leader_of(cast(LocalReplicas, replicas), GROUP)


@pytest.mark.parametrize("told", [None, (2, 1), (1, 3)])
def test_leader_lookup_trusts_the_local_replica_over_a_peers_report_that_is_not_from_a_later_term(told: Leader) -> None:
    assert leader_of(own=(1, 3), term=3, told=told) == (1, 3)


def test_leader_lookup_trusts_a_peers_report_from_a_later_raft_term_over_the_local_replica() -> None:
    """A leader died while adding the replica, which therefore never campaigns.

    An operation that removes it must not keep asking the dead leader.
    """
    assert leader_of(own=(1, 1), term=1, told=(4, 3)) == (4, 3)


def test_leader_lookup_returns_none_if_the_replica_knows_no_leader_and_no_later_term_is_announced() -> None:
    assert leader_of(term=3, told=(1, 2)) is None
    assert leader_of(term=3, told=(1, 3)) is None
    assert leader_of(term=3) is None


def test_leader_lookup_uses_the_announced_leader_if_the_local_replica_is_absent_or_halted() -> None:
    assert leader_of(told=(2, 5)) == (2, 5)
    assert leader_of(own=(1, 9), term=9, told=(2, 5), status=ReplicaStatus.DAMAGED) == (2, 5)
    assert leader_of() is None
