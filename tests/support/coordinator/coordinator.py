"""A group coordinator with a fake host and a manual clock."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.common.ids import GroupId
from raftmq.core.consumer_groups.types import Member, TopicPartition
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import (
    DeadlineExceeded,
)
from raftmq.node.coordinator.group_coordinator import Coordinator, MemberHeartbeat
from raftmq.node.replica.log import Proposal
from tests.node.broker.fakes import image_of, topic_record
from tests.node.coordinator.fakes import GroupsHost, ManualClock

AT = GroupId(21)
OTHER = GroupId(22)
ORDERS = topic_record("orders", [1, 2])
SESSION_MS = 6_000
RETENTION_MS = 86_400_000


class StuckHost(GroupsHost):
    """A host on which the Raft group in ``stuck`` commits nothing."""

    def __init__(self) -> None:
        super().__init__(lambda group: group not in self.lost)
        self.lost: set[GroupId] = set()
        self.stuck: GroupId | None = None
        self.free = asyncio.Event()
        self.has_no_quorum = False

    async def command(self, group_id: GroupId, draft: Proposal, timeout_ms: int) -> object:
        if self.has_no_quorum:
            raise DeadlineExceeded("not committed in time")
        if group_id == self.stuck:
            await self.free.wait()
        return await super().command(group_id, draft, timeout_ms)


class Setting:
    def __init__(self) -> None:
        self.host = StuckHost()
        self.clock = ManualClock()
        self.image: MetadataImage = image_of(ORDERS)
        self.is_current = True
        self.coordinator = Coordinator(
            self.host, self.host.scheduler, lambda: self.image, lambda: self.is_current, self.clock, RETENTION_MS
        )

    async def beat(
        self, raft_group: GroupId, member_id: str, epoch: int = 0, *owned: int, wait_ms: int = 0, leave: bool = False
    ) -> tuple[int, list[int]]:
        """Return the (epoch, partitions) that the member receives."""
        member = Member(member_id, ("orders",) if epoch == 0 else (), SESSION_MS, SESSION_MS)
        has = frozenset(TopicPartition(ORDERS.topic_id, number) for number in owned)
        standing = await self.coordinator.heartbeat(
            raft_group, "g", MemberHeartbeat(member, epoch, None, has, leave), wait_ms, 5_000
        )
        return standing.epoch, [one.partition for one in standing.assigned]

    async def look(self) -> None:
        """Run the coordinator's periodic check once, and let the tasks that it starts run."""
        self.coordinator.run_maintenance()
        for _ in range(10):
            await asyncio.sleep(0)

    async def pass_time(self, milliseconds: int) -> None:
        """Advance the clock, and run the coordinator's periodic check."""
        self.clock.now += milliseconds
        await self.look()
        await self.look()

    def members(self, raft_group: GroupId) -> set[str]:
        group = self.coordinator.machine(raft_group).groups.get("g")
        return set() if group is None else set(group.members)


@pytest.fixture
async def setting() -> Setting:
    return Setting()
