"""The state machine of one consumer group in Kafka's classic protocol, in which the group's leader assigns partitions.

    EMPTY ──join──> JOINING ──all have joined, or timeout──> SYNCING ──the leader has assigned──> STABLE
                       ^                                        │                                   │
                       └──── a member joins, leaves, times out or changes its subscription ─────────┘

Members learn of a rebalance from a heartbeat response, and join again. A member does not expire while its JoinGroup or
SyncGroup is pending, because it is waiting for others.

The caller owns the clock: it passes the current time in seconds, and calls ``advance`` at ``deadline``.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Term
from raftmq.core.consumer_groups.classic_subscriptions import have_same_topics
from raftmq.core.consumer_groups.types import ClassicMembers
from raftmq.internal.v1 import groups_pb2
from raftmq.node.scheduling.scheduler import Extension
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError

CONSUMER_PROTOCOL = "consumer"
"""The protocol type of consumers. Other members, such as the workers of Kafka Connect, have their own."""
FIRST_JOIN_S = 0.5
"""The delay of a group's first rebalance, because members often start together."""
SUPERSEDED_MAX = 1_000


class State(Enum):
    """The state of a classic consumer group. The values are the names that Kafka tools show."""

    EMPTY = "Empty"
    JOINING = "PreparingRebalance"
    SYNCING = "CompletingRebalance"
    STABLE = "Stable"


