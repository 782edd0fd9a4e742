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


async def test_members_share_and_steady_heartbeats_write_nothing(setting: Setting) -> None:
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


async def test_a_member_that_waits_for_news_hears_of_what_another_one_gives_up(setting: Setting) -> None:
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


class Counted(dict[TopicPartition, str]):
    """Knows how often all of it was looked at."""

    looks = 0

    def values(self) -> Any:
        self.looks += 1
        return super().values()


async def test_a_change_is_looked_at_once_however_many_members_hear_of_it(setting: Setting) -> None:
    for name in "abcdef":
        await setting.beat(AT, name)
    group = setting.coordinator.group(AT, "g")
    group.target = counted = Counted(group.target)
    group.confirm("a", group.epoch, group.revoking("a"))
    for name in "abcdef":
        await setting.beat(AT, name, group.epoch, wait_ms=0)
    assert counted.looks <= 1


async def test_nobody_is_kept_waiting_for_longer_than_its_session_allows(setting: Setting) -> None:
    """However long it wants to wait, and without saying again what its session is: it would be taken for dead."""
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


async def test_a_raft_group_that_commits_nothing_holds_up_no_other_one(setting: Setting) -> None:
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


async def test_who_is_being_taken_for_dead_is_not_told_that_all_is_well(setting: Setting) -> None:
    """Its partitions are free the moment that the expiry is committed, and it would go on reading for a session."""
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


async def test_who_does_not_give_up_keeps_what_it_was_told_for_as_long_as_it_may_believe_it(setting: Setting) -> None:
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


async def test_a_member_that_rejoins_right_after_its_expiry_stays(setting: Setting) -> None:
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


async def test_a_new_topic_is_dealt_and_one_that_could_not_be_is_tried_again(setting: Setting) -> None:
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


async def test_a_group_keeps_what_it_has_of_topics_of_which_its_new_coordinator_has_yet_to_hear(
    setting: Setting,
) -> None:
    """Cut off from the controller's leader alone, it takes what it knows for the present."""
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


async def test_a_topic_has_readers_only_once_their_groups_have_heard_of_it(setting: Setting) -> None:
    later, setting.image = setting.image, image_of()
    await setting.beat(AT, "a")
    with pytest.raises(NotReady):
        setting.coordinator.expect_followed(AT, [ORDERS.topic_id])
    setting.image = later
    with pytest.raises(NotReady):
        setting.coordinator.expect_followed(AT, [ORDERS.topic_id])
    await setting.look()
    setting.coordinator.expect_followed(AT, [ORDERS.topic_id])
    setting.is_current = False
    with pytest.raises(NotReady):
        setting.coordinator.expect_followed(AT, [ORDERS.topic_id])


async def test_who_is_no_member_is_told_why(setting: Setting) -> None:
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


async def test_who_coordinates_no_more_says_so_and_wakes_those_who_wait(setting: Setting) -> None:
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


async def test_commits_of_one_pass_share_an_entry_and_are_refused_one_by_one(setting: Setting) -> None:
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


async def test_a_group_without_members_is_forgotten_in_the_end(setting: Setting) -> None:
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


async def test_nothing_is_forgotten_before_the_cluster_understands_it_nor_without_a_limit(setting: Setting) -> None:
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.coordinator.change(AT, "g", Commit("", 0, ((key, Position(6)),)), 5_000)
    entries = setting.host.entries
    for _ in range(3):
        await setting.pass_time(2 * RETENTION_MS)
    assert setting.host.entries == entries
    setting.image = setting.image.replay(ClusterVersionRaised(2))
    setting.coordinator._offsets_retention_ms = 0
    for _ in range(3):
        await setting.pass_time(2 * RETENTION_MS)
    assert setting.host.entries == entries


async def test_a_group_that_rests_writes_now_and_then_so_that_time_is_not_lost(setting: Setting) -> None:
    setting.image = setting.image.replay(ClusterVersionRaised(2))
    key = TopicPartition(ORDERS.topic_id, 0)
    await setting.coordinator.change(AT, "g", Commit("", 0, ((key, Position(6)),)), 5_000)
    await setting.pass_time(REST_LOOK_MS)
    entries = setting.host.entries
    for _ in range(120):
        await setting.pass_time(REST_LOOK_MS)
    assert setting.host.entries == entries + 2
