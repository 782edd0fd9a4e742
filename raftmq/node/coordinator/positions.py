"""Tells the partitions on this node how far consumer groups have come: asked of all coordinators, again and again.

    GroupPositions.look ──> leader of each partition of __groups ──> lowest committed offset, partition by partition
          └──> ConsumedPositions.told, if all of them have ever answered

Before it asks, a leader announces what may go (``ConsumedPositions.announce``). Where it knows of no __groups, it has
that made: there may be groups of which this node has yet to hear.

Only topics are asked for that have something to decide by it: a limit on their depth, or a queue group that keeps what
not all groups have read. If one coordinator does not answer, its last answer counts on, with those of the others; all
of it is as old as that, and once it is too old nothing is removed any more because all groups have read it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Protocol

import structlog
from google.protobuf.message import DecodeError

from raftmq.common.frozen import frozen
from raftmq.common.ids import GroupId, Tick
from raftmq.common.protobuf import from_message, to_fields
from raftmq.common.timers import next_turn
from raftmq.core.consumer_groups.commands import key_from_proto, key_to_proto
from raftmq.core.consumer_groups.machine import GroupsMachine
from raftmq.core.consumer_groups.positions import NOBODY, Consumers, consumers_of, joined
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.errors import InvalidArgument, NoLeader, NotEnoughReplicas, NotLeader, RaftmqError
from raftmq.internal.v1 import groups_pb2
from raftmq.node.coordinator.coordinator import Coordinator
from raftmq.node.interfaces import Clock, Forward
from raftmq.node.peer_methods import PeerMethods
from raftmq.node.replica.leader.depth import Starts
from raftmq.node.replica.local_partitions import LocalPartitions

_log = structlog.get_logger(__name__)

READ_POSITIONS = "raftmq.coordinator/ReadPositions"
INTERVAL_S = 1.0
ASK_WITHIN_MS = 3_000


class Metadata(Protocol):
    """What this node knows of the cluster."""

    @property
    def image(self) -> MetadataImage: ...
    def is_current(self) -> bool: ...
    async def ensure_groups_topic(self, timeout_ms: int) -> None: ...


@frozen
class _Answer:
    """The last one of a coordinator."""

    as_of: Tick
    starts: Starts
    """As announced when it was asked."""
    asked: frozenset[TopicPartition]
    """What it speaks for. A partition that is newer than it has readers that it knows nothing of."""
    consumers: Mapping[TopicPartition, Consumers]


class GroupPositions:
    """Both ends: ``handle`` answers what ``look`` asks. ``run`` until cancelled."""

    def __init__(
        self,
        coordinator: Coordinator,
        local_partitions: LocalPartitions,
        forward: Forward,
        metadata: Metadata,
        clock: Clock,
    ) -> None:
        self._coordinator = coordinator
        self._local_partitions = local_partitions
        self._forward = forward
        self._metadata = metadata
        self._clock = clock
        self._consumed = local_partitions.replicas.maintenance.consumed_positions
        self._answers: dict[GroupId, _Answer] = {}
        self._wanted_of: tuple[MetadataImage | None, dict[TopicPartition, GroupId]] = None, {}
        self.peer_methods = PeerMethods({READ_POSITIONS: self.handle})
        self._consumed.update({}, clock.tick(), {})  # from here on there may be groups that this node has not heard of

    async def run(self) -> None:
        while True:
            await next_turn(INTERVAL_S)
            try:
                await self.look()
            except RaftmqError as error:
                _log.info("committed offsets are not known", reason=error.reason, detail=error.message)

    async def look(self) -> None:
        """Once. Raises RaftmqError where a coordinator does not answer."""
        if not self._metadata.is_current():
            return  # what this node takes for all coordinators, and all topics, may be those of the past
        image, as_of = self._metadata.image, self._clock.tick()
        if self._wanted_of[0] is not image:
            self._wanted_of = image, self._wanted(image)
        wanted = self._wanted_of[1]
        starts = self._consumed.announce(wanted.values(), as_of)
        groups = image.topics.get(GROUPS_TOPIC)
        if wanted and groups is not None:
            await self._ask_all([partition.group for partition in groups.partitions], wanted, as_of, starts)
            return
        self._consumed.update({}, as_of, starts)
        if wanted:
            try:
                await self._metadata.ensure_groups_topic(ASK_WITHIN_MS)
            except NotEnoughReplicas:
                # The controller's leader, who knows of all topics, has none of groups and can make none now: there are
                # no consumer groups.
                self._consumed.update(dict.fromkeys(wanted.values(), NOBODY), as_of, starts)

    async def _ask_all(
        self, coordinators: Sequence[GroupId], wanted: Mapping[TopicPartition, GroupId], as_of: Tick, starts: Starts
    ) -> None:
        """Tell what is known with what all `coordinators` say now; then raise the RaftmqError of one that did not."""
        topic_ids = sorted({key.topic_id for key in wanted})
        failed: list[BaseException] = []
        results = await asyncio.gather(*(self._ask(at, topic_ids) for at in coordinators), return_exceptions=True)
        for at, result in zip(coordinators, results, strict=True):
            if isinstance(result, BaseException):
                failed.append(result)
            else:
                self._answers[at] = _Answer(as_of, starts, frozenset(wanted), result)
        answers = [self._answers[at] for at in coordinators if at in self._answers]
        if len(answers) == len(coordinators):
            consumers = {
                at: reduce(joined, [answer.consumers.get(key, NOBODY) for answer in answers])
                for key, at in wanted.items()
                if all(key in answer.asked for answer in answers)
            }
            oldest = min(answers, key=lambda answer: answer.as_of)
            self._consumed.update(consumers, oldest.as_of, oldest.starts)
        if failed:
            raise failed[0]

    def _wanted(self, image: MetadataImage) -> dict[TopicPartition, GroupId]:
        """Partitions that this node has a replica of, and that somebody may want to know the readers of."""
        groups = image.queue_groups.values()
        kept = {group.topic_id for group in groups if group.settings.retention == "all_groups"}
        return {
            TopicPartition(topic.topic_id, partition.partition): partition.group
            for topic in image.topics.values()
            if topic.settings.depth or topic.topic_id in kept
            for partition in topic.partitions
            if self._local_partitions.replicas.me in partition.replicas
            or self._local_partitions.replicas.me in partition.replicas_after
        }

    async def _ask(self, at: GroupId, topic_ids: Sequence[int]) -> dict[TopicPartition, Consumers]:
        leader = self._local_partitions.leader_of(at)
        if leader is None:
            raise NoLeader(f"no leader of group {at} is known")
        request = groups_pb2.ReadPositionsRequest(coordinator=at, topic_ids=topic_ids).SerializeToString()
        if leader[0] == self._local_partitions.replicas.me.node:
            answer = await self.handle(request, ASK_WITHIN_MS)
        else:
            answer = await self._forward(leader[0], READ_POSITIONS, request, ASK_WITHIN_MS)
        found = groups_pb2.ReadPositionsResponse.FromString(answer).positions
        return {key_from_proto(position.partition): from_message(Consumers, position) for position in found}

    # -- the other end ---------------------------------------------------------------------------------------------

    async def handle(self, request: bytes, timeout_ms: int) -> bytes:
        """Answer as a coordinator, from all that was acknowledged before. Raises NotLeader, NoLeader, InvalidArgument,
        and NotReady where there may be readers that do not show yet."""
        try:
            asked = groups_pb2.ReadPositionsRequest.FromString(request)
        except DecodeError:
            raise InvalidArgument(f"the bytes are no request of {READ_POSITIONS}") from None
        at = GroupId(asked.coordinator)
        replica = self._local_partitions.replicas.group(at)
        if replica is None or not isinstance(replica.machine, GroupsMachine):
            raise NotLeader(f"this node does not coordinate group {at}")
        machine = await self._coordinator.confirmed(at, timeout_ms)
        self._coordinator.expect_followed(at, asked.topic_ids)
        wanted = set(asked.topic_ids)
        topics = self._metadata.image.topics.values()
        names = {topic.topic_id: topic.name for topic in topics if topic.topic_id in wanted}
        found = consumers_of(machine.groups.values(), wanted, names)
        response = groups_pb2.ReadPositionsResponse()
        for key in sorted(found):
            response.positions.add(partition=key_to_proto(key), **to_fields(found[key]))
        return response.SerializeToString()
