"""Finds the entries that a damaged segment file still holds, and completes them with copies. This does no I/O.

An ordinary read gives up a whole block if one of its rows is damaged, and a whole file if its index is. But each row
and each payload has its own checksum, so the others can be recovered. That matters when replicas are damaged in
different entries of the same block.

Checksums prove that an entry is whole, but not that it belongs to this log. That is proved by the index, whose checksum
is in the catalog, or else by the hash chain.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby

from raftmq.common.ids import Generation, Offset, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import GAP_MAX
from raftmq.core.records.log_entry import (
    FIXED_BYTES,
    ROW_BYTES,
    ROW_POSITION,
    CorruptEntry,
    LogEntry,
    crc32c,
    decode,
    is_chain_hash_valid,
    is_proven_successor,
)
from raftmq.core.records.placeholders import placeholder
from raftmq.node.io_interfaces import LogAnchor
from raftmq.node.storage.partial_bytes import PartialBytes
from raftmq.node.storage.segments.catalog import Segment
from raftmq.node.storage.segments.file_format import Block, decode_index, index_bytes

_ROW_START = re.compile(rb"\x01(?=[\x00-\x07]..\x00)", re.DOTALL)
"""The format, a kind, a version, and the first byte of an index."""
_BIT_FLIPS = (0, *(sign << bit for bit in range(32) for sign in (-1, 1)))
"""The amounts by which at most one flipped bit changes a length."""


@dataclass(slots=True)
class SalvagedSegment:
    """What is known of the entries that the catalog lists for one segment file."""

    generation: Generation
    segment: Segment
    content: PartialBytes
    before: LogAnchor | None
    """The position before the segment's first entry, if that could be read."""
    after: LogEntry | None
    """The header of the entry that follows the segment, if there is one and it could be read."""
    entries: dict[int, LogEntry] = field(default_factory=dict)
    """The whole entries, by index."""
    headers: dict[int, LogEntry] = field(default_factory=dict)
    """The headers of those, and of the entries that have lost only their payload."""
    is_intact: bool = False
    """Whether ordinary reads find all entries, so that the file needs no repair."""

    def runs(self) -> list[tuple[bool, range]]:
        """Divide the segment into runs of entries that are all whole, or all missing."""
        indexes = range(self.segment.first_index, self.segment.next_index)
        runs = ((is_whole, list(run)) for is_whole, run in groupby(indexes, self.entries.__contains__))
        return [(is_whole, range(run[0], run[-1] + 1)) for is_whole, run in runs]

    def missing_runs(self) -> list[range]:
        return [run for is_whole, run in self.runs() if not is_whole]

    def offsets(self, missing: range) -> range:
        """Return the offsets that a run of missing entries held."""
        before = self.entries.get(missing.start - 1)
        after = self.entries.get(missing.stop)
        return range(
            self.segment.first_offset if before is None else before.next_offset,
            self.segment.next_offset if after is None else after.base_offset,
        )

    def lowest_term(self, missing: range) -> int:
        """Return the lowest term that a run of missing entries can have. Terms never decrease along a log."""
        return max(1, (self._anchor_before(missing.start) or LogAnchor()).term)

    def add_copies(self, copies: Sequence[LogEntry], is_ours: Callable[[LogEntry], bool]) -> int:
        """Add those of `copies` that are provably missing entries of this log, and return their size.

        A copy must fit its neighbours. That is not enough, because another log may continue from the same entry. The
        proof is the entry's own header, the hash chain of the next entry, or what the caller knows (`is_ours`). For
        a segment's last entry, it may also be the chain hash in the catalog, or a part of the header that the damage
        has spared.
        """
        added = 0
        for copy in reversed(copies):  # Each proves the one before it.
            index = copy.index
            if index in self.entries or not self.segment.first_index <= index < self.segment.next_index:
                continue
            header = self.headers.get(index)
            after = self._header_after(index)
            if header is not None:
                is_proved = header.row == copy.row
            elif copy.is_placeholder or not self._is_plausible(copy):
                is_proved = False
            elif index + 1 == self.segment.next_index and copy.chain == self.segment.last_chain:
                is_proved = True
            elif after is not None:
                is_proved = is_proven_successor(copy.chain, after) or is_ours(copy)
            else:
                is_proved = is_ours(copy) or (index + 1 == self.segment.next_index and self._has_traces_in_file(copy))
            if is_proved:
                self.entries[index] = self.headers[index] = copy
                added += copy.size
        return added

    def placeholders(self, missing: range, applied: LogAnchor, term_at: Callable[[int], Term | None]) -> list[LogEntry]:
        """Return placeholders for a run of missing entries. `applied` is the position of the stored state, which must
        cover them.

        Headers that are left give the true values. Otherwise the offsets go to the last placeholder that can take them,
        so that none ends later than the entry that it replaces. An unknown time is that of the entry before, and so is
        a term that the catalog lacks.
        """
        offsets = self.offsets(missing)
        anchor = self._anchor_before(missing.start) or LogAnchor()
        anchor = replace(anchor, offset=Offset(offsets.start))
        floors = []
        for index in missing:
            header = self.headers.get(index)
            floors.append((anchor.offset, anchor := anchor if header is None else LogAnchor.after(header)))
        end = offsets.stop
        after = self._header_after(missing[-1])
        made = list[LogEntry]()
        for index, (floor, anchor) in zip(reversed(missing), reversed(floors), strict=True):
            header = self.headers.get(index)
            begin = max(floor, end - GAP_MAX) if header is None else header.base_offset
            # Every term begins with a no-op.
            continues_term = after is not None and (after.kind is not EntryKind.NOOP or after.is_placeholder)
            guess = after.term if after and continues_term and header is None else Term(max(1, anchor.term))
            term = self.segment.term_at(index) or term_at(index) or guess
            stamps = applied if after is None and end == applied.offset and header is None else anchor
            made.append(after := placeholder(index, term, range(begin, end), stamps.log_tick, stamps.wall_ms))
            end = begin
        return made[::-1]

    def _anchor_before(self, index: int) -> LogAnchor | None:
        if index == self.segment.first_index:
            return self.before
        return None if (header := self.headers.get(index - 1)) is None else LogAnchor.after(header)

    def _header_after(self, index: int) -> LogEntry | None:
        return self.after if index + 1 == self.segment.next_index else self.headers.get(index + 1)

    def _is_plausible(self, entry: LogEntry) -> bool:
        """Return whether nothing that is known contradicts `entry`."""
        segment = self.segment
        before = self._anchor_before(entry.index)
        after = self._header_after(entry.index)
        return (
            (before is None or (before.offset == entry.base_offset and is_chain_hash_valid(before.chain, entry)))
            and (after is None or (entry.next_offset == after.base_offset and is_chain_hash_valid(entry.chain, after)))
            and (entry.index != segment.first_index or entry.base_offset == segment.first_offset)
            and (entry.index + 1 != segment.next_index or entry.next_offset == segment.next_offset)
        )

    def _has_traces_in_file(self, entry: LogEntry) -> bool:
        return entry.chain in self.content or entry.row[:FIXED_BYTES] in self.content

    def _keep_salvaged_entry(self, header: LogEntry, payloads: Iterable[bytes | None]) -> None:
        """Keep a header that was found in the file, and the first of `payloads` that matches it."""
        if self.segment.first_index <= header.index < self.segment.next_index:
            self.headers[header.index] = header
            for payload in (payload for payload in payloads if payload is not None):
                with suppress(CorruptEntry):
                    self.entries[header.index] = decode(header.row, payload)
                    return

    def _forget(self, indexes: Iterable[int]) -> None:
        for index in list(indexes):
            self.headers.pop(index, None)
            self.entries.pop(index, None)


