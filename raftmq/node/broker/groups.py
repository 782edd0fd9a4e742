"""The member methods of the Groups service: heartbeats and committed offsets.

Every call about a group goes to its coordinator, the leader of the Raft group that keeps the group's state.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.acl_rules import is_valid_group_name
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, ProducerId
from raftmq.core.consumer_groups.commands import Commit
from raftmq.core.consumer_groups.types import Assignor, Member, Position, TopicPartition
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.metadata.validation import BROKER_NAME
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import (
    InvalidArgument,
    MessageTooLarge,
    MirrorFenced,
    NotReady,
    RaftmqError,
    StaleMember,
    UnknownGroup,
    UnknownMember,
)
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.fan_out import Answers, all_responses_or_raise, is_error
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, Responders, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import (
    OFFSET_MAX,
    check_transaction,
    expect_at_most,
    read_duration_ms,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.coordinator.group_coordinator import Coordinator, MemberHeartbeat
from raftmq.v1 import groups_pb2

GROUP_NAMES = "must have 1 to 249 visible characters or spaces, and must not contain '*'"
_NAME = re.compile(r"[a-zA-Z0-9._-]{1,249}")
_MEMBER_ID = re.compile(r"[a-zA-Z0-9._+/=-]{1,249}")
_TEXT_MAX = 253
TOPICS_MAX = 10_000
"""Maximum number of topics that one member subscribes to."""
OFFSETS_MAX = 10_000
METADATA_BYTES_MAX = 4_096
COMMIT_BYTES_MAX = 512 * 1024
SESSION_DEFAULT_MS = 30_000
REBALANCE_DEFAULT_MS = 60_000
_TIMEOUT_MIN_MS = 1_000
_TIMEOUT_MAX_MS = 3_600_000
WAIT_MAX_MS = 60_000
HUNG_RETRY_MS = 1_000


def validate_group_name(name: str) -> str:
    """Validate and return a consumer group name."""
    if not name:
        raise InvalidArgument("is required", field="group")
    if not is_valid_group_name(name):
        raise InvalidArgument(GROUP_NAMES, field="group")
    return name


def _name(text: str, field: str, pattern: re.Pattern[str] = _NAME) -> None:
    """Validate a topic name or an instance id."""
    if not text:
        raise InvalidArgument("is required", field=field)
    if not pattern.fullmatch(text):
        raise InvalidArgument("must have 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'", field=field)


def _validate_member_id(text: str) -> None:
    if not text:
        raise InvalidArgument("is required", field="member_id")
    if not _MEMBER_ID.fullmatch(text):
        raise InvalidArgument(
            "must have 1 to 249 characters from a-z, A-Z, 0-9, '.', '_', '-', '+', '/' and '='", field="member_id"
        )


def _validate_text(text: str, field: str) -> str:
    if len(text) > _TEXT_MAX or not text.isprintable():
        raise InvalidArgument(f"must be printable and have at most {_TEXT_MAX} characters", field=field)
    return text


def check_heartbeat(request: groups_pb2.HeartbeatRequest) -> None:
    """Validate the fields of a heartbeat request. This needs no coordinator state, so any node can do it."""
    _validate_member_id(request.member_id)
    if request.instance_id:
        _name(request.instance_id, "instance_id")
    _validate_text(request.client_id, "client_id")
    _validate_text(request.rack, "rack")
    if len(request.topics) > TOPICS_MAX:
        raise InvalidArgument(f"at most {TOPICS_MAX} topics are allowed, but got {len(request.topics)}", field="topics")
    for position, topic in enumerate(request.topics):
        _name(topic, f"topics[{position}]", BROKER_NAME)
    if request.assignor not in groups_pb2.Assignor.values():
        raise InvalidArgument(f"assignor {request.assignor} is not supported", field="assignor")
    if request.member_epoch == 0 and not request.leave and not request.topics:
        raise InvalidArgument("a member must name its topics when it joins the group", field="topics")
    if sum(len(topic.partitions) for topic in request.owned) > OFFSETS_MAX:
        raise InvalidArgument(f"a request may name at most {OFFSETS_MAX} partitions", field="owned")
    heartbeat_wait_ms(request)
    _read_timeout_ms(request, "session_timeout", SESSION_DEFAULT_MS)
    _read_timeout_ms(request, "rebalance_timeout", REBALANCE_DEFAULT_MS)


def to_member_heartbeat(request: groups_pb2.HeartbeatRequest, ids: Mapping[str, int]) -> MemberHeartbeat:
    """Convert a heartbeat request to the coordinator's ``MemberHeartbeat``. `ids` maps existing topic names to ids.

    Owned partitions of other topics are ignored; see ``expect_known_topics``.
    """
    member = Member(
        member_id=request.member_id,
        topics=tuple(request.topics),
        session_timeout_ms=_read_timeout_ms(request, "session_timeout", SESSION_DEFAULT_MS),
        rebalance_timeout_ms=_read_timeout_ms(request, "rebalance_timeout", REBALANCE_DEFAULT_MS),
        instance_id=request.instance_id,
        client_id=request.client_id,
        rack=request.rack,
    )
    owned = frozenset(
        TopicPartition(topic.topic_id or ids[topic.topic], number)
        for topic in request.owned
        if topic.topic_id or topic.topic in ids
        for number in topic.partitions
    )
    assignor = Assignor(request.assignor) if request.assignor else None
    return MemberHeartbeat(member, request.member_epoch, assignor, owned, request.leave)


def expect_known_topics(request: groups_pb2.HeartbeatRequest, ids: Mapping[str, int]) -> None:
    """Raise NotReady if a heartbeat reports partitions of a topic that this node does not know yet. `ids` maps the
    known topic names to their ids.

    Call this while the metadata may be stale, so that such partitions are not mistaken for released ones.
    """
    for position, owned in enumerate(request.owned):
        if not owned.topic_id and owned.topic not in ids:
            raise NotReady(
                f"this node's metadata does not include topic {owned.topic} yet", field=f"owned[{position}].topic"
            )


def heartbeat_wait_ms(request: groups_pb2.HeartbeatRequest) -> int:
    """Return how long the coordinator may delay its response to a heartbeat while the assignment is unchanged."""
    return read_duration_ms(request, "max_wait", 0, low=0, high=WAIT_MAX_MS)


def _read_timeout_ms(request: groups_pb2.HeartbeatRequest, field: str, default: int) -> int:
    value = read_duration_ms(request, field, default, low=_TIMEOUT_MIN_MS, high=2**40)
    if value > _TIMEOUT_MAX_MS:
        raise InvalidArgument(f"must be at most {_TIMEOUT_MAX_MS} ms, but is {value} ms", field=field)
    return value


def check_commit(request: groups_pb2.CommitOffsetsRequest) -> None:
    """Validate an offset commit request, without coordinator state. Raises InvalidArgument or MessageTooLarge."""
    if request.member_id:
        _validate_member_id(request.member_id)
    elif request.member_epoch:
        raise InvalidArgument("a member epoch requires a member id", field="member_epoch")
    if request.HasField("transaction"):
        check_transaction(request.transaction)
    if not request.offsets:
        raise InvalidArgument("a commit must have at least one offset", field="offsets")
    _check_offsets(request.offsets, "offsets")
    if request.ByteSize() > COMMIT_BYTES_MAX:
        raise MessageTooLarge(f"a commit must have at most {COMMIT_BYTES_MAX} bytes", field="offsets")


def check_poll(request: groups_pb2.PollRequest) -> None:
    """Validate the consumer group, member and positions of a Poll request."""
    validate_group_name(request.group)
    _validate_member_id(request.member_id)
    if not request.member_epoch:
        raise InvalidArgument("the member epoch that Heartbeat returned is required", field="member_epoch")
    _check_offsets(request.positions, "positions")


def _check_offsets(offsets: Sequence[groups_pb2.OffsetToCommit], field: str) -> None:
    if len(offsets) > OFFSETS_MAX:
        raise InvalidArgument(f"at most {OFFSETS_MAX} entries are allowed, but got {len(offsets)}", field=field)
    for position, offset in enumerate(offsets):
        expect_at_most(OFFSET_MAX, offset.offset, f"{field}[{position}].offset")
        check_offset_metadata(offset.metadata, f"{field}[{position}].metadata")


def check_offset_metadata(text: str, field: str) -> None:
    """Validate the metadata of a committed offset."""
    if len(text.encode()) > METADATA_BYTES_MAX:
        raise InvalidArgument(f"must have at most {METADATA_BYTES_MAX} bytes", field=field)


def split_committable_offsets(
    request: groups_pb2.CommitOffsetsRequest, view: MetadataView
) -> tuple[list[tuple[TopicPartition, Position]], list[groups_pb2.RefusedOffset]]:
    """Split the offsets into those to commit and those rejected because their partition does not exist."""
    wanted: list[tuple[TopicPartition, Position]] = []
    refused: list[groups_pb2.RefusedOffset] = []
    for position, offset in enumerate(request.offsets):
        try:
            topic = view.topic(offset.topic, f"offsets[{position}].topic", offset.topic_id)
            view.partition(topic, offset.partition, f"offsets[{position}].partition")
            if request.from_mirror and not topic.mirror_source:
                raise MirrorFenced(f"topic {topic.name} is not mirrored, so a mirror may not commit offsets for it")
        except RaftmqError as error:
            refused.append(refused_offset(offset.topic, offset.partition, error))
        else:
            key = TopicPartition(topic.topic_id, offset.partition)
            wanted.append((key, Position(offset.offset, offset.metadata, offset.leader_epoch)))
    return wanted, refused


def refused_offset(topic: str, partition: int, error: RaftmqError) -> groups_pb2.RefusedOffset:
    return groups_pb2.RefusedOffset(topic=topic, partition=partition, error=grpc_status.to_message(error))


def group_partitions_by_topic(
    keys: Iterable[TopicPartition], names: Mapping[int, str]
) -> list[groups_pb2.TopicPartitions]:
    """Group partitions by topic, in order, omitting unknown topics."""
    by_topic: dict[int, groups_pb2.TopicPartitions] = {}
    for key in sorted(keys):
        if key.topic_id in names:
            if key.topic_id not in by_topic:
                by_topic[key.topic_id] = groups_pb2.TopicPartitions(topic=names[key.topic_id], topic_id=key.topic_id)
            by_topic[key.topic_id].partitions.append(key.partition)
    return list(by_topic.values())


_Wanted = set[tuple[int, int | None]] | None
"""A set of (topic id, partition) pairs. A partition of None selects the whole topic; None selects everything."""


def _is_partition_requested(key: TopicPartition, wanted: _Wanted) -> bool:
    return wanted is None or key in wanted or (key.topic_id, None) in wanted


LIMIT_MS = 10_000
CREATE_WITHIN_MS = 10_000
PENDING_INTERVAL_MS = 200
"""Heartbeat interval for a member that is still due to get partitions and does not long-poll."""
INTERVAL_MAX_MS = 3_000
DOUBT_RETRY_MS = 20
"""The delay after which a client should request offsets again if a transaction is about to replace them."""


class GroupService:
    """The methods of ``raftmq.v1.Groups`` that members call; see ``GroupAdminService`` for the others."""

    def __init__(self, view: MetadataView, coordinator: Coordinator, consumer_timeout_ms: int) -> None:
        self._view = view
        self._consumer_timeout_ms = consumer_timeout_ms
        self._coordinator = coordinator
        self._topic_creation_task: asyncio.Task[None] | None = None

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.HEARTBEAT, self.heartbeat, target=self._route_heartbeat),
            unary(rpc_methods.COMMIT_OFFSETS, self.commit_offsets, target=self._route_commit_offsets),
            unary(rpc_methods.FETCH_OFFSETS, self.fetch_offsets, target=self._route_fetch_offsets),
            unary(rpc_methods.LIST_CONSUMER_GROUPS, self.list_groups, target=self._route_list_groups),
        ]

    # -- coordinator lookup ----------------------------------------------------------------------------------------

    def coordinator_of(self, name: str, *, create: bool) -> GroupId:
        """Return the Raft group that coordinates a consumer group.

        Raises NotReady while the coordinators are being created or are not yet known here, and UnknownGroup if there
        are none and `create` is false. Calls from members set `create`, because a member knows better than a lagging
        node that its group exists.
        """
        topic = self._view.image.topics.get(GROUPS_TOPIC)
        if topic is not None:
            return topic.partitions[partition_for_key(name.encode(), len(topic.partitions))].group
        if create:
            self._start_creating_groups_topic()
            raise NotReady("the consumer group coordinators are still being created: try again")
        if not self._view.controller.is_current():
            raise NotReady("this node has not yet received the current consumer groups from the controller")
        raise UnknownGroup(f"there is no consumer group {name}", field="group")

    def _start_creating_groups_topic(self) -> None:
        if self._topic_creation_task is None or self._topic_creation_task.done():
            self._topic_creation_task = asyncio.create_task(self._ensure_groups_topic(), name="create-groups-topic")

    async def _ensure_groups_topic(self) -> None:
        try:
            await self._view.controller.ensure_groups_topic(CREATE_WITHIN_MS)
        except RaftmqError:
            return  # calls that wait for the topic try again, and report the error in the end

    def names(self) -> Mapping[int, str]:
        """Return all topic names by id."""
        return self._view.image.topic_names

    # -- Heartbeat -------------------------------------------------------------------------------------------------

    def _route_heartbeat(self, request: groups_pb2.HeartbeatRequest) -> LeaderTarget:
        name = validate_group_name(request.group)
        check_heartbeat(request)
        return LeaderTarget(self.coordinator_of(name, create=True), heartbeat_wait_ms(request) + LIMIT_MS)

    async def heartbeat(
        self, request: groups_pb2.HeartbeatRequest, context: CallContext
    ) -> groups_pb2.HeartbeatResponse:
        raft_group = self.coordinator_of(request.group, create=True)
        self._reject_hung_member(raft_group, request)
        ids = self._topic_ids_by_name(raft_group, request)
        if not self._view.controller.is_current():
            expect_known_topics(request, ids)
        beat = to_member_heartbeat(request, ids)
        wait_ms = min(heartbeat_wait_ms(request), max(0, context.remaining_ms - PENDING_INTERVAL_MS))
        standing = await self._coordinator.heartbeat(
            raft_group, request.group, beat, wait_ms, context.cap_to_remaining(LIMIT_MS)
        )
        names = {key.topic_id: name for key in standing.assigned if (name := self.names().get(key.topic_id))}
        names.update(standing.topics)
        response = groups_pb2.HeartbeatResponse(
            header=self._view.header(raft_group),
            member_epoch=standing.epoch,
            assigned=group_partitions_by_topic(standing.assigned, names),
        )
        interval_ms = min(standing.session_timeout_ms // 3, INTERVAL_MAX_MS)
        response.heartbeat_interval.FromMilliseconds(interval_ms if standing.is_settled else PENDING_INTERVAL_MS)
        response.session_timeout.FromMilliseconds(standing.session_timeout_ms)
        return response

    def _reject_hung_member(self, raft_group: GroupId, request: groups_pb2.HeartbeatRequest) -> None:
        """Raise NotReady if a member has exceeded the consumer timeout, and another could take its partitions.

        The member is not removed at once, because it may use its partitions until its session expires.
        """
        processing_ms = read_duration_ms(request, "processing_time", 0, low=0, high=2**53)
        if request.leave or not 0 < self._consumer_timeout_ms <= processing_ms:
            return
        group = self._coordinator.machine(raft_group).groups.get(request.group)
        if group is not None and any(member_id != request.member_id for member_id in group.members):
            raise NotReady(
                f"the member has been processing one record or batch for {processing_ms} ms, but "
                f"timeouts.consumer_timeout_ms is {self._consumer_timeout_ms}: its partitions go to other members, "
                "and it can rejoin when it has finished",
                field="processing_time",
                retry_after_ms=HUNG_RETRY_MS,
            )

    def _topic_ids_by_name(self, raft_group: GroupId, request: groups_pb2.HeartbeatRequest) -> dict[str, int]:
        """Return the ids of the member's topics by name.

        Ids stored in the group take precedence over possibly stale metadata.
        """
        topics = self._view.image.topics
        ids = {owned.topic: topics[owned.topic].topic_id for owned in request.owned if owned.topic in topics}
        group = self._coordinator.machine(raft_group).groups.get(request.group)
        return ids if group is None else ids | {topic.name: topic.topic_id for topic in group.facts.values()}

    # -- offsets ---------------------------------------------------------------------------------------------------

    def _route_commit_offsets(self, request: groups_pb2.CommitOffsetsRequest) -> LeaderTarget:
        name = validate_group_name(request.group)
        check_commit(request)
        return LeaderTarget(self.coordinator_of(name, create=True), LIMIT_MS)

    async def commit_offsets(
        self, request: groups_pb2.CommitOffsetsRequest, context: CallContext
    ) -> groups_pb2.CommitOffsetsResponse:
        raft_group = self.coordinator_of(request.group, create=True)
        if request.from_mirror and not await self._view.controller.catch_up(context.cap_to_remaining(LIMIT_MS) // 2):
            raise NotReady("this node cannot confirm that the topics are still mirrored: the controller is unreachable")
        wanted, refused = split_committable_offsets(request, self._view)
        errors: list[RaftmqError | None] = []
        if wanted:
            errors = await self._commit(raft_group, request, tuple(wanted), context)
        names = self.names()
        for (key, _), error in zip(wanted, errors, strict=True):
            if error is not None:
                refused.append(refused_offset(names.get(key.topic_id, ""), key.partition, error))
        if len(refused) == len(request.offsets) and len({rejected.error.reason for rejected in refused}) == 1:
            raise grpc_status.from_message(refused[0].error)
        return groups_pb2.CommitOffsetsResponse(header=self._view.header(raft_group), refused=refused)

    async def _commit(
        self,
        raft_group: GroupId,
        request: groups_pb2.CommitOffsetsRequest,
        wanted: tuple[tuple[TopicPartition, Position], ...],
        context: CallContext,
    ) -> list[RaftmqError | None]:
        """Commit the offsets and return an error or None for each."""
        commit = Commit(request.member_id, request.member_epoch, wanted, request.rewind)
        if not request.HasField("transaction"):
            if request.member_id and not request.rewind:
                group = self._coordinator.machine(raft_group).groups.get(request.group)
                commit = replace(commit, forbids_rewind=group is not None and group.classic is not None)
            return await self._coordinator.change(raft_group, request.group, commit, context.cap_to_remaining(LIMIT_MS))

        transaction = request.transaction

        async def enlist() -> None:
            await self._view.transactions.enlist(transaction, [], [request.group], context.cap_to_remaining(LIMIT_MS))

        producer_id = ProducerId(transaction.producer_id)
        epoch = transaction.producer_epoch
        commit = replace(commit, producer_id=producer_id, producer_epoch=epoch)
        timeout_ms = context.cap_to_remaining(LIMIT_MS)
        return await self._coordinator.commit_transactional_offsets(
            raft_group, request.group, commit, enlist, timeout_ms
        )

    def _route_fetch_offsets(self, request: groups_pb2.FetchOffsetsRequest) -> LeaderTarget:
        name = validate_group_name(request.group)
        if sum(len(topic.partitions) for topic in request.topics) > OFFSETS_MAX:
            raise InvalidArgument(f"a request may name at most {OFFSETS_MAX} partitions", field="topics")
        return LeaderTarget(self.coordinator_of(name, create=bool(request.member_id)), LIMIT_MS)

    async def fetch_offsets(
        self, request: groups_pb2.FetchOffsetsRequest, context: CallContext
    ) -> groups_pb2.FetchOffsetsResponse:
        raft_group = self.coordinator_of(request.group, create=bool(request.member_id))
        machine = await self._coordinator.linearizable_state(raft_group, context.cap_to_remaining(LIMIT_MS))
        group = machine.groups.get(request.group)
        response = groups_pb2.FetchOffsetsResponse(header=self._view.header(raft_group))
        if group is None and request.member_id:
            raise UnknownMember(f"consumer group {request.group} has no members", field="member_id")
        if group is None:
            raise UnknownGroup(f"there is no consumer group {request.group}", field="group")
        if request.member_id:
            group.member(request.member_id)
            if request.member_epoch > group.epoch:
                raise StaleMember(
                    f"member epoch {request.member_epoch} is higher than the consumer group's current epoch",
                    field="member_epoch",
                )
        names = self.names()
        wanted = self._requested_partitions(request)
        if request.member_id:
            assigned = group.assigned_partitions(request.member_id)
            owned = [key for key in assigned if group.owners[key].since <= request.member_epoch]
            response.assigned.extend(group_partitions_by_topic(owned, names))
        doubtful = [key for key in group.pending if _is_partition_requested(key, wanted)]
        if doubtful and not request.despite_transactions:
            raise NotReady(
                f"an open transaction has pending offsets for consumer group {group.name}: retry when it has ended",
                retry_after_ms=DOUBT_RETRY_MS,
            )
        response.in_doubt.extend(group_partitions_by_topic(doubtful, names))
        for key, committed in sorted(group.offsets.items()):
            if _is_partition_requested(key, wanted):
                if not self._view.image.has_seen_topic_creation(key.topic_id):
                    raise NotReady(
                        f"the consumer group has offsets for topic id {key.topic_id}, which is not in this node's "
                        "metadata yet"
                    )
                if key.topic_id in names:
                    position = committed.position
                    entry = response.offsets.add(
                        topic=names[key.topic_id],
                        partition=key.partition,
                        offset=position.offset,
                        metadata=position.metadata,
                        leader_epoch=position.leader_epoch,
                    )
                    entry.committed_at.FromMilliseconds(committed.wall_ms)
        return response

    def _requested_partitions(self, request: groups_pb2.FetchOffsetsRequest) -> _Wanted:
        if not request.topics:
            return None
        wanted: set[tuple[int, int | None]] = set()
        for position, named in enumerate(request.topics):
            topic = self._view.topic(named.topic, f"topics[{position}].topic", named.topic_id)
            wanted.update(TopicPartition(topic.topic_id, number) for number in named.partitions)
            if not named.partitions:
                wanted.add((topic.topic_id, None))
        return wanted

    # -- ListConsumerGroups ------------------------------------------------------------------------------------

    def _route_list_groups(self, request: groups_pb2.ListConsumerGroupsRequest) -> Responders:
        topic = self._view.image.topics.get(GROUPS_TOPIC)
        if topic is None:
            return LeaderTarget(CONTROLLER_GROUP, LIMIT_MS)  # it knows best whether there are any
        if request.HasField("coordinator"):
            if request.coordinator >= len(topic.partitions):
                raise InvalidArgument(
                    f"the index of a group coordinator must be less than {len(topic.partitions)}", field="coordinator"
                )
            return LeaderTarget(topic.partitions[request.coordinator].group, LIMIT_MS)
        parts = [
            SubRequest(
                groups_pb2.ListConsumerGroupsRequest(coordinator=partition.partition, topic=request.topic),
                target=LeaderTarget(partition.group, LIMIT_MS),
            )
            for partition in topic.partitions
        ]
        return FanOut(parts, self._merge_listings, LIMIT_MS, until=is_error)

    async def list_groups(
        self, request: groups_pb2.ListConsumerGroupsRequest, context: CallContext
    ) -> groups_pb2.ListConsumerGroupsResponse:
        topic = self._view.image.topics.get(GROUPS_TOPIC)
        response = groups_pb2.ListConsumerGroupsResponse(header=self._view.controller_header())
        if topic is None or not request.HasField("coordinator"):
            return response
        raft_group = topic.partitions[request.coordinator].group
        machine = await self._coordinator.linearizable_state(raft_group, context.cap_to_remaining(LIMIT_MS))
        read = self._view.image.topics.get(request.topic)
        for name, group in sorted(machine.groups.items()):
            if request.topic and not (read and group.reads_topic(read.topic_id, read.name)):
                continue
            topics = sorted({topic for member in group.members.values() for topic in member.topics})
            response.groups.add(group=name, members=group.size, group_epoch=group.epoch, topics=topics)
        return response

    def _merge_listings(
        self, answers: Answers[SubRequest, groups_pb2.ListConsumerGroupsResponse]
    ) -> groups_pb2.ListConsumerGroupsResponse:
        groups = [group for answer in all_responses_or_raise(answers) for group in answer.groups]
        groups.sort(key=lambda group: group.group)
        return groups_pb2.ListConsumerGroupsResponse(header=self._view.controller_header(), groups=groups)
