"""The KIP-848 consumer group protocol, in which the coordinator assigns the partitions.

    ConsumerGroupHeartbeat ──> Groups.Heartbeat ──> the member's assignment

raftmq's own consumers work the same way, so gRPC and KIP-848 members can share a group. A partition gets a new owner
when the old one has reported its revocation, or its session has expired.

In a request, null means "unchanged". Each response contains the whole assignment, so a client that loses a response
needs only the next one.

A member that omits its partitions has given up none that a response has announced to it. Unlike Kafka, the coordinator
can give a partition to a member and revoke it again between two heartbeats. The member then sees no change, and would
never report that revocation, so its silence counts as the confirmation. That is safe, because it has never read the
partition. Only this node's responses in its current term are known, so whatever a member owned before counts as
announced.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING
from uuid import UUID

from raftmq.common import rpc_methods
from raftmq.common.ids import Term
from raftmq.common.name_patterns import TopicPattern
from raftmq.core.consumer_groups.classic_assignments import CONSUMER_PROTOCOL, protocol_type_of
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import ClassicMembers, TopicPartition, partition_numbers_by_topic
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import (
    FencedMember,
    InvalidArgument,
    NotReady,
    PermissionDenied,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownTopic,
)
from raftmq.node.scheduling.scheduler import pause
from raftmq.protocols.kafka.groups.classic_coordinator import SWITCH_PAUSE_S, ClassicGroupHandlers
from raftmq.protocols.kafka.groups.group_coordinators import GroupCoordinators, authorize_membership
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError, coordinator_error_code
from raftmq.v1 import groups_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


LEAVE, PAUSE = -1, -2
"""The epochs with which a member leaves for good, or to return under its instance id."""
SESSION_MS = 45_000
"""Kafka's default session timeout. In this protocol, clients do not choose it."""
INTERVAL_MIN_MS = 2_000
"""The shortest heartbeat interval. Clients wait for a response only until their next heartbeat."""
REBALANCE_MS = range(1_000, 3_600_001)
CALL_MS = 5_000
FORGET_AFTER_S = 120.0
"""A client's cached fields are dropped after it has been silent for this long."""
TOPICS_AT_ONCE = 100
"""The number of topic names that are matched against a pattern before yielding to the event loop."""
PATTERNS_MAX = 1_000
NO_TOPIC = "."
"""An invalid topic name, which stands for an empty subscription."""
ASSIGNORS = {"uniform": groups_pb2.ASSIGNOR_STICKY, "range": groups_pb2.ASSIGNOR_RANGE}
"""The assignors by Kafka's names. "uniform" balances evenly with few moves, as STICKY does here."""


@dataclass(slots=True)
class _CachedHeartbeatFields:
    """The cached heartbeat fields of a group member, which the client sends once and omits from later heartbeats."""

    host: str
    instance_id: str
    names: Sequence[str]
    """The topics that it subscribes to by name."""
    pattern: str
    """The regular expression for further topics, if any."""
    last_seen_at: float
    term: Term | None
    """The coordinator's term at the last heartbeat."""
    announced: set[TopicPartition]
    """The partitions that the member owns, and may have heard of. Concurrent heartbeats share this set."""


