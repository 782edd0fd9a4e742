"""Access to the consumer groups that this node coordinates.

As for gRPC clients, a node coordinates the groups whose partition of the internal groups topic it leads.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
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
from raftmq.node.broker.dispatch.cut_off_watch import LOST_AFTER_TIMEOUTS
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.protocols.kafka.groups.find_coordinator import coordinator_raft_group
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError
from raftmq.v1 import groups_pb2

CHANGE_WITHIN_MS = 5_000
ELECTION_POLL_S = 0.1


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

    def __init__(self, view: MetadataView, coordinator: Coordinator) -> None:
        self.local = coordinator
        """The coordinator on this node."""
        self.extension_s = view.local_partitions.scheduler.timeout_extension_s
        self._view = view

    @property
    def image(self) -> MetadataImage:
        return self._view.image

    def group_id(self, name: str) -> GroupId | None:
        """Return the Raft group that stores the consumer group, or None if the groups topic does not exist yet."""
        return coordinator_raft_group(self.image, GROUPS_TOPIC, name)

    def leads(self, name: str) -> bool:
        at = self.group_id(name)
        return at is not None and self._view.replicas.leads(at)

    async def wait_for_election(self, name: AuthorizedGroupName) -> None:
        """Wait until this node knows a coordinator of the consumer group that can serve, but no longer than it takes a
        node to find out that it is cut off.
        """
        at = self.group_id(name)
        replicas = self._view.replicas
        if at is None or replicas.leads(at):
            return
        timeouts = replicas.adaptive_timeout
        limit_ms = max(
            LOST_AFTER_TIMEOUTS * timeouts.timeout_for_leader(None), timeouts.timeout_for_leader(replicas.me)
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_ms / 1000):
                while replicas.leader_of(at) is None or not replicas.in_sync(at):  # noqa: ASYNC110
                    await asyncio.sleep(ELECTION_POLL_S)

    def term(self, name: str) -> Term:
        """Return the Raft term in which this node is the coordinator of the consumer group. Raise GroupError if it is
        not the coordinator.
        """
        if not is_valid_group_name(name):
            raise GroupError(ErrorCode.INVALID_GROUP_ID)
        at = self.group_id(name)
        leader = None if at is None else self._view.replicas.leader_of(at)
        if at is None or leader is None or not self._view.replicas.leads(at):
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
