from __future__ import annotations

import pytest

from raftmq.common.ids import NodeId, Term
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    NoLeader,
    NotEnoughReplicas,
    NotLeader,
    NotReady,
    Outcome,
    Overloaded,
    RaftmqError,
    ShuttingDown,
    Unavailable,
)
from raftmq.node.broker.dispatch.routing import may_route_again, route

ME = NodeId(1)
OTHER = NodeId(2)


def test_call_is_routed_to_the_leader_on_another_node() -> None:
    assert route(ME, leader=(OTHER, Term(3)), no_forward=False, forwarded=False) == OTHER


@pytest.mark.parametrize(("no_forward", "forwarded"), [(True, False), (False, True), (True, True)])
def test_non_leader_fails_a_call_with_not_leader_if_it_was_already_forwarded_or_forbids_forwarding(
    no_forward: bool, forwarded: bool
) -> None:
    with pytest.raises(NotLeader) as refused:
        route(ME, leader=(OTHER, Term(3)), no_forward=no_forward, forwarded=forwarded)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert refused.value.metadata == {"leader_node": "2", "leader_epoch": "3"}


@pytest.mark.parametrize("leader", [None, (ME, Term(3))])
@pytest.mark.parametrize(("no_forward", "forwarded"), [(False, False), (True, False), (False, True)])
def test_routing_fails_with_no_leader_if_no_other_node_leads(
    leader: tuple[NodeId, Term] | None, no_forward: bool, forwarded: bool
) -> None:
    with pytest.raises(NoLeader) as refused:
        route(ME, leader=leader, no_forward=no_forward, forwarded=forwarded)
    assert refused.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.parametrize(
    ("error", "write", "read"),
    [
        (NotLeader("x"), True, True),
        (NoLeader("x"), True, True),
        (NotReady("x"), True, True),
        (ShuttingDown("x"), True, True),
        (Unavailable("x"), True, True),
        (Unavailable("x", outcome=Outcome.UNKNOWN), False, True),
        (NotLeader("x", outcome=Outcome.UNKNOWN), False, True),
        (LeadershipLost("x"), False, False),
        (NotEnoughReplicas("x"), False, False),
        (Overloaded("x"), False, False),
        (DeadlineExceeded("x"), False, False),
    ],
)
def test_failed_call_is_resent_to_another_leader_only_if_it_cannot_be_applied_twice(
    error: RaftmqError, write: bool, read: bool
) -> None:
    assert may_route_again(error, reads=False) is write
    assert may_route_again(error, reads=True) is read
