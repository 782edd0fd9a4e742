"""Fakes for a node's dependencies: a host that records its calls, and a cluster that accepts every change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, ClassVar, cast

from raftmq.common.ids import (
    BootCount,
    GroupId,
    LogIndex,
    NodeId,
    Offset,
    PartitionId,
    ProducerId,
    ReplicaId,
    StoreId,
    Term,
)
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata import cluster_operations, feature_gates
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage, NodeRecord, OperationRecord, PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord, SetQueueGroup, find
from raftmq.core.metadata.topics import GROUPS_TOPIC, AlterTopic, CreateTopic
from raftmq.core.metadata.users import set_cluster_secret
from raftmq.core.records.batch import CheckedBatch, PlainRecords, merge_records
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import NoLeader, NotLeader, NotReady, RaftmqError, UnknownOperation
from raftmq.node.controller.proposal_batching import Decide
from raftmq.node.controller.recovery import QuorumRecovery
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.coordinator.transaction_markers import TransactionMarkers
from raftmq.node.coordinator.transactions import TransactionCoordinator
from raftmq.node.io_interfaces import BatchRow, DiskSpaceLevel
from raftmq.node.partition.leader.append import Ack, Acks, AppendRequest, Done
from raftmq.node.partition.leader.transactions import Enlistment
from raftmq.node.partition.partition_reader import FetchResult, OffsetBounds, Visibility
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.repair.repairer import Repairer
from raftmq.node.replica.replica import Replica
from raftmq.node.scheduling.blocked_writes import BlockedWrites
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.settings import TopicSettings
from raftmq.v1 import types_pb2

CLUSTER_ID = "0123456789abcdef0123456789abcdef"
TERM = Term(7)
NO_RECOVERY = cast(QuorumRecovery, None)
NO_REPAIRER = cast(Repairer, None)
"""For services of which nobody asks for one."""


def node_record(number: int) -> NodeRecord:
    return NodeRecord(
        ReplicaId(NodeId(number), StoreId(100 + number)), BootCount(3), "127.0.0.1", 9400 + number, "127.0.0.1",
        9500 + number, 9600 + number, f"rack-{number}", 1, False,
    )  # fmt: skip


def topic_record(name: str, groups: list[int], *, topic_id: int = 1, max_batch_bytes: int = 1024 * 1024) -> TopicRecord:
    replicas = tuple(ReplicaId(NodeId(n), StoreId(100 + n)) for n in (1, 2, 3))
    partitions = tuple(
        PartitionRecord(GroupId(group), PartitionId(number), replicas) for number, group in enumerate(groups)
    )
    return TopicRecord(topic_id, name, 3, partitions, TopicSettings(2, max_batch_bytes))


def image_of(*topics: TopicRecord) -> MetadataImage:
    return MetadataImage(
        version=LogIndex(41),
        nodes={NodeId(n): node_record(n) for n in (1, 2, 3)},
        topics={topic.name: topic for topic in topics},
        topic_names={topic.topic_id: topic.name for topic in topics},
        groups={
            partition.group: (topic.name, partition.partition) for topic in topics for partition in topic.partitions
        },
        next_topic_id=max((topic.topic_id for topic in topics), default=0) + 1,
    )


@dataclass
class FakeMachine:
    next_offset: Offset = Offset(0)
    log_start_offset: Offset = Offset(0)

    @property
    def last_stable_offset(self) -> Offset:
        return self.next_offset


@dataclass
class FakeGroup:
    """The parts of a replica that the broker reads when it responds to a produce request."""

    machine: FakeMachine = field(default_factory=FakeMachine)
    row: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(suspect=False))

    def voters(self) -> list[ReplicaId]:
        return [ReplicaId(NodeId(n), StoreId(100 + n)) for n in (1, 2, 3)]


class FakeReplicas:
    def __init__(self) -> None:
        self.held: dict[GroupId, Replica] = {}
        self.heartbeats = NodeHeartbeats(lambda _: None)

    @property
    def groups(self) -> Mapping[GroupId, Replica]:
        return self.held

    def group(self, group_id: GroupId) -> Replica | None:
        return self.held.get(group_id)

    def leadership(self, group_id: GroupId) -> Leadership | None:
        return None

    def has_lost(self, node: NodeId, for_ms: int) -> bool:
        return False


@dataclass(frozen=True)
class RecordedProduce:
    group: GroupId
    batch: CheckedBatch
    acks: Acks
    min_in_sync: int
    timeout_ms: int


@dataclass(frozen=True)
class RecordedFetch:
    """The arguments of a fetch that the host received."""

    group: GroupId
    offset: Offset
    max_bytes: int
    min_bytes: int
    max_wait_ms: int


class FakeHost(FakeReplicas):
    """The replicas and the partitions of a node, whose leaders are given by `leaders`.

    It responds immediately, raises the next of `errors`, or hangs if `stuck` is set.
    """

    def __init__(self, me: int, leaders: dict[int, int]) -> None:
        super().__init__()
        self.me = ReplicaId(NodeId(me), StoreId(100 + me))
        self.leaders: dict[GroupId, NodeId] = {GroupId(g): NodeId(n) for g, n in leaders.items()}
        self.replicas: Any = self
        self.budget = MemoryBudget()
        self.blocked_writes = BlockedWrites(self.budget)
        self.scheduler = Scheduler()
        self.logs: dict[GroupId, list[BatchRow]] = {}
        self.group_start = Offset(0)
        """The offset at which new groups start, if there are that many records."""
        self.produced: list[RecordedProduce] = []
        self.expected: list[Offset | None] = []
        """What each produce expected."""
        self.least: list[tuple[GroupId, Offset, int]] = []
        """Watermarks that had to be reached, and how long they were to be waited for."""
        self.asked: list[RecordedFetch] = []
        self.transfers: list[tuple[GroupId, NodeId | None]] = []
        self.errors: list[Exception] = []
        self.stuck = False
        self.on_stuck: Callable[[], None] = lambda: None
        self.unseen: set[GroupId] = set()
        """Partitions of which readers get nothing, whatever lies there."""
        self.open: set[tuple[GroupId, int, int]] = set()
        """Transactions: partition, producer, epoch."""
        self.on_leader_asked: Callable[[GroupId], None] = lambda group: None
        self.following: set[GroupId] = set()
        self.replica_reads: list[tuple[GroupId, Offset, Offset]] = []
        """Group, offset and least watermark of what was read without leading."""
        self.behind = False
        """Whether what is read without leading is not there yet."""
        self.polls = False
        """Whether a fetch that finds nothing waits; else it answers at once."""
        self.news = asyncio.Event()
        """Set this to make every waiting fetch check again. A produce wakes them automatically."""
        self.waiting = asyncio.Event()
        """Set when a fetch begins to wait."""
        self.watchers = 0
        self.begins = False
        """Whether plain records are begun without being waited for; they end when the test says so."""
        self.begun: list[tuple[PlainRecords, Done]] = []

    def wall_ms(self) -> int:
        return 0

    def evicted_at(self, group_id: GroupId, offset: Offset) -> int | None:
        return None

    def disk_level_of(self, node: NodeId) -> DiskSpaceLevel:
        return DiskSpaceLevel.LOW if node == 2 else DiskSpaceLevel.AMPLE

    def catch_up(self, replica: object) -> None:
        pass

    def leads(self, group_id: GroupId) -> bool:
        self.on_leader_asked(group_id)
        return self.leaders.get(group_id) == self.me.node

    def leader_of(self, group_id: GroupId) -> tuple[NodeId, Term] | None:
        leader = self.leaders.get(group_id)
        return None if leader is None else (leader, TERM)

    def in_sync(self, group_id: GroupId) -> tuple[NodeId, ...]:
        return (NodeId(1), NodeId(2)) if group_id in self.leaders else ()

    async def barrier(self, group: GroupId, timeout_ms: int) -> None:
        """Always confirm this node's leadership."""

    async def append(self, group_id: GroupId, request: AppendRequest, timeout_ms: int) -> Ack:
        await self._pass(group_id)
        records = request.records
        limits = request.limits
        assert records.size <= limits.max_batch_bytes
        batch = merge_records([records]) if isinstance(records, PlainRecords) else records
        self.expected.append(request.expected_offset)
        self.produced.append(RecordedProduce(group_id, batch, request.acks, limits.min_in_sync, timeout_ms))
        log = self.logs.setdefault(group_id, [])
        offset = log[-1].next_offset if log else Offset(0)
        index = LogIndex(len(log) + 2)
        log.append(BatchRow(offset, batch.count, index, TERM, 1_700_000_000_000, batch.header_bytes, batch.payload))
        self.news.set()
        group = FakeGroup(FakeMachine(log[-1].next_offset))
        self.replicas.held[group_id] = cast(Replica, group)
        return Ack(offset, batch.count, TERM, index, 1_700_000_000_000, (NodeId(1), NodeId(2)), False, 1, 2, 3)

    def begin_append(self, group_id: GroupId, request: AppendRequest, timeout_ms: int, done: Done) -> bool:
        if not self.begins or not isinstance(request.records, PlainRecords):
            return False
        self.begun.append((request.records, done))
        return True

    async def fetch(
        self,
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        max_wait_ms: int,
        observation: Visibility = Visibility.COMMITTED,
        is_traffic: bool = True,
        memory: object = None,
    ) -> FetchResult:
        await self._pass(group_id)
        self.asked.append(RecordedFetch(group_id, offset, max_bytes, min_bytes, max_wait_ms))
        while True:
            log = () if group_id in self.unseen else self.logs.get(group_id, [])
            rows = [row for row in log if row.next_offset > offset]
            if rows or not (self.polls and max_wait_ms):
                following = rows[-1].next_offset if rows else offset
                return FetchResult(rows, self._bounds(group_id), following)
            await self._look_again()
            await self._pass(group_id)

    async def _look_again(self) -> None:
        self.news.clear()
        self.waiting.set()
        self.watchers += 1
        try:
            await self.news.wait()
        finally:
            self.watchers -= 1

    def in_transaction(self, group_id: GroupId, producer_id: ProducerId, epoch: int) -> bool:
        return (group_id, producer_id, epoch) in self.open

    @contextmanager
    def track_enlistment(self, group_id: GroupId, producer_id: ProducerId) -> Iterator[Enlistment]:
        yield Enlistment(producer_id)

    def is_in_sync_follower(self, group_id: GroupId) -> bool:
        return group_id in self.following

    async def fetch_replica(
        self,
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        max_wait_ms: int,
        min_offset: Offset,
        observation: Visibility = Visibility.COMMITTED,
        memory: object = None,
    ) -> FetchResult:
        self.replica_reads.append((group_id, offset, min_offset))
        if self.behind:
            raise NotReady("behind")
        return FetchResult([], self._bounds(group_id), offset)

    async def bounds(self, group_id: GroupId, timeout_ms: int) -> OffsetBounds:
        await self._pass(group_id)
        return self._bounds(group_id)

    async def wait_for_offset(self, group_id: GroupId, offset: Offset, wait_ms: int) -> None:
        self.least.append((group_id, offset, wait_ms))
        if offset > self._bounds(group_id).high_watermark:
            raise NotReady("below", field="min_offset")

    async def offset_at_source_time(self, group_id: GroupId, wall_ms: int) -> Offset:
        await self._pass(group_id)
        later = (row.base_offset for row in self.logs.get(group_id, []) if row.wall_ms >= wall_ms)
        return next(later, self._bounds(group_id).high_watermark)

    def transfer(self, group_id: GroupId, to: NodeId | None) -> NodeId:
        self.transfers.append((group_id, to))
        return to or NodeId(2)

    def _bounds(self, group_id: GroupId) -> OffsetBounds:
        log = self.logs.get(group_id, [])
        end = log[-1].next_offset if log else Offset(0)
        return OffsetBounds(Offset(0), end, TERM, min(self.group_start, end), end)

    async def _pass(self, group_id: GroupId) -> None:
        if self.errors:
            raise self.errors.pop(0)
        if self.leaders.get(group_id) != self.me.node:
            raise NotLeader("this node does not lead the partition")
        if self.stuck:
            self.on_stuck()
            await asyncio.get_running_loop().create_future()


