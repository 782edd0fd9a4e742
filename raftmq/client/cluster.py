"""``client.cluster``: surveys, operations that move replicas, recovery of groups without a majority; and backups."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from raftmq.client import convert
from raftmq.client.connection import NodeChannel
from raftmq.client.convert import checked
from raftmq.client.functions import call
from raftmq.client.retry import may_retry_read, may_retry_write
from raftmq.client.router import DEFAULT_TIMEOUT_MS, ClientPart, MetadataCache
from raftmq.client.types import (
    ClusterDescription,
    ClusterVersion,
    NodeDescription,
    OperationDescription,
    ReplicaDescription,
    ServerDescription,
)
from raftmq.errors import DataLoss, DeadlineExceeded, Outcome, RaftmqError, Unavailable
from raftmq.survey.joining import Survey as Survey
from raftmq.survey.joining import joined as joined
from raftmq.survey.joining import newest
from raftmq.v1 import backup_pb2, broker_pb2, cluster_pb2

RECOVERY_TIMEOUT_MS = 30_000
LOOK_EVERY_S = 0.25
ASK_WITHIN_MS = 3_000
"""Timeout of each question to a node. A node that does not answer directly is asked once more, through another node."""


class _Answers:
    """The answers that have arrived so far."""

    def __init__(self, metadata: MetadataCache) -> None:
        self._metadata = metadata
        self.views: dict[int, ClusterDescription] = {}
        self.replicas: dict[int, tuple[ReplicaDescription, ...] | None] = {}
        self.channels: dict[int, NodeChannel] = {}
        """Channels to the nodes that answered directly."""
        self.errors: list[RaftmqError] = []

    async def ask(self, channel: NodeChannel, node: int = 0) -> str:
        """Ask the node at the other end of `channel`, or `node` through it. Returns the reason for a missing answer, or
        "" if the node answered. Raises PreconditionFailed where the node belongs to another cluster."""
        describe, list_replicas = cluster_pb2.DescribeClusterRequest, cluster_pb2.ListReplicasRequest
        described, listed = await asyncio.gather(
            channel.call(channel.cluster.DescribeCluster, describe(node_id=node), timeout_ms=ASK_WITHIN_MS),
            channel.call(channel.cluster.ListReplicas, list_replicas(node_id=node), timeout_ms=ASK_WITHIN_MS),
            return_exceptions=True,
        )
        if isinstance(described, RaftmqError):
            self.errors.append(described)
            return described.message
        if isinstance(described, BaseException):
            raise described
        self._metadata.image.check_cluster(described.header.cluster_id)
        answered = described.header.node_id
        if node not in (0, answered):
            return f"node {answered}, which reaches it, is too old to ask it"
        if not node:
            self.channels[answered] = channel
        self.views[answered] = convert.cluster(described)
        if isinstance(listed, BaseException) or listed.header.node_id != answered:
            self.replicas[answered] = None  # a node that is too old to pass the request on has answered itself
        else:
            self.replicas[answered] = tuple(map(convert.replica, listed.replicas))
        return ""

    def reaching(self, node: int) -> NodeChannel:
        """The channel to a node that has answered, and that is connected to `node` if any of them is."""

        def is_connected(asked: int) -> bool:
            view = self.views[asked].view
            return view is not None and any(link.node_id == node and link.connected for link in view.links)

        return self.channels[min(self.channels, key=lambda asked: (not is_connected(asked), asked))]

    def survey(self, named: Iterable[int], silent: Mapping[int, str]) -> Survey:
        """The answers, without those of removed nodes, which may still run, with outdated metadata."""
        removed = set(newest(self.views).removed)
        views = {node: said for node, said in sorted(self.views.items()) if node not in removed} or self.views
        known = {*named, *(described.info.node_id for said in views.values() for described in said.nodes)}
        known |= {link.node_id for said in views.values() if said.view is not None for link in said.view.links}
        missing = {node: silent.get(node, "") for node in sorted(known - removed - views.keys())}
        return Survey(views, missing, {node: self.replicas[node] for node in views} | dict.fromkeys(missing))


@dataclass(frozen=True, slots=True)
class GivenUpDisk:
    """A disk that is lost. The cluster never accepts it again."""

    node_id: int
    store_id: int
    replaced: bool
    """The node runs, with another disk."""


@dataclass(frozen=True, slots=True)
class GroupRecovery:
    """How a partition, or the metadata (`topic` is empty), continues after the recovery."""

    topic: str
    partition: int
    leader: int
    """The node whose replica has the most entries. 0: no replica is left, and the partition starts again, empty."""
    left: tuple[int, ...]
    """Other nodes that have a replica left: they copy the leader's."""
    lost: tuple[int, ...]
    high_watermark: int
    """Records below this offset are left, and known to be committed."""
    log_end_offset: int
    """Records from the high watermark to this offset are left, and the recovery commits them."""
    newest_entry_ms: int | None
    """When the newest entry that is left was appended, in milliseconds since the Unix epoch."""


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    plan_id: str
    """Empty: every group has a majority, and there is nothing to recover."""
    given_up: tuple[GivenUpDisk, ...]
    groups: tuple[GroupRecovery, ...]
    done: bool
    """The plan was carried out."""


