"""What a replica gives to one that is behind the start of its log: a *cut* at its applied index.

    head      what the snapshot stands for, and where this log begins
    base      what is left of the entries before that, if the partition is compacted
    entries   every entry on disk up to the cut; rows never change, so they are read at leisure
    state     the state machine's rows, as they were at the moment of the cut
    end

Only the state has to be of one moment, and it is in memory: taking a cut is a copy, made between two rounds. Entries
are the same on every replica that has them committed, so a stream that broke off may go on from another cut, or from
another replica. What was fetched stays good, and only the state is sent anew.

Where the partition is compacted, a replica's log begins where its base ends. So the base stands still while a snapshot
is sent (``CompactionState.held``), and a stream that broke off goes on only where that fits (``installing``).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b

from raftmq.common.frozen import frozen
from raftmq.common.ids import Generation, LogIndex
from raftmq.core.raft.types import SnapshotMeta
from raftmq.node.interfaces import SnapshotEnd, SnapshotHead, SnapshotState, StateKind
from raftmq.node.replica.replica import Replica

PART_BYTES = 256 * 1024
"""About how much goes into one part."""

StateRow = tuple[StateKind, bytes, bytes]
_LENGTHS = struct.Struct(">BII")


@frozen
class OutgoingSnapshot:
    """One replica at one moment. Its entries are to be read from ``generation``."""

    generation: Generation
    head: SnapshotHead
    rows: Sequence[StateRow]

    @property
    def has_segment(self) -> bool:
        """Whether the base goes along. If not, there is none, or the receiver has one already."""
        return bool(self.head.base) and self.head.first_index == self.head.raft_start

    def ending(self, part_bytes: int = PART_BYTES) -> Iterator[SnapshotState | SnapshotEnd]:
        """The parts after the entries."""
        part: list[StateRow] = []
        size = 0
        for row in self.rows:
            if part and size + len(row[2]) > part_bytes:
                yield SnapshotState(tuple(part))
                part, size = [], 0
            part.append(row)
            size += len(row[2])
        yield SnapshotState(tuple(part))
        yield SnapshotEnd(digest(self.rows))


def capture_snapshot(replica: Replica, from_index: LogIndex) -> OutgoingSnapshot | None:
    """The cut at the applied index, for a replica that has all entries before `from_index` (0: none).

    None where there is none to be had right now: the replica is halted, or has not made durable yet what it applied.
    Raises StorageError where its log cannot be read.
    """
    index, row = replica.machine.applied_index, replica.row
    if replica.is_out_of_service or not row.raft_start <= index <= replica.node.persisted_index:
        return None
    segment = replica.compaction_state.segment
    if not replica.compaction_state.is_settled:
        return None
    term, membership = replica.node.term_at(index), replica.node.membership_at(index)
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
    return OutgoingSnapshot(replica.generation, head, replica.machine.all_rows())


def digest(rows: Iterable[StateRow]) -> bytes:
    """16 bytes over rows of derived state."""
    total = blake2b(digest_size=16)
    for kind, key, value in rows:
        total.update(_LENGTHS.pack(kind, len(key), len(value)) + key + value)
    return total.digest()
