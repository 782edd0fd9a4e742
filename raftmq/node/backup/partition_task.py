"""A partition during a backup, and the states that it passes through.

::

    Pending ──> StateRead ──> Copied
       ^            │           │       the log was truncated
       └────────────┴───────────┘

Any state can turn into `Gone`, which is final, or into `Unreadable`, which a retry turns into `Pending`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.node.backup.consistent_cut import Tail
from raftmq.node.backup.destination import EarlierCopy, GroupCopy
from raftmq.node.backup.file_format import FileEntry, LostRecords
from raftmq.node.io_interfaces import SnapshotHead


@dataclass(slots=True)
class TailCopy:
    """The entries after a state."""

    tail: Tail
    chain: bytes
    """The log's running checksum at the last entry that was read."""
    file: GroupCopy | None = None


@frozen
class Pending:
    """Nothing has been read yet."""


@dataclass(slots=True)
class StateRead:
    """The state is in `file`, and the log has yet to follow."""

    file: GroupCopy
    head: SnapshotHead
    earlier: EarlierCopy | None
    """The copy that `file` extends, if any."""
    tail: TailCopy | None = None


@dataclass(slots=True)
class Copied:
    """The state and the log are in `file`."""

    file: GroupCopy
    head: SnapshotHead
    entry: FileEntry
    lost: tuple[LostRecords, ...] = ()
    tail: TailCopy | None = None


@frozen
class Unreadable:
    problem: str


@frozen
class Gone:
    """The topic was deleted during the backup, or the source disk has no replica of the partition."""


State = Pending | StateRead | Copied | Unreadable | Gone


@dataclass(slots=True, eq=False)
class PartitionTask:
    topic: TopicRecord
    partition: PartitionRecord
    state: State = field(default_factory=Pending)
    may_extend: bool = True
    """Whether the destination's earlier copy can be used, as far as is known."""

    @property
    def group(self) -> GroupId:
        return self.partition.group

    @property
    def is_readable(self) -> bool:
        return not isinstance(self.state, Gone | Unreadable)

    @property
    def nodes(self) -> list[NodeId]:
        return [replica.node for replica in self.partition.replicas]

    @property
    def name(self) -> str:
        return f"partition {self.partition.partition} of {self.topic.name}"
