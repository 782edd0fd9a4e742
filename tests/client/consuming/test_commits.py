"""Tests the outcome of offset commits whose response was lost, or that waited behind another commit."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.client.consuming.commits import OffsetCommitter, commit_without_joining
from raftmq.client.consuming.membership import Membership
from raftmq.common import grpc_status
from raftmq.errors import (
    GroupNotEmpty,
    InvalidArgument,
    NoLeader,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownMember,
)
from raftmq.v1 import groups_pb2
from tests.support.client.commits import LOST, ScriptedCalls

KEY = ("orders", 0)


def member(name: str = "a", epoch: int = 1) -> Any:
    return SimpleNamespace(member_id=name, epoch=epoch, on_member_rejected=lambda _member_id: None)


def rejection() -> groups_pb2.CommitOffsetsResponse:
    error = grpc_status.to_message(StaleMember("another one reads it"))
    return groups_pb2.CommitOffsetsResponse(
        refused=[groups_pb2.RefusedOffset(topic="orders", partition=0, error=error)]
    )


async def commit(*answers: Any, timeout_ms: int = 60_000) -> dict[Any, RaftmqError]:
    return await OffsetCommitter(ScriptedCalls(*answers), cast(Membership, member()), timeout_ms).commit({KEY: 7})


async def test_offset_commit_rejected_by_the_coordinator_fails_with_outcome_not_applied() -> None:
    with pytest.raises(UnknownMember) as caught:
        await commit(NoLeader("nobody leads"), UnknownMember("its session expired"))
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert (await commit(rejection()))[KEY].outcome is Outcome.NOT_APPLIED


async def test_commit_rejected_after_a_lost_response_has_an_unknown_outcome() -> None:
    """The first attempt may have been applied before the member's session expired."""
    with pytest.raises(UnknownMember) as caught:
        await commit(LOST, UnknownMember("its session expired"))
    assert caught.value.outcome is Outcome.UNKNOWN
    assert (await commit(LOST, rejection()))[KEY].outcome is Outcome.UNKNOWN


async def test_commit_that_times_out_after_a_lost_response_has_an_unknown_outcome() -> None:
    with pytest.raises(RaftmqError) as caught:
        await commit(LOST, NoLeader("nobody leads"), timeout_ms=50)
    assert caught.value.outcome is Outcome.UNKNOWN


async def test_offset_commit_queued_before_a_rejoin_is_sent_with_the_old_member_id_and_epoch() -> None:
    """A member that rejoins in the meantime has not read anything under its new id yet."""
    answered = asyncio.Event()
    calls = ScriptedCalls(answered, groups_pb2.CommitOffsetsResponse())
    itself = member("before", 1)
    commits = OffsetCommitter(calls, cast(Membership, itself), 60_000)
    first, second = (asyncio.create_task(commits.commit({KEY: offset})) for offset in (7, 8))
    await calls.is_asked.wait()
    itself.member_id = "after"
    itself.epoch = 2
    answered.set()
    await asyncio.gather(first, second)
    assert [(call.member_id, call.member_epoch) for call in calls.asked] == [("before", 1)] * 2


def sent(calls: ScriptedCalls) -> list[list[tuple[int, int, str]]]:
    """Return the partition, offset and metadata of each offset in each request."""
    return [
        [(offset.partition, offset.offset, offset.metadata) for offset in request.offsets] for request in calls.asked
    ]


async def test_commit_is_sent_only_if_its_offset_or_metadata_is_new() -> None:
    calls = ScriptedCalls(groups_pb2.CommitOffsetsResponse())
    commits = OffsetCommitter(calls, cast(Membership, member()), 60_000)
    both = {("orders", 0): 7, ("orders", 1): 3}
    await commits.commit(both, "of both")
    await commits.commit(both)  # nothing is new
    await commits.commit(both, {("orders", 1): "of one", ("orders", 9): "not read here any more"})
    await commits.commit({**both, ("orders", 0): 8})
    await commits.commit({("orders", 0): 5}, "of what is behind")  # would be refused, and is known to be
    assert sent(calls) == [[(0, 7, "of both"), (1, 3, "of both")], [(1, 3, "of one")], [(0, 8, "")]]


async def test_offset_commit_below_the_committed_offset_is_skipped_by_default_but_can_be_made_to_raise() -> None:
    further = PreconditionFailed("offset 9 is committed", metadata={"committed_offset": "9"})
    offsets = [groups_pb2.CommittedOffset(topic="orders", partition=0, offset=9)]
    calls = ScriptedCalls(further, groups_pb2.FetchOffsetsResponse(offsets=offsets), further)
    commits = OffsetCommitter(calls, cast(Membership, member()), 60_000)
    assert await commits.commit({KEY: 7}) == {}
    assert await commits.commit({KEY: 8}) == {}
    assert (commits.committed, len(calls.asked)) == ({KEY: 9}, 2)
    with pytest.raises(PreconditionFailed):
        await commits.commit({KEY: 8}, only_advances=False)


async def test_commit_from_outside_the_group_has_no_member_id() -> None:
    calls = ScriptedCalls(groups_pb2.CommitOffsetsResponse())
    offsets = {("orders", 1): 3, ("orders", 0): 7}
    assert await commit_without_joining(calls, offsets, {("orders", 1): "nightly"}, 60_000) == {}
    assert sent(calls) == [[(0, 7, ""), (1, 3, "nightly")]]
    assert [(call.group, call.member_id, call.member_epoch) for call in calls.asked] == [("billing", "", 0)]


@pytest.mark.parametrize(
    ("offsets", "metadata", "field"),
    [
        ({KEY: -1}, "", "offsets"),
        ({("orders", -1): 1}, "", "offsets"),
        ({KEY: "7"}, "", "offsets"),
        ({KEY: 7}, {("orders", 1): "of another"}, "metadata"),
    ],
)
async def test_invalid_offsets_are_rejected_before_the_commit_is_sent(offsets: Any, metadata: Any, field: str) -> None:
    calls = ScriptedCalls(groups_pb2.CommitOffsetsResponse())
    with pytest.raises(InvalidArgument) as caught:
        await commit_without_joining(calls, offsets, metadata, 60_000)
    assert (caught.value.field, caught.value.outcome) == (field, Outcome.NOT_APPLIED)
    assert not calls.asked


async def test_non_member_commit_rejected_on_retry_has_an_unknown_outcome() -> None:
    """Between the two attempts, members may have joined or committed higher offsets."""
    for refused in (GroupNotEmpty("it has members"), NoLeader("nobody leads")):
        with pytest.raises(RaftmqError) as caught:
            await commit_without_joining(ScriptedCalls(LOST, refused), {KEY: 7}, "", 50)
        assert caught.value.outcome is Outcome.UNKNOWN
    with pytest.raises(GroupNotEmpty) as caught:
        await commit_without_joining(ScriptedCalls(GroupNotEmpty("it has members")), {KEY: 7}, "", 60_000)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert (await commit_without_joining(ScriptedCalls(LOST, rejection()), {KEY: 7}, "", 60_000))[
        KEY
    ].outcome is Outcome.UNKNOWN
