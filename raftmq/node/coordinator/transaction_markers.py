"""Delivers the end of a transaction (commit or abort) to its participants: partitions and group coordinators.

    tell ──> one request per node for all ends of one event loop pass ──> its leaders append, unless they have already

This module has both the sending and the receiving side. Delivery is retried until the participant confirms it, across
any change of its leader. A deleted participant is skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from raftmq.common.ids import GroupId, NodeId, ProducerId, Term
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.core.transactions.transaction import End
from raftmq.errors import NotLeader, RaftmqError
from raftmq.internal.v1 import transactions_pb2
from raftmq.node.background_tasks import BackgroundTasks
from raftmq.node.coordinator.committed_offset_poller import Metadata
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.io_interfaces import Forward
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.node.replica.local_replicas import LocalReplicas

END_TRANSACTIONS = PeerMethod(
    "raftmq.coordinator/EndTransactions",
    transactions_pb2.EndTransactionsRequest,
    transactions_pb2.EndTransactionsResponse,
)
WITHIN_MS = 5_000
"""The timeout of one request."""
PAUSE_MIN_S, PAUSE_MAX_S = 0.01, 1.0
"""The bounds of the exponential backoff between attempts."""
AT_ONCE = 1_000
"""The maximum number of commit and abort decisions in one request."""

Find = Callable[[], GroupId | None]
"""A function that returns the current Raft group of a participant, or None if it was deleted. It raises LookupError
while this node does not know the participant or its topic."""


class TransactionMarkers:
    """Sends commit and abort decisions to a transaction's participants, and applies those that this node receives.

    `groups` is this node's consumer group coordinator.
    """

    def __init__(
        self,
        replicas: LocalReplicas,
        local_partitions: LocalPartitions,
        groups: Coordinator,
        forward: Forward,
        metadata: Metadata,
    ) -> None:
        self._replicas = replicas
        self._local_partitions = local_partitions
        self._groups = groups
        self._forward = forward
        self._metadata = metadata
        self._pending_by_node: dict[NodeId, list[tuple[transactions_pb2.TransactionEnd, asyncio.Future[str]]]] = {}
        self._tasks = BackgroundTasks("end-transactions")
        self.peer_methods = END_TRANSACTIONS.handled_by(self.handle)

    async def send_markers(
        self, end: End, coordinator: Term, partitions: Iterable[TopicPartition], groups: Iterable[str]
    ) -> None:
        """Send a commit or abort decision to all participants, and wait until they have applied it.

        If this is cancelled, some of them may have applied it.
        """

        def message(names: Sequence[str] = ()) -> transactions_pb2.TransactionEnd:
            return transactions_pb2.TransactionEnd(
                producer_id=end.producer_id,
                producer_epoch=end.epoch_after,
                commit=end.commit,
                groups=names,
                coordinator_epoch=coordinator,
                is_new_epoch=end.epoch_after > end.epoch,
                number=end.number,
            )

        telling = [
            self._send_with_retries(message(), partial(self._raft_group_of_partition, key))
            for key in sorted(partitions)
        ]
        telling += [
            self._send_with_retries(message([name]), partial(self._coordinator_of, name)) for name in sorted(groups)
        ]
        await asyncio.gather(*telling)

    async def _send_with_retries(self, message: transactions_pb2.TransactionEnd, find: Find) -> None:
        pause_s = PAUSE_MIN_S
        while await self._try_deliver(message, find):
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    async def _try_deliver(self, message: transactions_pb2.TransactionEnd, find: Find) -> str:
        """Try once to deliver a commit or abort to a participant.

        Return "" if the participant has applied it or was deleted, and otherwise the reason for the failure.
        """
        try:
            at = find()
        except LookupError:
            return "it is not in this node's metadata yet"
        if at is None:
            return ""
        leader = self._replicas.leader_of(at)
        if leader is None:
            return "no leader is known"
        message.raft_group = at
        return await self._send(leader[0], message)

    # -- locating participants -------------------------------------------------------------------------------------

    def _raft_group_of_partition(self, key: TopicPartition) -> GroupId | None:
        image = self._metadata.image
        topic = image.topic_by_id(key.topic_id)
        if topic is not None:
            return topic.partitions[key.partition].group
        if image.has_seen_topic_creation(key.topic_id) and self._metadata.is_current():
            return None  # deleted
        raise KeyError(key)

    def _coordinator_of(self, name: str) -> GroupId:
        topic = self._metadata.image.topics[GROUPS_TOPIC]
        return topic.partitions[partition_for_key(name.encode(), len(topic.partitions))].group

    # -- messages --------------------------------------------------------------------------------------------------

    async def _send(self, node: NodeId, message: transactions_pb2.TransactionEnd) -> str:
        """Send a commit or abort decision to `node`. Return "" on success, and otherwise why it failed."""
        if node == self._replicas.me.node:
            return await self._apply_marker(message, WITHIN_MS)
        answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        waiting = self._pending_by_node.setdefault(node, [])
        if not waiting:
            asyncio.get_running_loop().call_soon(self._flush, node)
        waiting.append((message, answer))
        return await answer

    def _flush(self, node: NodeId) -> None:
        waiting = self._pending_by_node.pop(node)
        for first in range(0, len(waiting), AT_ONCE):
            self._tasks.spawn(self._send_batch(node, waiting[first : first + AT_ONCE]))

    async def _send_batch(
        self, node: NodeId, waiting: Sequence[tuple[transactions_pb2.TransactionEnd, asyncio.Future[str]]]
    ) -> None:
        request = transactions_pb2.EndTransactionsRequest(ends=[message for message, _ in waiting])
        try:
            answer = await END_TRANSACTIONS.call(partial(self._forward, node), request, WITHIN_MS)
            failures = list(answer.failures)
        except RaftmqError as error:
            failures = [error.reason] * len(waiting)
        for (_, future), failure in zip(waiting, failures, strict=True):
            if not future.done():
                future.set_result(failure)

    # -- peer method -----------------------------------------------------------------------------------------------

    async def handle(
        self, request: transactions_pb2.EndTransactionsRequest, timeout_ms: int
    ) -> transactions_pb2.EndTransactionsResponse:
        """Apply a coordinator's commit and abort decisions to the participants that this node leads."""
        failures = await asyncio.gather(*(self._apply_marker(end, timeout_ms) for end in request.ends))
        return transactions_pb2.EndTransactionsResponse(failures=failures)

    async def _apply_marker(self, message: transactions_pb2.TransactionEnd, timeout_ms: int) -> str:
        """Apply one commit or abort decision on this node. Return "" on success, and otherwise why it failed."""
        at = GroupId(message.raft_group)
        end = TransactionEnd(
            ProducerId(message.producer_id),
            message.producer_epoch,
            message.commit,
            message.coordinator_epoch,
            message.is_new_epoch,
            message.number,
        )
        try:
            replica = self._replicas.group(at)
            if replica is None:
                raise NotLeader("this node does not lead the partition")
            if isinstance(replica.machine, GroupsMachine):
                await self._groups.end_transaction(at, message.groups, end, timeout_ms)
            else:
                await self._local_partitions.end_transaction(at, end, timeout_ms)
        except RaftmqError as error:
            return error.reason
        return ""
