"""Work that takes longer than a member's session: what it has done is done, however the session ends."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client.group_consumer import GroupConsumer
from raftmq.errors import GroupNotEmpty
from raftmq.v1 import groups_pb2
from tests.client.fake_group import HOUR_MS, KEY, Coordinator, Told, consumer
from tests.clock import LoopClock

pytestmark = pytest.mark.usefixtures("records")


class Patient(Coordinator):
    """Says what is committed to anybody, and takes commits of nobody in particular while it has no members."""

    async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.HeartbeatRequest) and request.leave:
            self.joined.clear()
            return groups_pb2.HeartbeatResponse()
        if isinstance(request, groups_pb2.CommitOffsetsRequest) and not request.member_id and self.joined:
            raise GroupNotEmpty("it has members")
        return await super().once(method, request, timeout_ms=timeout_ms)


@pytest.fixture
async def clock() -> LoopClock:
    return LoopClock()


def member_of(coordinator: Coordinator) -> GroupConsumer:
    """Nothing is committed in the background in time."""
    member = consumer(coordinator, Told(), commit="after")
    member._settings = replace(member._settings, commit_interval_ms=HOUR_MS)
    return member


def block(clock: LoopClock, coordinator: Coordinator) -> None:
    """What a handler does that lets the event loop do nothing, for two sessions."""
    clock.advance(2 * HOUR_MS / 1000)
    coordinator.expel_all()


async def test_a_record_that_took_longer_than_a_session_does_not_come_again(
    clock: LoopClock, caplog: pytest.LogCaptureFixture
) -> None:
    coordinator = Patient()
    async with member_of(coordinator) as member:
        for offset in range(3):
            assert (await anext(member)).offset == offset
            assert coordinator.committed == offset
            block(clock, coordinator)
    assert coordinator.committed == 3, "the last one, too, though there was no session left to commit it in"
    assert "the event loop was blocked for about 7200" in caplog.text
    assert "session_timeout_ms=3600000" in caplog.text


async def test_a_record_that_is_finished_after_the_partition_has_come_back_does_not_come_again(
    clock: LoopClock,
) -> None:
    coordinator, came = Patient(), asyncio.Event()
    member = member_of(coordinator)
    member._settings = replace(member._settings, on_assigned=lambda _: came.set())
    async with member:
        assert (await anext(member)).offset == 0
        came.clear()
        block(clock, coordinator)
        await came.wait()  # the handler goes on to something that it waits for
        assert (await anext(member)).offset == 1


async def test_on_assigned_is_not_called_for_a_partition_that_is_lost_again_while_it_is_resumed(
    clock: LoopClock,
) -> None:
    class ExpelsTwice(Patient):
        async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
            if isinstance(request, groups_pb2.CommitOffsetsRequest) and len(self.joined) == 2:
                self.expel_all()
            return await super().once(method, request, timeout_ms=timeout_ms)

    coordinator, assignments = ExpelsTwice(), []
    member = member_of(coordinator)
    member._settings = replace(member._settings, on_assigned=lambda _: assignments.append(member.assignment))
    async with member:
        assert (await anext(member)).offset == 0
        block(clock, coordinator)
        assert (await anext(member)).offset == 1
        assert (coordinator.committed, len(coordinator.joined)) == (1, 3)
    assert assignments == [(KEY,), (KEY,)]


@pytest.mark.parametrize(("offset", "why"), [(0, "it was set back"), (5, "another member went on from there")])
async def test_what_others_have_committed_since_counts_alone(clock: LoopClock, offset: int, why: str) -> None:
    coordinator = Patient()
    coordinator.committed = 3
    async with member_of(coordinator) as member:
        assert (await anext(member)).offset == 3
        block(clock, coordinator)
        coordinator.committed = offset
        assert (await anext(member)).offset == offset, why
        block(clock, coordinator)
        coordinator.committed = 2
    assert coordinator.committed == 2


async def test_who_has_blocked_the_loop_lets_a_heartbeat_out_before_the_next_record(clock: LoopClock) -> None:
    """Where there is always a next record the iteration never waits, and many short pieces of work cost the session."""
    coordinator = Answering()
    async with consumer(coordinator, Told()) as member:
        await anext(member)
        for _ in range(10):
            sent = coordinator.heartbeats
            clock.advance(HOUR_MS / 2 / 1000)
            await anext(member)
            assert coordinator.heartbeats > sent
    assert len(coordinator.joined) == 1


class Answering(Coordinator):
    """Has answered a heartbeat by the time that somebody looks."""

    heartbeats = 0

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        self.heartbeats += 1
        if request.member_epoch and not request.leave:
            await asyncio.sleep(60)
            return groups_pb2.HeartbeatResponse(
                member_epoch=1, assigned=[groups_pb2.TopicPartitions(topic="orders", partitions=[KEY[1]])]
            )
        return await super()._heartbeat(request, is_expelled)
