"""The members of share groups, and ShareGroupHeartbeat.

Leases keep the members apart, and assignments only spread the work. So the membership is kept only in the coordinator's
memory. A new coordinator answers UNKNOWN_MEMBER_ID, after which the members rejoin.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from uuid import UUID

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import GroupId, Term
from raftmq.core.metadata.share_groups import TOPICS_MAX
from raftmq.errors import RaftmqError
from raftmq.node.client_context import NAME_SHOWN, NodeAccess
from raftmq.node.scheduling.scheduler import Extension
from raftmq.protocols import privileged_calls
from raftmq.protocols.kafka.groups.classic_coordinator import ClassicGroupHandlers
from raftmq.protocols.kafka.groups.group_coordinators import (
    AuthorizedGroupName,
    GroupCoordinators,
    authorize_membership,
)
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.share import share_configs
from raftmq.protocols.kafka.share.share_assignor import AssignedTopic, Subscriptions
from raftmq.protocols.kafka.share.share_store import CHANGE_WITHIN_MS, ShareGroupStore, check_name
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError, share_group_error_fields
from raftmq.v1 import groups_pb2, queue_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


JOIN, LEAVE = 0, -1
"""The member epochs with which a member joins and leaves."""
MEMBERS_MAX = 1_000
ID_BYTES_MAX = 120
NAME_CHARACTERS_MAX = 249


@dataclass(slots=True)
class ShareMember:
    user: str
    client_id: str
    host: str
    rack: str | None = None
    subscribed: Sequence[str] = ()
    assigned: Sequence[AssignedTopic] = ()
    epoch: int = JOIN
    confirmed_epoch: int = JOIN
    """The epoch in the member's latest heartbeat, which it repeats if the response was lost."""
    quota_principal: str = ""
    last_seen_at: float = 0.0
    expires_at: float = 0.0


@dataclass(slots=True)
class ShareMembership:
    """The members of one share group, during one term of its coordinator."""

    term: Term
    complete_at: float
    """The loop time by which the members of the previous coordinator have rejoined."""
    extension: Extension
    epoch: int = 0
    members: dict[str, ShareMember] = field(default_factory=dict)
    subscriptions: Subscriptions = field(default_factory=Subscriptions)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while the group's queue groups are created, reset or deleted."""
    starts_ms: dict[str, int] = field(default_factory=dict)
    """The times to which new queue groups must seek before their topics are assigned, for ``by_duration``."""
    initialized: dict[str, set[int]] = field(default_factory=dict)
    """The partitions that have a start offset, for each topic that a reset has added and no member has subscribed to.
    A queue group covers all partitions of its topic, but Kafka initializes only those that a reset names."""

    def expire(self) -> None:
        now = _loop_time()
        for member_id in [member_id for member_id, member in self.members.items() if member.expires_at <= now]:
            member = self.members[member_id]
            if member.expires_at + self.extension(now - member.last_seen_at, member.quota_principal) <= now:
                self.remove(member_id)

    def put(self, member_id: str, member: ShareMember, topics: Sequence[str]) -> None:
        """Add or replace a member, with a subscription to the sorted `topics`."""
        existing_member = self.members.get(member_id)
        if (before := () if existing_member is None else existing_member.subscribed) != topics:
            self.subscriptions.remove(member_id, before)
            self.subscriptions.add(member_id, topics)
        self.members[member_id], member.subscribed = member, topics

    def remove(self, member_id: str) -> None:
        if (member := self.members.pop(member_id, None)) is not None:
            self.subscriptions.remove(member_id, member.subscribed)
            self.epoch += 1

    def expect_empty(self) -> None:
        """Raise GroupError if the group has members, or if some may not have found this coordinator yet."""
        self.expire()
        if self.members:
            raise GroupError(ErrorCode.NON_EMPTY_GROUP, "the share group has members: stop its consumers first")
        if _loop_time() < self.complete_at:
            raise GroupError(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, "the group's coordinator has just changed")


def check_member_id(member_id: str | None) -> None:
    if not member_id or len(member_id.encode()) > ID_BYTES_MAX or not member_id.isprintable():
        raise GroupError(ErrorCode.INVALID_REQUEST, f"a member id must be 1 to {ID_BYTES_MAX} bytes of printable text")


