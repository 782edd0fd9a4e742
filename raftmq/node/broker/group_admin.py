"""The operator methods of the Groups service: describing consumer groups, lag, offset resets and deletion."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from raftmq.common import rpc_methods
from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.auth.principals import NODE
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId
from raftmq.core.consumer_groups.classic_assignments import assignments_of
from raftmq.core.consumer_groups.commands import DeleteGroup, DeleteOffsets, SetOffsets, classic_members_to_proto
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import Member, Position, TopicPartition
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.errors import GroupNotEmpty, InvalidArgument, MessageTooLarge, RaftmqError
from raftmq.node.broker import groups
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, timestamp_ms
from raftmq.node.broker.groups import LIMIT_MS, GroupService, group_partitions_by_topic, validate_group_name
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.io_interfaces import Clock
from raftmq.v1 import broker_pb2, groups_pb2

ASK_WITHIN_MS = 3_000


@frozen
class Lag:
    """A consumer group's lag in one partition."""

    high_watermark: int
    records: int
    """Records after the committed offset, or after the log start if that is later or nothing was committed."""
    age_ms: int
    """Age of the first unread record, or 0 if there is none."""


def group_partitions(group: ConsumerGroup, image: MetadataImage) -> list[TopicPartition]:
    """Return the existing partitions that the consumer group's members read or that have committed offsets."""
    read = {key for topic in group.facts.values() for key in topic.all_partitions()}
    read.update(classic_partition_owners(group, image))
    return sorted(key for key in read | group.offsets.keys() if key.topic_id in image.topic_names)


def classic_partition_owners(group: ConsumerGroup, image: MetadataImage) -> dict[TopicPartition, str]:
    """Return the member id for each existing partition that is assigned through Kafka's classic protocol."""
    if group.classic is None:
        return {}
    return {
        TopicPartition(topic.topic_id, partition): member_id
        for member_id, assignment in assignments_of(group.classic).items()
        for name, partitions in assignment.items()
        if (topic := image.topics.get(name)) is not None
        for partition in partitions
        if partition < len(topic.partitions)
    }


def has_unsubscribed(group: ConsumerGroup, topic: TopicRecord) -> bool:
    """Return whether a consumer group has members but none of them reads `topic`. If so, the group's committed offsets
    in that topic do not count as lag.
    """
    return group.size > 0 and not group.uses_topic(topic.topic_id, topic.name)


def topics_by_id(image: MetadataImage) -> dict[int, TopicRecord]:
    return {topic.topic_id: topic for topic in image.topics.values()}


async def _fetch_partition_offsets(
    dispatcher: CallDispatcher,
    positions: Mapping[TopicPartition, int],
    topics: Mapping[int, TopicRecord],
    context: CallContext,
) -> dict[TopicPartition, broker_pb2.PartitionOffsets]:
    """Return each partition's start and end offsets, and the append time of the record at the offset given in
    `positions`.

    Partitions whose leaders do not respond are omitted.
    """
    # The request may have used its one forwarding hop to get here. These are new calls and may be forwarded.
    node_context = replace(context.with_time_limit(ASK_WITHIN_MS), caller=NODE, forwarded=False)
    requests: dict[int, broker_pb2.ListOffsetsRequest] = {}
    for key, position in positions.items():
        if key.topic_id not in requests:
            requests[key.topic_id] = broker_pb2.ListOffsetsRequest(
                topic=topics[key.topic_id].name, topic_id=key.topic_id, as_far_as_known=True
            )
        requests[key.topic_id].partitions.append(key.partition)
        requests[key.topic_id].positions.append(position)

    def merge(
        answers: Answers[SubRequest, broker_pb2.ListOffsetsResponse],
    ) -> dict[TopicPartition, broker_pb2.PartitionOffsets]:
        return {
            TopicPartition(part.request.topic_id, offsets.partition): offsets
            for part, answer in answers
            if not isinstance(answer, RaftmqError)  # deleted meanwhile
            for offsets in answer.partitions
        }

    plan = FanOut([SubRequest(request) for request in requests.values()], merge, ASK_WITHIN_MS)
    offsets_by_partition: dict[TopicPartition, broker_pb2.PartitionOffsets] = await dispatcher.fan_out(
        rpc_methods.LIST_OFFSETS, plan, node_context
    )
    return offsets_by_partition