@dataclass(slots=True)
class ClassicMember:
    """A member of a classic consumer group."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    protocols: Mapping[str, bytes]
    """The member's subscription for each assignor that it supports, by the assignor's name."""
    last_seen_at: float
    assignment: bytes = b""
    joined: asyncio.Future[JoinResult] | None = None
    """The result of its pending JoinGroup."""
    synced: asyncio.Future[bytes] | None = None
    user: str = ""
    """The user whom the scheduler charges for its requests. It is unknown after a change of the coordinator."""

    def is_overdue(self, since: float, deadline: float, now: float, extension: Extension) -> bool:
        """Return whether a timeout that began at `since` has ended, even with its extension."""
        return deadline <= now and deadline + extension(now - since, self.user) <= now


@frozen
class JoinResult:
    """The result of JoinGroup. Only the group's leader gets `members`, with each member's subscription."""

    generation: int
    protocol: str
    leader: str
    member_id: str
    members: tuple[tuple[str, str | None, bytes], ...] = ()


@dataclass(slots=True)
class ClassicGroup:
    """A classic consumer group.

    `term` is the coordinator's Raft term; in a new term, the group is reloaded from the log.
    """

    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    state: State = State.EMPTY
    members: dict[str, ClassicMember] = field(default_factory=dict)
    term: Term = Term(0)
    _promised: dict[str, float] = field(default_factory=dict)
    """Member ids that were issued but not used yet, with their expiry times."""
    _superseded: deque[str] = field(default_factory=lambda: deque(maxlen=SUPERSEDED_MAX))
    """The ids of the latest static members that members of the KIP-848 protocol have replaced."""
    _join_since: float = 0.0
    _join_until: float = 0.0
    _is_first_round: bool = False

    # -- requests ----------------------------------------------------------------------------------------------------

    def reserve_member_id(self, member_id: str, now: float, session_s: float) -> None:
        """Reserve a newly issued member id, so that the client can join with it within `session_s` seconds.

        The client is not a member yet, so a lost response does not leave a stale member in the group.
        """
        self._promised[member_id] = now + session_s

    def join(self, member: ClassicMember, protocol_type: str, now: float) -> asyncio.Future[JoinResult]:
        """Add a member to the consumer group, and return a future that completes with the rebalance. This can raise
        GroupError.
        """
        existing_member = self.members.get(member.member_id)
        if existing_member is None and member.instance_id is not None:
            if member.member_id in self._superseded:
                raise GroupError(ErrorCode.FENCED_INSTANCE_ID)
            existing_member = self._static_member(member.instance_id)
        if existing_member is None and member.member_id not in self._promised and member.instance_id is None:
            raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)
        others = [other for other in self.members.values() if other is not existing_member]
        if not member.protocols or (others and not self._has_compatible_protocol(member, protocol_type, others)):
            raise GroupError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        self._promised.pop(member.member_id, None)
        response: asyncio.Future[JoinResult] = asyncio.get_running_loop().create_future()
        if (
            existing_member is not None
            and protocol_type == self.protocol_type
            and self._can_rejoin_without_rebalance(existing_member, member)
        ):
            self._replace(existing_member, member)
            response.set_result(self._join_result(member, as_leader=existing_member.member_id == member.member_id))
            return response
        if existing_member is not None:
            self._fail_member_requests(existing_member, GroupError(ErrorCode.FENCED_INSTANCE_ID))
            del self.members[existing_member.member_id]
            self.leader = member.member_id if existing_member.member_id == self.leader else self.leader
        self.protocol_type = protocol_type
        member.joined = response
        self.members[member.member_id] = member
        self.begin(now, is_first=existing_member is None and not others)
        self.advance(now)
        return response

    def sync(
        self, member_id: str, instance_id: str | None, generation: int, shares: Mapping[str, bytes], now: float
    ) -> asyncio.Future[bytes]:
        """Handle SyncGroup, and return a future that completes with the member's assignment once the group's leader has
        sent it. This can raise GroupError.
        """
        member = self.heartbeat(member_id, instance_id, generation, now)
        response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if self.state is State.STABLE:
            response.set_result(member.assignment)
            return response
        member.synced = response
        if member_id == self.leader:
            for other in self.members.values():
                other.assignment = shares.get(other.member_id, b"")
            self.state = State.STABLE
        return response

    def release(self) -> None:
        """Complete all pending SyncGroup requests, once the assignment is durable."""
        for member in self.members.values():
            if member.synced is not None and not member.synced.done():
                member.synced.set_result(member.assignment)
            member.synced = None

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int, now: float) -> ClassicMember:
        """Record a heartbeat. Raise GroupError if the member is stale or the group is rebalancing."""
        member = self.member(member_id, instance_id, generation)
        member.last_seen_at = now
        if self.state is State.JOINING:
            raise GroupError(ErrorCode.REBALANCE_IN_PROGRESS)
        return member

    def leave(self, member_id: str, instance_id: str | None, now: float) -> None:
        """Remove a member. Raise GroupError if it is unknown."""
        if instance_id is not None and not member_id:  # an operator removes a static member by its name
            member = self._static_member(instance_id)
        else:
            member = self.members.get(member_id)
        if member is None:
            if self._promised.pop(member_id, None) is not None:
                return
            raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)
        self._remove_members([member], now)

    def supersede_static_member(self, instance_id: str, now: float) -> bool:
        """Remove and fence the static member with this instance id, and return whether there was one."""
        if (member := self._static_member(instance_id)) is not None:
            self._superseded.append(member.member_id)
            self._fail_member_requests(member, GroupError(ErrorCode.FENCED_INSTANCE_ID))
            self._remove_members([member], now)
        return member is not None

    def member(self, member_id: str, instance_id: str | None, generation: int) -> ClassicMember:
        """Return the member that sent a request. Raise GroupError unless it belongs to the current generation."""
        member = self.members.get(member_id)
        if member is None:
            is_replaced = instance_id is not None and self._static_member(instance_id) is not None
            is_replaced |= member_id in self._superseded
            raise GroupError(ErrorCode.FENCED_INSTANCE_ID if is_replaced else ErrorCode.UNKNOWN_MEMBER_ID)
        if generation != self.generation:
            raise GroupError(ErrorCode.ILLEGAL_GENERATION)
        return member

    def end(self, error: GroupError) -> None:
        """Fail the group's pending JoinGroup and SyncGroup requests with `error`."""
        for member in self.members.values():
            self._fail_member_requests(member, error)

    # -- time --------------------------------------------------------------------------------------------------------

    def deadline(self) -> float | None:
        """Return the time of the consumer group's next session or rebalance timeout, or None if there is none.
        ``advance`` must be called then.
        """
        ends = [
            member.last_seen_at + member.session_s
            for member in self.members.values()
            if not self._has_pending_request(member)
        ]
        ends += self._promised.values()
        if self.state is State.JOINING:
            ends.append(self._join_until)
        return min(ends, default=None)

    def advance(self, now: float, extension: Extension = lambda *_: 0.0) -> None:
        """Expire silent members, and complete the join phase when all have joined or it has timed out."""
        self._promised = {name: until for name, until in self._promised.items() if until > now}
        silent = [
            member
            for member in self.members.values()
            if not self._has_pending_request(member)
            and member.is_overdue(member.last_seen_at, member.last_seen_at + member.session_s, now, extension)
        ]
        if silent:
            self._remove_members(silent, now)
        if self.state is not State.JOINING:
            return
        missing = [member for member in self.members.values() if member.joined is None]
        if now >= self._join_until:
            is_complete = all(
                member.is_overdue(self._join_since, self._join_until, now, extension) for member in missing
            )
        else:
            is_complete = not (missing or self._promised or self._is_first_round)
        if is_complete:
            self._complete_join_phase(now)

    # -- internals ---------------------------------------------------------------------------------------------------

    @staticmethod
    def _has_pending_request(member: ClassicMember) -> bool:
        return member.joined is not None or member.synced is not None

    def _static_member(self, instance_id: str) -> ClassicMember | None:
        return next((member for member in self.members.values() if member.instance_id == instance_id), None)

    def _has_compatible_protocol(
        self, member: ClassicMember, protocol_type: str, others: Sequence[ClassicMember]
    ) -> bool:
        if protocol_type != self.protocol_type:
            return False
        return any(all(name in other.protocols for other in others) for name in member.protocols)

    def _can_rejoin_without_rebalance(self, existing_member: ClassicMember, member: ClassicMember) -> bool:
        """Return whether a known member can rejoin without a rebalance.

        This is possible only for a member that repeats a JoinGroup whose response was lost, or for a restarted static
        member that can keep its assignment in a stable group.
        """
        if existing_member.member_id != member.member_id:
            return self.state is State.STABLE and self._keeps_assignment(existing_member, member)
        if existing_member.protocols != member.protocols:
            return False
        return self.state is State.SYNCING or (self.state is State.STABLE and member.member_id != self.leader)

    def _keeps_assignment(self, existing_member: ClassicMember, member: ClassicMember) -> bool:
        """Return whether a restarted static member, `member`, can keep the assignment of its previous instance,
        `existing_member`.

        A subscription also lists the member's partitions and generation, which a restart always changes. So only the
        assignor is compared, as in Kafka, and a consumer's topics, because nothing else would assign it a new one.
        """
        members = [member if other is existing_member else other for other in self.members.values()]
        if _chosen_protocol(members) != self.protocol:
            return False
        before = existing_member.protocols[self.protocol]
        after = member.protocols[self.protocol]
        return self.protocol_type != CONSUMER_PROTOCOL or have_same_topics(before, after)

    def _replace(self, older: ClassicMember, member: ClassicMember) -> None:
        """Replace the group member `older` with `member`, a newer instance of the same client. The assignment stays."""
        if older.member_id != member.member_id:
            self._fail_member_requests(older, GroupError(ErrorCode.FENCED_INSTANCE_ID))
        member.assignment = older.assignment
        self.members = {
            (member.member_id if other is older else name): (member if other is older else other)
            for name, other in self.members.items()
        }
        if self.leader == older.member_id:
            self.leader = member.member_id

    def begin(self, now: float, *, is_first: bool = False) -> None:
        """Start a rebalance unless one is in progress. `is_first` means that the group was empty."""
        if self.state is State.JOINING:
            return
        for member in self.members.values():
            if member.synced is not None and not member.synced.done():
                member.synced.set_exception(GroupError(ErrorCode.REBALANCE_IN_PROGRESS))
            member.synced = None
        self.state = State.JOINING
        self._is_first_round = is_first
        longest = max(member.rebalance_s for member in self.members.values())
        self._join_since = now
        self._join_until = now + (FIRST_JOIN_S if is_first else longest)

    def _remove_members(self, gone: Sequence[ClassicMember], now: float) -> None:
        for member in gone:
            self._fail_member_requests(member, GroupError(ErrorCode.UNKNOWN_MEMBER_ID))
            del self.members[member.member_id]
        if self.members:
            self.begin(now)
            self.advance(now)
        else:
            self.state, self.leader, self.generation = State.EMPTY, "", self.generation + 1

    @staticmethod
    def _fail_member_requests(member: ClassicMember, error: GroupError) -> None:
        for response in (member.joined, member.synced):
            if response is not None and not response.done():
                response.set_exception(error)
        member.joined = member.synced = None

    def _complete_join_phase(self, now: float) -> None:
        """Complete the join phase, and remove the members that have not rejoined."""
        for member in [member for member in self.members.values() if member.joined is None]:
            del self.members[member.member_id]
        self.generation += 1
        if not self.members:
            self.state = State.EMPTY
            self.leader = ""
            return
        self.state = State.SYNCING
        if self.leader not in self.members:
            self.leader = next(iter(self.members))
        self.protocol = _chosen_protocol(self.members.values())
        for member in self.members.values():
            response = member.joined
            member.joined = None
            member.last_seen_at = now
            if response is not None and not response.done():
                response.set_result(self._join_result(member, as_leader=True))

    def _join_result(self, member: ClassicMember, *, as_leader: bool) -> JoinResult:
        """Build a member's JoinGroup result.

        If `as_leader` is false, a restarted leader must keep its assignment. It is not named as the leader then, which
        clients of all versions understand.
        """
        leads = member.member_id == self.leader
        if not leads or not as_leader:
            leader = self.leader if not leads else ""
            return JoinResult(self.generation, self.protocol, leader, member.member_id)
        everybody = tuple(
            (other.member_id, other.instance_id, other.protocols[self.protocol]) for other in self.members.values()
        )
        return JoinResult(self.generation, self.protocol, self.leader, member.member_id, everybody)


