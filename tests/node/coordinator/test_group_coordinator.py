"""The background work of a coordinator, tested on groups without Raft."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Any

import pytest

from raftmq.core.consumer_groups.commands import Commit
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import Member, Position, TopicPartition
from raftmq.core.metadata.events import ClusterVersionRaised
from raftmq.errors import (
    FencedMember,
    NotLeader,
    NotReady,
    Outcome,
    StaleMember,
    UnknownGroup,
    UnknownMember,
)
from raftmq.node.coordinator import group_coordinator
from raftmq.node.coordinator.group_coordinator import REST_LOOK_MS, MemberHeartbeat
from raftmq.node.coordinator.sessions import GRACE_MS
from tests.clock import LoopClock
from tests.node.broker.fakes import image_of
from tests.support.coordinator.coordinator import (
    AT,
    ORDERS,
    OTHER,
    RETENTION_MS,
    SESSION_MS,
    Setting,
    setting,
)

__all__ = ["setting"]  # fixtures


async def test_two_consumers_split_the_partitions_and_later_heartbeats_write_no_raft_entries(setting: Setting) -> None:
    assert await setting.beat(AT, "a") == (1, [0, 1])
    assert await setting.beat(AT, "b") == (2, [])
    assert await setting.beat(AT, "a", 1, 0, 1) == (2, [0])
    assert await setting.beat(AT, "a", 2, 0) == (2, [0])
    assert await setting.beat(AT, "b", 2) == (2, [1])
    entries = setting.host.entries
    for _ in range(5):
        assert await setting.beat(AT, "a", 2, 0) == (2, [0])
        assert await setting.beat(AT, "b", 2, 1) == (2, [1])
    assert setting.host.entries == entries


async def test_long_polling_consumer_heartbeat_returns_when_another_member_releases_a_partition(
    setting: Setting,
) -> None:
    await setting.beat(AT, "a")
    await setting.beat(AT, "b")
    waiting = asyncio.create_task(setting.beat(AT, "b", 2, wait_ms=60_000))
    await asyncio.sleep(0)
    assert not waiting.done()
    await setting.beat(AT, "a", 2, 0)
    assert await waiting == (2, [1])
    waiting = asyncio.create_task(setting.beat(AT, "b", 2, 1, wait_ms=60_000))
    await asyncio.sleep(0)
    await setting.beat(AT, "a", 2, leave=True)
    assert await waiting == (3, [0, 1])


class ScanCountingDict(dict[TopicPartition, str]):
    """A dict that counts how often its values are scanned."""

    looks = 0

    def values(self) -> Any:
        self.looks += 1
        return super().values()


async def test_group_coordinator_scans_the_assignment_at_most_once_for_all_members_heartbeats(setting: Setting) -> None:
    for name in "abcdef":
        await setting.beat(AT, name)
    group = setting.coordinator.group(AT, "g")
    group.target = counted = ScanCountingDict(group.target)
    group.confirm("a", group.epoch, group.partitions_to_revoke("a"))
    for name in "abcdef":
        await setting.beat(AT, name, group.epoch, wait_ms=0)
    assert counted.looks <= 1


async def test_heartbeat_waits_at_most_a_third_of_the_session_timeout(setting: Setting) -> None:
    """This holds for any requested wait, even if the heartbeat omits its session timeout. Otherwise the member would
    expire."""
    clock = LoopClock()
    await setting.beat(AT, "a")
    member = Member("a", (), 10 * SESSION_MS, SESSION_MS)
    owned = frozenset(TopicPartition(ORDERS.topic_id, number) for number in (0, 1))
    waiting = asyncio.create_task(
        setting.coordinator.heartbeat(AT, "g", MemberHeartbeat(member, 1, None, owned), 10 * SESSION_MS, 5_000)
    )
    await asyncio.sleep(0)
    clock.advance(SESSION_MS / 3000)
    for _ in range(20):
        await asyncio.sleep(0)
    assert waiting.done()


async def test_stalled_group_coordinator_partition_does_not_block_session_expiry_in_another(setting: Setting) -> None:
    await setting.beat(AT, "a")
    await setting.beat(OTHER, "b")
    await setting.look()
    setting.host.stuck = AT
    setting.clock.now += SESSION_MS + GRACE_MS
    await setting.look()
    assert (setting.members(AT), setting.members(OTHER)) == ({"a"}, set())
    await setting.beat(OTHER, "c")
    setting.clock.now += SESSION_MS
    await setting.look()
    assert (setting.members(AT), setting.members(OTHER)) == ({"a"}, set())
    setting.host.free.set()
    await setting.look()
    assert setting.members(AT) == set()


async def test_consumer_heartbeat_fails_as_not_ready_while_its_session_expiry_is_being_committed(
    setting: Setting,
) -> None:
    """Its partitions are free once the expiry commits, and a successful heartbeat would let it read for another
    session."""
    assert await setting.beat(AT, "a") == (1, [0, 1])
    await setting.look()
    setting.host.stuck = AT
    setting.clock.now += SESSION_MS + GRACE_MS
    await setting.look()
    waiting = asyncio.create_task(setting.beat(AT, "a", 1, 0, 1))
    with pytest.raises(NotReady):
        await waiting
    setting.host.free.set()
    await setting.look()
    with pytest.raises(UnknownMember):
        await setting.beat(AT, "a", 1, 0, 1)
    assert await setting.beat(AT, "a") == (1, [0, 1])
    await setting.pass_time(SESSION_MS - 1)
    assert await setting.beat(AT, "a", 1, 0, 1) == (1, [0, 1])


async def test_consumer_that_ignores_a_partition_revocation_keeps_the_partition_until_its_session_expires(
    setting: Setting,
) -> None:
    """Its partitions are not reassigned while it considers its session valid, and it gets no updates meanwhile."""
    await setting.beat(AT, "a")
    await setting.beat(AT, "b")
    half = SESSION_MS // 2
    await setting.pass_time(0)
    for _ in range(2):
        await setting.pass_time(half - 1)
        assert await setting.beat(AT, "a", 1, 0, 1) == (2, [0])
        assert await setting.beat(AT, "b", 2) == (2, [])
    await setting.pass_time(2)
    with pytest.raises(NotReady):
        await setting.beat(AT, "a", 1, 0, 1)
    await setting.pass_time(half)
    assert setting.members(AT) == {"a", "b"}
    assert await setting.beat(AT, "b", 2) == (2, [])
    await setting.pass_time(half)
    assert setting.members(AT) == {"b"}
    assert await setting.beat(AT, "b", 2) == (3, [0, 1])


async def test_member_that_rejoins_right_after_its_expiry_is_not_expired_again(setting: Setting) -> None:
    await setting.beat(AT, "a")
    await setting.look()
    setting.host.stuck = AT
    setting.clock.now += SESSION_MS + GRACE_MS
    await setting.look()
    joining = asyncio.create_task(setting.beat(AT, "a"))
    await asyncio.sleep(0)
    setting.host.free.set()
    with contextlib.suppress(NotReady):
        await joining
    await setting.look()
    assert await setting.beat(AT, "a") == (1, [0, 1])
    await setting.look()
    assert setting.members(AT) == {"a"}


async def test_assignment_of_a_new_topic_is_retried_until_it_commits(setting: Setting) -> None:
    setting.image = image_of()
    assert await setting.beat(AT, "a") == (1, [])
    await setting.look()
    setting.image = image_of(ORDERS)
    setting.is_current = False
    await setting.look()
    assert await setting.beat(AT, "a", 1) == (1, [])
    setting.is_current = True
    setting.host.has_no_quorum = True
    await setting.look()
    assert await setting.beat(AT, "a", 1) == (1, [])
    setting.host.has_no_quorum = False
    await setting.look()
    assert await setting.beat(AT, "a", 1) == (2, [0, 1])


async def test_coordinator_with_stale_metadata_keeps_assignments_and_offsets(
    setting: Setting,
) -> None:
    """It is cut off from only the controller leader, and believes that its metadata is current."""
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.beat(AT, "a")
    await setting.coordinator.change(AT, "g", Commit("a", 1, ((key, Position(5)),)), 5_000)
    later = setting.image
    setting.image = image_of()
    await setting.look()
    assert await setting.beat(AT, "a", 1, 0, 1) == (1, [0, 1])
    assert await setting.beat(AT, "b") == (2, [])
    assert await setting.beat(AT, "a", 2, 0) == (2, [0]), "the other one is for who has just joined"
    assert key in setting.coordinator.group(AT, "g").offsets
    setting.image = replace(later, topics={}, topic_names={})
    await setting.look()
    assert await setting.beat(AT, "a", 2, 0) == (3, []), "now it has heard that the topic is deleted"
    assert not setting.coordinator.group(AT, "g").offsets


async def test_group_coordinator_raises_not_ready_for_a_new_topic_until_it_has_updated_its_assignments(
    setting: Setting,
) -> None:
    later = setting.image
    setting.image = image_of()
    await setting.beat(AT, "a")
    with pytest.raises(NotReady):
        setting.coordinator.expect_topics_up_to_date(AT, [ORDERS.topic_id])
    setting.image = later
    with pytest.raises(NotReady):
        setting.coordinator.expect_topics_up_to_date(AT, [ORDERS.topic_id])
    await setting.look()
    setting.coordinator.expect_topics_up_to_date(AT, [ORDERS.topic_id])
    setting.is_current = False
    with pytest.raises(NotReady):
        setting.coordinator.expect_topics_up_to_date(AT, [ORDERS.topic_id])


async def test_heartbeat_rejects_unknown_stale_and_fenced_members(setting: Setting) -> None:
    with pytest.raises(UnknownMember):
        await setting.beat(AT, "a", 1)
    await setting.beat(AT, "a")
    with pytest.raises(UnknownMember):
        await setting.beat(AT, "b", 1)
    with pytest.raises(StaleMember):
        await setting.beat(AT, "a", 2)
    named = MemberHeartbeat(Member("c", ("orders",), SESSION_MS, SESSION_MS, instance_id="i"), 0, None, frozenset())
    await setting.coordinator.heartbeat(AT, "g", named, 0, 5_000)
    again = MemberHeartbeat(Member("d", ("orders",), SESSION_MS, SESSION_MS, instance_id="i"), 0, None, frozenset())
    await setting.coordinator.heartbeat(AT, "g", again, 0, 5_000)
    with pytest.raises(FencedMember):
        await setting.coordinator.heartbeat(
            AT,
            "g",
            MemberHeartbeat(Member("c", (), SESSION_MS, SESSION_MS, instance_id="i"), 1, None, frozenset()),
            0,
            5_000,
        )


async def test_waiting_heartbeat_fails_when_the_coordinator_loses_leadership(setting: Setting) -> None:
    await setting.beat(AT, "a")
    await setting.look()
    waiting = asyncio.create_task(setting.beat(AT, "a", 1, 0, 1, wait_ms=60_000))
    await asyncio.sleep(0)
    setting.host.lost.add(AT)
    await setting.look()
    with pytest.raises(NotLeader) as refused:
        await waiting
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(NotLeader):
        setting.coordinator.machine(AT)


async def test_concurrent_offset_commits_share_an_entry_and_fail_separately(setting: Setting) -> None:
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.beat(AT, "a")
    before = setting.host.entries
    first, second, outsider = await asyncio.gather(
        setting.coordinator.change(AT, "g", Commit("a", 1, ((key, Position(5)),)), 5_000),
        setting.coordinator.change(AT, "g", Commit("a", 1, ((key, Position(3)),)), 5_000),
        setting.coordinator.change(AT, "g", Commit("b", 1, ((key, Position(9)),)), 5_000),
        return_exceptions=True,
    )
    assert first == [None]
    assert isinstance(second, list)
    assert second[0] is not None
    assert isinstance(outsider, UnknownMember)
    assert setting.host.entries == before + 1
    assert setting.coordinator.group(AT, "g").offsets[key].position.offset == 5
    with pytest.raises(UnknownGroup):
        setting.coordinator.group(AT, "nobody")


async def test_empty_group_expires_after_the_offsets_retention(setting: Setting) -> None:
    setting.image = setting.image.replay(ClusterVersionRaised(2))
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.beat(AT, "a")
    await setting.coordinator.change(AT, "g", Commit("a", 1, ((key, Position(5)),)), 5_000)
    setting.clock.now += RETENTION_MS
    await setting.look()
    await setting.pass_time(REST_LOOK_MS)
    groups = setting.coordinator.machine(AT).groups
    assert groups["g"].resting_since, "time begins to count when nobody is there any more, whatever was committed when"
    await setting.pass_time(RETENTION_MS // 2)
    await setting.coordinator.change(AT, "g", Commit("", 0, ((key, Position(6)),)), 5_000)
    await setting.pass_time(RETENTION_MS // 2)
    assert "g" in groups, "somebody from outside has committed"
    await setting.beat(AT, "b")
    await setting.beat(AT, "b", 3, leave=True)
    await setting.pass_time(RETENTION_MS // 2)
    await setting.pass_time(RETENTION_MS // 2)
    assert "g" in groups, "it had a member again"
    await setting.pass_time(RETENTION_MS)
    assert "g" not in groups
    again = GroupsMachine()
    again.restore(setting.coordinator.machine(AT).all_rows())
    assert again.groups == {}


async def test_groups_do_not_expire_without_retention(setting: Setting) -> None:
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.coordinator.change(AT, "g", Commit("", 0, ((key, Position(6)),)), 5_000)
    entries = setting.host.entries
    setting.coordinator._offsets_retention_ms = 0
    for _ in range(3):
        await setting.pass_time(2 * RETENTION_MS)
    assert setting.host.entries == entries


async def test_empty_consumer_group_persists_its_offset_expiry_countdown_only_occasionally(
    setting: Setting,
) -> None:
    setting.image = setting.image.replay(ClusterVersionRaised(2))
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.coordinator.change(AT, "g", Commit("", 0, ((key, Position(6)),)), 5_000)
    await setting.pass_time(REST_LOOK_MS)
    entries = setting.host.entries
    for _ in range(120):
        await setting.pass_time(REST_LOOK_MS)
    assert setting.host.entries == entries + 2


async def test_by_default_a_group_keeps_its_offsets_until_the_coordinator_needs_room(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_coordinator, "UNUSED_GROUP_MS", RETENTION_MS)
    setting.image = setting.image.replay(ClusterVersionRaised(2))
    setting.coordinator._offsets_retention_ms = None
    await setting.beat(AT, "a")
    await setting.beat(AT, "a", 1, leave=True)
    for name in ("oldest", "newer"):
        commit = Commit("", 0, ((TopicPartition(ORDERS.topic_id, 0), Position(6)),))
        await setting.coordinator.change(AT, name, commit, 5_000)
        await setting.pass_time(REST_LOOK_MS)
    groups = setting.coordinator.machine(AT).groups
    for _ in range(3):
        await setting.pass_time(RETENTION_MS)
    assert sorted(groups) == ["newer", "oldest"], "only the group without offsets has expired"
    monkeypatch.setattr(group_coordinator, "GROUPS_KEPT_MAX", 1)
    await setting.pass_time(REST_LOOK_MS)
    assert sorted(groups) == ["newer"]
