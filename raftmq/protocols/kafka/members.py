"""Members of Kafka's newer protocol for consumer groups (KIP-848), in which the coordinator assigns the partitions.

    ConsumerGroupHeartbeat ──> Groups.Heartbeat ──> what the member may read

That is how raftmq's own members work, so there is one kind of them, and members of both protocols share a group. A
partition has a new owner once the old one has reported that it reads it no more, or its session is over.

In a request, null means "as before". Where a member does not say which partitions it has, it has given up none. The
answer names the whole assignment each time, so that a client that has lost an answer needs nothing but the next one.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace
from uuid import UUID

from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import TopicPartition, numbers_by_topic
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records.state import TopicKind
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
from raftmq.protocols.kafka.errors import ErrorCode, GroupError, coordinator_code
from raftmq.protocols.kafka.group_coordinators import GroupCoordinators, admitted_reader
from raftmq.protocols.kafka.session import Answer, Session
from raftmq.protocols.kafka.topic_patterns import TopicPattern
from raftmq.v1 import groups_pb2

LEAVE, PAUSE = -1, -2
"""Epochs that a member names when it leaves: for good, or to come back under its instance id."""
SESSION_MS = 45_000
"""As Kafka has it: in this protocol clients do not choose it."""
INTERVAL_MIN_MS = 2_000
"""Clients wait no longer for an answer than until their next heartbeat."""
REBALANCE_MS = range(1_000, 3_600_001)
CALL_MS = 5_000
FORGET_AFTER_S = 120.0
"""What a client said of itself is forgotten when it was silent for so long."""
TOPICS_AT_ONCE = 100
"""So many names are compared with a pattern before others have their turn."""
PATTERNS_MAX = 1_000
NO_TOPIC = "."
"""A name that no topic can have: of what a member reads that subscribes to nothing yet."""
ASSIGNORS = {"uniform": groups_pb2.ASSIGNOR_STICKY}
"""By Kafka's names. Its "uniform" deals equal shares and moves little, which is what STICKY does here."""


@dataclass(slots=True)
class _Client:
    """What a member has said of itself, and later leaves out."""

    host: str
    instance_id: str
    names: Sequence[str]
    """Topics that it has named."""
    pattern: str
    """The names of further topics; "": there are none."""
    heard_at: float


