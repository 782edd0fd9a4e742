"""Captures a snapshot at a replica's applied index, to send to a replica that is behind the start of the log.

    head      the snapshot's index and term, and where this log begins
    segment   the compacted segment, if the partition has one
    entries   every entry on disk up to the cut; rows never change, so they can be read slowly
    state     the state machine's rows at the moment of the cut
    end

Only the state has to be captured atomically. Capturing a snapshot (a *cut*) opens the stored rows between two rounds
(``stored_state``), which takes the same time however many there are, and they are read when their turn comes. Committed
entries are the same on every replica, so an interrupted stream may resume from another cut or another replica. The
entries already fetched stay valid, and only the state is sent again.

In a compacted partition, a replica's log begins where its segment ends. So the segment does not change while a snapshot
is sent (``CompactionState.pause``), and an interrupted stream resumes only from a compatible source (``install``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Generation, LogIndex
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.raft.types import SnapshotMeta
from raftmq.node.io_interfaces import SnapshotEnd, SnapshotHead, SnapshotState
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.stored_state import StateDigest, StateRow

PART_BYTES = 256 * 1024
"""Approximate size of one part of the state, or of a backup."""
PART_ROWS = 1_024
"""Maximum number of state rows in one part, because sender and receiver process each of them."""


@frozen
class OutgoingSnapshot:
    """A snapshot of one replica that is being sent to another node. ``generation`` identifies the stored copy of the
    replica's data from which its log entries are read."""

    generation: Generation
    head: SnapshotHead
    rows: Iterable[StateRow]
    """The state. It can be read once, and that may block on the disk."""

    @property
    def has_segment(self) -> bool:
        """Whether the compacted segment is sent. If not, there is none, or the receiver already has one."""
        return bool(self.head.base) and self.head.first_index == self.head.raft_start

    def state_parts(self, part_bytes: int = PART_BYTES) -> Iterator[SnapshotState | SnapshotEnd]:
        """Yield the snapshot's parts that follow the log entries: the state machine's keys and values, and then their
        checksum. Raises StorageError."""
        part: list[StateRow] = []
        size = 0
        total = StateDigest()
        for row in self.rows:
            if part and (size + len(row[2]) > part_bytes or len(part) == PART_ROWS):
                yield SnapshotState(tuple(part))
                part = []
                size = 0
            part.append(row)
            size += len(row[2])
            total.add((row,))
        yield SnapshotState(tuple(part))
        yield SnapshotEnd(total.value)


def capture_snapshot(replica: Replica, from_index: LogIndex) -> OutgoingSnapshot | None:
    """Capture a snapshot at the applied index, for a receiver that has all entries before `from_index` (0 for none).

    Returns None if that is not possible right now, because the replica is halted or has not yet persisted what it
    applied. Raises StorageError if its log or state cannot be read.
    """
    index = replica.machine.applied_index
    row = replica.row
    if not replica.status.is_running or not row.raft_start <= index <= replica.node.persisted_index:
        return None
    segment = replica.compaction_state.segment
    if not replica.compaction_state.is_settled:
        return None
    term = replica.node.term_at(index)
    membership = replica.node.membership_at(index)
    if term is None or membership is None or not membership.voters:
        return None
    head = SnapshotHead(
        SnapshotMeta(index, term, membership),
        replica.header(index).chain,
        row.raft_start,
        row.anchor,
        from_index if row.raft_start <= from_index <= index + 1 else row.raft_start,
        b"" if segment is None else segment.encode(),
    )
    # The metadata has no stored rows before cluster version 13.
    rows = replica.machine.all_rows() if isinstance(replica.machine, MetadataMachine) else replica.open_state_rows()
    return OutgoingSnapshot(replica.generation, head, rows)
