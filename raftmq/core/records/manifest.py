"""The manifest of a tiered partition: the segments of its log that are in the object store.

    entries    1 ..... log start ........ raft_start ........ manifest's end ........ applied
    bucket     | expired  |  a  |  b  |  c  |  d  |  e  |  f  |
    disk                                    |=======================================|

Two rules, which every replica applies alike, keep each readable record in at least one place:

1. A segment is listed only if it leaves no readable record between itself and the previous one.
2. Readable entries leave the disks only up to the manifest's end.

The manifest's end never falls, and no segment that begins before it is accepted. So an object that begins before the
end and is not listed never will be, and whoever has applied any prefix of the log may delete it.

An expired row stays for a while, and its object with it, because reads and backups may still be in progress.

A restore is the one exception to all this. It writes every readable record to the disks, and appends a command that
resets the manifest. Until a replica has applied that, its manifest names another cluster, and it evicts nothing.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.internal.v1 import storage_pb2

NONCE_BYTES = 8
DROPPED_MAX = 1_024
"""The maximum number of rows that one command drops, so that applying it takes little time."""
_KEY = struct.Struct(">Q")
_ROW_OVERHEAD_BYTES = 80


class HiddenRange(NamedTuple):
    """The offsets in [`first`, `end`), of which `records` are never delivered and take `size` bytes."""

    first: int
    end: int
    records: int
    size: int


@frozen
class RemoteSegment:
    """A row of the manifest. It describes an immutable object with the entries `first_index` to `last_index`."""

    first_index: LogIndex
    last_index: LogIndex
    first_offset: Offset
    next_offset: Offset
    size: int
    """The bytes that the entries take in a log."""
    record_bytes: int
    first_wall_ms: int
    last_wall_ms: int
    hidden: tuple[HiddenRange, ...]
    nonce: bytes
    """Random for each upload, so that no two uploads write the same object."""
    object_bytes: int
    blocks: int
    index_crc: int
    previous_term: Term
    """The `previous_` fields describe the entry before the first, so that a backup can begin its log here."""
    previous_chain: bytes
    previous_log_tick: int
    previous_wall_ms: int

    @property
    def name(self) -> str:
        """The name of the object within its partition's folder."""
        return f"{self.first_index:020d}-{self.nonce.hex()}"

    def encode(self) -> bytes:
        return storage_pb2.RemoteSegment(**to_fields(self)).SerializeToString()

    @classmethod
    def decode(cls, row: bytes) -> RemoteSegment:
        return from_message(cls, storage_pb2.RemoteSegment.FromString(row))

    def validate(self) -> RemoteSegment:
        """Return this row. Raises ValueError if its fields contradict each other."""
        ends = [self.first_offset, *(at for span in self.hidden for at in (span.first, span.end)), self.next_offset]
        if not (
            0 < self.first_index <= self.last_index
            and ends == sorted(ends)
            and all(0 < span.records <= span.end - span.first for span in self.hidden)
            and self.first_wall_ms <= self.last_wall_ms
            and self.record_bytes <= self.size < self.object_bytes < 2**32
            and self.blocks > 0
            and len(self.nonce) == NONCE_BYTES
        ):
            raise ValueError(f"a remote segment whose fields contradict each other: {self}")
        return self


