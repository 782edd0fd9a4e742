"""Gives the methods of the Mirrors service access to the partitions that this node leads."""

from __future__ import annotations

import asyncio

from raftmq.common.ids import GroupId, Tick
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.partition import commands
from raftmq.errors import NoLeader, NotReady
from raftmq.node.background_tasks import complete_future
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.leader.mirror import MirrorLeader
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.replica.log import Proposal

LIMIT_MS = 30_000


def expect_mirror_epoch(topic: TopicRecord, epoch: int) -> None:
    """Raise NotReady unless this node knows `topic` as a mirror in `epoch`, which it may not have learned yet."""
    if not topic.mirror_source or topic.mirror_epoch != epoch:
        raise NotReady(f"this node does not know topic {topic.name} as a mirror in epoch {epoch}", field="epoch")


class MirroredPartitions:
    def __init__(self, view: MetadataView, clock: Clock) -> None:
        self._view = view
        self._clock = clock

    def leader(self, group: GroupId) -> MirrorLeader:
        """Return the object that manages mirroring for a partition that this node leads. Raises NoLeader if this node
        was only just elected.
        """
        replica = self._view.replicas.expect_leader(group)
        if not isinstance(replica.leadership, PartitionLeader) or not replica.can_serve():
            raise NoLeader("this node has only just been elected leader: try again")
        return replica.leadership.mirror

    async def wait_until_serving(self, group: GroupId, context: CallContext) -> None:
        deadline = Tick(self._clock.tick() + context.cap_to_remaining(LIMIT_MS))
        await self._view.replicas.wait_until_serving(group, deadline)

    def propose(self, group: GroupId, command: commands.PartitionCommand) -> asyncio.Future[object]:
        """Append a command to the log at once, and return a future that completes when it is applied."""
        replicas = self._view.replicas
        stamp = replicas.expect_leader(group).stamp(self._clock.tick(), self._clock.wall_ms())
        applied: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        draft = Proposal(commands.required_entry_version(command), 0, commands.encode(command), stamp=stamp)
        replicas.begin_command(group, draft, lambda answer: complete_future(applied, answer))
        return applied
