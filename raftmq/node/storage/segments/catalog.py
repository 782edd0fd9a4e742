"""Lists the segment files of each log. The list is in the database, so it changes atomically with everything else.

The catalog alone says what a log holds. A file that it does not list is garbage, and so are the bytes of a file after
the listed length and the entries outside the listed range. So no file needs to be repaired after a crash.
"""

from __future__ import annotations

import re
import struct
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, starmap
from operator import attrgetter
from typing import NamedTuple, Protocol

from raftmq.common.ids import Generation, Term
from raftmq.core.records.log_entry import CHAIN_BYTES, CHAIN_LOST, LogEntry, crc32c
from raftmq.node.io_interfaces import LogRowKind, PutState, RowKind, StateKind, StorageError, TrimPoint, TruncateFrom

_FORMAT = 1
_FORMAT_WITH_TERMS = 2
_ROW = struct.Struct(">BQQQQQQIII?")
_TERM_RUN = struct.Struct(">QQ")
_CRC = struct.Struct(">I")
_NAME = re.compile(r"([0-9]+)-([0-9a-f]{16})\.seg")
_first_index = attrgetter("first_index")
_next_index = attrgetter("next_index")


class Segment(NamedTuple):
    """One segment file, and the entries in it that belong to its log."""

    number: int
    """Identifies the file. No number is used twice on a disk, so a name never means two files."""
    first_index: int
    next_index: int
    first_offset: int
    next_offset: int
    last_wall_ms: int
    """No entry is newer. After a truncation, this may be the time of a removed entry."""
    length: int
    blocks: int
    index_crc: int
    is_sealed: bool
    """Whether the file is complete, and never changes again. Only a log's last segment is ever extended."""
    terms: bytes = b""
    """The first index and the term of each run of entries with one term, packed as in the row. With them, an entry's
    identity survives the loss of the file. They are empty if the file was begun before cluster version 16."""
    last_chain: bytes = CHAIN_LOST
    """The chain hash of the last entry, or ``CHAIN_LOST`` if that is not known."""

    def term_at(self, index: int) -> Term | None:
        """Return the term of one of the segment's entries, if the catalog has it."""
        assert self.first_index <= index < self.next_index
        return max((Term(term) for first, term in _TERM_RUN.iter_unpack(self.terms) if first <= index), default=None)

    def with_terms_and_chain(self, added: Sequence[LogEntry]) -> Segment:
        """Return the segment with the terms and the chain hash of the entries that were `added` to it."""
        runs = list(_TERM_RUN.iter_unpack(self.terms))
        for entry in added:
            if not runs or runs[-1][1] != entry.term:
                runs.append((entry.index, entry.term))
        return self._replace(terms=b"".join(starmap(_TERM_RUN.pack, runs)), last_chain=added[-1].chain)


Segments = tuple[Segment, ...]
"""The segments of one log, oldest first. Each begins where the previous one ends."""


def file_name(generation: Generation, number: int) -> str:
    return f"{generation}-{number:016x}.seg"


def put_row(generation: Generation, segment: Segment) -> PutState:
    *fixed, terms, _ = segment
    body = _ROW.pack(_FORMAT_WITH_TERMS if terms else _FORMAT, *fixed)
    if terms:
        body += segment.last_chain + segment.terms
    return PutState(generation, LogRowKind.SEGMENT, segment.number.to_bytes(8), body + _CRC.pack(crc32c(body)))


def delete_row(generation: Generation, segment: Segment) -> PutState:
    return PutState(generation, LogRowKind.SEGMENT, segment.number.to_bytes(8), None)


def decode_row(value: bytes) -> Segment:
    """Raises StorageError."""
    body = value[: -_CRC.size]
    if len(body) >= _ROW.size and crc32c(body) == int.from_bytes(value[-_CRC.size :]):
        version, *fixed = _ROW.unpack_from(body)
        last_chain = body[_ROW.size :][:CHAIN_BYTES]
        runs = body[_ROW.size + CHAIN_BYTES :]
        if version == _FORMAT and not last_chain:
            return Segment(*fixed)
        if version == _FORMAT_WITH_TERMS and runs and not len(runs) % _TERM_RUN.size:
            return Segment._make((*fixed, runs, last_chain))
    raise StorageError("a row of the catalog of segment files is corrupt")