class ConsumerHeartbeatHandler:
    """Handles ConsumerGroupHeartbeat."""

    def __init__(self, coordinators: GroupCoordinators, classic: ClassicGroupHandlers) -> None:
        self._coordinators = coordinators
        self._classic_groups = classic
        self._cached_fields_by_member: dict[tuple[str, str], _CachedHeartbeatFields] = {}
        """The keys are the group and the member id."""
        self._topic_pattern_cache: dict[str, tuple[TopicPattern, Mapping[str, TopicRecord], Sequence[str]]] = {}
        """Each compiled pattern, with the topics that it was last matched against and the names that matched."""

    def host_of(self, group: str, member_id: str) -> str:
        """Return a member's address, or an empty string if it has not contacted this node."""
        client = self._cached_fields_by_member.get((group, member_id))
        return "" if client is None else client.host

    def forget_silent_members(self) -> None:
        """Drop the cached fields of members that have stopped sending heartbeats. Call this periodically."""
        since = asyncio.get_running_loop().time() - FORGET_AFTER_S
        self._cached_fields_by_member = {
            key: client for key, client in self._cached_fields_by_member.items() if client.last_seen_at >= since
        }

    async def heartbeat(
        self, request: request_types.ConsumerGroupHeartbeat, _version: int, session: KafkaSession
    ) -> Response:
        """Handle a heartbeat, with which a member joins, gets its assignment, confirms revocations or leaves."""
        member_id = request.member_id or secrets.token_hex(16)  # before version 1, the coordinator may choose it
        try:
            name = authorize_membership(request.group_id, session)
            if request.member_epoch == 0 and request.instance_id:
                await self._classic_groups.supersede_static_member(name, request.instance_id)
            group = self._coordinators.find_group(name)
            if request.member_epoch == PAUSE:  # it keeps its partitions until its session expires
                if group is not None and member_id in group.members:
                    self._classic_groups.note_static_member_stopped(name, group.members[member_id])
                return {"member_id": member_id, "member_epoch": PAUSE}
            client = self._merge_heartbeat_fields(request, member_id, group, session)
            if request.member_epoch == 0 and group is not None and group.classic is not None:
                return await _defer_join_of_classic_group(group.classic)
            beat = _to_heartbeat_request(request, member_id, client, session)
            is_new = not (request.subscribed_topic_names is None and request.subscribed_topic_regex is None)
            if is_new or client.pattern or (request.member_epoch == 0 and client.names):
                beat.topics.extend(await self._subscribed_topics(client, session, request.group_id))
            response = await session.call(rpc_methods.HEARTBEAT, beat, CALL_MS, patient=False)
            if request.member_epoch != LEAVE:
                client.announced &= _owned_partitions(self._coordinators.find_group(name), member_id)
                client.announced |= {
                    TopicPartition(topic.topic_id, number) for topic in response.assigned for number in topic.partitions
                }
        except GroupError as error:
            return _error_response(error.code)
        except RaftmqError as error:
            if type(error) is PreconditionFailed and (classic := self._find_classic_members(request.group_id, session)):
                return await _defer_join_of_classic_group(
                    classic
                )  # they took the group while this join was being replicated
            return _error_response(_heartbeat_error_code(error), error.message)
        if request.member_epoch == LEAVE:
            self._cached_fields_by_member.pop((request.group_id, member_id), None)
            return {"member_id": member_id, "member_epoch": LEAVE}
        return {
            "member_id": member_id,
            "member_epoch": response.member_epoch,
            "heartbeat_interval_ms": max(response.heartbeat_interval.ToMilliseconds(), INTERVAL_MIN_MS),
            "assignment": {
                "topic_partitions": [
                    {"topic_id": UUID(int=topic.topic_id), "partitions": topic.partitions}
                    for topic in response.assigned
                ]
            },
        }

    def _find_classic_members(self, group: str, session: KafkaSession) -> ClassicMembers | None:
        with suppress(GroupError, RaftmqError):
            logged_group = self._coordinators.find_group(authorize_membership(group, session))
            return None if logged_group is None else logged_group.classic
        return None

    def _merge_heartbeat_fields(
        self,
        request: request_types.ConsumerGroupHeartbeat,
        member_id: str,
        group: ConsumerGroup | None,
        session: KafkaSession,
    ) -> _CachedHeartbeatFields:
        """Merge a heartbeat's fields into those cached from the member's earlier heartbeats, and return the result.

        The instance id is kept so that a replaced static member is fenced: after any other error it would rejoin and
        replace its successor.
        """
        previous = self._cached_fields_by_member.get(
            (request.group_id, member_id), _CachedHeartbeatFields("", "", (), "", 0.0, None, set())
        )
        term = self._coordinators.term(request.group_id)
        if term != previous.term:
            previous.announced |= _owned_partitions(group, member_id)
        names = request.subscribed_topic_names
        pattern = request.subscribed_topic_regex
        client = _CachedHeartbeatFields(
            session.host,
            request.instance_id or previous.instance_id,
            previous.names if names is None else names,
            previous.pattern if pattern is None else pattern,
            asyncio.get_running_loop().time(),
            term,
            previous.announced,
        )
        self._cached_fields_by_member[request.group_id, member_id] = client
        return client

    async def _subscribed_topics(
        self, client: _CachedHeartbeatFields, session: KafkaSession, group: str
    ) -> Collection[str]:
        """Return the topics that the member named, and those that match its pattern and that it may read.

        Raise InvalidArgument if the pattern is invalid.
        """
        names = set(client.names)
        for name in await self._topics_matching(client.pattern) if client.pattern else ():
            with suppress(RaftmqError):
                session.authorize(rpc_methods.HEARTBEAT, groups_pb2.HeartbeatRequest(group=group, topics=[name]))
                names.add(name)
        return names or {NO_TOPIC}

    async def _topics_matching(self, text: str) -> Sequence[str]:
        topics = self._coordinators.image.topics
        pattern, matched_against, matched_topics = self._topic_pattern_cache.get(text, (None, None, ()))
        if pattern is None:
            try:
                pattern = TopicPattern(text)
            except ValueError as error:
                raise InvalidArgument(str(error), field="pattern") from None
        if matched_against is not topics:
            matching: list[str] = []
            for number, topic in enumerate(topics.values(), 1):
                if topic.kind is TopicKind.RECORDS and pattern.matches(topic.name):
                    matching.append(topic.name)
                if number % TOPICS_AT_ONCE == 0:
                    await pause()
            matched_topics = matching
            if len(self._topic_pattern_cache) >= PATTERNS_MAX:
                self._topic_pattern_cache.clear()
            self._topic_pattern_cache[text] = pattern, topics, matched_topics
        return matched_topics


