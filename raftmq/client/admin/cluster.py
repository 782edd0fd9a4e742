"""Provides ``client.cluster``, for health checks, replica moves and disaster recovery, and ``client.backups``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from raftmq.client.callbacks import call
from raftmq.client.net import protobuf_conversion
from raftmq.client.net.connection import NodeChannel
from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase, MetadataCache
from raftmq.client.retry import may_retry_read, may_retry_write, most_informative_error
from raftmq.client.types import (
    ClusterDescription,
    ClusterVersion,
    NodeDescription,
    OperationDescription,
    ReplicaDescription,
    ServerDescription,
)
from raftmq.common import rpc_methods
from raftmq.common.rpc import Method
from raftmq.errors import DataLoss, DeadlineExceeded, Outcome, PreconditionFailed, RaftmqError, Unavailable
from raftmq.health.merge_reports import Survey as Survey
from raftmq.health.merge_reports import merge_descriptions as merge_descriptions
from raftmq.health.merge_reports import newest_description
from raftmq.v1 import backup_pb2, broker_pb2, cluster_pb2

RECOVERY_TIMEOUT_MS = 30_000
POLL_INTERVAL_S = 0.25
OUTAGE_LIMIT_S = 120.0
"""How long `wait` keeps polling a cluster that does not respond."""
SURVEY_TIMEOUT_MS = 3_000
"""The timeout of each request to a node. A node that does not respond directly is tried once more, through another
node.
"""


class _ClusterViewCollector:
    """Collects every node's view of the cluster, and merges the views into one health report (a `Survey`)."""

    def __init__(self, metadata: MetadataCache) -> None:
        self._metadata = metadata
        self.views: dict[int, ClusterDescription] = {}
        self.replicas: dict[int, tuple[ReplicaDescription, ...] | None] = {}
        self.channels: dict[int, NodeChannel] = {}
        """Channels to the nodes that answered directly."""
        self.errors: list[RaftmqError] = []

    async def request_node_view(self, channel: NodeChannel, node: int = 0) -> str:
        """Request one node's description of the cluster. Return "" on success, or else the reason for the failure.

        If `node` is given, the node behind `channel` forwards the request to it. Raises PreconditionFailed if the node
        belongs to another cluster.
        """
        describe = cluster_pb2.DescribeClusterRequest
        list_replicas = cluster_pb2.ListReplicasRequest
        described, listed = await asyncio.gather(
            channel.call(rpc_methods.DESCRIBE_CLUSTER, describe(node_id=node), timeout_ms=SURVEY_TIMEOUT_MS),
            channel.call(rpc_methods.LIST_REPLICAS, list_replicas(node_id=node), timeout_ms=SURVEY_TIMEOUT_MS),
            return_exceptions=True,
        )
        if isinstance(described, RaftmqError):
            self.errors.append(described)
            return described.message
        if isinstance(described, BaseException):
            raise described
        self._metadata.image.check_cluster(described.header.cluster_id)
        answered = described.header.node_id
        if not node:
            self.channels[answered] = channel
        self.views[answered] = protobuf_conversion.cluster(described)
        if isinstance(listed, BaseException):
            self.replicas[answered] = None
        else:
            self.replicas[answered] = tuple(map(protobuf_conversion.replica, listed.replicas))
        return ""

    def channel_towards(self, node: int) -> NodeChannel:
        """Return the channel to a responsive node through which to reach `node`, preferring one that is connected to
        it.
        """

        def is_connected(asked: int) -> bool:
            view = self.views[asked].view
            return view is not None and any(link.node_id == node and link.connected for link in view.links)

        return self.channels[min(self.channels, key=lambda asked: (not is_connected(asked), asked))]

    def merge_views(self, named: Iterable[int], silent: Mapping[int, str]) -> Survey:
        """Combine the responses, except those of removed nodes, which may still run with outdated metadata."""
        removed = set(newest_description(self.views).removed)
        views = {
            node: description for node, description in sorted(self.views.items()) if node not in removed
        } or self.views
        node_ids = {
            *named,
            *(described.info.node_id for description in views.values() for described in description.nodes),
        }
        node_ids |= {
            link.node_id
            for description in views.values()
            if description.view is not None
            for link in description.view.links
        }
        missing = {node: silent.get(node, "") for node in sorted(node_ids - removed - views.keys())}
        return Survey(views, missing, {node: self.replicas[node] for node in views} | dict.fromkeys(missing))