class SegmentListChange(NamedTuple):
    """A log's segments after some entries were removed, the one among them that changed, and those that are gone."""

    kept: Segments
    changed: Segments
    removed: Segments


def trim_change(segments: Segments, start: TrimPoint) -> SegmentListChange:
    """Remove the entries before `start`."""
    at = bisect_right(segments, start.index, key=_next_index)
    kept = segments[at:]
    removed = segments[:at]
    if not kept or kept[0].first_index >= start.index:
        return SegmentListChange(kept, (), removed)
    first = kept[0]._replace(first_index=start.index, first_offset=start.offset)
    return SegmentListChange((first, *kept[1:]), (first,), removed)


def truncate_change(segments: Segments, op: TruncateFrom) -> SegmentListChange:
    """Remove the entries from ``op.index`` on. A file that holds some of them is sealed, because the entries that
    replace them cannot follow them in the same file."""
    at = bisect_left(segments, op.index, key=_first_index)
    kept = segments[:at]
    removed = segments[at:]
    if not kept or kept[-1].next_index <= op.index:
        return SegmentListChange(kept, (), removed)
    last = kept[-1]._replace(next_index=op.index, next_offset=op.offset, is_sealed=True, last_chain=CHAIN_LOST)
    return SegmentListChange((*kept[:-1], last), (last,), removed)


class CatalogRows(Protocol):
    def state(self, generation: Generation, kind: RowKind) -> Iterator[tuple[bytes, bytes]]: ...


class Catalog:
    """The segments of the logs on one disk. Each log's list is read when it is first needed.

    A writer holds `lock` from before it changes the rows until it has updated `logs`. A reader that gets the same list
    before and after a read of the database therefore knows that the two agree.
    """

    def __init__(self, rows: CatalogRows) -> None:
        self._rows = rows
        self.lock = threading.RLock()
        self.logs: dict[Generation, Segments] = {}

    def get(self, generation: Generation) -> Segments:
        """Raises StorageError."""
        with self.lock:
            if (segments := self.logs.get(generation)) is None:
                segments = self._read(generation)
                if segments or self._has_state(generation):
                    self.logs[generation] = segments
            return segments

    def peek(self, generation: Generation) -> Segments:
        """Like ``get``, but remember nothing, which saves a read for a log that is about to be dropped."""
        with self.lock:
            return self.logs[generation] if generation in self.logs else self._read(generation)

    def _has_state(self, generation: Generation) -> bool:
        """Tell a log without segments from a dropped one. Readers and the mover may still ask for a dropped log, and
        nothing would remove its list again."""
        with suppress(StorageError):  # Damaged state must not keep the log from being read.
            return any(self._rows.state(generation, StateKind.APPLIED))
        return False

    def unlisted_files(self, names: Iterable[str]) -> list[str]:
        """Return the segment files among `names` that no log holds. A log whose list is damaged keeps all its files."""
        numbers_by_generation: dict[Generation, set[int]] = {}
        for name in filter(None, map(_NAME.fullmatch, names)):
            numbers_by_generation.setdefault(Generation(int(name[1])), set()).add(int(name[2], 16))
        unlisted = []
        for generation, numbers in numbers_by_generation.items():
            with suppress(StorageError):
                numbers.difference_update([segment.number for segment in self.get(generation)])
                unlisted += [file_name(generation, number) for number in numbers]
        return unlisted

    def _read(self, generation: Generation) -> Segments:
        rows = self._rows.state(generation, LogRowKind.SEGMENT)
        segments = tuple(sorted((decode_row(value) for _, value in rows), key=_first_index))
        for before, after in pairwise(segments):
            if (before.next_index, before.next_offset) != (after.first_index, after.first_offset):
                raise StorageError(
                    f"no segment file holds entry {before.next_index} of a replica's log (storage generation "
                    f"{generation})"
                )
        return segments