class FakeUpgrade:
    """Reports `held` as the hold on the cluster version until `finish` is called."""

    def __init__(self) -> None:
        self.held: feature_gates.UpgradeHold | None = None
        self.finished: list[tuple[int, bool]] = []

    def hold_reason(self) -> feature_gates.UpgradeHold | None:
        return self.held

    async def finish(self, version: int, timeout_ms: int, *, validate_only: bool = False) -> None:
        self.finished.append((version, validate_only))
        self.held = self.held if validate_only else None


class FakeCluster:
    """Node `me` of a cluster whose controller's leader is `controller_node`."""

    def __init__(self, me: int, image: MetadataImage, controller_node: int | None = 1) -> None:
        self.node_id = NodeId(me)
        self.cluster_id = CLUSTER_ID
        self.cluster_name = "test"
        self.image = image
        self.controller_node = controller_node
        self.created: list[tuple[CreateTopic, int, bool]] = []
        self.altered: list[tuple[AlterTopic, bool]] = []
        self.deleted: list[str] = []
        self.producer_ids = FakeProducerIds()
        self.upgrade = FakeUpgrade()
        self.error: RaftmqError | None = None
        self.current = True
        self.on_current_asked: Callable[[], None] = lambda: None

    def was_current(self) -> bool:
        return self.is_current()

    def is_current(self) -> bool:
        self.on_current_asked()
        return self.current

    def controller(self) -> tuple[NodeId, Term] | None:
        return None if self.controller_node is None else (NodeId(self.controller_node), Term(4))

    def version_status(self) -> feature_gates.VersionStatus:
        return feature_gates.version_status(self.image, [])

    async def create_topic(self, spec: CreateTopic, timeout_ms: int, *, validate_only: bool = False) -> TopicRecord:
        self._decide()
        self.created.append((spec, timeout_ms, validate_only))
        return topic_record(spec.name, [50 + n for n in range(spec.partitions or 3)], topic_id=9)

    async def alter_topic(self, wish: AlterTopic, timeout_ms: int, *, validate_only: bool = False) -> TopicRecord:
        self._decide()
        self.altered.append((wish, validate_only))
        return topic_record(wish.name, [50], topic_id=9)

    async def delete_topic(self, name: str, timeout_ms: int, protocol: str = "") -> None:
        self._decide()
        self.deleted.append(name)

    async def ensure_transactions_topic(self, timeout_ms: int) -> None:
        raise NotReady("this cluster has no transactions")

    async def ensure_groups_topic(self, timeout_ms: int) -> None:
        self._decide()
        groups = replace(topic_record(GROUPS_TOPIC, [101, 102], topic_id=77), kind=TopicKind.CONSUMER_GROUPS)
        self.image = image_of(*self.image.topics.values(), groups)

    async def catch_up(self, timeout_ms: int) -> None:
        pass

    async def wait_for_propagation(self, timeout_ms: int) -> None:
        pass

    async def ensure_secret(self, timeout_ms: int) -> None:
        await self.decide(lambda image: set_cluster_secret(image, b"secret"), timeout_ms)

    def preview(self, decide: Decide) -> MetadataImage:
        image = self.image
        for event in decide(image):
            image = image.replay(event)
        return image

    async def decide(self, decide: Decide, timeout_ms: int) -> Sequence[Event]:
        self._decide()
        decided = decide(self.image)
        for event in decided:
            self.image = self.image.replay(event).with_version(LogIndex(self.image.version + 1))
        return decided

    def node_silence_ms(self, node: NodeId) -> int:
        return 0 if node == self.node_id else 25 if node == 2 else 1 << 40

    @property
    def queue_groups(self) -> FakeQueueGroups:
        return FakeQueueGroups(self)

    def _decide(self) -> None:
        if self.error is not None:
            raise self.error
        if self.controller_node != self.node_id:
            raise NotLeader("this node is not the controller's leader")


