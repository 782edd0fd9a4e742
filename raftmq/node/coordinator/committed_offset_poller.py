"""Polls all group coordinators for committed offsets, so that local partitions know how far they have been consumed.

    GroupPositions.poll_offsets ──> leader of each partition of __groups ──> lowest committed offset of each partition
          └──> ConsumedPositions.update, once every coordinator has responded at least once

Before it polls, a leader announces what it may remove (``ConsumedPositions.announce_start_offsets``). If this node
knows no __groups topic, it has the controller create it, because there may be groups that this node has not heard of
yet.

Only topics that need the result are polled: those with a depth limit, or with a queue group that retains records until
all groups have read them. If a coordinator does not respond, its last response is used together with the new ones. The
result counts as being as old as that response, and once it is too old, no more records are removed for having been read
by all groups.

Other partitions are polled only when their queues are about to delete acknowledged messages (``member_holds``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial, reduce
from typing import Protocol

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.gathering import gather_results
from raftmq.common.ids import GroupId, Tick
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.consumer_groups.commands import topic_partition_from_proto, topic_partition_to_proto
from raftmq.core.consumer_groups.retention_offsets import (
    NOBODY,
    ConsumerProgress,
    merge_progress,
    progress_by_partition,
)
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import TopicMetadata, TopicPartition
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.errors import NoLeader, NotEnoughReplicas, NotLeader, RaftmqError
from raftmq.internal.v1 import groups_pb2
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.io_interfaces import Clock, Forward
from raftmq.node.partition.leader.depth_limits import ConsumedPositions, Starts
from raftmq.node.partition.member_holds import MemberHolds
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.node.replica.local_replicas import LocalReplicas

_log = structlog.get_logger(__name__)

READ_POSITIONS = PeerMethod(
    "raftmq.coordinator/ReadPositions", groups_pb2.ReadPositionsRequest, groups_pb2.ReadPositionsResponse
)
INTERVAL_S = 1.0
ASK_WITHIN_MS = 3_000


class Metadata(Protocol):
    """The interface through which the coordinators read the cluster metadata and create the internal groups topic."""

    @property
    def image(self) -> MetadataImage: ...
    def is_current(self) -> bool: ...
    async def ensure_groups_topic(self, timeout_ms: int) -> None: ...


@frozen
class _PolledOffsets:
    """The committed offsets that one group coordinator reported in the latest poll."""

    as_of: Tick
    starts: Starts
    """The log starts that were announced when the request was sent."""
    asked: frozenset[TopicPartition]
    """The partitions that the response covers. It says nothing about the readers of newer partitions."""
    consumers: Mapping[TopicPartition, ConsumerProgress]


class GroupPositions:
    """Polls the consumer group coordinators for committed offsets (``run``), and responds to such polls
    (``handle``).
    """

    def __init__(
        self,
        coordinator: Coordinator,
        replicas: LocalReplicas,
        consumed: ConsumedPositions,
        member_holds: MemberHolds,
        forward: Forward,
        metadata: Metadata,
        clock: Clock,
    ) -> None:
        self._coordinator = coordinator
        self._replicas = replicas
        self._forward = forward
        self._metadata = metadata
        self._clock = clock
        self._consumed_positions = consumed
        self._member_holds = member_holds
        member_holds.may_have_groups = lambda: GROUPS_TOPIC in metadata.image.topics or not metadata.is_current()
        self._responses_by_coordinator: dict[GroupId, _PolledOffsets] = {}
        self._cached_partitions_to_poll: tuple[MetadataImage | None, dict[TopicPartition, GroupId]] = None, {}
        self.peer_methods = READ_POSITIONS.handled_by(self.handle)
        self._consumed_positions.update(
            {}, clock.tick(), {}
        )  # from here on there may be groups that this node has not heard of

    async def run(self) -> None:
        while True:
            await sleep_until_aligned(INTERVAL_S)
            for poll in (self.poll_offsets, self._release_finished_messages):
                try:
                    await poll()
                except RaftmqError as error:
                    _log.info("committed offsets are not known", reason=error.reason, detail=error.message)

    async def _release_finished_messages(self) -> None:
        """Release the messages that leaders want to delete, as far as no group with members needs them."""
        requests = self._member_holds.take_requests()
        image = self._metadata.image
        if not requests or GROUPS_TOPIC not in image.topics:
            return
        keys = {
            group: TopicPartition(found[0].topic_id, found[1].partition)
            for group in requests
            if (found := image.partition(group)) is not None
        }
        topic_ids = sorted({key.topic_id for key in keys.values()})
        coordinators = image.topics[GROUPS_TOPIC].partitions
        answers = list[Mapping[TopicPartition, ConsumerProgress]]()
        for answer in await gather_results(
            self._poll_coordinator(raft_group.group, topic_ids) for raft_group in coordinators
        ):
            if isinstance(answer, RaftmqError):
                raise answer
            answers.append(answer)
        for group, key in keys.items():
            needed = (answer[key].needed_by_members for answer in answers if key in answer)
            self._member_holds.release(
                group, min([requests[group], *(raft_group for raft_group in needed if raft_group is not None)])
            )

    async def poll_offsets(self) -> None:
        """Poll the group coordinators once for committed offsets. Raises RaftmqError if a coordinator does
        not respond.
        """
        if not self._metadata.is_current():
            return  # the lists of coordinators and topics may be outdated
        image = self._metadata.image
        as_of = self._clock.tick()
        if self._cached_partitions_to_poll[0] is not image:
            self._cached_partitions_to_poll = image, self._partitions_to_poll(image)
        wanted = self._cached_partitions_to_poll[1]
        starts = self._consumed_positions.announce_start_offsets(wanted.values(), as_of)
        groups = image.topics.get(GROUPS_TOPIC)
        if wanted and groups is not None:
            await self._poll_coordinators([partition.group for partition in groups.partitions], wanted, as_of, starts)
            return
        self._consumed_positions.update({}, as_of, starts)
        if wanted:
            try:
                await self._metadata.ensure_groups_topic(ASK_WITHIN_MS)
            except NotEnoughReplicas:
                # The controller leader knows all topics. It has no __groups and cannot create it now, so there are no
                # consumer groups.
                self._consumed_positions.update(dict.fromkeys(wanted.values(), NOBODY), as_of, starts)

    async def _poll_coordinators(
        self, coordinators: Sequence[GroupId], wanted: Mapping[TopicPartition, GroupId], as_of: Tick, starts: Starts
    ) -> None:
        """Poll all `coordinators` for committed offsets, and update how far each local partition has been consumed. If
        a poll failed, raise its error afterwards.
        """
        topic_ids = sorted({key.topic_id for key in wanted})
        failed: list[RaftmqError] = []
        results = await gather_results(self._poll_coordinator(raft_group, topic_ids) for raft_group in coordinators)
        for raft_group, result in zip(coordinators, results, strict=True):
            if isinstance(result, RaftmqError):
                failed.append(result)
            else:
                self._responses_by_coordinator[raft_group] = _PolledOffsets(as_of, starts, frozenset(wanted), result)
        answers = [
            self._responses_by_coordinator[raft_group]
            for raft_group in coordinators
            if raft_group in self._responses_by_coordinator
        ]
        if len(answers) == len(coordinators):
            consumers = {
                raft_group: reduce(merge_progress, [answer.consumers.get(key, NOBODY) for answer in answers])
                for key, raft_group in wanted.items()
                if all(key in answer.asked for answer in answers)
            }
            oldest = min(answers, key=lambda answer: answer.as_of)
            self._consumed_positions.update(consumers, oldest.as_of, oldest.starts)
        if failed:
            raise failed[0]

    def _partitions_to_poll(self, image: MetadataImage) -> dict[TopicPartition, GroupId]:
        """Return the partitions on this node that need consumer groups' committed offsets, either to enforce a backlog
        limit or to delete records that all groups have consumed.
        """
        groups = image.queue_groups.values()
        kept = {group.topic_id for group in groups if group.settings.retention == "all_groups"}
        return {
            TopicPartition(topic.topic_id, partition.partition): partition.group
            for topic in image.topics.values()
            if topic.settings.depth or topic.topic_id in kept
            for partition in topic.partitions
            if self._replicas.me in partition.replicas or self._replicas.me in partition.replicas_after
        }

    async def _poll_coordinator(
        self, raft_group: GroupId, topic_ids: Sequence[int]
    ) -> dict[TopicPartition, ConsumerProgress]:
        leader = self._replicas.leader_of(raft_group)
        if leader is None:
            raise NoLeader(f"no leader of Raft group {raft_group} is known")
        request = groups_pb2.ReadPositionsRequest(coordinator=raft_group, topic_ids=topic_ids)
        if leader[0] == self._replicas.me.node:
            answer = await self.handle(request, ASK_WITHIN_MS)
        else:
            answer = await READ_POSITIONS.call(partial(self._forward, leader[0]), request, ASK_WITHIN_MS)
        positions = answer.positions
        return {
            topic_partition_from_proto(position.partition): from_message(ConsumerProgress, position)
            for position in positions
        }

    # -- peer method -----------------------------------------------------------------------------------------------

    async def handle(self, asked: groups_pb2.ReadPositionsRequest, timeout_ms: int) -> groups_pb2.ReadPositionsResponse:
        """Report the committed offsets, including every commit that was acknowledged before this call.

        Raises NotLeader, NoLeader, and NotReady if there may be readers that are not visible yet.
        """
        raft_group = GroupId(asked.coordinator)
        replica = self._replicas.group(raft_group)
        if replica is None or not isinstance(replica.machine, GroupsMachine):
            raise NotLeader(f"this node is not the group coordinator for Raft group {raft_group}")
        machine = await self._coordinator.linearizable_state(raft_group, timeout_ms)
        self._coordinator.expect_topics_up_to_date(raft_group, asked.topic_ids)
        wanted = set(asked.topic_ids)
        known = filter(None, map(self._metadata.image.topic_by_id, asked.topic_ids))
        topics = [TopicMetadata(topic.name, topic.topic_id, len(topic.partitions)) for topic in known]
        consumers = progress_by_partition(machine.groups.values(), wanted, topics)
        response = groups_pb2.ReadPositionsResponse()
        for key in sorted(consumers):
            response.positions.add(partition=topic_partition_to_proto(key), **to_fields(consumers[key]))
        return response
