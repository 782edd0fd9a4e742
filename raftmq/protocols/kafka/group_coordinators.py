"""The consumer groups that this node coordinates, for Kafka's clients: those whose partition of the internal topic of
groups it leads, as for clients that speak gRPC."""

from __future__ import annotations

from typing import Any

from raftmq.common.auth.rules import is_group_name
from raftmq.common.ids import GroupId, Term
from raftmq.core.consumer_groups.commands import Change
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.errors import RaftmqError
from raftmq.node.broker.view import MetadataView
from raftmq.node.coordinator.coordinator import Coordinator
from raftmq.protocols.kafka.coordinators import coordinated_at
from raftmq.protocols.kafka.errors import ErrorCode, GroupError
from raftmq.protocols.kafka.session import Session
from raftmq.v1 import groups_pb2

CHANGE_WITHIN_MS = 5_000


class GroupName(str):
    """The name of a group whose state may be looked at. What a client has named becomes one by `admitted` alone, so
    that nobody learns which groups there are before it is known who asks."""

    __slots__ = ()


def admitted(method: str, request: Any, session: Session) -> GroupName:
    """The group of `request`, if the client may send it to ``Service.Method`` of ``raftmq.v1``. Raises the RaftmqError
    that it would get there, which is the same whether there is such a group or not."""
    session.expect_allowed(method, request)
    return GroupName(request.group)


def admitted_reader(group: str, session: Session) -> GroupName:
    """As `admitted`, for what members do."""
    return admitted("Groups.Heartbeat", groups_pb2.HeartbeatRequest(group=group), session)


class GroupCoordinators:
    def __init__(self, view: MetadataView, coordinator: Coordinator) -> None:
        self.local = coordinator
        """For the groups that this node coordinates."""
        self._view = view

    @property
    def image(self) -> MetadataImage:
        return self._view.controller.image

    def group_id(self, name: str) -> GroupId | None:
        """The Raft group that keeps the consumer group; None: there are no consumer groups at all yet."""
        return coordinated_at(self.image, GROUPS_TOPIC, name)

    def leads(self, name: str) -> bool:
        at = self.group_id(name)
        return at is not None and self._view.local_partitions.leads(at)

    def term(self, name: str) -> Term:
        """The term in which this node coordinates the group. Raises GroupError where another node does."""
        if not is_group_name(name):
            raise GroupError(ErrorCode.INVALID_GROUP_ID)
        at = self.group_id(name)
        leader = None if at is None else self._view.local_partitions.leader_of(at)
        if at is None or leader is None or not self._view.local_partitions.leads(at):
            raise GroupError(ErrorCode.NOT_COORDINATOR)
        return leader[1]

    def known(self, name: GroupName) -> ConsumerGroup | None:
        """The group as it is applied here; None: there is none. Raises GroupError where another node coordinates it."""
        assert isinstance(name, GroupName), "who asks is allowed to"
        self.term(name)
        at = self.group_id(name)
        assert at is not None, "this node coordinates it"
        try:
            return self.local.machine(at).groups.get(name)
        except RaftmqError:
            raise GroupError(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS) from None

    async def change(self, name: str, change: Change) -> None:
        """Write a change of the group to the coordinators' log. Raises RaftmqError."""
        at = self.group_id(name)
        assert at is not None, "this node coordinated it a moment ago"
        await self.local.change(at, name, change, CHANGE_WITHIN_MS)
