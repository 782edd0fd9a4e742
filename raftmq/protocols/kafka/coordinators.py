"""FindCoordinator: which node coordinates a consumer group, or a transactional id.

It is the leader of a partition of an internal topic, as for clients that speak gRPC: names hash to the partitions.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from raftmq.common.auth.rules import is_group_name
from raftmq.common.frozen import frozen
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import RaftmqError
from raftmq.node.broker.groups import GROUP_NAMES
from raftmq.node.broker.view import MetadataView
from raftmq.node.net.fairness import in_turn
from raftmq.protocols.kafka.errors import ErrorCode, coordinator_code, transaction_code
from raftmq.protocols.kafka.session import Address, Answer, Session
from raftmq.v1 import groups_pb2, transactions_pb2

CREATE_WITHIN_MS = 10_000
GROUP, TRANSACTION = 0, 1
"""Kinds of keys in FindCoordinator."""
KEYS_FROM = 4
"""From this version on, a request has several keys."""


def coordinated_at(image: MetadataImage, topic: str, name: str) -> GroupId | None:
    """The Raft group that keeps what belongs to `name`: a partition of the internal topic `topic`. None: there is no
    such topic yet, and so nothing in it."""
    found = image.topics.get(topic)
    return None if found is None else found.partitions[partition_for_key(name.encode(), len(found.partitions))].group


@frozen
class _Kind:
    """Of what is coordinated."""

    topic: str
    ensure_topic: Callable[[int], Awaitable[None]]
    method: str
    """A client that may not call it with the name does not learn who coordinates."""
    request: Callable[[str], Any]
    """Of `method`, with a name in it."""
    code_of: Callable[[RaftmqError], ErrorCode]
    bad_name: ErrorCode


class FindCoordinatorHandler:
    """`address_of`: where Kafka's clients reach a node; None: nowhere."""

    def __init__(self, view: MetadataView, address_of: Callable[[NodeId], Address | None]) -> None:
        self._view = view
        self._address_of = address_of
        self._kinds = {
            GROUP: _Kind(
                GROUPS_TOPIC,
                view.controller.ensure_groups_topic,
                "Groups.Heartbeat",
                lambda name: groups_pb2.HeartbeatRequest(group=name),
                coordinator_code,
                ErrorCode.INVALID_GROUP_ID,
            ),
            TRANSACTION: _Kind(
                TRANSACTIONS_TOPIC,
                view.controller.ensure_transactions_topic,
                "Transactions.BeginTransaction",
                lambda name: transactions_pb2.BeginTransactionRequest(id=name),
                transaction_code,
                ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,  # with others, clients ask again until they give up
            ),
        }

    async def find_coordinator(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        """The same answer at every node: a client that gets another one begins anew."""
        if version < KEYS_FROM:
            return await self._find(request.key_type, request.key, session)
        return {
            "coordinators": [
                {"key": key, **await self._find(request.key_type, key, session)}
                async for key in in_turn(request.coordinator_keys)
            ]
        }

    async def _find(self, number: int, name: str, session: Session) -> Answer:
        kind = self._kinds.get(number)
        if kind is None:
            return _none(ErrorCode.INVALID_REQUEST, f"coordinators of kind {number} are not known here")
        if not is_group_name(name):
            return _none(kind.bad_name, f"a name {GROUP_NAMES}")
        try:
            session.expect_allowed(kind.method, kind.request(name))
            if kind.topic not in self._view.controller.image.topics:
                await kind.ensure_topic(CREATE_WITHIN_MS)
        except RaftmqError as error:
            return _none(kind.code_of(error), error.message)
        at = coordinated_at(self._view.controller.image, kind.topic, name)
        leader = None if at is None else self._view.local_partitions.leader_of(at)
        address = None if leader is None else self._address_of(leader[0])
        if leader is None or address is None:
            return _none(ErrorCode.COORDINATOR_NOT_AVAILABLE, "the coordinator is being elected")
        return {"node_id": leader[0], "host": address[0], "port": address[1]}


def _none(code: ErrorCode, message: str) -> Answer:
    return {"error_code": code, "error_message": message, "node_id": -1, "port": -1}