class ShareMemberHandlers:
    """Handles ShareGroupHeartbeat, and keeps the members of the share groups that this node coordinates."""

    def __init__(
        self, node: NodeAccess, coordinators: GroupCoordinators, classic: ClassicGroupHandlers, store: ShareGroupStore
    ) -> None:
        self._node = node
        self._coordinators = coordinators
        self._classic_handlers = classic
        self._store = store
        self._groups: dict[str, ShareMembership] = {}
        self._coordinator_terms: dict[GroupId | None, tuple[Term, float]] = {}
        """The latest term in which this node led each coordinator partition, and when it was first noticed."""

    def sweep(self) -> None:
        """Expire members, and notice which groups have moved to or from this node. Call this periodically."""
        before = self._groups
        self._groups = {}
        for name in (*self._store.image.share_groups, *before):
            with suppress(GroupError):
                term = self._coordinators.term(name)
                self._term_began_at(name, term)
                if (group := before.get(name)) is not None and group.term == term:
                    group.expire()
                    if group.members or group.lock.locked() or self._store.get(name).exists:
                        self._groups[name] = group

    def _term_began_at(self, name: str, term: Term) -> float:
        at = self._coordinators.group_id(name)
        if at not in self._coordinator_terms or self._coordinator_terms[at][0] != term:
            self._coordinator_terms[at] = term, _loop_time()
        return self._coordinator_terms[at][1]

    def is_consumer_group(self, name: AuthorizedGroupName) -> bool:
        """Return whether a consumer group has this name. Raise GroupError unless this node is the coordinator.

        If both kinds of group were created at the same moment, the name belongs to the consumer group.
        """
        return self._coordinators.find_group(name) is not None or bool(self._classic_handlers.group(name).members)

    def membership(self, name: AuthorizedGroupName, *, creates: bool = False) -> ShareMembership:
        """Return the members of a share group. Raise GroupError if this node is not its coordinator, or if the group is
        missing and the caller does not create it.
        """
        if self.is_consumer_group(name):
            raise GroupError(ErrorCode.GROUP_ID_NOT_FOUND, f"group {name} is a consumer group, not a share group")
        record = self._store.get(name)
        term = self._coordinators.term(name)
        group = self._groups.get(name)
        if not record.exists:
            if not self._node.cluster.is_current():
                raise GroupError(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
            if not creates:
                raise GroupError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no share group {name}")
        if group is None or group.term != term:
            interval_s = int(share_configs.config_or_default(record, share_configs.HEARTBEAT_INTERVAL)) / 1000
            complete_at = self._term_began_at(name, term) + 2 * interval_s
            group = self._groups[name] = ShareMembership(
                term, complete_at if record.exists else 0.0, self._coordinators.extension_s
            )
        return group

    async def heartbeat(
        self, request: request_types.ShareGroupHeartbeat, _version: int, session: KafkaSession
    ) -> Response:
        try:
            _validate_heartbeat(request)
            name = authorize_membership(request.group_id, session)
            group = self.membership(name, creates=request.member_epoch == JOIN)
            member = _find_or_create_member(group, request, session)
            if request.member_epoch == LEAVE:
                group.remove(request.member_id)
                return {"member_id": request.member_id, "member_epoch": LEAVE}
            topics = member.subscribed if request.subscribed_topic_names is None else request.subscribed_topic_names
            session.authorize(rpc_methods.HEARTBEAT, groups_pb2.HeartbeatRequest(group=name, topics=topics))
            member.rack = (request.rack_id or "")[:NAME_SHOWN] or member.rack
            record = self._store.get(name)
            member.quota_principal = session.quota_principal
            member.last_seen_at = _loop_time()
            member.expires_at = (
                _loop_time() + int(share_configs.config_or_default(record, share_configs.SESSION_TIMEOUT)) / 1000
            )
            group.put(request.member_id, member, sorted({sys.intern(topic) for topic in topics}))
            await self._assign_partitions(name, group, request.member_id, member, session)
        except (GroupError, RaftmqError) as error:
            return share_group_error_fields(error)
        return {
            "member_id": request.member_id,
            "member_epoch": member.epoch,
            "heartbeat_interval_ms": int(share_configs.config_or_default(record, share_configs.HEARTBEAT_INTERVAL)),
            "assignment": assignment_of(member.assigned),
        }

    async def _assign_partitions(
        self,
        name: AuthorizedGroupName,
        group: ShareMembership,
        member_id: str,
        member: ShareMember,
        session: KafkaSession,
    ) -> None:
        """Give the member its share of the partitions, and raise its epoch if that changes anything."""
        try:
            async with group.lock:
                await self.add_topics(name, group, member.subscribed, session)
        except RaftmqError:
            if member.epoch == JOIN:
                group.remove(member_id)
            raise
        if group.members.get(member_id) is not member:
            raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID, "the member has left or rejoined meanwhile")
        for subscribed in member.subscribed:
            group.initialized.pop(subscribed, None)
        present = self._store.queue_groups(name).keys() - group.starts_ms.keys()
        topics = [
            topic
            for topic_name in member.subscribed
            if topic_name in present and (topic := self._store.topic(topic_name))
        ]
        assigned = group.subscriptions.assignment_of(member_id, topics)
        if member.epoch == JOIN or assigned != member.assigned:
            group.epoch += 1
            member.epoch = group.epoch
        member.assigned = assigned

    def has_start_offset(self, name: AuthorizedGroupName, topic: str, partition: int) -> bool:
        """Return whether a partition of one of the group's topics has a start offset. See ``ShareMembership``."""
        group = self._groups.get(name)
        return group is None or topic not in group.initialized or partition in group.initialized[topic]

    async def add_topics(
        self, name: AuthorizedGroupName, group: ShareMembership, topics: Sequence[str], session: KafkaSession
    ) -> Collection[str]:
        """Create the group and its missing queue groups, at the configured start, and return the topics of those. The
        caller holds the group's lock.

        If the coordinator fails before it has sought to the start of ``by_duration``, the queue group starts at the
        earliest offset, so that nothing is skipped.
        """
        created = await self._store.add_topics(name, topics, session)
        if created and (duration_ms := share_configs.offset_reset_duration_ms(self._store.get(name))) is not None:
            group.starts_ms |= dict.fromkeys(created, max(0, self._node.wall_ms() - duration_ms))
        for topic, start_ms in list(group.starts_ms.items()):
            if topic in self._store.queue_groups(name):
                request = queue_pb2.SeekGroupRequest(topic=topic, group=name)
                request.appended_at.FromMilliseconds(start_ms)
                node = session.with_node_permissions(privileged_calls.SHARE_GROUP_START)
                for partition in (await node.call(rpc_methods.SEEK_GROUP, request, CHANGE_WITHIN_MS)).partitions:
                    if partition.HasField("error"):
                        raise grpc_status.from_message(partition.error)
            del group.starts_ms[topic]
        return created