def _chosen_protocol(members: Collection[ClassicMember]) -> str:
    """Return the assignor that most members prefer, among those that all support. The oldest member breaks a tie."""
    common = set.intersection(*(set(member.protocols) for member in members))
    votes = Counter(next(name for name in member.protocols if name in common) for member in members)
    return votes.most_common(1)[0][0]


# -- persistence, so that the next coordinator keeps the same members --------------------------------------------------


def serialize_membership(group: ClassicGroup) -> ClassicMembers | None:
    """Serialize a consumer group's membership for the coordinator's log. Return None for an empty group."""
    if not group.members:
        return None
    message = groups_pb2.ClassicGroup(
        generation=group.generation, protocol_type=group.protocol_type, protocol=group.protocol, leader=group.leader
    )
    for member in group.members.values():
        message.members.add(
            member_id=member.member_id,
            instance_id=member.instance_id,
            client_id=member.client_id,
            client_host=member.client_host,
            session_timeout_ms=round(member.session_s * 1000),
            rebalance_timeout_ms=round(member.rebalance_s * 1000),
            subscriptions=[
                groups_pb2.ClassicSubscription(protocol=name, metadata=metadata)
                for name, metadata in member.protocols.items()
            ],
            assignment=member.assignment,
        )
    return ClassicMembers(group.generation, frozenset(group.members), message.SerializeToString())


def restore_group(members: ClassicMembers, now: float) -> ClassicGroup:
    """Restore a consumer group from the state that the previous coordinator logged. Each member gets a full session
    timeout.
    """
    message = groups_pb2.ClassicGroup.FromString(members.content)
    group = ClassicGroup(message.generation, message.protocol_type, message.protocol, message.leader, State.STABLE)
    for member in message.members:
        group.members[member.member_id] = ClassicMember(
            member_id=member.member_id,
            instance_id=member.instance_id if member.HasField("instance_id") else None,
            client_id=member.client_id,
            client_host=member.client_host,
            session_s=member.session_timeout_ms / 1000,
            rebalance_s=member.rebalance_timeout_ms / 1000,
            protocols={subscribed.protocol: subscribed.metadata for subscribed in member.subscriptions},
            last_seen_at=now,
            assignment=member.assignment,
        )
    return group
