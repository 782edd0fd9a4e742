"""``RaftGroupAdmin`` finds the leader to ask for a group's configuration."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.common.ids import GroupId, NodeId, ReplicaId, StoreId, Term
from raftmq.errors import NoLeader, Unavailable
from raftmq.node.controller.raft_group_admin import RaftGroupAdmin
from raftmq.node.io_interfaces import LeaderNotice
from raftmq.node.replica.io_driver import SystemClock

GROUP = GroupId(1)


def ask(*, own: tuple[NodeId, Term] | None, told: int | None, error: type[Unavailable] = Unavailable) -> list[NodeId]:
    """Return the nodes that node 1 asks when its replica follows `own` and a leader notice names `told`."""
    asked: list[NodeId] = []

    async def forward(node: NodeId, _method: str, _request: bytes, _timeout_ms: int) -> bytes:
        asked.append(node)
        raise Unavailable("enough")

    notices = {} if told is None else {GROUP: LeaderNotice(GROUP, Term(2), NodeId(told), ())}
    replicas = SimpleNamespace(leaders=notices, me=ReplicaId(NodeId(1), StoreId(7)), leader_of=lambda group: own)
    groups = RaftGroupAdmin(cast(Any, replicas), forward, SystemClock())
    with pytest.raises(error):
        asyncio.run(groups.configuration(GROUP, 1_000))
    return asked


def test_raft_membership_query_goes_to_the_local_replicas_leader_rather_than_one_reported_by_peers() -> None:
    assert ask(own=(NodeId(3), Term(2)), told=4) == [3]


def test_node_without_a_replica_sends_a_raft_membership_query_to_the_leader_reported_by_peers() -> None:
    assert ask(own=None, told=4) == [4]


@pytest.mark.parametrize("told", [None, 1])
def test_membership_query_raises_no_leader_without_a_known_leader(told: int | None) -> None:
    assert ask(own=None, told=told, error=NoLeader) == []