class Manifest:
    """The rows in log order. They stay encoded, at about 200 bytes each, and a lookup decodes one.

    A segment is *live* while it ends after the log start, and *expired* from then on.
    """

    __slots__ = (
        "_encoded_segments",
        "_last_indexes",
        "_next_offsets",
        "changed",
        "cluster_id",
        "marked_ms",
        "marked_offset",
        "next_index",
        "next_offset",
        "object_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.cluster_id = ""
        """The cluster that uploaded the segments."""
        self.marked_offset, self.marked_ms = Offset(0), 0
        """The log start at the last `expire`, and the time of that."""
        self.object_bytes = 0
        """The size of all listed objects."""
        self.next_index = LogIndex(0)
        """The index after the newest segment that was ever listed, or 0 if none was."""
        self.next_offset = Offset(0)
        self.changed: dict[LogIndex, bytes | None] = {}
        """The changes that are not stored yet, by first index. None stands for a dropped row."""
        self._encoded_segments: list[bytes] = []
        self._last_indexes = array("Q")
        """The last index of each row."""
        self._next_offsets = array("Q")
        """The next offset of each row."""

    def __len__(self) -> int:
        return len(self._encoded_segments)

    @property
    def memory_bytes(self) -> int:
        return (
            len(self._encoded_segments) * (len(self._encoded_segments[-1]) + _ROW_OVERHEAD_BYTES)
            if self._encoded_segments
            else 0
        )

    # -- lookups -----------------------------------------------------------------------------------------------------

    def segments_after_offset(self, offset: int) -> Iterator[RemoteSegment]:
        """Yield the segments that end after `offset`. The manifest must not change meanwhile."""
        return self._decode_segments_from(bisect_right(self._next_offsets, offset))

    def from_index(self, index: int) -> Iterator[RemoteSegment]:
        """Yield the segments that end at `index` or later. The manifest must not change meanwhile."""
        return self._decode_segments_from(bisect_left(self._last_indexes, index))

    def live_segments_before(self, index: int, log_start: Offset, most: int) -> list[RemoteSegment]:
        """Return the last `most` of the live segments that end before `index`."""
        end = bisect_left(self._last_indexes, index)
        first = max(bisect_right(self._next_offsets, log_start), end - most)
        return [RemoteSegment.decode(row) for row in self._encoded_segments[first:end]]

    def segment_containing(self, offset: int) -> RemoteSegment | None:
        segment = next(self.segments_after_offset(offset), None)
        return segment if segment is not None and segment.first_offset <= offset else None

    def first_segment_since(self, wall_ms: int) -> RemoteSegment | None:
        """Return the first segment with an entry that was appended at `wall_ms` or later."""
        at = bisect_left(self._encoded_segments, wall_ms, key=lambda row: RemoteSegment.decode(row).last_wall_ms)
        return next(self._decode_segments_from(at), None)

    def covers_until(self, log_start: Offset, disk_start: Offset) -> bool:
        """Return whether the rows hold every readable record before `disk_start`."""
        return log_start >= disk_start or (
            self.segment_containing(log_start) is not None and self._next_offsets[-1] >= disk_start
        )

    def is_garbage(self, first_index: int, name: str, raft_start: LogIndex) -> bool:
        """Return whether the object `name`, which begins at `first_index`, is not listed and never will be."""
        row = next(self.from_index(first_index), None)
        return first_index < self.end(raft_start) and (row is None or row.name != name)

    def _decode_segments_from(self, position: int) -> Iterator[RemoteSegment]:
        return (RemoteSegment.decode(self._encoded_segments[at]) for at in range(position, len(self._encoded_segments)))

    # -- commands ----------------------------------------------------------------------------------------------------

    def end(self, raft_start: LogIndex) -> LogIndex:
        """Return the lowest index at which a new segment may begin. Retention advances it too."""
        return max(self.next_index, raft_start)

    def can_append(self, segment: RemoteSegment, log_start: Offset, raft_start: LogIndex) -> bool:
        """Return whether `segment` is live and continues the manifest (rule 1)."""
        if segment.first_index < self.end(raft_start) or segment.next_offset <= log_start:
            return False
        if self.next_offset > log_start:
            return (segment.first_index, segment.first_offset) == (self.next_index, self.next_offset)
        return self.next_offset <= segment.first_offset <= log_start

    def add(self, segment: RemoteSegment, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self.changed[segment.first_index] = row = segment.encode()
        self._append(segment, row)
        self.next_index, self.next_offset = LogIndex(segment.last_index + 1), segment.next_offset

    def can_expire(self, log_start: Offset, wall_ms: int, delay_ms: int) -> bool:
        """Return whether `expire` would drop or mark a row."""
        if not self._encoded_segments or self._next_offsets[0] > log_start:
            return False
        return self._next_offsets[0] > self.marked_offset or wall_ms >= self.marked_ms + delay_ms

    def expire(self, log_start: Offset, wall_ms: int, delay_ms: int) -> None:
        """Drop the marked rows once `delay_ms` have passed, and then mark the expired ones."""
        if not self.can_expire(log_start, wall_ms, delay_ms):
            return
        marked = bisect_right(self._next_offsets, self.marked_offset)
        self._drop_oldest_segments(min(marked, DROPPED_MAX))
        if marked <= DROPPED_MAX:
            self.marked_offset = log_start
            self.marked_ms = wall_ms

    def reset(self) -> None:
        self._drop_oldest_segments(len(self._encoded_segments))
        self.load_header(storage_pb2.ManifestState())

    def _drop_oldest_segments(self, count: int) -> None:
        for row in map(storage_pb2.RemoteSegment.FromString, self._encoded_segments[:count]):
            self.changed[LogIndex(row.first_index)] = None
            self.object_bytes -= row.object_bytes
        del self._encoded_segments[:count], self._last_indexes[:count], self._next_offsets[:count]

    def _append(self, segment: RemoteSegment, row: bytes) -> None:
        self.object_bytes += segment.object_bytes
        self._encoded_segments.append(row)
        self._last_indexes.append(segment.last_index)
        self._next_offsets.append(segment.next_offset)

    # -- storage -----------------------------------------------------------------------------------------------------

    def header(self) -> storage_pb2.ManifestState:
        return storage_pb2.ManifestState(
            next_index=self.next_index,
            next_offset=self.next_offset,
            cluster_id=self.cluster_id,
            marked_offset=self.marked_offset,
            marked_ms=self.marked_ms,
        )

    def load_header(self, header: storage_pb2.ManifestState) -> None:
        self.next_index, self.next_offset = LogIndex(header.next_index), Offset(header.next_offset)
        self.cluster_id, self.marked_offset, self.marked_ms = (
            header.cluster_id,
            Offset(header.marked_offset),
            header.marked_ms,
        )

    def load(self, key: bytes, row: bytes) -> None:
        """Restore the next row, after the header. Raises ValueError or DecodeError."""
        segment = RemoteSegment.decode(row).validate()
        follows = not self._encoded_segments or (
            self._last_indexes[-1] < segment.first_index and self._next_offsets[-1] <= segment.first_offset
        )
        if key != _KEY.pack(segment.first_index) or not follows or segment.last_index >= self.next_index:
            raise ValueError(f"the remote segment {segment.name} is out of place in the manifest")
        self._append(segment, row)

    def take_changed_rows(self) -> list[tuple[bytes, bytes | None]]:
        changed = self.changed
        self.changed = {}
        return [(_KEY.pack(index), changed[index]) for index in sorted(changed)]

    def rows(self) -> list[tuple[bytes, bytes]]:
        return [(_KEY.pack(_first_index(row)), row) for row in self._encoded_segments]


def _first_index(row: bytes) -> LogIndex:
    return LogIndex(storage_pb2.RemoteSegment.FromString(row).first_index)
