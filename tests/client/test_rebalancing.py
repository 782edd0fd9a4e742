"""Tests when a consumer group member is notified of newly assigned partitions, and what it reports about them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client import group_consumer
from raftmq.client._consume.membership import Partition
from raftmq.errors import DeadlineExceeded, PreconditionFailed, Unavailable, UnknownTopic
from raftmq.v1 import groups_pb2
from tests.client.fake_group import HOUR_MS, KEY, Coordinator, Told, consumer

BOTH, ONE = [0, 1], [0]

pytestmark = pytest.mark.usefixtures("records")


async def test_nothing_of_a_partition_is_given_before_the_program_is_ready_for_it() -> None:
    is_told, may_begin = asyncio.Event(), asyncio.Event()
    member = consumer(Coordinator(), Told())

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


async def test_who_could_not_get_ready_is_asked_once_more() -> None:
    told: list[Sequence[Partition]] = []
    member = consumer(Coordinator(), Told())

    def load(partitions: Sequence[Partition]) -> None:
        told.append(partitions)
        if len(told) == 1:
            raise Unavailable("a dependency is down")

    member._settings = replace(member._settings, on_assigned=load)
    async with member:
        assert (await anext(member)).offset == 0
    assert told == [[KEY], [KEY]]


class Fresh(Coordinator):
    """Nothing is committed yet."""

    async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.FetchOffsetsRequest):
            return groups_pb2.FetchOffsetsResponse()
        return await super().once(method, request, timeout_ms=timeout_ms)


async def test_where_a_group_begins_is_committed_before_it_is_given_anything(monkeypatch: pytest.MonkeyPatch) -> None:
    async def begin(*_: object) -> dict[Partition, int]:
        return {KEY: 5}

    monkeypatch.setattr(group_consumer, "starting_offsets", begin)
    coordinator = Fresh()
    async with consumer(coordinator, Told()) as member:
        assert (await anext(member)).offset == 5
        assert coordinator.committed == 5


async def test_who_is_another_member_by_now_does_not_commit_where_the_one_before_would_have_begun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    starts = iter((5, 7))
    coordinator = Fresh()
    member = consumer(coordinator, Told())

    async def begin(*_: object) -> dict[Partition, int]:
        start = next(starts)
        if start == 5:
            coordinator.expel_all()
            member._membership.refused(member.member_id)
            await coordinator.is_joined.wait()
        return {KEY: start}

    monkeypatch.setattr(group_consumer, "starting_offsets", begin)
    async with member:
        assert (await anext(member)).offset == 7
    assert coordinator.all_committed == [7]


class Late(Coordinator):
    """Where the group begins by an attempt that was thought lost shows once another one is made."""

    def __init__(self) -> None:
        super().__init__()
        self.committed = 7
        self.is_late = True

    async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.FetchOffsetsRequest) and self.is_late:
            return groups_pb2.FetchOffsetsResponse()
        if isinstance(request, groups_pb2.CommitOffsetsRequest) and request.offsets[0].offset < self.committed:
            self.is_late = False
            raise PreconditionFailed("only a reset goes back", metadata={"committed_offset": str(self.committed)})
        return await super().once(method, request, timeout_ms=timeout_ms)


async def test_who_is_told_late_where_the_group_begins_begins_there(monkeypatch: pytest.MonkeyPatch) -> None:
    async def begin(*_: object) -> dict[Partition, int]:
        return {KEY: 5}

    monkeypatch.setattr(group_consumer, "starting_offsets", begin)
    async with consumer(Late(), Told()) as member:
        assert (await anext(member)).offset == 7


async def test_a_topic_that_is_deleted_while_it_is_taken_up_ends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: list[dict[Partition, int] | UnknownTopic] = [UnknownTopic("it was deleted"), {KEY: 3}]

    async def begin(*_: object) -> dict[Partition, int]:
        answer = answers.pop(0)
        if isinstance(answer, UnknownTopic):
            raise answer
        return answer

    monkeypatch.setattr(group_consumer, "starting_offsets", begin)
    async with consumer(Fresh(), Told()) as member:
        assert (await anext(member)).offset == 3


class Sharing(Coordinator):
    """Gives everything to the first member, and takes one partition back while that one asks where to begin."""

    def __init__(self) -> None:
        super().__init__()
        self.is_taken_back, self.is_free = asyncio.Event(), asyncio.Event()

    async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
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


async def test_what_is_taken_back_before_it_was_taken_up_is_given_up_at_once() -> None:
    """Not with the next heartbeat in turn: members that start together would wait for it."""
    coordinator = Sharing()
    async with consumer(coordinator, Told()) as member:
        await coordinator.is_free.wait()
        await anext(member)
        assert member.assignment == (KEY,)


class Parting(Coordinator):
    """Revokes all partitions on request."""

    def __init__(self) -> None:
        super().__init__()
        self.is_over = asyncio.Event()

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        if request.member_epoch == 0 or request.leave:
            return await super()._heartbeat(request, is_expelled)
        await (self.is_over if request.member_epoch == 1 else asyncio.Event()).wait()
        return groups_pb2.HeartbeatResponse(member_epoch=2)


async def test_who_gives_a_partition_up_is_told_so_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """However often what was done must be committed."""
    monkeypatch.setattr(group_consumer, "RETRY_S", 0)
    coordinator, told = Parting(), Told()
    member = consumer(coordinator, Told(), commit="after")
    member._settings = replace(member._settings, on_revoked=told, commit_interval_ms=HOUR_MS)
    commit, is_committed, failures = member._commits.commit, asyncio.Event(), [DeadlineExceeded("no answer")] * 2

    async def failing(offsets: Any) -> Any:
        if coordinator.is_over.is_set():
            if failures:
                raise failures.pop()
            is_committed.set()
        return await commit(offsets)

    monkeypatch.setattr(member._commits, "commit", failing)
    async with member:
        await anext(member)
        coordinator.is_over.set()
        await is_committed.wait()
    assert told.lost == [[KEY]]


class Returning(Parting):
    """Takes everything back, and gives it again before it was given up."""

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


async def test_what_comes_back_while_it_is_given_up_is_read_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_consumer, "RETRY_S", 0)
    coordinator = Returning()
    member = consumer(coordinator, Told(), commit="after")
    member._settings = replace(member._settings, commit_interval_ms=HOUR_MS)
    commit = member._commits.commit

    async def failing(offsets: Any) -> Any:
        if coordinator.is_over.is_set() and not coordinator.is_given_again.is_set():
            coordinator.is_given_again.set()
            await coordinator.is_back.wait()
            raise DeadlineExceeded("no answer")
        return await commit(offsets)

    monkeypatch.setattr(member._commits, "commit", failing)
    async with member:
        await anext(member)
        coordinator.is_over.set()
        await coordinator.is_back.wait()
        await anext(member)