@dataclass(frozen=True, slots=True)
class GivenUpDisk:
    """A lost disk that disaster recovery permanently excludes from the cluster."""

    node_id: int
    store_id: int
    replaced: bool
    """Whether the node is running with a new disk."""


@dataclass(frozen=True, slots=True)
class GroupRecovery:
    """The disaster recovery plan for one partition or, if `topic` is empty, for the controller's Raft group."""

    topic: str
    partition: int
    leader: int
    """The node whose replica has the most entries, or 0 if no replica survives and the partition restarts empty."""
    left: tuple[int, ...]
    """The other nodes with a surviving replica. They copy the leader's log."""
    lost: tuple[int, ...]
    high_watermark: int
    """Records below this offset survive, and are known to be committed."""
    log_end_offset: int
    """Records from the high watermark up to this offset survive, and the recovery commits them."""
    newest_entry_ms: int | None
    """When the newest surviving entry was appended, in milliseconds since the Unix epoch."""
    damaged: tuple[tuple[int, int], ...] = ()
    """The nodes with damaged data that the recovery cannot use, each with the offset that its copy reaches. That data
    is deleted once the node's replica has caught up."""


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """Describes which disks a disaster recovery abandons, and how it restores each affected Raft group."""

    plan_id: str
    """The id to pass to `Cluster.recover`. It is empty if every group has a majority and there is nothing to
    recover."""
    given_up: tuple[GivenUpDisk, ...]
    groups: tuple[GroupRecovery, ...]
    done: bool
    """Whether the plan has been applied."""


