"""Access to the consumer groups that this node coordinates.

As for gRPC clients, a node coordinates the groups whose partition of the internal groups topic it leads.
"""

from __future__ import annotations

from typing import Any, cast

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import is_valid_group_name
from raftmq.common.ids import GroupId, Term
from raftmq.common.rpc import Method
from raftmq.core.consumer_groups.commands import Change
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.errors import RaftmqError
from raftmq.node.client_context import NodeAccess
from raftmq.protocols.kafka.groups.find_coordinator import coordinator_raft_group
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError
from raftmq.v1 import groups_pb2

CHANGE_WITHIN_MS = 5_000


class AuthorizedGroupName(str):
    """A consumer group name that has passed the client's authorization check.

    Only `authorize_group_call` turns a client's string into one, so that no client learns which groups exist before it
    is authorized.
    """

    __slots__ = ()


def authorize_group_call[RequestT: Message](
    method: Method[RequestT, Any], request: RequestT, session: KafkaSession
) -> AuthorizedGroupName:
    """Check that the client may call `method` with `request`, and return the request's consumer group name. A denial
    does not reveal whether the group exists.
    """
    session.authorize(method, request)
    return AuthorizedGroupName(cast(Any, request).group)


def authorize_membership(group: str, session: KafkaSession) -> AuthorizedGroupName:
    """Check that the client may be a member of the consumer group `group`, and return the group's name."""
    return authorize_group_call(rpc_methods.HEARTBEAT, groups_pb2.HeartbeatRequest(group=group), session)


class GroupCoordinators:
    """Reads and changes consumer groups through this node's coordinator."""

    def __init__(self, node: NodeAccess) -> None:
        self.local = node.groups
        """The coordinator on this node."""
        self.extension_s = node.scheduler.timeout_extension_s
        self._node = node

    @property
    def image(self) -> MetadataImage:
        return self._node.cluster.image

    def group_id(self, name: str) -> GroupId | None:
        """Return the Raft group that stores the consumer group, or None if the groups topic does not exist yet."""
        return coordinator_raft_group(self.image, GROUPS_TOPIC, name)

    def leads(self, name: str) -> bool:
        at = self.group_id(name)
        return at is not None and self._node.leadership.leads(at)

    async def wait_for_election(self, name: AuthorizedGroupName) -> None:
        if (at := self.group_id(name)) is not None:
            await self._node.wait_for_leader(at)

    def term(self, name: str) -> Term:
        """Return the Raft term in which this node is the coordinator of the consumer group. Raise GroupError if it is
        not the coordinator.
        """
        if not is_valid_group_name(name):
            raise GroupError(ErrorCode.INVALID_GROUP_ID)
        at = self.group_id(name)
        leader = None if at is None else self._node.leadership.leader_of(at)
        if at is None or leader is None or not self._node.leadership.leads(at):
            raise GroupError(ErrorCode.NOT_COORDINATOR)
        return leader[1]

    def find_group(self, name: AuthorizedGroupName) -> ConsumerGroup | None:
        """Return the consumer group's state as applied from the coordinator's log, or None if the group does not exist.

        Raise GroupError if this node is not its coordinator.
        """
        assert isinstance(name, AuthorizedGroupName), "who asks is allowed to"
        self.term(name)
        at = self.group_id(name)
        assert at is not None, "this node coordinates it"
        try:
            return self.local.machine(at).groups.get(name)
        except RaftmqError:
            raise GroupError(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS) from None

    async def change(self, name: str, change: Change) -> None:
        """Write a change of the consumer group to the coordinator's log. This can raise RaftmqError."""
        at = self.group_id(name)
        assert at is not None, "this node coordinated it a moment ago"
        await self.local.change(at, name, change, CHANGE_WITHIN_MS)