def _committed_offset(group: ConsumerGroup, key: TopicPartition) -> int:
    return group.offsets[key].position.offset if key in group.offsets else 0


def _append_time_ms(offsets: broker_pb2.PartitionOffsets) -> int | None:
    """Return the append time of the requested record, or None if it does not exist yet."""
    return offsets.position_appended_at.ToMilliseconds() if offsets.HasField("position_appended_at") else None


def _lag(offsets: broker_pb2.PartitionOffsets, committed: int, appended_ms: int | None, now_ms: int) -> Lag:
    records = max(0, offsets.high_watermark - max(committed, offsets.log_start_offset))
    return Lag(offsets.high_watermark, records, 0 if appended_ms is None else max(0, now_ms - appended_ms))


async def fetch_partition_lags(
    dispatcher: CallDispatcher,
    group: ConsumerGroup,
    wanted: Iterable[TopicPartition],
    topics: Mapping[int, TopicRecord],
    now_ms: int,
    context: CallContext,
) -> dict[TopicPartition, Lag]:
    """Return the consumer group's lag per partition, omitting partitions whose leaders do not respond."""
    committed = {key: _committed_offset(group, key) for key in wanted}
    partition_offsets = await _fetch_partition_offsets(dispatcher, committed, topics, context)
    return {
        key: _lag(offsets, committed[key], _append_time_ms(offsets), now_ms)
        for key, offsets in partition_offsets.items()
    }


INTERVAL_S = 5.0
LAG_LIMIT_MS = 5_000
SERIES_MAX = 1_000
"""Maximum number of partitions with lag metrics on a node, taken in order of group name."""


class LagWatch:
    """Polls consumer lag for the metrics. Call ``run`` and cancel it to stop.

    Each poll requests the end of every partition once, however many groups read it. A record's append time is cached
    while a group is positioned at it, so idle groups cause no further calls.
    """

    def __init__(
        self, coordinator: Coordinator, dispatcher: CallDispatcher, image: Callable[[], MetadataImage], clock: Clock
    ) -> None:
        self.known: list[tuple[str, str, int, Lag]] = []
        """(group, topic, partition, lag), as of the last poll; at most `SERIES_MAX`."""
        self._coordinator = coordinator
        self._dispatcher = dispatcher
        self._metadata_image = image
        self._clock = clock
        self._unread_append_times_ms: dict[tuple[TopicPartition, int], int] = {}
        """Append times of the groups' first unread records at the last poll, by partition and offset."""

    async def run(self) -> None:
        while True:
            await sleep_until_aligned(INTERVAL_S)
            await self.poll_lag()

    async def poll_lag(self) -> None:
        """Poll the lag of all consumer groups once."""
        groups = self._coordinator.led_groups()
        image = self._metadata_image()
        topics = topics_by_id(image) if groups else {}
        readers = self._committed_offsets_by_group(groups, image, topics)
        ends = await self._request_offsets({key: OFFSET_MAX for _, committed in readers for key in committed}, topics)
        lag_rows: list[tuple[str, str, int, Lag]] = []
        before = self._unread_append_times_ms
        self._unread_append_times_ms = {}
        for name, committed in readers:
            firsts = {key: max(offset, ends[key].log_start_offset) for key, offset in committed.items() if key in ends}
            behind = {key: first for key, first in firsts.items() if first < ends[key].high_watermark}
            unknown = {key: first for key, first in behind.items() if (key, first) not in before}
            for key, offsets in (await self._request_offsets(unknown, topics)).items():
                if (appended_ms := _append_time_ms(offsets)) is not None:
                    before[key, unknown[key]] = appended_ms
            self._unread_append_times_ms.update((place, before[place]) for place in behind.items() if place in before)
            now_ms = self._clock.wall_ms()
            lag_rows += [
                (
                    name,
                    topics[key.topic_id].name,
                    key.partition,
                    _lag(ends[key], first, before.get((key, first)), now_ms),
                )
                for key, first in firsts.items()
            ]
        self.known = lag_rows

    @staticmethod
    def _committed_offsets_by_group(
        groups: Iterable[ConsumerGroup], image: MetadataImage, topics: Mapping[int, TopicRecord]
    ) -> list[tuple[str, dict[TopicPartition, int]]]:
        """Return each consumer group's name and committed offsets, for the partitions that have lag metrics."""
        readers = []
        left = SERIES_MAX
        for group in groups:
            if not left:
                break
            wanted = [
                key for key in group_partitions(group, image) if not has_unsubscribed(group, topics[key.topic_id])
            ][:left]
            readers.append((group.name, {key: _committed_offset(group, key) for key in wanted}))
            left -= len(wanted)
        return readers

    async def _request_offsets(
        self, positions: Mapping[TopicPartition, int], topics: Mapping[int, TopicRecord]
    ) -> dict[TopicPartition, broker_pb2.PartitionOffsets]:
        """Request offsets without waiting for a leader election, which would delay the metrics of all
        consumer groups.
        """
        if not positions:
            return {}
        return await _fetch_partition_offsets(
            self._dispatcher, positions, topics, CallContext.for_new_call(LAG_LIMIT_MS, NODE, wait_for_leader=False)
        )


