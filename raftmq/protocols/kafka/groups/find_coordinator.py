"""FindCoordinator, which locates the coordinator of a consumer group or a transactional id.

As for gRPC clients, the name is hashed to a partition of an internal topic, whose leader is the coordinator.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource, is_valid_group_name
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, NodeId
from raftmq.common.rpc import AnyMethod
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import RaftmqError
from raftmq.node.client_context import GROUP_NAMES, NodeAccess
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.session import Address, KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, coordinator_error_code, transaction_error_code
from raftmq.v1 import groups_pb2, transactions_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


CREATE_WITHIN_MS = 10_000
GROUP, TRANSACTION = 0, 1
"""The key types of FindCoordinator."""
KEYS_FROM = 4
"""The first version in which a request has several keys."""


def coordinator_raft_group(image: MetadataImage, topic: str, name: str) -> GroupId | None:
    """Return the Raft group that coordinates the consumer group or transactional id `name`, by hashing the name to a
    partition of the internal `topic`. Return None if that topic does not exist yet.
    """
    topic_record = image.topics.get(topic)
    return (
        None
        if topic_record is None
        else topic_record.partitions[partition_for_key(name.encode(), len(topic_record.partitions))].group
    )


@frozen
class _CoordinatorType:
    """Describes how to authorize and locate one type of coordinator: that of a consumer group or of a transactional
    id."""

    topic: str
    ensure_topic: Callable[[int], Awaitable[None]]
    method: AnyMethod
    """A client must be allowed to call this method for a name in order to learn its coordinator. As in Kafka, the
    permission to describe a group is also enough."""
    request: Callable[[str], Any]
    """Builds the request of `method` for a name."""
    code_of: Callable[[RaftmqError], ErrorCode]
    bad_name: ErrorCode


class FindCoordinatorHandler:
    """Handles FindCoordinator. `address_of` returns a node's Kafka address, if it has one."""

    def __init__(self, node: NodeAccess, address_of: Callable[[NodeId], Address | None]) -> None:
        self._node = node
        self._address_of = address_of
        self._coordinator_types = {
            GROUP: _CoordinatorType(
                GROUPS_TOPIC,
                node.cluster.ensure_groups_topic,
                rpc_methods.HEARTBEAT,
                lambda name: groups_pb2.HeartbeatRequest(group=name),
                coordinator_error_code,
                ErrorCode.INVALID_GROUP_ID,
            ),
            TRANSACTION: _CoordinatorType(
                TRANSACTIONS_TOPIC,
                node.cluster.ensure_transactions_topic,
                rpc_methods.BEGIN_TRANSACTION,
                lambda name: transactions_pb2.BeginTransactionRequest(id=name),
                transaction_error_code,
                ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,  # clients keep retrying other codes
            ),
        }

    async def find_coordinator(
        self, request: request_types.FindCoordinator, version: int, session: KafkaSession
    ) -> Response:
        """Return the node that coordinates each consumer group or transactional id in the request.

        All nodes must give the same response, because a client resets its state when it changes.
        """
        if version < KEYS_FROM:
            return await self._find(request.key_type, request.key, session)
        return {
            "coordinators": [
                {"key": key, **await self._find(request.key_type, key, session)}
                async for key in iterate_with_pauses(request.coordinator_keys)
            ]
        }

    async def _find(self, number: int, name: str, session: KafkaSession) -> Response:
        kind = self._coordinator_types.get(number)
        if kind is None:
            return _no_coordinator_response(
                ErrorCode.INVALID_REQUEST, f"coordinator key type {number} is not supported"
            )
        if not is_valid_group_name(name):
            return _no_coordinator_response(kind.bad_name, f"a name {GROUP_NAMES}")
        try:
            if not (number == GROUP and session.may_see(Resource.GROUP, name)):
                session.authorize(kind.method, kind.request(name))
            if kind.topic not in self._node.cluster.image.topics:
                await kind.ensure_topic(CREATE_WITHIN_MS)
        except RaftmqError as error:
            return _no_coordinator_response(kind.code_of(error), error.message)
        at = coordinator_raft_group(self._node.cluster.image, kind.topic, name)
        leader = None if at is None else self._node.leadership.leader_of(at)
        address = None if leader is None else self._address_of(leader[0])
        if leader is None or address is None:
            return _no_coordinator_response(ErrorCode.COORDINATOR_NOT_AVAILABLE, "the coordinator is being elected")
        return {"node_id": leader[0], "host": address[0], "port": address[1]}


def _no_coordinator_response(code: ErrorCode, message: str) -> Response:
    return {"error_code": code, "error_message": message, "node_id": -1, "port": -1}
