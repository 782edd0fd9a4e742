"""What the parts of the queue leader may use of their partition and their group. Nothing here waits."""

from __future__ import annotations

from typing import Protocol

from raftmq.common.ids import GroupId, Offset, QueueId, Term, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import QueueAnswer
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.restore_gap import RestoreGap
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import RaftmqError
from raftmq.node.queues.outputs import Outputs
from raftmq.node.queues.record_cache import DecodedBatch
from raftmq.node.queues.settings import SettingsContext
from raftmq.node.replica.log import Extents, Stamp


class PartitionView(Protocol):
    """A partition during one term in which this node leads it."""

    id: GroupId
    term: Term
    machine: PartitionMachine

    @property
    def extents(self) -> Extents: ...

    @property
    def next_offset(self) -> Offset:
        """The last stable offset. Later records are uncommitted, or may belong to a transaction that can abort."""

    @property
    def end_offset(self) -> Offset:
        """The offset after all records in the log, committed or not."""

    @property
    def mean_record_bytes(self) -> int: ...

    @property
    def evicted_below(self) -> Offset:
        """The offset below which the log's records are only in the object store."""

    @property
    def cache_share(self) -> int:
        """The number of records that the partition can read ahead without pushing others out of the cache."""

    @property
    def restore_gap(self) -> RestoreGap: ...

    def cached_batch_end(self, offset: Offset) -> Offset:
        """Return the end of the batch that contains `offset` if it is in memory, and otherwise 0."""

    @property
    def is_node_loaded(self) -> bool:
        """See ``Scheduler.is_loaded``."""

    def tick(self) -> Tick: ...

    def stamp(self) -> Stamp:
        """Return the log tick and the wall-clock time that an entry proposed now would get."""

    def settings_context(self) -> SettingsContext: ...

    def entropy(self, count: int, /) -> bytes: ...

    def recent_batches(self, first: Offset, end: Offset) -> list[DecodedBatch]:
        """Return consecutive batches from the offset `first` to at most about `end`, as far as they are in memory and
        no transaction can affect them. They may be uncommitted.
        """

    def on_dead_letters(self, queue: QueueId) -> None:
        """Report that a group has dead letters for its dead-letter topic or exchange."""

    def on_overflow(self, name: str, records: int) -> None:
        """Report that a group has dropped records to stay within its limit."""


class GroupView(Protocol):
    """A queue group in such a partition."""

    partition: PartitionView
    outputs: Outputs
    queue: QueueId
    record: QueueGroupRecord

    @property
    def state(self) -> QueueGroup | None: ...

    def fail_pending(self, error: RaftmqError) -> None: ...

    def fail_if_refused(self, answer: QueueAnswer | RaftmqError) -> None: ...