def _validate_heartbeat(request: request_types.ShareGroupHeartbeat) -> None:
    check_name(request.group_id)
    check_member_id(request.member_id)
    topics = request.subscribed_topic_names or ()
    if request.member_epoch < LEAVE:
        raise GroupError(ErrorCode.INVALID_REQUEST, f"the member epoch {request.member_epoch} is invalid")
    if request.member_epoch == JOIN and not topics:
        raise GroupError(ErrorCode.INVALID_REQUEST, "a member must name its topics when it joins the group")
    if len(topics) > TOPICS_MAX or any(len(topic) > NAME_CHARACTERS_MAX for topic in topics):
        raise GroupError(
            ErrorCode.INVALID_REQUEST,
            f"a member can subscribe to {TOPICS_MAX} topics, with names of up to {NAME_CHARACTERS_MAX} characters",
        )


def _find_or_create_member(
    group: ShareMembership, request: request_types.ShareGroupHeartbeat, session: KafkaSession
) -> ShareMember:
    """Return the member that has sent a heartbeat, or a new one if it joins. Raise GroupError if it is not accepted."""
    member = group.members.get(request.member_id)
    if request.member_epoch == JOIN:
        group.expire()
        if request.member_id not in group.members and len(group.members) >= MEMBERS_MAX:
            raise GroupError(ErrorCode.GROUP_MAX_SIZE_REACHED, f"a share group can have {MEMBERS_MAX} members")
        return ShareMember(session.caller.name, session.client_id[:NAME_SHOWN], session.host)
    if member is None or member.user != session.caller.name:
        raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID, "the coordinator does not know this member, which must rejoin")
    if request.member_epoch not in (LEAVE, member.epoch, member.confirmed_epoch):
        raise GroupError(ErrorCode.FENCED_MEMBER_EPOCH, f"the member's epoch is {member.epoch}, so it must rejoin")
    member.confirmed_epoch = request.member_epoch
    return member


def assignment_of(topics: Sequence[AssignedTopic]) -> Response:
    return {
        "topic_partitions": [
            {"topic_id": UUID(int=topic.topic_id), "topic_name": topic.name, "partitions": topic.partitions}
            for topic in topics
        ]
    }


def _loop_time() -> float:
    return asyncio.get_running_loop().time()