class GroupAdminService:
    """The methods of ``raftmq.v1.Groups`` that operators call to inspect, reset and delete consumer groups."""

    def __init__(
        self,
        view: MetadataView,
        dispatcher: CallDispatcher,
        groups: GroupService,
        coordinator: Coordinator,
        clock: Clock,
    ) -> None:
        self._view = view
        self._groups = groups
        self._coordinator = coordinator
        self._dispatcher = dispatcher
        self._clock = clock

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.DESCRIBE_CONSUMER_GROUP, self.describe_group, target=self._route_to_coordinator),
            unary(rpc_methods.RESET_OFFSETS, self.reset_offsets, target=self._route_reset_offsets),
            unary(rpc_methods.DELETE_OFFSETS, self.delete_offsets, target=self._route_delete_offsets),
            unary(rpc_methods.DELETE_CONSUMER_GROUP, self.delete_group, target=self._route_to_coordinator),
        ]

    def _route_to_coordinator(
        self, request: groups_pb2.DescribeConsumerGroupRequest | groups_pb2.DeleteConsumerGroupRequest
    ) -> LeaderTarget:
        return LeaderTarget(self._groups.coordinator_of(validate_group_name(request.group), create=False), LIMIT_MS)

    # -- DescribeConsumerGroup ------------------------------------------------------------------------------------

    async def describe_group(
        self, request: groups_pb2.DescribeConsumerGroupRequest, context: CallContext
    ) -> groups_pb2.DescribeConsumerGroupResponse:
        raft_group = self._groups.coordinator_of(request.group, create=False)
        await self._coordinator.linearizable_state(raft_group, context.cap_to_remaining(LIMIT_MS))
        group = self._coordinator.group(raft_group, request.group)
        image = self._view.image
        response = groups_pb2.DescribeConsumerGroupResponse(
            header=self._view.header(raft_group),
            group=group.name,
            group_epoch=group.epoch,
            assignor=group.assignor.value,  # type: ignore[arg-type]
            members=[self._describe_member(raft_group, group, member) for _, member in sorted(group.members.items())]
            or _classic_members(group),
        )
        wanted = group_partitions(group, image)
        topics = {key.topic_id: image.topics[image.topic_names[key.topic_id]] for key in wanted}
        lags_by_partition: dict[TopicPartition, Lag] = {}
        if not request.without_lag:
            lags_by_partition = await fetch_partition_lags(
                self._dispatcher, group, wanted, topics, self._clock.wall_ms(), context
            )
        owners = classic_partition_owners(group, image)
        for key in sorted(wanted, key=lambda key: (topics[key.topic_id].name, key)):
            described = _describe_group_partition(group, key, topics[key.topic_id].name, lags_by_partition.get(key))
            described.member_id = owners.get(key, described.member_id)
            response.partitions.append(described)
        return response

    def _describe_member(self, raft_group: GroupId, group: ConsumerGroup, member: Member) -> groups_pb2.GroupMember:
        names = self._groups.names()
        described = groups_pb2.GroupMember(
            member_id=member.member_id,
            instance_id=member.instance_id,
            client_id=member.client_id,
            rack=member.rack,
            topics=member.topics,
            assigned=group_partitions_by_topic(group.assigned_partitions(member.member_id), names),
            revoking=group_partitions_by_topic(group.partitions_to_revoke(member.member_id), names),
        )
        described.session_timeout.FromMilliseconds(member.session_timeout_ms)
        described.last_heard.FromMilliseconds(self._coordinator.silence_ms(raft_group, group.name, member.member_id))
        return described

    # -- ResetOffsets ----------------------------------------------------------------------------------------------

    def _route_reset_offsets(self, request: groups_pb2.ResetOffsetsRequest) -> LeaderTarget:
        name = validate_group_name(request.group)
        _check_topic(request.topic)
        if request.WhichOneof("to") is None:
            raise InvalidArgument("a reset position is required: any default could skip or repeat records", field="to")
        timestamp_ms(request, "appended_at")
        groups.check_offset_metadata(request.metadata, "metadata")
        return LeaderTarget(self._groups.coordinator_of(name, create=True), LIMIT_MS)

    async def reset_offsets(
        self, request: groups_pb2.ResetOffsetsRequest, context: CallContext
    ) -> groups_pb2.ResetOffsetsResponse:
        raft_group = self._groups.coordinator_of(request.group, create=False)
        machine = await self._coordinator.linearizable_state(raft_group, context.cap_to_remaining(LIMIT_MS))
        topic = self._view.topic(request.topic.topic, "topic.topic", request.topic.topic_id)
        group = machine.groups.get(request.group) or ConsumerGroup(request.group)
        group.check_empty()
        numbers = self._partition_numbers(request.topic, topic)
        if len(request.metadata.encode()) * len(numbers) > groups.COMMIT_BYTES_MAX:
            raise MessageTooLarge(
                f"the metadata for {len(numbers)} partitions exceeds {groups.COMMIT_BYTES_MAX} bytes in total",
                field="metadata",
            )
        bounds = await self._fetch_offset_bounds(request, topic, numbers, context)
        response = groups_pb2.ResetOffsetsResponse(header=self._view.header(raft_group))
        positions: list[tuple[TopicPartition, Position]] = []
        for bound in bounds:
            key = TopicPartition(topic.topic_id, bound.partition)
            committed = group.offsets.get(key)
            before = None if committed is None else committed.position.offset
            after = _offset_to_reset_to(request, bound, before)
            positions.append((key, Position(after, request.metadata)))
            response.offsets.add(partition=bound.partition, before=before, after=after)
        if not request.dry_run:
            await self._coordinator.change(
                raft_group, request.group, SetOffsets(tuple(positions)), context.cap_to_remaining(LIMIT_MS)
            )
        return response

    async def _fetch_offset_bounds(
        self, request: groups_pb2.ResetOffsetsRequest, topic: TopicRecord, numbers: Sequence[int], context: CallContext
    ) -> list[broker_pb2.PartitionOffsets]:
        asked = broker_pb2.ListOffsetsRequest(topic=topic.name, partitions=numbers)
        if request.HasField("appended_at"):
            asked.appended_at.CopyFrom(request.appended_at)
        # The request may have used its one forwarding hop to get here. This is a new call and may be forwarded.
        answer = await self._dispatcher.call(rpc_methods.LIST_OFFSETS, asked, replace(context, forwarded=False))
        return list(answer.partitions)

    def _partition_numbers(self, wanted: groups_pb2.TopicPartitions, topic: TopicRecord) -> list[int]:
        partitions = self._view.partitions(topic, wanted.partitions, "topic.partitions")
        return [partition.partition for partition in partitions]

    # -- deleting --------------------------------------------------------------------------------------------------

    def _route_delete_offsets(self, request: groups_pb2.DeleteOffsetsRequest) -> LeaderTarget:
        name = validate_group_name(request.group)
        _check_topic(request.topic)
        return LeaderTarget(self._groups.coordinator_of(name, create=False), LIMIT_MS)

    async def delete_offsets(
        self, request: groups_pb2.DeleteOffsetsRequest, context: CallContext
    ) -> groups_pb2.DeleteOffsetsResponse:
        raft_group = self._groups.coordinator_of(request.group, create=False)
        topic = self._view.topic(request.topic.topic, "topic.topic", request.topic.topic_id)
        keys = tuple(TopicPartition(topic.topic_id, number) for number in self._partition_numbers(request.topic, topic))
        machine = await self._coordinator.linearizable_state(raft_group, context.cap_to_remaining(LIMIT_MS))
        group = machine.groups.get(request.group)
        unread_in = 0
        if group is not None and group.size:
            if group.uses_topic(topic.topic_id, topic.name):
                raise GroupNotEmpty(
                    f"members of consumer group {group.name} read topic {topic.name}: stop them first", field="group"
                )
            unread_in = group.generation
        await self._coordinator.change(
            raft_group, request.group, DeleteOffsets(keys, unread_in), context.cap_to_remaining(LIMIT_MS)
        )
        return groups_pb2.DeleteOffsetsResponse(header=self._view.header(raft_group))

    async def delete_group(
        self, request: groups_pb2.DeleteConsumerGroupRequest, context: CallContext
    ) -> groups_pb2.DeleteConsumerGroupResponse:
        raft_group = self._groups.coordinator_of(request.group, create=False)
        await self._coordinator.change(raft_group, request.group, DeleteGroup(), context.cap_to_remaining(LIMIT_MS))
        return groups_pb2.DeleteConsumerGroupResponse(header=self._view.header(raft_group))