def salvage(
    generation: Generation, segment: Segment, content: PartialBytes, before: LogAnchor | None, after: LogEntry | None
) -> SalvagedSegment:
    """Return what `content`, the bytes of a file, still holds of `segment`. Any bytes are accepted."""
    salvaged = SalvagedSegment(generation, segment, content, before, after)
    if (blocks := _read_index(content, segment)) is None:
        _salvage_without_index(salvaged)
    else:
        _salvage_with_index(salvaged, blocks)
    salvaged.is_intact &= not content.had_errors
    return salvaged


def _read_index(content: PartialBytes, segment: Segment) -> list[Block] | None:
    if (index := content.get(segment.length - index_bytes(segment.blocks), segment.length)) is not None:
        with suppress(CorruptEntry):
            return decode_index(index, segment.index_crc)
    return None


def _salvage_with_index(salvaged: SalvagedSegment, blocks: Sequence[Block]) -> None:
    segment = salvaged.segment
    content = salvaged.content
    unproved = list[int]()
    first = 0
    is_intact = True
    for block in blocks:
        if block.next_index > segment.first_index and first < segment.next_index:
            payloads_at = block.position + block.rows_bytes
            rows = list(_intact_rows(content, block.position, payloads_at))
            stored_rows = content.get(block.position, payloads_at)
            if stored_rows is None or crc32c(stored_rows) != block.rows_crc:
                rows = [row for row in rows if first <= row[1].index < block.next_index]
                is_intact = False
                unproved += [header.index for _, header in rows]
            _salvage_block(salvaged, block, rows)
        first = block.next_index
    if not all(salvaged._is_plausible(salvaged.headers[index]) for index in unproved if index in salvaged.headers):
        salvaged._forget(unproved)  # A misdirected write has put the rows of another log here.
    salvaged.is_intact = is_intact and len(salvaged.entries) == segment.next_index - segment.first_index


