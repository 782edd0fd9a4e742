"""What a front end may do with the parts of a node.

The parts themselves satisfy these protocols, so the restriction is checked by mypy and costs nothing at run time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from raftmq.common.ids import GroupId, NodeId, Offset, Term
from raftmq.core.consumer_groups.commands import Change
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import RaftmqError
from raftmq.node.partition.leader.append import Traffic
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.node.partition.partition_reader import FetchResult, Offsets, Visibility
from raftmq.node.scheduling.memory_budget import Reservation


class ClusterMetadata(Protocol):
    """This node's copy of the metadata, and the internal resources that a front end may have created."""

    cluster_id: str
    cluster_name: str

    @property
    def node_id(self) -> NodeId: ...
    @property
    def image(self) -> MetadataImage: ...
    def is_current(self) -> bool: ...
    def was_current(self) -> bool: ...
    async def change(self) -> None: ...
    async def catch_up(self, timeout_ms: int) -> bool: ...
    async def ensure_secret(self, timeout_ms: int) -> None: ...
    async def ensure_groups_topic(self, timeout_ms: int) -> None: ...
    async def ensure_transactions_topic(self, timeout_ms: int) -> None: ...


class Leadership(Protocol):
    """Who leads each Raft group, as far as this node knows."""

    def leads(self, group_id: GroupId) -> bool: ...
    def led_term(self, group_id: GroupId) -> Term | None: ...
    def leader_of(self, group_id: GroupId) -> tuple[NodeId, Term] | None: ...
    def has_lost(self, node: NodeId, for_ms: int) -> bool: ...


class LedPartitions(Protocol):
    """The logs of the partitions that this node leads. Nothing here checks permissions or quotas."""

    traffic: Traffic

    def offsets(self, group_id: GroupId) -> Offsets | None: ...
    def fetch_cached(
        self, group_id: GroupId, offset: Offset, max_bytes: int, observation: Visibility
    ) -> FetchResult | None: ...
    async def fetch(
        self,
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        max_wait_ms: int,
        observation: Visibility,
        *,
        is_traffic: bool,
        memory: Reservation | None = None,
    ) -> FetchResult: ...
    def watch(
        self, group_id: GroupId, offset: Offset, observation: Visibility, done: Callable[[bool], None]
    ) -> int: ...
    def unwatch_offset(self, group_id: GroupId, number: int) -> None: ...
    async def end_transaction(self, group_id: GroupId, end: TransactionEnd, timeout_ms: int) -> None: ...


class IdleQueue(Protocol):
    """A queue group that has nothing to deliver in one partition."""

    watchers: dict[Callable[[], None], None]

    def watch(self, watcher: Callable[[], None], /) -> None: ...


class LedQueues(Protocol):
    """Whether the queue groups of the partitions that this node leads have messages."""

    def ready(self, partition: GroupId, record: QueueGroupRecord) -> int: ...
    def idle(self, partition: GroupId, record: QueueGroupRecord) -> IdleQueue | None: ...


class CoordinatedGroups(Protocol):
    """The consumer groups that this node coordinates. Nothing here checks permissions."""

    def machine(self, raft_group: GroupId) -> GroupsMachine: ...
    def led_groups(self) -> list[ConsumerGroup]: ...
    async def change(
        self, raft_group: GroupId, name: str, change: Change, timeout_ms: int
    ) -> list[RaftmqError | None]: ...
