"""In the leader table, a newer leader notice wins regardless of arrival order."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

from raftmq.common.ids import GroupId, NodeId, Term, Tick
from raftmq.node.io_interfaces import Frame, LeaderNotice
from raftmq.node.replica.application import Application
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.leader_tracking import LeaderTable, ReadBarriers, ReplicaEvents
from raftmq.node.transport.codec import decode_frame, encode_frame, parse_frame
from tests.node.transport.nodes import replica

GROUP = GroupId(7)
NO_APPLICATION = cast(Application, None)


class FrozenClock:
    def tick(self) -> Tick:
        return Tick(0)

    def wall_ms(self) -> int:
        return 0


def notice(term: int, leader: int, *in_sync: int) -> LeaderNotice:
    return LeaderNotice(GROUP, Term(term), NodeId(leader), tuple(NodeId(node) for node in in_sync))


def test_cached_in_sync_set_is_not_overwritten_by_an_older_term_or_empty_leader_announcement() -> None:
    leading = LeaderTable(
        NodeId(1),
        FrozenClock(),
        NodeHeartbeats(lambda group: None),
        ReadBarriers(),
        ReplicaEvents(),
        NO_APPLICATION,
        100,
    )
    leading.store_announcement(notice(3, 2, 1, 2))
    leading.store_announcement(notice(2, 3, 1, 3))
    leading.store_announcement(notice(3, 2))
    assert leading.known[GROUP] == notice(3, 2, 1, 2)
    leading.store_announcement(notice(3, 2, 2))
    assert leading.known[GROUP] == notice(3, 2, 2)
    leading.store_announcement(notice(4, 3))
    assert leading.known[GROUP] == notice(4, 3)


def test_leader_table_ignores_a_replayed_announcement_with_a_lower_sequence_number() -> None:
    """Otherwise a follower would consider itself out of sync forever and serve no reads."""
    leading = LeaderTable(
        NodeId(1),
        FrozenClock(),
        NodeHeartbeats(lambda group: None),
        ReadBarriers(),
        ReplicaEvents(),
        NO_APPLICATION,
        100,
    )
    first = replace(notice(3, 2, 2, 3), sequence=7)
    second = replace(notice(3, 2, 1, 2, 3), sequence=8)
    for each in (first, second, first):
        (piece,) = encode_frame(Frame(notices=(each,)))
        leading.store_announcement(*decode_frame(parse_frame(piece.data), replica(2), replica(1)).frame.notices)
    assert leading.known[GROUP] == second
