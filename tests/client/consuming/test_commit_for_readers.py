"""Tests committing offsets on behalf of a group's members, as when one run's work is committed while the next run
reads."""

from __future__ import annotations

import pytest

from raftmq.client.consuming import commits
from raftmq.client.consuming.commits import commit_on_behalf_of_members
from raftmq.errors import GroupNotEmpty, UnknownMember
from raftmq.v1 import groups_pb2
from tests.support.client.commits import ScriptedCalls

ORDERS = [("orders", 0), ("orders", 1)]
DONE = groups_pb2.CommitOffsetsResponse()


def group(epoch: int, *readers: str) -> groups_pb2.DescribeConsumerGroupResponse:
    """Describe a group in which partition N of the topic is assigned to `readers[N]`."""
    answer = groups_pb2.DescribeConsumerGroupResponse(group_epoch=epoch)
    answer.members.add(member_id="a", topics=["orders"])
    for number, reader in enumerate(readers):
        answer.partitions.add(topic="orders", partition=number, member_id=reader)
    return answer


async def test_external_offset_commit_to_an_active_group_is_resent_with_each_partition_owners_member_id() -> None:
    calls = ScriptedCalls(GroupNotEmpty("it has members"), group(7, "a", "b"), DONE)
    assert await commit_on_behalf_of_members(calls, dict.fromkeys(ORDERS, 5), "", 60_000) == {}
    asked = [(call.member_id, call.member_epoch, call.offsets[0].partition) for call in calls.asked[2:]]
    assert asked == [("a", 7, 0), ("b", 7, 1)]


async def test_external_offset_commit_to_an_active_group_retries_with_the_new_owners_id_after_a_rebalance(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(commits, "MOVING_S", 0)
    full = GroupNotEmpty("it has members")
    calls = ScriptedCalls(full, group(7, "a"), UnknownMember("it left"), full, group(8, ""), full, group(9, "b"), DONE)
    assert await commit_on_behalf_of_members(calls, {ORDERS[0]: 5}, "", 60_000) == {}
    assert calls.asked[-1].member_id == "b"


async def test_non_member_commit_for_a_topic_that_no_member_reads_fails_with_group_not_empty() -> None:
    calls = ScriptedCalls(GroupNotEmpty("it has members"), group(7, "a"))
    refused = await commit_on_behalf_of_members(calls, {("lines", 0): 5}, "", 60_000)
    assert isinstance(refused["lines", 0], GroupNotEmpty)
