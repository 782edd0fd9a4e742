"""Stores what a replica knows about its applied entries, so that a start reads only the entries after them.

A summary holds the log's terms, its extents and its undeliverable offsets up to an applied entry. It is written after
that entry, so it cannot survive without it. Applied entries never change, so an old summary is still true, apart from
entries that were trimmed since. That also holds if an earlier release, which ignores summaries, used the disk
meanwhile. A summary that does not fit the log is ignored, and the whole log is read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Generation, LogIndex, Offset, Term
from raftmq.core.records.log_entry import LogEntry, is_chain_hash_valid
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import log_summary_pb2
from raftmq.node.io_interfaces import LogRowKind, PutState, ReplicaRow, StorageError, StoreReader
from raftmq.node.replica.log import Extent, Extents
from raftmq.node.replica.undeliverable_offsets import HiddenOffsets

SUMMARY_EVERY_ENTRIES = 128
"""A summary takes about 5 kB, and reading this many entries at a start about a millisecond."""
_FORMAT = 1

ScanHeaders = Callable[[Generation, LogIndex], Iterator[LogEntry]]
TermRuns = list[tuple[Term, LogIndex]]
"""Each term of a log, with the index of its first entry."""


@frozen
class LogSummary:
    """What a replica must know about its stored log in order to open it."""

    terms: TermRuns
    extents: Extents
    """These cover only the applied entries."""
    last: LogEntry | None = None
    """The log's last entry, without its payload."""
    stored_index: LogIndex = LogIndex(0)
    """The last entry that the summary on disk covers."""


def put_summary(generation: Generation, terms: TermRuns, extents: Extents) -> PutState:
    """Return the write that stores a summary up to the end of `extents`, which must not be empty."""
    last_index = extents[-1].last_index
    terms = [run for run in terms if run[1] <= last_index]
    message = log_summary_pb2.LogSummary(
        format=_FORMAT,
        terms=[term for term, _ in terms],
        term_starts=[first for _, first in terms],
        first_index=extents[0].first_index,
        first_offset=extents[0].first_offset,
        last_indexes=[extent.last_index for extent in extents],
        next_offsets=[extent.next_offset for extent in extents],
        sizes=[extent.size for extent in extents],
        record_bytes=[extent.record_bytes for extent in extents],
        first_wall_ms=[extent.first_wall_ms for extent in extents],
        last_wall_ms=[extent.last_wall_ms for extent in extents],
        prioritized_below=extents.prioritized_below,
    )
    extents.hidden.store(message)
    return PutState(generation, LogRowKind.SUMMARY, b"", message.SerializeToString())


def read_log(
    store: StoreReader,
    row: ReplicaRow,
    applied: LogIndex,
    offloaded_from: Offset | None = None,
    scan_headers: ScanHeaders | None = None,
) -> LogSummary:
    """Read a log's stored summary, and read and verify the entries after it. Raises StorageError.

    The extents of a tiered partition are kept from the offset `offloaded_from` on, even if they have left the disk.
    `scan_headers` replaces that of the store.
    """
    scan_headers = scan_headers or store.scan_headers
    if (stored := _load_stored_summary(store, row, applied)) is not None:
        terms, extents = stored
        if offloaded_from is None:
            extents.drop_below(row.raft_start)
        else:
            extents.drop_unreadable(row.raft_start, offloaded_from)
        index = extents[-1].last_index
        entries = scan_headers(row.generation, index)
        last = next(entries, None)
        if last is not None and (last.term, last.next_offset) == (terms[-1][0], extents[-1].next_offset):
            return LogSummary(terms, extents, _extend_summary(entries, terms, extents, applied) or last, index)
    terms = []
    extents = Extents()
    return LogSummary(terms, extents, _extend_summary(_scan_whole_log(scan_headers, row), terms, extents, applied))


def _scan_whole_log(scan_headers: ScanHeaders, row: ReplicaRow) -> Iterator[LogEntry]:
    """Return all entries. The store checks the running checksum of each, except for the first."""
    entries = scan_headers(row.generation, row.raft_start)
    if (first := next(entries, None)) is None:
        return entries
    if not is_chain_hash_valid(row.anchor.chain, first):
        raise StorageError(
            f"Raft group {row.group}: the log's running checksum does not match at log index {first.index}"
        )
    return chain((first,), entries)


def _extend_summary(
    entries: Iterable[LogEntry], terms: TermRuns, extents: Extents, applied: LogIndex
) -> LogEntry | None:
    """Extend `terms` and `extents` by `entries`, and return the last of them."""
    last = None
    for last in entries:
        if not terms or terms[-1][0] != last.term:
            terms.append((last.term, last.index))
        if last.index <= applied:
            extents.add(last)
    return last


def _load_stored_summary(store: StoreReader, row: ReplicaRow, applied: LogIndex) -> tuple[TermRuns, Extents] | None:
    """Return the stored summary without the terms that were trimmed since, or None if there is no usable one."""
    (value,) = store.state_values(row.generation, LogRowKind.SUMMARY, [b""])
    if value is None:
        return None
    try:
        message = parse_strictly(log_summary_pb2.LogSummary, value)
        terms = [(Term(term), LogIndex(first)) for term, first in zip(message.terms, message.term_starts, strict=True)]
        extents = Extents(_decode_extents(message), HiddenOffsets.from_summary(message))
        extents.prioritized_below = message.prioritized_below
    except ValueError:
        return None
    trimmed = [term for term, first in terms if first <= row.raft_start]
    if message.format != _FORMAT or not trimmed or not extents:
        return None
    if not extents[0].first_index <= row.raft_start <= extents[-1].last_index <= applied:
        return None
    return [(trimmed[-1], row.raft_start), *terms[len(trimmed) :]], extents


def _decode_extents(message: log_summary_pb2.LogSummary) -> Iterator[Extent]:
    index = LogIndex(message.first_index)
    offset = Offset(message.first_offset)
    measures = (message.sizes, message.record_bytes, message.first_wall_ms, message.last_wall_ms)
    for last_index, next_offset, *rest in zip(message.last_indexes, message.next_offsets, *measures, strict=True):
        yield Extent(index, LogIndex(last_index), offset, Offset(next_offset), *rest)
        index = LogIndex(last_index + 1)
        offset = Offset(next_offset)
