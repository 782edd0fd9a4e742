"""Fakes for a consumer group with one member: a coordinator, and a fetcher that returns one record per batch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.consuming.commits import CommitMode, GroupSettings
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import MemberSettings, Partition
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.router import Router
from raftmq.client.retry import RetryPolicy
from raftmq.client.types import ConsumedBatch, ConsumedRecord
from raftmq.errors import FencedMember, UnknownMember
from raftmq.v1 import groups_pb2

HOUR_MS = 3_600_000
KEY = ("orders", 0)


class Coordinator(CoordinatorClient):
    """A coordinator that answers a heartbeat at once if the assignment has changed, and otherwise never.

    No test may therefore depend on the next periodic heartbeat.
    """

    def __init__(self) -> None:
        super().__init__(cast(Router, SimpleNamespace(policy=RetryPolicy(initial_ms=1, max_ms=1))), "billing")
        self.joined: list[str] = []
        self.expelled: set[str] = set()
        self.is_fenced = False
        self.is_forgiving = False
        """Heartbeats know all members, whatever commits say."""
        self.is_joined = asyncio.Event()
        self.committed = 0
        self.all_committed: list[int] = []

    def expel_all(self) -> None:
        self.expelled = set(self.joined)
        self.is_joined.clear()

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        is_expelled = request.member_id in self.expelled
        match request:
            case groups_pb2.HeartbeatRequest():
                return await self._heartbeat(request, is_expelled and not self.is_forgiving)
            case _ if is_expelled:
                raise UnknownMember("its session expired", field="member_id")
            case groups_pb2.CommitOffsetsRequest():
                self.committed = request.offsets[0].offset
                self.all_committed.append(self.committed)
                return groups_pb2.CommitOffsetsResponse()
            case _:
                one = groups_pb2.CommittedOffset(topic="orders", partition=0, offset=self.committed)
                return groups_pb2.FetchOffsetsResponse(offsets=[one])

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        if request.member_epoch == 0:
            self.joined.append(request.member_id)
            self.is_joined.set()
        elif is_expelled and self.is_fenced and request.instance_id:
            raise FencedMember("another one goes by this instance id", field="instance_id")
        elif is_expelled:
            raise UnknownMember("its session expired", field="member_id")
        elif request.owned:
            await asyncio.Event().wait()  # no news
        assigned = [groups_pb2.TopicPartitions(topic="orders", partitions=[0])]
        return groups_pb2.HeartbeatResponse(member_epoch=len(self.joined), assigned=assigned)


class Fetcher:
    """A fetcher that returns one record per batch."""

    def __init__(self, topic: str, partition: int, *_: object, start: int, on_change: Callable[[], None], **__: object):
        self._next = start
        self._on_change = on_change

    def start(self) -> None:
        self._on_change()

    def stop(self) -> None: ...

    def take(self) -> ConsumedBatch:
        offset = self._next
        self._next += 1
        record = ConsumedRecord("orders", 0, offset, None, b"%d" % offset, (), None, 0, 1)
        return ConsumedBatch("orders", 0, (record,), self._next, self._next)


class PartitionListener:
    """Records the notifications that the application receives."""

    def __init__(self) -> None:
        self.lost: list[Sequence[Partition]] = []
        self.is_lost = asyncio.Event()

    def __call__(self, partitions: Sequence[Partition]) -> None:
        self.lost.append(partitions)
        self.is_lost.set()


def consumer(
    coordinator: Coordinator, listener: PartitionListener, commit: CommitMode = "manual", instance_id: str = ""
) -> GroupConsumer:
    async def topic(_name: str) -> None: ...

    router: Any = SimpleNamespace(metadata=SimpleNamespace(topic=topic))
    member = MemberSettings(("orders",), 1, HOUR_MS, HOUR_MS, instance_id=instance_id)
    settings = GroupSettings(commit, 1, "earliest", HOUR_MS, 0, on_lost=listener)
    return GroupConsumer(("orders",), router, coordinator, cast(FetchSettings, None), member, settings, OpenObjects())


def blocking_consumer(thread: LoopThread, commit: CommitMode = "manual") -> tuple[Coordinator, GroupConsumer]:
    """Create a coordinator and a consumer on `thread`, for a `BlockingGroupConsumer` to wrap."""

    async def make() -> tuple[Coordinator, GroupConsumer]:
        coordinator = Coordinator()
        return coordinator, consumer(coordinator, PartitionListener(), commit=commit)

    return thread.run(make())
