"""Idle members cost their coordinator nothing between heartbeats."""

from __future__ import annotations

from unittest.mock import patch

from raftmq.common.ids import Term, Tick
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.node.coordinator.sessions import Sessions
from tests.core.consumer_groups.build import GROUP, Log, joining


def test_consumer_session_expiry_scans_members_only_at_a_deadline_or_after_a_group_change() -> None:
    log = Log()
    log.do(joining("a"))
    sessions = Sessions(Term(1), log.machine, Tick(0), grace_ms=0)
    with patch.object(
        ConsumerGroup, "partitions_to_revoke", autospec=True, side_effect=ConsumerGroup.partitions_to_revoke
    ) as looked:
        for now in map(Tick, range(0, 90_000, 200)):
            if now % 5_000 == 0:
                sessions.note_heartbeat(GROUP, "a", 30_000, now)
            assert sessions.expired_members(now) == []
    assert looked.call_count == 3, "at 0, 30 and 60 s"

    log.do(joining("b"))  # for which "a" has to give up partitions within a minute
    for now in map(Tick, range(90_000, 160_000, 200)):
        for member in "ab" if now <= 149_000 else "":
            sessions.note_heartbeat(GROUP, member, 30_000, now)
        assert sessions.expired_members(now) == []
        assert sessions.is_expiring(GROUP, "a") == (now >= 150_000)
    assert sessions.expired_members(Tick(178_999)) == []
    assert [member for _, member, _ in sessions.expired_members(Tick(179_000))] == ["a", "b"]


def test_overloaded_coordinator_extends_member_sessions_by_its_delay() -> None:
    log = Log()
    log.do(joining("a"))
    sessions = Sessions(Term(1), log.machine, Tick(0), grace_ms=0)
    sessions.note_heartbeat(GROUP, "a", 30_000, Tick(0))
    assert sessions.expired_members(Tick(34_999), lambda *_: 5) == []
    assert [member for _, member, _ in sessions.expired_members(Tick(35_000), lambda *_: 5)] == ["a"]
