"""Tests how a member handles responses that arrive late."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.client.consuming.membership import Assignment, MemberSettings, Membership
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.router import Router
from raftmq.client.retry import RetryPolicy
from raftmq.errors import FencedMember, RaftmqError
from raftmq.v1 import groups_pb2
from tests.clock import LoopClock

pytestmark = pytest.mark.extended

SESSION_MS = 500


class Coordinator(CoordinatorClient):
    """A coordinator whose first response takes longer than the session timeout."""

    def __init__(self) -> None:
        super().__init__(cast(Router, SimpleNamespace(policy=RetryPolicy())), "billing")
        self.members: list[str] = []

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        self.members.append(request.member_id)
        is_first = len(self.members) == 1
        if is_first or request.member_epoch:
            await asyncio.sleep(2 * SESSION_MS / 1000)
        assigned = [groups_pb2.TopicPartitions(topic="orders", partitions=[0 if is_first else 1])]
        return groups_pb2.HeartbeatResponse(member_epoch=1, assigned=assigned)


class Owner:
    def __init__(self) -> None:
        self.told: asyncio.Queue[Assignment] = asyncio.Queue()

    def _on_assignment(self, partitions: Assignment) -> None:
        self.told.put_nowait(partitions)

    def _on_partitions_lost(self) -> None:
        """Nothing is read yet."""

    def _fail(self, error: Exception) -> None:
        raise error

    def _partitions_in_use(self) -> Assignment:
        return {}


async def test_group_member_ignores_an_assignment_received_after_its_session_timeout_and_rejoins() -> None:
    coordinator = Coordinator()
    owner = Owner()
    membership = Membership(coordinator, MemberSettings(("orders",), 0, SESSION_MS, 60_000), owner)
    membership.start()
    try:
        assert await owner.told.get() == {("orders", 1): 0}, "partition 0 may be another's since"
        assert coordinator.members[1] != coordinator.members[0], "it joins as somebody else"
    finally:
        await membership.stop()


class StallingCoordinator(CoordinatorClient):
    """A coordinator that admits a member, stalls for a whole session, and then confirms or fences the member."""

    def __init__(self, is_fenced: bool) -> None:
        super().__init__(cast(Router, SimpleNamespace(policy=RetryPolicy())), "billing")
        self.is_fenced = is_fenced
        self.asked: list[tuple[str, int]] = []
        self.is_silent = asyncio.Event()

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        self.asked.append((request.member_id, request.member_epoch))
        if len(self.asked) in (2, 4):
            self.is_silent.set()
            await asyncio.Event().wait()
        if len(self.asked) == 3 and self.is_fenced:
            raise FencedMember("another one goes by this instance id", field="instance_id")
        assigned = [groups_pb2.TopicPartitions(topic="orders", partitions=[0])]
        return groups_pb2.HeartbeatResponse(member_epoch=1, assigned=assigned)


async def test_static_group_member_heartbeats_with_its_old_epoch_instead_of_rejoining_after_a_timeout() -> None:
    """A needless rejoin leaves a stale member that holds partitions, or displaces the member's successor."""
    for is_fenced in (False, True):
        clock = LoopClock()
        coordinator = StallingCoordinator(is_fenced)
        owner = Owner()
        ended: asyncio.Future[RaftmqError] = asyncio.get_running_loop().create_future()
        owner._fail = ended.set_result  # type: ignore[method-assign, assignment]
        settings = MemberSettings(("orders",), 0, 3_600_000, 60_000, instance_id="till-1")
        membership = Membership(coordinator, settings, owner)
        membership.start()
        assert await owner.told.get()
        await coordinator.is_silent.wait()
        clock.advance(3_600)
        if is_fenced:
            assert isinstance(await ended, FencedMember)
        else:
            assert await owner.told.get(), "it reads on"
            assert membership.is_valid
        await membership.stop()
        assert coordinator.asked[:3] == [(coordinator.asked[0][0], epoch) for epoch in (0, 1, 1)]


class SlowJoinCoordinator(CoordinatorClient):
    """A coordinator that holds back a join, so that the member can be stopped while it is in progress."""

    def __init__(self) -> None:
        super().__init__(cast(Router, SimpleNamespace(policy=RetryPolicy())), "billing")
        self.is_asked, self.may_answer = asyncio.Event(), asyncio.Event()
        self.members: set[str] = set()

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if request.leave:
            self.members.remove(request.member_id)
        else:
            self.is_asked.set()
            await self.may_answer.wait()
            self.members.add(request.member_id)
        return groups_pb2.HeartbeatResponse(member_epoch=1)


async def test_member_stopped_during_its_join_still_leaves_the_group() -> None:
    coordinator = SlowJoinCoordinator()
    membership = Membership(coordinator, MemberSettings(("orders",), 0, 3_600_000, 60_000), Owner())
    membership.start()
    await coordinator.is_asked.wait()
    stopping = asyncio.create_task(membership.stop())
    await asyncio.sleep(0)
    coordinator.may_answer.set()
    await stopping
    assert coordinator.members
    await membership.leave()
    assert not coordinator.members
