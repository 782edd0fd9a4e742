"""An election is distinguished from a lost quorum, which is reported with the missing nodes."""

from __future__ import annotations

import pytest

from raftmq.common.ids import NodeId
from raftmq.node.replica.membership import SILENT_AFTER_MS, no_leader_error, nodes_missing_for_quorum

THREE = [NodeId(1), NodeId(2), NodeId(3)]


@pytest.mark.parametrize(
    ("voters", "away", "expected"),
    [
        (THREE, [], []),
        (THREE, [2], []),
        (THREE, [2, 3], [2, 3]),
        (THREE[:2], [1], [1]),
        ([], [], []),
        (THREE, [4, 5], []),
    ],
)
def test_no_leader_error_lists_the_missing_voters_only_when_the_quorum_is_lost(
    voters: list[NodeId], away: list[int], expected: list[int]
) -> None:
    assert nodes_missing_for_quorum(voters, away.__contains__) == expected


def test_no_leader_error_distinguishes_an_election_from_a_lost_quorum() -> None:
    silence = {1: 0, 2: SILENT_AFTER_MS, 3: 10}
    assert "election" in no_leader_error("orders/0", THREE, silence.__getitem__).message
    silence[3] = SILENT_AFTER_MS
    lost = no_leader_error("orders/0", THREE, silence.__getitem__).message
    assert lost.startswith(
        "orders/0 has lost its quorum: it has replicas on nodes 1, 2, 3, and those on 2, 3 do not answer"
    )
    assert "election" not in lost
