"""Tests when a consumer group member is notified of newly assigned partitions, and what it reports about them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client.consuming import group_member
from raftmq.client.consuming.membership import Partition
from raftmq.errors import DeadlineExceeded, PreconditionFailed, Unavailable, UnknownTopic
from raftmq.v1 import groups_pb2
from tests.client.fake_group import HOUR_MS, KEY, Coordinator, PartitionListener, consumer

BOTH = [0, 1]
ONE = [0]

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("records")]


async def test_no_record_is_delivered_before_on_assigned_returns() -> None:
    is_told = asyncio.Event()
    may_begin = asyncio.Event()
    member = consumer(Coordinator(), PartitionListener())

    async def load(partitions: Sequence[Partition]) -> None:
        assert (list(partitions), member.assignment) == ([KEY], (KEY,))
        is_told.set()
        await may_begin.wait()

    member._settings = replace(member._settings, on_assigned=load)
    async with member:
        first = asyncio.ensure_future(anext(member))
        await is_told.wait()
        for _ in range(10):
            await asyncio.sleep(0)
        assert not first.done()
        may_begin.set()
        assert (await first).offset == 0


async def test_on_assigned_is_retried_after_a_transient_error() -> None:
    assignments: list[Sequence[Partition]] = []
    member = consumer(Coordinator(), PartitionListener())

    def load(partitions: Sequence[Partition]) -> None:
        assignments.append(partitions)
        if len(assignments) == 1:
            raise Unavailable("a dependency is down")

    member._settings = replace(member._settings, on_assigned=load)
    async with member:
        assert (await anext(member)).offset == 0
    assert assignments == [[KEY], [KEY]]


class NoOffsetsCoordinator(Coordinator):
    """A coordinator without committed offsets."""

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.FetchOffsetsRequest):
            return groups_pb2.FetchOffsetsResponse()
        return await super().call_once(method, request, timeout_ms=timeout_ms)


@pytest.mark.quick
async def test_start_offset_is_committed_before_the_first_record_is_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    async def begin(*_: object) -> dict[Partition, int]:
        return {KEY: 5}

    monkeypatch.setattr(group_member, "starting_offsets", begin)
    coordinator = NoOffsetsCoordinator()
    async with consumer(coordinator, PartitionListener()) as member:
        assert (await anext(member)).offset == 5
        assert coordinator.committed == 5


async def test_group_member_expelled_while_looking_up_its_start_offset_repeats_the_lookup_after_rejoining(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    starts = iter((5, 7))
    coordinator = NoOffsetsCoordinator()
    member = consumer(coordinator, PartitionListener())

    async def begin(*_: object) -> dict[Partition, int]:
        start = next(starts)
        if start == 5:
            coordinator.expel_all()
            member._membership.on_member_rejected(member.member_id)
            await coordinator.is_joined.wait()
        return {KEY: start}

    monkeypatch.setattr(group_member, "starting_offsets", begin)
    async with member:
        assert (await anext(member)).offset == 7
    assert coordinator.all_committed == [7]


class LateCommitCoordinator(Coordinator):
    """A coordinator that reveals a start offset, committed by an attempt that seemed lost, only on the next commit."""

    def __init__(self) -> None:
        super().__init__()
        self.committed = 7
        self.is_late = True

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.FetchOffsetsRequest) and self.is_late:
            return groups_pb2.FetchOffsetsResponse()
        if isinstance(request, groups_pb2.CommitOffsetsRequest) and request.offsets[0].offset < self.committed:
            self.is_late = False
            raise PreconditionFailed("only a reset goes back", metadata={"committed_offset": str(self.committed)})
        return await super().call_once(method, request, timeout_ms=timeout_ms)


async def test_group_consumer_prefers_a_concurrently_committed_offset_to_its_auto_offset_reset_position(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def begin(*_: object) -> dict[Partition, int]:
        return {KEY: 5}

    monkeypatch.setattr(group_member, "starting_offsets", begin)
    async with consumer(LateCommitCoordinator(), PartitionListener()) as member:
        assert (await anext(member)).offset == 7


async def test_topic_deleted_during_assignment_does_not_stop_the_consumer(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: list[dict[Partition, int] | UnknownTopic] = [UnknownTopic("it was deleted"), {KEY: 3}]

    async def begin(*_: object) -> dict[Partition, int]:
        answer = answers.pop(0)
        if isinstance(answer, UnknownTopic):
            raise answer
        return answer

    monkeypatch.setattr(group_member, "starting_offsets", begin)
    async with consumer(NoOffsetsCoordinator(), PartitionListener()) as member:
        assert (await anext(member)).offset == 3


class EarlyRevokeCoordinator(Coordinator):
    """A coordinator that assigns both partitions to the first member, and revokes one while it fetches its offsets."""

    def __init__(self) -> None:
        super().__init__()
        self.is_taken_back, self.is_free = asyncio.Event(), asyncio.Event()

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.FetchOffsetsRequest):
            await self.is_taken_back.wait()
            offsets = [groups_pb2.CommittedOffset(topic="orders", partition=number) for number in BOTH]
            return groups_pb2.FetchOffsetsResponse(offsets=offsets)
        if isinstance(request, groups_pb2.HeartbeatRequest) and not request.leave:
            return await self._told(request)
        return groups_pb2.CommitOffsetsResponse()

    async def _told(self, request: groups_pb2.HeartbeatRequest) -> groups_pb2.HeartbeatResponse:
        owned = [number for one in request.owned for number in one.partitions]
        if request.member_epoch == 2:
            self.is_taken_back.set()
            if owned == ONE:
                self.is_free.set()
            await asyncio.Event().wait()  # no news
        partitions = ONE if request.member_epoch else BOTH
        assigned = [groups_pb2.TopicPartitions(topic="orders", partitions=partitions)]
        return groups_pb2.HeartbeatResponse(member_epoch=request.member_epoch + 1, assigned=assigned)


async def test_group_consumer_confirms_a_partition_revocation_at_once_even_while_fetching_offsets() -> None:
    """Waiting for the next periodic heartbeat would delay members that start together."""
    coordinator = EarlyRevokeCoordinator()
    async with consumer(coordinator, PartitionListener()) as member:
        await coordinator.is_free.wait()
        await anext(member)
        assert member.assignment == (KEY,)


class RevokingCoordinator(Coordinator):
    """Revokes all partitions on request."""

    def __init__(self) -> None:
        super().__init__()
        self.is_over = asyncio.Event()

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        if request.member_epoch == 0 or request.leave:
            return await super()._heartbeat(request, is_expelled)
        await (self.is_over if request.member_epoch == 1 else asyncio.Event()).wait()
        return groups_pb2.HeartbeatResponse(member_epoch=2)


async def test_on_revoked_is_called_once_even_if_the_commit_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_member, "RETRY_S", 0)
    coordinator = RevokingCoordinator()
    listener = PartitionListener()
    member = consumer(coordinator, PartitionListener(), commit="after")
    member._settings = replace(member._settings, on_revoked=listener, commit_interval_ms=HOUR_MS)
    commit = member._committer.commit
    is_committed = asyncio.Event()
    failures = [DeadlineExceeded("no answer")] * 2

    async def failing(offsets: Any) -> Any:
        if coordinator.is_over.is_set():
            if failures:
                raise failures.pop()
            is_committed.set()
        return await commit(offsets)

    monkeypatch.setattr(member._committer, "commit", failing)
    async with member:
        await anext(member)
        coordinator.is_over.set()
        await is_committed.wait()
    assert listener.lost == [[KEY]]


class ReassigningCoordinator(RevokingCoordinator):
    """A coordinator that revokes all partitions, and reassigns them before the member has released them."""

    def __init__(self) -> None:
        super().__init__()
        self.is_given_again, self.is_back = asyncio.Event(), asyncio.Event()

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        if request.member_epoch == 3:
            self.is_back.set()
        if request.member_epoch != 2:
            return await super()._heartbeat(request, is_expelled)
        await self.is_given_again.wait()
        assigned = [groups_pb2.TopicPartitions(topic="orders", partitions=[0])]
        return groups_pb2.HeartbeatResponse(member_epoch=3, assigned=assigned)


async def test_partition_reassigned_during_revocation_is_still_consumed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_member, "RETRY_S", 0)
    coordinator = ReassigningCoordinator()
    member = consumer(coordinator, PartitionListener(), commit="after")
    member._settings = replace(member._settings, commit_interval_ms=HOUR_MS)
    commit = member._committer.commit

    async def failing(offsets: Any) -> Any:
        if coordinator.is_over.is_set() and not coordinator.is_given_again.is_set():
            coordinator.is_given_again.set()
            await coordinator.is_back.wait()
            raise DeadlineExceeded("no answer")
        return await commit(offsets)

    monkeypatch.setattr(member._committer, "commit", failing)
    async with member:
        await anext(member)
        coordinator.is_over.set()
        await coordinator.is_back.wait()
        await anext(member)