class MemberHandlers:
    def __init__(self, coordinators: GroupCoordinators) -> None:
        self._coordinators = coordinators
        self._clients: dict[tuple[str, str], _Client] = {}
        """By group and member id."""
        self._patterns: dict[str, tuple[TopicPattern, Mapping[str, TopicRecord], Sequence[str]]] = {}
        """With the topics that were looked at, and the names of those that match."""

    def host_of(self, group: str, member_id: str) -> str:
        """The address of a member's client; "" if it has not called this node."""
        client = self._clients.get((group, member_id))
        return "" if client is None else client.host

    def forget_silent(self) -> None:
        """Drop what is known of clients that call no more; to be called now and then."""
        since = asyncio.get_running_loop().time() - FORGET_AFTER_S
        self._clients = {key: client for key, client in self._clients.items() if client.heard_at >= since}

    async def heartbeat(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Join, learn the assignment, confirm what was given up, and leave."""
        member_id = request.member_id or secrets.token_hex(16)  # before version 1, the coordinator may choose it
        try:
            group = self._coordinators.known(admitted_reader(request.group_id, session))
            if request.member_epoch == PAUSE:  # its partitions wait for it, until its session is over
                return {"member_id": member_id, "member_epoch": PAUSE}
            if group is not None and group.classic is not None:
                return _refusal(ErrorCode.INCONSISTENT_GROUP_PROTOCOL, "the group has members of the classic protocol")
            client = self._client(request, member_id, session)
            beat = _translated(request, member_id, group, client, session)
            is_new = not (request.subscribed_topic_names is None and request.subscribed_topic_regex is None)
            if is_new or client.pattern:
                beat.topics.extend(await self._subscribed(client, session, request.group_id))
            answer = await session.call("Groups.Heartbeat", beat, CALL_MS, patient=False)
        except GroupError as error:
            return _refusal(error.code)
        except RaftmqError as error:
            return _refusal(_code(error), error.message)
        if request.member_epoch == LEAVE:
            self._clients.pop((request.group_id, member_id), None)
            return {"member_id": member_id, "member_epoch": LEAVE}
        return {
            "member_id": member_id,
            "member_epoch": answer.member_epoch,
            "heartbeat_interval_ms": max(answer.heartbeat_interval.ToMilliseconds(), INTERVAL_MIN_MS),
            "assignment": {
                "topic_partitions": [
                    {"topic_id": UUID(int=topic.topic_id), "partitions": topic.partitions} for topic in answer.assigned
                ]
            },
        }

    def _client(self, request: SimpleNamespace, member_id: str, session: Session) -> _Client:
        """A member that was replaced by another one of its instance id has to learn just that: under any other error it
        would join again, and replace its successor."""
        known = self._clients.get((request.group_id, member_id), _Client("", "", (), "", 0.0))
        names, pattern = request.subscribed_topic_names, request.subscribed_topic_regex
        client = _Client(
            session.host,
            request.instance_id or known.instance_id,
            known.names if names is None else names,
            known.pattern if pattern is None else pattern,
            asyncio.get_running_loop().time(),
        )
        self._clients[request.group_id, member_id] = client
        return client

    async def _subscribed(self, client: _Client, session: Session, group: str) -> Collection[str]:
        """The topics that the member reads: those that it named, and those that match its pattern now, as far as it may
        read them. Raises InvalidArgument where the pattern is none."""
        names = set(client.names)
        for name in await self._matching(client.pattern) if client.pattern else ():
            with suppress(RaftmqError):
                session.expect_allowed("Groups.Heartbeat", groups_pb2.HeartbeatRequest(group=group, topics=[name]))
                names.add(name)
        return names or {NO_TOPIC}

    async def _matching(self, text: str) -> Sequence[str]:
        topics = self._coordinators.image.topics
        pattern, looked_at, found = self._patterns.get(text, (None, None, ()))
        if pattern is None:
            try:
                pattern = TopicPattern(text)
            except ValueError as error:
                raise InvalidArgument(str(error), field="pattern") from None
        if looked_at is not topics:
            matching: list[str] = []
            for number, topic in enumerate(topics.values(), 1):
                if topic.kind is TopicKind.RECORDS and pattern.matches(topic.name):
                    matching.append(topic.name)
                if number % TOPICS_AT_ONCE == 0:
                    await asyncio.sleep(0)
            found = matching
            if len(self._patterns) >= PATTERNS_MAX:
                self._patterns.clear()
            self._patterns[text] = pattern, topics, found
        return found


def _translated(
    request: SimpleNamespace, member_id: str, group: ConsumerGroup | None, client: _Client, session: Session
) -> groups_pb2.HeartbeatRequest:
    """The call of a member that speaks gRPC, without topics: as before. Raises InvalidArgument."""
    beat = groups_pb2.HeartbeatRequest(
        group=request.group_id,
        member_id=member_id,
        member_epoch=max(request.member_epoch, 0),
        instance_id=client.instance_id,
        rack=request.rack_id or "",
        owned=_owned(request, member_id, group),
        leave=request.member_epoch == LEAVE,
        client_id="".join(filter(str.isprintable, session.client_id))[:250],
    )
    if request.server_assignor:
        if request.server_assignor not in ASSIGNORS:
            raise InvalidArgument(f"there is {', '.join(ASSIGNORS)}", field="assignor")
        beat.assignor = ASSIGNORS[request.server_assignor]
    beat.session_timeout.FromMilliseconds(SESSION_MS)
    if request.rebalance_timeout_ms > 0:
        timeout_ms = min(max(request.rebalance_timeout_ms, REBALANCE_MS.start), REBALANCE_MS.stop - 1)
        beat.rebalance_timeout.FromMilliseconds(timeout_ms)
    return beat


def _owned(
    request: SimpleNamespace, member_id: str, group: ConsumerGroup | None
) -> Iterable[groups_pb2.TopicPartitions]:
    """What the member still reads."""
    keys: Iterable[TopicPartition] = ()
    if request.topic_partitions is not None:
        keys = (
            TopicPartition(topic.topic_id.int, partition)
            for topic in request.topic_partitions
            for partition in topic.partitions or ()
        )
    elif group is not None:
        keys = (*group.assigned(member_id), *group.revoking(member_id))
    try:
        return [
            groups_pb2.TopicPartitions(topic_id=at, partitions=numbers)
            for at, numbers in numbers_by_topic(keys).items()
        ]
    except ValueError:
        raise InvalidArgument("names a topic or a partition that cannot be", field="topic_partitions") from None


def _refusal(code: ErrorCode, message: str | None = None) -> Answer:
    return {"error_code": code, "error_message": message}


def _code(error: RaftmqError) -> ErrorCode:
    """The code by which clients of this protocol do the right thing."""
    match error:
        case NotReady(field="member_id") | StaleMember():
            return ErrorCode.FENCED_MEMBER_EPOCH  # its session is over: it gives up everything, and joins anew
        case NotReady():
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        case UnknownTopic():  # topics that are not there are no error: the member may not read one
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        case PermissionDenied() if error.field.startswith("topics"):
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        case InvalidArgument(field="pattern"):
            return ErrorCode.INVALID_REGULAR_EXPRESSION
        case InvalidArgument(field="assignor"):
            return ErrorCode.UNSUPPORTED_ASSIGNOR
        case FencedMember():
            return ErrorCode.FENCED_INSTANCE_ID
    if type(error) is PreconditionFailed:  # the group has as many members, or topics, as it may have
        return ErrorCode.GROUP_MAX_SIZE_REACHED
    return coordinator_code(error)