def _salvage_block(salvaged: SalvagedSegment, block: Block, rows: Sequence[tuple[int, LogEntry]]) -> None:
    """Find the payloads of a block's intact `rows`.

    A damaged row may misstate its payload's length, so each payload is sought by counting from the block's start and
    from its end. Between two such rows both counts are wrong, and then each is tried with one flipped bit.
    """
    content = salvaged.content
    start = block.position + block.rows_bytes
    sizes = [_payload_bytes(header) for _, header in rows]
    row_ends = [block.position, *(position + len(header.row) for position, header in rows)]
    gaps = list(
        map(
            partial(_claimed_payload_bytes, content),
            row_ends,
            [*(position for position, _ in rows), start],
            strict=False,
        )
    )
    error = block.payload_bytes - sum(sizes) - sum(gaps)
    shifts = (0,) if sum(sizes) == block.payload_bytes else _BIT_FLIPS
    at = start
    for (_, header), gap, size in zip(rows, gaps, sizes, strict=False):
        at += gap
        begins = (guess + shift for shift in shifts for guess in (at, at + error))
        last = start + block.payload_bytes - size
        salvaged._keep_salvaged_entry(
            header, (content.get(begin, begin + size) for begin in begins if start <= begin <= last)
        )
        at += size


def _claimed_payload_bytes(content: PartialBytes, at: int, end: int) -> int:
    """Return the sum of the payload lengths in the damaged rows from `at` to `end`."""
    total = 0
    while at + ROW_BYTES <= end and (fixed := content.get(at, at + ROW_BYTES)) is not None:
        *_, inline_bytes, payload_bytes = ROW_POSITION.unpack_from(fixed)
        at = at + ROW_BYTES + inline_bytes
        total = total + payload_bytes
    return total


def _salvage_without_index(salvaged: SalvagedSegment) -> None:
    """Follow the blocks from the start of the file, for as long as each row continues the hash chain of the one before.
    The result is kept only if that chain also joins an entry outside the file."""
    content = salvaged.content
    segment = salvaged.segment
    at = 0
    last = None
    while True:
        block: list[LogEntry] = []
        at, header = next(_intact_rows(content, at, content.length), (at, None))  # An earlier index may come first.
        while header is not None and (last is None or is_chain_hash_valid(last.chain, header)):
            block.append(last := header)
            header = _row_at(content, at := at + len(header.row), content.length)
        if not block:
            break
        for header in block:
            salvaged._keep_salvaged_entry(header, [content.get(at, at + _payload_bytes(header))])
            at += _payload_bytes(header)
    first = salvaged.headers.get(segment.first_index)
    final = salvaged.headers.get(segment.next_index - 1)
    is_joined = (first is not None and salvaged.before is not None) or (
        final is not None and salvaged.after is not None
    )
    if not is_joined or not all(salvaged._is_plausible(header) for header in (first, final) if header is not None):
        salvaged._forget(salvaged.headers)


def _intact_rows(content: PartialBytes, at: int, end: int) -> Iterator[tuple[int, LogEntry]]:
    """Yield the position and the header of each row between `at` and `end` that passes its checksum."""
    while (position := content.find(_ROW_START, at, end)) is not None:
        if (header := _row_at(content, position, end)) is not None:
            yield position, header
        at = position + (1 if header is None else len(header.row))


def _row_at(content: PartialBytes, at: int, end: int) -> LogEntry | None:
    if (fixed := content.get(at, at + ROW_BYTES)) is None:
        return None
    following = at + ROW_BYTES + ROW_POSITION.unpack_from(fixed)[3]
    if following <= end and (row := content.get(at, following)) is not None:
        with suppress(CorruptEntry):
            return decode(row, None)
    return None


def _payload_bytes(header: LogEntry) -> int:
    return header.stored_bytes - len(header.row)