class Cluster(AdminApiBase):
    """Inspects the cluster and manages its nodes and replicas, as ``client.cluster``.

    A method that moves replicas returns once the operation is validated, recorded and started. Use `wait` to wait for
    its end. A rejected change has no effect, and its error names the field. With `validate_only`, the change is only
    checked.
    """

    async def survey(self, named: Iterable[int] = ()) -> Survey:
        """Query every node and combine the responses, because no single node knows the health of the whole cluster.

        This takes a few seconds if nodes do not respond. `named` lists nodes that are expected in the cluster, in
        addition to those that other nodes know. Raises Unavailable if no node responds.
        """
        named = tuple(named)
        metadata = self._router.metadata
        answers = _ClusterViewCollector(metadata)
        asked = dict.fromkeys(metadata.channels())
        await asyncio.gather(*map(answers.request_node_view, asked))
        if not answers.views:
            raise most_informative_error(Unavailable("no node is known"), *answers.errors)
        nodes = [node.info for description in answers.views.values() for node in description.nodes]
        described = dict.fromkeys(map(metadata.channel_to_node, nodes))
        await asyncio.gather(*(answers.request_node_view(channel) for channel in described if channel not in asked))
        missing = answers.merge_views(named, {}).silent
        why = await asyncio.gather(
            *(answers.request_node_view(answers.channel_towards(node), node) for node in missing)
        )
        return answers.merge_views(named, dict(zip(missing, why, strict=True)))

    async def describe(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> ClusterDescription:
        """Return the nodes and topics as the first responding node knows them. Use `survey` to query all nodes."""
        request = cluster_pb2.DescribeClusterRequest()
        response = await self._read(rpc_methods.DESCRIBE_CLUSTER, request, timeout_ms)
        return protobuf_conversion.cluster(response)

    async def nodes(self) -> tuple[NodeDescription, ...]:
        """Return the nodes as any one node knows them, sorted by id. This works without a controller."""
        await self._router.metadata.refresh()
        return tuple(node for _, node in sorted(self._router.metadata.image.nodes.items()))

    async def server_info(self, node_id: int, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> ServerDescription:
        """Return a node's description of itself. Only that node is asked, without retries. Raises UnknownNode."""
        channel = await self._channel(node_id)
        response = await channel.call(
            rpc_methods.GET_SERVER_INFO, broker_pb2.GetServerInfoRequest(), timeout_ms=timeout_ms
        )
        return protobuf_conversion.server(response)

    async def list_replicas(
        self, node_id: int, topics: Sequence[str] = (), *, at_log_index: int = 0, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[ReplicaDescription, ...]:
        """Return the replicas that a node holds. Only that node is asked, without retries, and no leader is needed.

        An empty `topics` selects all topics. Chain hashes are taken at `at_log_index`, or at the commit index if that
        is 0. Raises UnknownNode.
        """
        channel = await self._channel(node_id)
        request = validating_constructor(cluster_pb2.ListReplicasRequest)(topics=topics, at_log_index=at_log_index)
        response = await channel.call(rpc_methods.LIST_REPLICAS, request, timeout_ms=timeout_ms)
        return tuple(protobuf_conversion.replica(replica) for replica in response.replicas)

    async def transfer_leader(
        self, topic: str, partition: int, to_node: int | None = None, *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Transfer leadership to another in-sync replica. Raises PreconditionFailed if the target cannot lead.

        If `to_node` is None, the current leader chooses. An empty `topic` transfers the controller's leadership.
        """
        request = validating_constructor(cluster_pb2.TransferLeaderRequest)(
            topic=topic, partition=partition, to_node_id=to_node or 0
        )
        await self._write(rpc_methods.TRANSFER_LEADER, request, timeout_ms)
        await self._router.refresh_quietly()

    async def raise_version(
        self, version: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> ClusterVersion:
        """Finalize a rolling upgrade by raising the cluster's data format version now, instead of waiting for the
        automatic finalization.

        The cluster uses `version` (see ``ClusterVersion.hold``) from then on, and no node can be downgraded to a
        release that does not support it. Nothing happens if the cluster already uses `version`.

        Raises ClusterTooOld if a node does not support `version`.
        """
        request = validating_constructor(cluster_pb2.RaiseClusterVersionRequest)(
            version=version, validate_only=validate_only
        )
        response = await self._write(rpc_methods.RAISE_CLUSTER_VERSION, request, timeout_ms)
        return protobuf_conversion.cluster_version(response.version)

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
        """Add a running node, which other nodes reach at the given address.

        Without an address, return a drained node to service. Raises AlreadyExists and PreconditionFailed.
        """
        request = validating_constructor(cluster_pb2.AddNodeRequest)(
            node_id=node_id, peer_host=peer_host, peer_port=peer_port, validate_only=validate_only
        )
        return await self._start_operation(rpc_methods.ADD_NODE, request, timeout_ms)

    async def drain_node(
        self, node_id: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Move all replicas off a node, and remove it from the controller quorum.

        Raises UnknownNode, AlreadyExists if the node is already drained, PreconditionFailed and NotEnoughReplicas.
        """
        request = validating_constructor(cluster_pb2.DrainNodeRequest)(node_id=node_id, validate_only=validate_only)
        return await self._start_operation(rpc_methods.DRAIN_NODE, request, timeout_ms)

    async def remove_node(
        self, node_id: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Remove a drained node from the cluster permanently. Raises UnknownNode and PreconditionFailed."""
        request = validating_constructor(cluster_pb2.RemoveNodeRequest)(node_id=node_id, validate_only=validate_only)
        return await self._start_operation(rpc_methods.REMOVE_NODE, request, timeout_ms)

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
        request = validating_constructor(cluster_pb2.MoveReplicaRequest)(
            topic=topic, partition=partition, from_node_id=from_node, to_node_id=to_node, validate_only=validate_only
        )
        return await self._start_operation(rpc_methods.MOVE_REPLICA, request, timeout_ms)

    async def change_replication_factor(
        self, topic: str, replication_factor: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Add or remove replicas until each partition of a topic has `replication_factor` of them.

        The topic's `min_in_sync_replicas` follows. Raises UnknownTopic and PreconditionFailed.
        """
        request = validating_constructor(cluster_pb2.ChangeReplicationFactorRequest)(
            topic=topic, replication_factor=replication_factor, validate_only=validate_only
        )
        return await self._start_operation(rpc_methods.CHANGE_REPLICATION_FACTOR, request, timeout_ms)

    async def repair_node(
        self, node_id: int, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Rebuild the replicas of a node that lost its disk and now runs with an empty one.

        Raises UnknownNode, PreconditionFailed and NotEnoughReplicas.
        """
        request = validating_constructor(cluster_pb2.RepairNodeRequest)(node_id=node_id, validate_only=validate_only)
        return await self._start_operation(rpc_methods.REPAIR_NODE, request, timeout_ms)

    async def balance(
        self, *, validate_only: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Start an operation that rebalances replicas and preferred leaders across the nodes.

        If nothing needs to move, the returned operation is already finished and has no id. Raises PreconditionFailed if
        another balance is in progress.
        """
        request = cluster_pb2.BalanceRequest(validate_only=validate_only)
        return await self._start_operation(rpc_methods.BALANCE, request, timeout_ms)

    async def operations(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[OperationDescription, ...]:
        """Return the running and recently finished cluster operations, such as drains and replica moves, oldest
        first.
        """
        request = cluster_pb2.ListOperationsRequest()
        response = await self._read(rpc_methods.LIST_OPERATIONS, request, timeout_ms)
        return tuple(protobuf_conversion.operation(operation) for operation in response.operations)

    async def operation(self, operation_id: int, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> OperationDescription:
        """Return the state of a cluster operation, such as a node drain or a replica move. Raises UnknownOperation."""
        request = validating_constructor(cluster_pb2.GetOperationRequest)(operation_id=operation_id)
        response = await self._read(rpc_methods.GET_OPERATION, request, timeout_ms)
        return protobuf_conversion.operation(response.operation)

    async def cancel_operation(
        self, operation_id: int, *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> OperationDescription:
        """Cancel a cluster operation, such as a node drain. Steps in progress are rolled back where possible, and no
        further step starts.

        Raises UnknownOperation, and PreconditionFailed if the operation has already finished.
        """
        request = validating_constructor(cluster_pb2.CancelOperationRequest)(operation_id=operation_id)
        response = await self._write(rpc_methods.CANCEL_OPERATION, request, timeout_ms)
        return protobuf_conversion.operation(response.operation)

    async def wait(
        self,
        operation_id: int,
        *,
        timeout_ms: int,
        told: Callable[[OperationDescription], object] = lambda operation: None,
    ) -> OperationDescription:
        """Wait until a cluster operation, such as a node drain, has finished, and return its final state.

        The operation is polled every 0.25 s, and `told` is called with each result. Polling continues for up to two
        minutes while the controller is unavailable, because the next controller resumes the operation. Raises
        UnknownOperation, and DeadlineExceeded after `timeout_ms`, in which case the operation keeps running.
        """
        loop = asyncio.get_running_loop()
        answered_at = loop.time()
        deadline = answered_at + timeout_ms / 1000
        while True:
            try:
                operation = await self.operation(operation_id)
            except RaftmqError as error:
                if not may_retry_read(error) or loop.time() >= min(deadline, answered_at + OUTAGE_LIMIT_S):
                    raise
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            answered_at = loop.time()
            await call(told, operation)
            if operation.is_over:
                return operation
            if loop.time() >= deadline:
                raise DeadlineExceeded(
                    f"cluster operation {operation_id} is still running after the timeout: {operation.reason}",
                    outcome=Outcome.APPLIED,
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def recover(self, plan_id: str = "", *, timeout_ms: int = RECOVERY_TIMEOUT_MS) -> RecoveryPlan:
        """Recover Raft groups that have permanently lost a majority of their replicas.

        Without `plan_id`, this only returns a plan. With it, this applies that plan.

        Applying a plan gives up the data that existed only on the lost disks. Raises PreconditionFailed if a lost node
        is alive, or if the plan is out of date.
        """
        response = await self._router.send_to_any_node(
            rpc_methods.RECOVER,
            validating_constructor(cluster_pb2.RecoverRequest)(plan_id=plan_id),
            timeout_ms=timeout_ms,
            judge=may_retry_write if plan_id else may_retry_read,
        )
        if not plan_id and (missing := [disk.node_id for disk in response.given_up if not disk.replaced]):
            await self._check_nodes_down(missing, response.header.node_id)
        return RecoveryPlan(
            response.plan_id,
            tuple(GivenUpDisk(wire.node_id, wire.store_id, wire.replaced) for wire in response.given_up),
            tuple(_to_group_recovery(wire) for wire in response.groups),
            response.done,
        )

    async def _check_nodes_down(self, nodes: Iterable[int], planner: int) -> None:
        """Raise PreconditionFailed if one of `nodes` is running behind a network partition. The node that plans a
        recovery cannot see across that, but its client often can."""
        survey = await self.survey()
        running = [str(node) for node in sorted(nodes) if node in survey.views and (planner, node) in survey.lost]
        if running:
            raise PreconditionFailed(
                f"a recovery would abandon nodes that still answer this client ({', '.join(running)}), and split the "
                "cluster in two: repair the network between the nodes"
            )

    async def restore_lost_records(
        self,
        topic: str,
        partition: int,
        entries: Iterable[tuple[bytes, bytes]],
        *,
        timeout_ms: int = RECOVERY_TIMEOUT_MS,
    ) -> int:
        """Repair lost records with the headers and payloads of their log `entries`, as ``raftmq cluster restore-lost``
        reads them from a backup. Return the number of records that can be read again.
        """
        copies = [cluster_pb2.LogEntryCopy(header=header, payload=payload) for header, payload in entries]
        request = validating_constructor(cluster_pb2.RestoreLostRecordsRequest)(
            topic=topic, partition=partition, entries=copies
        )
        response = await self._router.send_to_any_node(
            rpc_methods.RESTORE_LOST_RECORDS, request, timeout_ms=timeout_ms, judge=may_retry_write
        )
        return response.offsets

    async def give_up_lost_records(
        self, topic: str, partition: int, first_offset: int, last_offset: int, *, timeout_ms: int = RECOVERY_TIMEOUT_MS
    ) -> int:
        """Let readers continue past the records between these offsets, inclusive, that every replica has lost. Return
        their number.

        Records that any replica still has are kept. Raises PreconditionFailed, and gives nothing up, if nothing is
        lost there or a replica does not respond. Disks that a recovery has declared lost are not asked.
        """
        request = validating_constructor(cluster_pb2.GiveUpLostRecordsRequest)(
            topic=topic, partition=partition, first_offset=first_offset, last_offset=last_offset
        )
        response = await self._router.send_to_any_node(
            rpc_methods.GIVE_UP_LOST_RECORDS, request, timeout_ms=timeout_ms, judge=may_retry_write
        )
        return response.offsets

    async def _start_operation[Request](
        self, method: Method[Request, Any], request: Request, timeout_ms: int
    ) -> OperationDescription:
        response = await self._write(method, request, timeout_ms)
        return protobuf_conversion.operation(response.operation)


def _to_group_recovery(wire: cluster_pb2.GroupRecovery) -> GroupRecovery:
    return GroupRecovery(
        wire.topic,
        wire.partition,
        wire.leader_node_id,
        tuple(wire.left_node_ids),
        tuple(wire.lost_node_ids),
        wire.high_watermark,
        wire.log_end_offset,
        wire.newest_entry.ToMilliseconds() if wire.HasField("newest_entry") else None,
        tuple((copy.node_id, copy.end_offset) for copy in wire.damaged),
    )


TIMEOUT_MS = 120_000
"""How long the nodes are tried in turn for a part of a log. It is longer than a node takes to restart."""
LOSSES_MIN = 4
"""An object counts as lost only after so many failed reads, because an error in transit looks like damage."""
STATE_TIMEOUT_MS = 86_400_000
"""The timeout for reading one partition's state from one node. It is long because the state of a compacted partition
includes all of its records.
"""
PART_TIMEOUT_S = 600.0
"""The timeout for each part of that state."""
STATE_ATTEMPTS = 3
"""How often each node is tried for a snapshot that any node can send. Log truncation can interrupt such a read."""


LOG_ENDS_AT_ONCE = 1_000
"""The most partitions that one ListLogEnds request may name."""


class Backups(AdminApiBase):
    """Reads logs by Raft group id (``PartitionDescription.group_id``, or 0 for the controller), as ``client.backups``.

    If a node's disk is damaged, the data is read from other nodes.
    """

    async def log_end(self, group_id: int) -> int:
        """Return an index in a Raft group's log that is at or after every entry acknowledged before this call."""
        request = backup_pb2.GetLogEndRequest(group_id=group_id)
        response: backup_pb2.GetLogEndResponse = await self._read(rpc_methods.GET_LOG_END, request, TIMEOUT_MS)
        return response.last_index

    async def log_ends(self, group_ids: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        """Return what `log_end` returns for many partitions, each with the log's running checksum at that index.

        Partitions that do not exist, or whose leader does not answer soon, are left out.
        """
        ends: dict[int, tuple[int, bytes]] = {}
        for first in range(0, len(group_ids), LOG_ENDS_AT_ONCE):
            request = backup_pb2.ListLogEndsRequest(group_ids=group_ids[first : first + LOG_ENDS_AT_ONCE])
            response = await self._read(rpc_methods.LIST_LOG_ENDS, request, TIMEOUT_MS)
            ends |= {end.group_id: (end.last_index, end.checksum) for end in response.ends}
        return ends

    async def read_log(self, group_id: int, first: int, last: int, max_bytes: int = 0) -> tuple[bytes, int]:
        """Read the entries of a Raft log from index `first` on, and return them with the log's start index.

        No entries are returned if the log starts after `first`. If every node finds their tiered object missing or
        damaged, this raises NotReady at once, with the object's last index as `lost_last_index` in its metadata.
        """
        losses, losses_max = 0, max(LOSSES_MIN, len(self._router.metadata.image.nodes))

        def judge(error: RaftmqError) -> bool:
            nonlocal losses
            losses += "lost_last_index" in error.metadata
            return losses < losses_max and _is_retriable_elsewhere(error)

        # One node serves the whole log, because each node downloads whole blocks of a tiered topic.
        request = backup_pb2.ReadLogRequest(group_id=group_id, first_index=first, last_index=last, max_bytes=max_bytes)
        response: backup_pb2.ReadLogResponse = await self._router.send_to_any_node(
            rpc_methods.READ_LOG, request, timeout_ms=TIMEOUT_MS, judge=judge, turn=group_id
        )
        return response.part, response.start_index

    async def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncGenerator[bytes]:
        """Stream a snapshot of a Raft group's state from one node, in parts, as of log index `min_index` or later.

        The request is not retried. Raises UnknownNode, and NotReady if the node has no replica that has reached
        `min_index`.

        If `node_id` is 0, the nodes are asked in turn until one sends the whole state, which is buffered in memory.
        """
        if not node_id:
            for part in await self._read_state_from_any(group_id, min_index):
                yield part
            return
        channel = self._router.metadata.node(node_id)
        request = backup_pb2.ReadStateRequest(group_id=group_id, min_index=min_index)
        async with aclosing(channel.read(rpc_methods.READ_STATE, request, timeout_ms=STATE_TIMEOUT_MS)) as answers:
            while True:
                try:
                    async with asyncio.timeout(PART_TIMEOUT_S):
                        answer = await anext(answers, None)
                except TimeoutError:
                    raise Unavailable(
                        f"node {node_id} has stopped sending the snapshot of Raft group {group_id}"
                    ) from None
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


def _is_retriable_elsewhere(error: RaftmqError) -> bool:
    """Return whether a read that failed with `error` on one node is worth retrying on another node."""
    return may_retry_read(error) or isinstance(error, (DataLoss, Unavailable))
