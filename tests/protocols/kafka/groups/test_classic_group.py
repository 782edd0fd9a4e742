"""One consumer group of Kafka's classic protocol, with the time passed in by the tests."""

from __future__ import annotations

import asyncio
import struct

import pytest

from raftmq.protocols.kafka.groups.classic_group import (
    FIRST_JOIN_S,
    ClassicGroup,
    ClassicMember,
    State,
    restore_group,
    serialize_membership,
)
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError

SESSION_S = 10.0
REBALANCE_S = 60.0


def member(name: str, now: float = 0.0, instance: str | None = None, **protocols: bytes) -> ClassicMember:
    subscribed = protocols or {"range": b"orders"}
    return ClassicMember(name, instance, "client", "host", SESSION_S, REBALANCE_S, subscribed, now)


def join(group: ClassicGroup, joining: ClassicMember, now: float) -> asyncio.Future:
    if joining.member_id not in group.members:
        group.reserve_member_id(joining.member_id, now, SESSION_S)
    return group.join(joining, "consumer", now)


async def form_stable_group(group: ClassicGroup, *names: str) -> float:
    """Join all members at time 0, and let the first assign each member its own name. Return the time afterwards."""
    joined = [join(group, member(name), 0.0) for name in names]
    group.advance(FIRST_JOIN_S)
    answers = [await answer for answer in joined]
    assert [answer.leader for answer in answers] == [names[0]] * len(names)
    shares = {name: name.encode() for name in names}
    synced = [group.sync(name, None, group.generation, shares, 1.0) for name in reversed(names)]
    assert not any(answer.done() for answer in synced), "not before it is safe"
    group.release()
    assert [await answer for answer in synced] == [name.encode() for name in reversed(names)]
    return 1.0


def rejection(call, *arguments) -> ErrorCode:
    with pytest.raises(GroupError) as caught:
        call(*arguments)
    return caught.value.code


async def test_new_member_triggers_a_rebalance():
    group = ClassicGroup()
    now = await form_stable_group(group, "a")
    second = join(group, member("b"), now)
    assert rejection(group.heartbeat, "a", None, 1, now) is ErrorCode.REBALANCE_IN_PROGRESS
    assert not second.done()
    first = join(group, member("a"), now)
    assert sorted((await first).members) == [("a", None, b"orders"), ("b", None, b"orders")]
    assert ((await first).generation, (await second).generation, (await second).members) == (2, 2, ())
    assert rejection(group.heartbeat, "a", None, 1, now) is ErrorCode.ILLEGAL_GENERATION


async def test_only_member_rejoins_without_the_delay_of_a_new_group():
    group = ClassicGroup()
    now = await form_stable_group(group, "a")
    assert join(group, member("a", now), now).done()


async def test_members_that_time_out_or_do_not_rejoin_are_removed():
    group = ClassicGroup()
    now = await form_stable_group(group, "a", "b", "c")
    group.heartbeat("a", None, 1, now + SESSION_S - 1)
    group.heartbeat("b", None, 1, now + SESSION_S - 1)
    now = group.deadline()
    group.advance(now)
    assert (group.members.keys(), group.state) == ({"a", "b"}, State.JOINING)
    first = join(group, member("a", now), now)
    group.members["b"].last_seen_at = now + REBALANCE_S
    group.advance(now + REBALANCE_S)
    assert ((await first).members, group.members.keys()) == ((("a", None, b"orders"),), {"a"})


async def test_restarted_static_member_keeps_its_assignment_without_a_rebalance():
    group = ClassicGroup()
    joined = join(group, member("old", instance="i"), 0.0)
    group.advance(FIRST_JOIN_S)
    group.sync("old", "i", (await joined).generation, {"old": b"share"}, 1.0)
    group.release()
    answer = await group.join(member("new", 2.0, instance="i"), "consumer", 2.0)
    assert (answer.generation, answer.members) == (1, ()), "nobody joins again"
    assert await group.sync("new", "i", 1, {}, 2.0) == b"share"
    assert rejection(group.heartbeat, "old", "i", 1, 2.0) is ErrorCode.FENCED_INSTANCE_ID


def subscription(topic: bytes, owned: bytes) -> bytes:
    return struct.pack(">hih", 1, 1, len(topic)) + topic + owned


@pytest.mark.parametrize(
    ("protocols", "state"),
    [
        ({"range": subscription(b"orders", b"")}, State.STABLE),
        ({"range": subscription(b"orders", b""), "sticky": b""}, State.STABLE),
        ({"range": subscription(b"bills", b"")}, State.SYNCING),
        ({"sticky": subscription(b"orders", b"")}, State.SYNCING),
    ],
)
async def test_restarted_static_member_causes_a_rebalance_only_if_its_topics_or_assignors_change(protocols, state):
    group = ClassicGroup()
    joined = join(group, member("old", instance="i", range=subscription(b"orders", b"partitions")), 0.0)
    group.advance(FIRST_JOIN_S)
    group.sync("old", "i", (await joined).generation, {"old": b"share"}, 1.0)
    group.release()
    group.join(member("new", 2.0, instance="i", **protocols), "consumer", 2.0)
    group.advance(2.0 + FIRST_JOIN_S)
    assert group.state is state


async def test_the_assignor_is_the_one_that_most_members_prefer():
    group = ClassicGroup()
    join(group, member("a", range=b"", sticky=b""), 0.0)
    join(group, member("b", other=b"", sticky=b"", range=b""), 0.0)
    join(group, member("c", sticky=b"", range=b""), 0.0)
    group.advance(FIRST_JOIN_S)
    assert group.protocol == "sticky"


async def test_classic_group_rejects_unknown_members_and_inconsistent_protocols():
    group = ClassicGroup()
    assert rejection(group.join, member("unknown"), "consumer", 0.0) is ErrorCode.UNKNOWN_MEMBER_ID
    now = await form_stable_group(group, "a")
    group.reserve_member_id("b", now, SESSION_S)
    other = member("b", now, roundrobin=b"orders")
    assert rejection(group.join, other, "consumer", now) is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    assert rejection(group.leave, "c", None, now) is ErrorCode.UNKNOWN_MEMBER_ID
    group.leave("a", None, now)
    assert (group.state, group.members) == (State.EMPTY, {})


async def test_classic_group_is_restored_from_the_log():
    group = ClassicGroup()
    await form_stable_group(group, "a", "b")
    again = restore_group(serialize_membership(group), now=100.0)
    again.heartbeat("b", None, 1, 101.0)
    assert await again.sync("a", None, 1, {}, 101.0) == b"a"
    assert again.deadline() == 111.0
    assert serialize_membership(ClassicGroup()) is None
