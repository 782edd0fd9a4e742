"""Tests that a record whose processing outlasts the member's session is not delivered again."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.errors import GroupNotEmpty
from raftmq.v1 import groups_pb2
from tests.client.fake_group import HOUR_MS, KEY, Coordinator, PartitionListener, consumer
from tests.clock import LoopClock

pytestmark = pytest.mark.usefixtures("records")


class NonMemberCommitCoordinator(Coordinator):
    """A coordinator that returns committed offsets to any caller, and accepts non-member commits while the group is
    empty."""

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if isinstance(request, groups_pb2.HeartbeatRequest) and request.leave:
            self.joined.clear()
            return groups_pb2.HeartbeatResponse()
        if isinstance(request, groups_pb2.CommitOffsetsRequest) and not request.member_id and self.joined:
            raise GroupNotEmpty("it has members")
        return await super().call_once(method, request, timeout_ms=timeout_ms)


@pytest.fixture
async def clock() -> LoopClock:
    return LoopClock()


def member_of(coordinator: Coordinator) -> GroupConsumer:
    """Create a member whose auto-commit interval is too long to take effect."""
    member = consumer(coordinator, PartitionListener(), commit="after")
    member._settings = replace(member._settings, commit_interval_ms=HOUR_MS)
    return member


def block(clock: LoopClock, coordinator: Coordinator) -> None:
    """Simulate a handler that blocks the event loop for two session timeouts."""
    clock.advance(2 * HOUR_MS / 1000)
    coordinator.expel_all()


async def test_record_processed_for_longer_than_the_group_session_timeout_is_not_redelivered(
    clock: LoopClock, caplog: pytest.LogCaptureFixture
) -> None:
    coordinator = NonMemberCommitCoordinator()
    async with member_of(coordinator) as member:
        for offset in range(3):
            assert (await anext(member)).offset == offset
            assert coordinator.committed == offset
            block(clock, coordinator)
        assert (await anext(member)).offset == 3
        assert (await anext(member)).offset == 4
        block(clock, coordinator)
    assert coordinator.committed == 4, "though there was no session left to commit it in"
    assert "the event loop was blocked for about 7200" in caplog.text
    assert "session_timeout_ms=3600000" in caplog.text


async def test_group_consumer_that_rejoins_while_processing_a_record_continues_with_the_next_one(
    clock: LoopClock,
) -> None:
    coordinator = NonMemberCommitCoordinator()
    came = asyncio.Event()
    member = member_of(coordinator)
    member._settings = replace(member._settings, on_assigned=lambda _: came.set())
    async with member:
        assert (await anext(member)).offset == 0
        came.clear()
        block(clock, coordinator)
        await came.wait()  # the handler goes on to something that it waits for
        assert (await anext(member)).offset == 1


async def test_on_assigned_callback_is_skipped_if_a_group_member_is_expelled_again_while_rejoining(
    clock: LoopClock,
) -> None:
    class ExpelsTwice(NonMemberCommitCoordinator):
        async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
            if isinstance(request, groups_pb2.CommitOffsetsRequest) and len(self.joined) == 2:
                self.expel_all()
            return await super().call_once(method, request, timeout_ms=timeout_ms)

    coordinator = ExpelsTwice()
    assignments = []
    member = member_of(coordinator)
    member._settings = replace(member._settings, on_assigned=lambda _: assignments.append(member.assignment))
    async with member:
        assert (await anext(member)).offset == 0
        block(clock, coordinator)
        assert (await anext(member)).offset == 1
        assert (coordinator.committed, len(coordinator.joined)) == (1, 3)
    assert assignments == [(KEY,), (KEY,)]


@pytest.mark.parametrize(("offset", "why"), [(0, "it was set back"), (5, "another member went on from there")])
async def test_rejoined_member_resumes_at_the_offset_that_others_committed(
    clock: LoopClock, offset: int, why: str
) -> None:
    coordinator = NonMemberCommitCoordinator()
    coordinator.committed = 3
    async with member_of(coordinator) as member:
        assert (await anext(member)).offset == 3
        block(clock, coordinator)
        coordinator.committed = offset
        assert (await anext(member)).offset == offset, why
        block(clock, coordinator)
        coordinator.committed = 2
    assert coordinator.committed == 2


async def test_member_heartbeats_between_records_after_blocking_the_event_loop(clock: LoopClock) -> None:
    """If a record is always ready, the iteration never yields, and many short handlers would let the session expire."""
    coordinator = HeartbeatCountingCoordinator()
    async with consumer(coordinator, PartitionListener()) as member:
        await anext(member)
        for _ in range(10):
            sent = coordinator.heartbeats
            clock.advance(HOUR_MS / 2 / 1000)
            await anext(member)
            assert coordinator.heartbeats > sent
    assert len(coordinator.joined) == 1


class HeartbeatCountingCoordinator(Coordinator):
    """A coordinator that counts heartbeats, and has answered each one by the time that the test checks."""

    heartbeats = 0

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        self.heartbeats += 1
        if request.member_epoch and not request.leave:
            await asyncio.sleep(60)
            return groups_pb2.HeartbeatResponse(
                member_epoch=1, assigned=[groups_pb2.TopicPartitions(topic="orders", partitions=[KEY[1]])]
            )
        return await super()._heartbeat(request, is_expelled)