class Cluster(ClientPart):
    """``client.cluster``. A method that moves replicas returns once that is checked, recorded and begun; `wait` waits
    for its end. A refused change has no effect, and its error names the field. `validate_only`: only check it."""

    async def survey(self, named: Iterable[int] = ()) -> Survey:
        """Ask every node, and join the answers: no single node knows the state of the whole cluster. Takes some seconds
        where nodes do not answer. `named`: nodes that must be in the cluster, beside those that others know.

        Raises Unavailable where no node answers.
        """
        named, metadata = tuple(named), self._router.metadata
        answers, asked = _Answers(metadata), dict.fromkeys(metadata.channels())
        await asyncio.gather(*map(answers.ask, asked))
        if not answers.views:
            raise answers.errors[0] if answers.errors else Unavailable("no node is known")
        nodes = [node.info for said in answers.views.values() for node in said.nodes]
        described = dict.fromkeys(map(metadata.described, nodes))
        await asyncio.gather(*(answers.ask(channel) for channel in described if channel not in asked))
        missing = answers.survey(named, {}).silent
        why = await asyncio.gather(*(answers.ask(answers.reaching(node), node) for node in missing))
        return answers.survey(named, dict(zip(missing, why, strict=True)))

    async def describe(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> ClusterDescription:
        """Nodes and topics, as the first node that answers knows them; ``survey`` asks the whole cluster."""
        request = cluster_pb2.DescribeClusterRequest()
        answer = await self._read(lambda node: node.cluster.DescribeCluster, request, timeout_ms)
        return convert.cluster(answer)

    async def nodes(self) -> tuple[NodeDescription, ...]:
        """The nodes, as any node knows them, sorted by id. Works without a controller."""
        await self._router.metadata.refresh()
        return tuple(node for _, node in sorted(self._router.metadata.image.nodes.items()))

    async def server_info(self, node_id: int, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> ServerDescription:
        """A node's description of itself. Only that node is asked, once. Raises UnknownNode."""
        channel = await self._channel(node_id)
        answer = await channel.call(
            channel.broker.GetServerInfo, broker_pb2.GetServerInfoRequest(), timeout_ms=timeout_ms
        )
        return convert.server(answer)

    async def list_replicas(
        self, node_id: int, topics: Sequence[str] = (), *, at_log_index: int = 0, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[ReplicaDescription, ...]:
        """A node's description of the replicas that it holds. Only that node is asked, once. Works without a leader.

        `topics` empty: all. `at_log_index`: where chain hashes are taken; 0: at the commit index. Raises UnknownNode.
        """
        channel = await self._channel(node_id)
        request = checked(cluster_pb2.ListReplicasRequest)(topics=topics, at_log_index=at_log_index)
        answer = await channel.call(channel.cluster.ListReplicas, request, timeout_ms=timeout_ms)
        return tuple(convert.replica(replica) for replica in answer.replicas)

    async def transfer_leader(
        self, topic: str, partition: int, to_node: int | None = None, *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Move leadership to another in-sync replica; `to_node` None: the leader chooses; topic "": of the controller.

        Raises PreconditionFailed where the target may not lead.
        """
        request = checked(cluster_pb2.TransferLeaderRequest)(topic=topic, partition=partition, to_node_id=to_node or 0)
        await self._write(lambda node: node.cluster.TransferLeader, request, timeout_ms)
        await self._router.refresh_quietly()

    async def raise_version(
        self, version: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> ClusterVersion:
        """End an upgrade at once, before the cluster version rises by itself: the cluster uses `version`
        (``ClusterVersion.hold``) from now on, and no node can be downgraded to a raftmq that does not support it. If
        the cluster uses `version` already, nothing happens.

        Raises ClusterTooOld where a node does not support `version`.
        """
        request = checked(cluster_pb2.RaiseClusterVersionRequest)(version=version, validate_only=validate_only)
        answer = await self._write(lambda node: node.cluster.RaiseClusterVersion, request, timeout_ms)
        return convert.cluster_version(answer.version)

    async def _channel(self, node_id: int) -> NodeChannel:
        if node_id not in self._router.metadata.image.nodes:
            await self._router.metadata.refresh()
        return self._router.metadata.node(node_id)

    # -- operations

    async def add_node(
        self,
        node_id: int,
        peer_host: str = "",
        peer_port: int = 0,
        *,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> OperationDescription:
        """Admit a running node, which others reach at this address; without one, take a drained node back.

        Raises AlreadyExists, PreconditionFailed.
        """
        request = checked(cluster_pb2.AddNodeRequest)(
            node_id=node_id, peer_host=peer_host, peer_port=peer_port, validate_only=validate_only
        )
        return await self._begin(lambda node: node.cluster.AddNode, request, timeout_ms)

    async def drain_node(
        self, node_id: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Move all replicas off a node, and its vote on the metadata.

        Raises UnknownNode, AlreadyExists (it is drained), PreconditionFailed, NotEnoughReplicas.
        """
        request = checked(cluster_pb2.DrainNodeRequest)(node_id=node_id, validate_only=validate_only)
        return await self._begin(lambda node: node.cluster.DrainNode, request, timeout_ms)

    async def remove_node(
        self, node_id: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Take a drained node out of the cluster, for good. Raises UnknownNode, PreconditionFailed."""
        request = checked(cluster_pb2.RemoveNodeRequest)(node_id=node_id, validate_only=validate_only)
        return await self._begin(lambda node: node.cluster.RemoveNode, request, timeout_ms)

    async def move_replica(
        self,
        topic: str,
        partition: int,
        from_node: int,
        to_node: int,
        *,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> OperationDescription:
        """Move one replica of a partition.

        Raises UnknownTopic, UnknownPartition, UnknownNode, AlreadyExists, PreconditionFailed, NotEnoughReplicas.
        """
        request = checked(cluster_pb2.MoveReplicaRequest)(
            topic=topic, partition=partition, from_node_id=from_node, to_node_id=to_node, validate_only=validate_only
        )
        return await self._begin(lambda node: node.cluster.MoveReplica, request, timeout_ms)

    async def repair_node(
        self, node_id: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Replace the disk that a node lost by the node's new, empty disk.

        Raises UnknownNode, PreconditionFailed, NotEnoughReplicas.
        """
        request = checked(cluster_pb2.RepairNodeRequest)(node_id=node_id, validate_only=validate_only)
        return await self._begin(lambda node: node.cluster.RepairNode, request, timeout_ms)

    async def balance(
        self, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Move replicas and preferred leaders until all nodes have their share. If nothing is to be moved, the returned
        operation has no id, and is over.

        Raises PreconditionFailed where a balance is under way.
        """
        request = cluster_pb2.BalanceRequest(validate_only=validate_only)
        return await self._begin(lambda node: node.cluster.Balance, request, timeout_ms)

    async def operations(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[OperationDescription, ...]:
        """All running operations and the newest finished operations, oldest first."""
        request = cluster_pb2.ListOperationsRequest()
        answer = await self._read(lambda node: node.cluster.ListOperations, request, timeout_ms)
        return tuple(convert.operation(operation) for operation in answer.operations)

    async def operation(self, operation_id: int, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> OperationDescription:
        """Raises UnknownOperation."""
        request = checked(cluster_pb2.GetOperationRequest)(operation_id=operation_id)
        answer = await self._read(lambda node: node.cluster.GetOperation, request, timeout_ms)
        return convert.operation(answer.operation)

    async def cancel_operation(
        self, operation_id: int, *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Begin no further step of an operation, and undo the steps under way where that is possible. Raises
        UnknownOperation, PreconditionFailed (the operation is over)."""
        request = checked(cluster_pb2.CancelOperationRequest)(operation_id=operation_id)
        answer = await self._write(lambda node: node.cluster.CancelOperation, request, timeout_ms)
        return convert.operation(answer.operation)

    async def wait(
        self,
        operation_id: int,
        *,
        timeout_ms: int,
        told: Callable[[OperationDescription], object] = lambda operation: None,
    ) -> OperationDescription:
        """Wait until an operation is over, and return it: its state says how it ended. `told` is called with the
        operation after each look, every 0.25 s.

        Raises UnknownOperation, and DeadlineExceeded after `timeout_ms`: the operation continues all the same.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_ms / 1000
        while True:
            operation = await self.operation(operation_id)
            await call(told, operation)
            if operation.is_over:
                return operation
            if loop.time() >= deadline:
                raise DeadlineExceeded(f"operation {operation_id} goes on: {operation.reason}", outcome=Outcome.APPLIED)
            await asyncio.sleep(LOOK_EVERY_S)

    async def recover(self, plan_id: str = "", *, timeout_ms: int = RECOVERY_TIMEOUT_MS) -> RecoveryPlan:
        """Plan how groups continue that lost the majority of their replicas for good; or carry out the plan `plan_id`,
        which gives up the data that only the lost disks had.

        Raises PreconditionFailed where a lost node is alive, or where planning again would give another plan.
        """
        answer = await self._router.to_any(
            lambda node: node.cluster.Recover,
            checked(cluster_pb2.RecoverRequest)(plan_id=plan_id),
            timeout_ms=timeout_ms,
            judge=may_retry_write if plan_id else may_retry_read,
        )
        return RecoveryPlan(
            answer.plan_id,
            tuple(GivenUpDisk(wire.node_id, wire.store_id, wire.replaced) for wire in answer.given_up),
            tuple(_group(wire) for wire in answer.groups),
            answer.done,
        )

    async def _begin(self, method: Callable[[NodeChannel], Any], request: Any, timeout_ms: int) -> OperationDescription:
        answer = await self._write(method, request, timeout_ms)
        return convert.operation(answer.operation)


def _group(wire: cluster_pb2.GroupRecovery) -> GroupRecovery:
    return GroupRecovery(
        wire.topic,
        wire.partition,
        wire.leader_node_id,
        tuple(wire.left_node_ids),
        tuple(wire.lost_node_ids),
        wire.high_watermark,
        wire.log_end_offset,
        wire.newest_entry.ToMilliseconds() if wire.HasField("newest_entry") else None,
    )


TIMEOUT_MS = 120_000
"""How long nodes are asked, one after the other, for a part of a log: longer than a node takes to restart."""
STATE_TIMEOUT_MS = 86_400_000
"""For reading the state of one partition from one node. A compacted one comes with all of its records ..."""
PART_TIMEOUT_S = 600.0
"""... so that it is each part that is waited for."""
STATE_ATTEMPTS = 3
"""How often each node is asked for a state that any node can send. A truncation of the log interrupts such a read."""


class Backups(ClientPart):
    """Reads of logs by their Raft group's number (``PartitionDescription.group_id``; 0: the controller's).

    Where a node's disk is damaged, other nodes are asked for the data.
    """

    async def log_end(self, group_id: int) -> int:
        """A log index: every entry that was acknowledged before this call is at this index or before it."""
        request = backup_pb2.GetLogEndRequest(group_id=group_id)
        answer: backup_pb2.GetLogEndResponse = await self._read(lambda node: node.backup.GetLogEnd, request, TIMEOUT_MS)
        return answer.last_index

    async def read_log(self, group_id: int, first: int, last: int, max_bytes: int = 0) -> tuple[bytes, int]:
        """(entries from `first` on, index at which the log begins): no entries where that is after `first`."""
        request = backup_pb2.ReadLogRequest(group_id=group_id, first_index=first, last_index=last, max_bytes=max_bytes)
        answer: backup_pb2.ReadLogResponse = await self._router.to_any(
            lambda node: node.backup.ReadLog, request, timeout_ms=TIMEOUT_MS, judge=_another_may
        )
        return answer.part, answer.start_index

    async def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        """The parts of the state that one node has, as of entry `min_index` or later. The node is asked once. Raises
        UnknownNode, and NotReady where the node has no replica that has reached `min_index`.

        If `node_id` is 0, the nodes are asked in turn until one sends the whole state, which is buffered in memory.
        """
        if not node_id:
            for part in await self._read_state_from_any(group_id, min_index):
                yield part
            return
        channel = self._router.metadata.node(node_id)
        request = backup_pb2.ReadStateRequest(group_id=group_id, min_index=min_index)
        async with aclosing(channel.read(channel.backup.ReadState, request, timeout_ms=STATE_TIMEOUT_MS)) as answers:
            while True:
                try:
                    async with asyncio.timeout(PART_TIMEOUT_S):
                        answer = await anext(answers, None)
                except TimeoutError:
                    raise Unavailable(f"node {node_id} has stopped sending the state of group {group_id}") from None
                if answer is None:
                    return
                yield answer.part

    async def _read_state_from_any(self, group_id: int, min_index: int) -> list[bytes]:
        await self._router.refresh_quietly()
        failure: RaftmqError = Unavailable("no node of the cluster is known")
        for node_id in sorted(self._router.metadata.image.nodes) * STATE_ATTEMPTS:
            try:
                return [part async for part in self.read_state(group_id, min_index, node_id)]
            except RaftmqError as error:
                failure = error
        raise failure

    async def learn(self, node_ids: Sequence[int]) -> None:
        """Refresh the metadata if it lacks the address of any of these nodes."""
        if not set(node_ids) <= self._router.metadata.image.nodes.keys():
            await self._router.refresh_quietly()


def _another_may(error: RaftmqError) -> bool:
    """Whether another node may succeed with the read that failed with `error` on this node."""
    return may_retry_read(error) or isinstance(error, (DataLoss, Unavailable))