def _check_topic(wanted: groups_pb2.TopicPartitions) -> None:
    if not wanted.topic:
        raise InvalidArgument("a topic name is required", field="topic.topic")
    if len(wanted.partitions) > groups.OFFSETS_MAX:
        raise InvalidArgument(f"at most {groups.OFFSETS_MAX} partitions are allowed", field="topic.partitions")


def _offset_to_reset_to(
    request: groups_pb2.ResetOffsetsRequest, bounds: broker_pb2.PartitionOffsets, before: int | None
) -> int:
    """Return the offset to reset a partition to, clamped to its bounds."""
    match request.WhichOneof("to"):
        case "earliest":
            wanted = bounds.group_start_offset
        case "latest":
            wanted = bounds.high_watermark
        case "offset":
            wanted = request.offset
        case "appended_at":
            wanted = bounds.offset_appended_at
        case _:
            wanted = (bounds.group_start_offset if before is None else before) + request.shift
    return max(bounds.group_start_offset, min(wanted, bounds.high_watermark))


def _describe_group_partition(
    group: ConsumerGroup, key: TopicPartition, topic: str, lag: Lag | None
) -> groups_pb2.GroupPartition:
    owner = group.owners.get(key)
    committed = group.offsets.get(key)
    described = groups_pb2.GroupPartition(
        topic=topic, partition=key.partition, member_id="" if owner is None else owner.member_id
    )
    if committed is not None:
        described.committed_offset = committed.position.offset
        described.metadata = committed.position.metadata
        described.committed_at.FromMilliseconds(committed.wall_ms)
    if lag is not None:
        described.high_watermark, described.lag = lag.high_watermark, lag.records
        described.lag_time.FromMilliseconds(lag.age_ms)
    return described


def _classic_members(group: ConsumerGroup) -> list[groups_pb2.GroupMember]:
    """Return the members that use the Kafka protocol. They agree on their assignments among themselves."""
    assignments = {} if group.classic is None else assignments_of(group.classic)
    members = []
    for member in sorted(classic_members_to_proto(group.classic).members, key=lambda member: member.member_id):
        assignment = sorted(assignments.get(member.member_id, {}).items())
        described = groups_pb2.GroupMember(
            member_id=member.member_id,
            instance_id=member.instance_id,
            client_id=member.client_id,
            topics=[topic for topic, _ in assignment],
            assigned=[groups_pb2.TopicPartitions(topic=topic, partitions=numbers) for topic, numbers in assignment],
        )
        described.session_timeout.FromMilliseconds(member.session_timeout_ms)
        members.append(described)
    return members