def _to_heartbeat_request(
    request: request_types.ConsumerGroupHeartbeat,
    member_id: str,
    client: _CachedHeartbeatFields,
    session: KafkaSession,
) -> groups_pb2.HeartbeatRequest:
    """Translate a Kafka ConsumerGroupHeartbeat to raftmq's heartbeat request, without changing the subscribed topics.

    This can raise InvalidArgument.
    """
    beat = groups_pb2.HeartbeatRequest(
        group=request.group_id,
        member_id=member_id,
        member_epoch=max(request.member_epoch, 0),
        instance_id=client.instance_id,
        rack=request.rack_id or "",
        owned=_reported_partitions(request, client),
        leave=request.member_epoch == LEAVE,
        client_id="".join(filter(str.isprintable, session.client_id))[:250],
    )
    if request.server_assignor:
        if request.server_assignor not in ASSIGNORS:
            raise InvalidArgument(f"must be one of the supported assignors: {', '.join(ASSIGNORS)}", field="assignor")
        beat.assignor = ASSIGNORS[request.server_assignor]
    beat.session_timeout.FromMilliseconds(SESSION_MS)
    if request.rebalance_timeout_ms > 0:
        timeout_ms = min(max(request.rebalance_timeout_ms, REBALANCE_MS.start), REBALANCE_MS.stop - 1)
        beat.rebalance_timeout.FromMilliseconds(timeout_ms)
    return beat


def _owned_partitions(group: ConsumerGroup | None, member_id: str) -> set[TopicPartition]:
    """Return the partitions that no other member may read, according to the coordinator's log."""
    return set() if group is None else {*group.assigned_partitions(member_id), *group.partitions_to_revoke(member_id)}


def _reported_partitions(
    request: request_types.ConsumerGroupHeartbeat, client: _CachedHeartbeatFields
) -> Iterable[groups_pb2.TopicPartitions]:
    """Return the partitions that the member may still be reading."""
    keys: Iterable[TopicPartition] = client.announced
    if request.topic_partitions is not None:
        keys = (
            TopicPartition(topic.topic_id.int, partition)
            for topic in request.topic_partitions
            for partition in topic.partitions or ()
        )
    try:
        return [
            groups_pb2.TopicPartitions(topic_id=at, partitions=numbers)
            for at, numbers in partition_numbers_by_topic(keys).items()
        ]
    except ValueError:
        raise InvalidArgument("contains an invalid topic id or partition number", field="topic_partitions") from None


def _error_response(code: ErrorCode, message: str | None = None) -> Response:
    return {"error_code": code, "error_message": message}


async def _defer_join_of_classic_group(classic: ClassicMembers) -> Response:
    """Answer a member that joins a classic group. Clients retry this error, so a rolling deployment can switch the
    group's protocol.

    Only a joining member may get it. One whose session has expired would keep reading its former partitions.
    """
    if protocol_type_of(classic) != CONSUMER_PROTOCOL:
        return _error_response(ErrorCode.INCONSISTENT_GROUP_PROTOCOL, "the group's members are not consumers")
    await asyncio.sleep(SWITCH_PAUSE_S)
    return _error_response(
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, "waiting until the members of the classic protocol have left the group"
    )


def _heartbeat_error_code(error: RaftmqError) -> ErrorCode:
    """Map a heartbeat error to a Kafka error code that KIP-848 clients handle correctly."""
    match error:
        case NotReady(field="member_id") | StaleMember():
            return ErrorCode.FENCED_MEMBER_EPOCH  # the session has expired, so the member rejoins
        case NotReady():
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        case UnknownTopic():  # a missing topic is not an error, so this one is hidden by ACLs
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        case PermissionDenied() if error.field.startswith("topics"):
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        case InvalidArgument(field="pattern"):
            return ErrorCode.INVALID_REGULAR_EXPRESSION
        case InvalidArgument(field="assignor"):
            return ErrorCode.UNSUPPORTED_ASSIGNOR
        case FencedMember():
            return ErrorCode.FENCED_INSTANCE_ID
    if type(error) is PreconditionFailed:  # the group has reached its limit of members or topics
        return ErrorCode.GROUP_MAX_SIZE_REACHED
    return coordinator_error_code(error)