class FakeOperations:
    """Applies operations to the image of `cluster` like the real class, but does not carry them out."""

    IN_SYNC: ClassVar[dict[GroupId, tuple[NodeId, ...]]] = {
        GroupId(group): (NodeId(1), NodeId(2), NodeId(3)) for group in range(1, 10)
    }

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster

    async def add_node(
        self, node: NodeId, peer_host: str, peer_port: int, timeout_ms: int, *, validate_only: bool = False
    ) -> OperationRecord:
        cluster_operations.check_address(peer_host, peer_port)
        answered = ReplicaId(node, StoreId(100 + node))
        image = self._cluster.image
        return self._begin(cluster_operations.add_node(image, node, answered, peer_host, peer_port, 1), validate_only)

    async def drain_node(self, node: NodeId, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        return self._begin(cluster_operations.drain_node(self._cluster.image, node, self.IN_SYNC, 1), validate_only)

    async def remove_node(self, node: NodeId, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        return self._begin(cluster_operations.remove_node(self._cluster.image, node, 1), validate_only)

    async def move_replica(
        self,
        topic: str,
        partition: int,
        source: NodeId,
        target: NodeId,
        timeout_ms: int,
        *,
        validate_only: bool = False,
    ) -> OperationRecord:
        image = self._cluster.image
        decided = cluster_operations.move_replica(image, topic, partition, source, target, self.IN_SYNC, 1)
        return self._begin(decided, validate_only)

    async def repair_node(self, node: NodeId, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        answered = ReplicaId(node, StoreId(4711))
        return self._begin(
            cluster_operations.repair_node(self._cluster.image, node, answered, self.IN_SYNC, 1), validate_only
        )

    async def balance(self, timeout_ms: int, *, validate_only: bool = False) -> OperationRecord:
        return self._begin(cluster_operations.start_rebalance(self._cluster.image, 2, 1), validate_only)

    def moves_left(self, operation: OperationRecord) -> int:
        return len(cluster_operations.partitions_left_to_move(self._cluster.image, operation))

    async def cancel(self, operation: int, timeout_ms: int) -> OperationRecord:
        self._replay(cluster_operations.cancel(self._cluster.image, operation))
        return self.get(operation)

    def get(self, operation: int) -> OperationRecord:
        found = self._cluster.image.operations.get(operation)
        if found is None:
            raise UnknownOperation(f"there is no cluster operation {operation}", field="operation_id")
        return found

    def waiting_reason_of(self, operation: OperationRecord) -> str:
        return "nobody drives it"

    def _begin(self, decided: list[Event], validate_only: bool) -> OperationRecord:
        before = self._cluster.image
        self._replay(decided)
        begun = self.get(before.next_operation_id)
        if validate_only:
            self._cluster.image = before
        return begun

    def _replay(self, decided: list[Event]) -> None:
        for event in decided:
            self._cluster.image = self._cluster.image.replay(event)


class FakeQueues:
    """Queue partitions that have no leader, unless a test sets ``leaders(partition, record)``.

    That function returns an object with the methods of ``GroupCalls`` that the test needs.
    """

    leaders: Callable[[GroupId, QueueGroupRecord], Any] | None = None

    async def group(self, partition: GroupId, record: QueueGroupRecord) -> Any:
        if self.leaders is None:
            raise NotLeader("nobody leads it")
        return type(self).leaders(partition, record)  # type: ignore[misc]


class FakeTransactions:
    """Transaction coordinators that accept every request, or raise the next of `errors`."""

    def __init__(self) -> None:
        self.enlisted: list[tuple[str, list[TopicPartition], list[str]]] = []
        """Id, partitions, groups."""
        self.errors: list[Exception] = []
        self.on_enlist: Callable[[], Awaitable[None]] | None = None
        """Awaited before the answer."""

    async def append(self, *_: Any) -> Ack:
        raise AssertionError("records are no matter of this fake")

    async def enlist(
        self,
        transaction: types_pb2.Transaction,
        partitions: Sequence[TopicPartition],
        groups: Sequence[str],
        timeout_ms: int,
    ) -> None:
        if self.errors:
            raise self.errors.pop(0)
        self.enlisted.append((transaction.id, list(partitions), list(groups)))
        if self.on_enlist is not None:
            await self.on_enlist()


class FakeProducerIds:
    """Allocates producer ids, starting at 1001."""

    def __init__(self) -> None:
        self._last = 1000

    async def allocate(self, count: int, timeout_ms: int) -> int:
        self._last += count
        return self._last - count + 1


class FakeQueueGroups:
    """Looks up queue groups in the image of `cluster`, and never creates any."""

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster

    def find_group(self, topic: str, name: str) -> QueueGroupRecord | None:
        image = self._cluster.image
        return find(image, image.topics[topic].topic_id, name) if topic in image.topics else None

    async def ensure(self, topic: str, name: str, timeout_ms: int) -> QueueGroupRecord:
        found = self.find_group(topic, name)
        if found is None:
            raise NotReady("nobody makes groups here")
        return found

    async def set(self, wish: SetQueueGroup, timeout_ms: int, *, validate_only: bool = False) -> QueueGroupRecord:
        raise NotReady("nobody makes groups here")

    async def delete(self, topic: str, name: str, timeout_ms: int) -> None:
        raise NotReady("nobody makes groups here")


def transactions_of(host: Any, groups: Coordinator, cluster: Any, clock: Any) -> TransactionCoordinator:
    """Build the transaction coordinator of a node that leads no transaction partition."""

    async def new_id() -> ProducerId:
        return ProducerId(await cluster.producer_ids.allocate(1, 1_000))

    async def ask(node: NodeId, method: str, request: bytes, timeout_ms: int) -> bytes:
        raise NoLeader(f"node {node} is asked for {method}")

    return TransactionCoordinator(host, TransactionMarkers(host, host, groups, ask, cluster), new_id, clock)
