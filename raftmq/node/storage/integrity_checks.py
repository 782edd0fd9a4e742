"""Integrity checks that both the RocksDB store and the in-memory store apply to reads, so that the simulator is no more
lenient than a real disk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftmq.common.ids import Generation, LogIndex
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, decode, is_chain_hash_valid
from raftmq.node.io_interfaces import StorageError

_KIND_AT = 1


def has_payload_flag(row: bytes) -> bool:
    """Return whether an encoded log entry is marked as having a payload. Its checksum catches a wrong mark."""
    return len(row) > _KIND_AT and row[_KIND_AT] == EntryKind.DATA


def decode_entry(generation: Generation, row: bytes, payload: bytes | None) -> LogEntry:
    """Decode a stored Raft log entry. Raises StorageError if it is corrupt."""
    try:
        return decode(row, payload)
    except CorruptEntry as error:
        raise StorageError(f"a Raft log entry on disk is corrupt (storage generation {generation}): {error}") from error


def verify_entries(generation: Generation, first: LogIndex | None, entries: Iterable[LogEntry]) -> Iterator[LogEntry]:
    """Yield `entries`, and raise StorageError at the first one whose index is out of sequence (starting at `first`, if
    that is known) or whose running checksum does not follow from the previous entry.

    The hash chain is checked from the second entry on, because only the caller knows what precedes the first.
    """
    expected = first
    chain = None
    for entry in entries:
        if entry.index != expected and expected is not None:
            raise StorageError(
                f"a replica's stored log has entry {entry.index} where {expected} should be (storage generation "
                f"{generation})"
            )
        if chain is not None and not is_chain_hash_valid(chain, entry):
            raise StorageError(
                f"the running checksum of a replica's stored log does not match at entry {entry.index} (storage "
                f"generation {generation})"
            )
        expected = LogIndex(entry.index + 1)
        chain = entry.chain
        yield entry
