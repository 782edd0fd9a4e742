"""The encoding of a log entry, on disk and on the wire. The layout must never change.

A *row* is the encoded header of an entry; the records of a data entry are its *payload*, kept apart so that headers can
be scanned without reading data. All integers are big-endian::

    offset size field
         0    1 format          1
         1    1 kind            EntryKind
         2    2 version         of the command, or of the batch format
         4    8 index
        12    8 term
        20    8 base_offset     offset of the first record; of other kinds: the offset the next record will get
        28    4 count           records in it, 0 for other kinds
        32    8 log_tick        elapsed milliseconds of led time, set by the leader
        40    8 wall_ms         Unix milliseconds, set by the leader, never falling within a log
        48    4 inline_length
        52    4 payload_length
        56    4 payload_crc     CRC-32C of the payload
        60    8 chain           first 8 bytes of BLAKE2b(previous chain, bytes 0..59, inline)
        68    n inline          a data entry's serialised BatchHeader, another kind's body
      68+n    4 row_crc         CRC-32C of everything before it

The chain covers the payload through its CRC. Two replicas whose chains are equal at an index have equal logs up to it.
The exception is a placeholder for a lost entry (``placeholders``), at which the chain starts again.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from hashlib import blake2b

import google_crc32c

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.core.raft.types import EntryKind

FORMAT = 1
CHAIN_BYTES = 8
CHAIN_START = bytes(CHAIN_BYTES)
"""The chain hash before the first entry of a log."""
CHAIN_LOST = b"\xff" * CHAIN_BYTES
"""The chain hash of an entry whose true one is not known any more."""

_FIXED = struct.Struct(">BBHQQQIQQIII")
FIXED_BYTES = _FIXED.size
"""The size of the part of a row that precedes the chain hash."""
_CRC = struct.Struct(">I")
INLINE_AT = _FIXED.size + CHAIN_BYTES
_CRC_AT = -_CRC.size
_PAYLOAD_LENGTH = slice(52, 56)
_KINDS = {kind.value: kind for kind in EntryKind}
assert _FIXED.size == 60
ROW_BYTES = INLINE_AT + _CRC.size
"""The size of a row without its inline part."""
ROW_POSITION = struct.Struct(">4xQ8xQI16xII")
"""Extracts a row's index, base offset, count, inline length and payload length, for passing over it cheaply."""
ROW_BATCH = struct.Struct(">2xHQQQI8xQIII")
"""Extracts what a consumer's read needs of a row: its version, index, term, base offset, count, wall stamp, inline
length, payload length and payload checksum."""


class CorruptEntry(ValueError):
    """The bytes are not a valid entry, or not the expected one. The message says what was expected."""


crc32c: Callable[[bytes], int] = google_crc32c.value
"""Returns the CRC-32C (Castagnoli, RFC 3720) of its argument."""


@frozen
class LogEntry:
    """An immutable log entry as it is stored and replicated. ``row`` is its encoded header."""

    index: LogIndex
    term: Term
    kind: EntryKind
    version: int
    base_offset: Offset
    count: int
    log_tick: int
    wall_ms: int
    inline: bytes
    payload: bytes
    payload_crc: int
    chain: bytes
    row: bytes

    @property
    def next_offset(self) -> Offset:
        return self.base_offset + self.count  # type: ignore[return-value]  # Offset() would double the cost

    @property
    def is_placeholder(self) -> bool:
        """Whether the entry stands in for one that every replica has lost."""
        return self.chain == CHAIN_LOST

    @property
    def size(self) -> int:
        """The number of bytes that the entry takes in a network frame."""
        return len(self.row) + len(self.payload)

    @property
    def stored_bytes(self) -> int:
        """The stored size of the entry's header and payload in bytes, even if the payload was not loaded."""
        return len(self.row) + int.from_bytes(self.row[_PAYLOAD_LENGTH])


def build_entry(
    *,
    previous_chain: bytes,
    index: LogIndex,
    term: Term,
    kind: EntryKind,
    version: int,
    base_offset: Offset,
    count: int,
    log_tick: int,
    wall_ms: int,
    inline: bytes,
    payload: bytes = b"",
    payload_crc: int | None = None,
) -> LogEntry:
    """Build an immutable log entry with its checksums. ``payload_crc`` is computed unless the caller provides it."""
    if payload_crc is None:
        payload_crc = crc32c(payload)
    fixed = _FIXED.pack(
        FORMAT,
        kind,
        version,
        index,
        term,
        base_offset,
        count,
        log_tick,
        wall_ms,
        len(inline),
        len(payload),
        payload_crc,
    )
    chain = next_chain_hash(previous_chain, fixed, inline)
    body = fixed + chain + inline
    return LogEntry(
        index,
        term,
        kind,
        version,
        base_offset,
        count,
        log_tick,
        wall_ms,
        inline,
        payload,
        payload_crc,
        chain,
        body + _CRC.pack(crc32c(body)),
    )


def next_chain_hash(previous_chain: bytes, fixed: bytes, inline: bytes) -> bytes:
    return blake2b(previous_chain + fixed + inline, digest_size=CHAIN_BYTES).digest()


def is_chain_hash_valid(previous_chain: bytes, entry: LogEntry) -> bool:
    """Verify the log's hash chain: return whether the chained checksum in `entry` follows from `previous_chain`, which
    is that of the previous entry.

    A placeholder follows any entry, and any entry follows it. A leader whose log ended with one has continued the chain
    from it, which a replica that still has the original accepts too.
    """
    if next_chain_hash(previous_chain, entry.row[: _FIXED.size], entry.inline) == entry.chain:
        return True
    return CHAIN_LOST in (previous_chain, entry.chain) or is_proven_successor(CHAIN_LOST, entry)


def is_proven_successor(previous_chain: bytes, entry: LogEntry) -> bool:
    """Return whether `entry` was appended to the very log whose chain hash is `previous_chain`."""
    return next_chain_hash(previous_chain, entry.row[: _FIXED.size], entry.inline) == entry.chain


def without_chain_hash(entry: LogEntry) -> LogEntry:
    """Return `entry` with the chain hash ``CHAIN_LOST``."""
    body = entry.row[: _FIXED.size] + CHAIN_LOST + entry.inline
    return decode(body + _CRC.pack(crc32c(body)), entry.payload)


def decode(row: bytes, payload: bytes | None) -> LogEntry:
    """Decode a log entry from its encoded header (`row`) and its payload.

    To scan headers only, pass ``payload=None``, which gives an empty payload.

    Raises CorruptEntry if a length, a checksum or a number is invalid.
    """
    size = len(row)
    if size < ROW_BYTES:
        raise CorruptEntry(f"a log entry header must be at least {ROW_BYTES} bytes long, but this one has {size}")
    if crc32c(row[:_CRC_AT]) != int.from_bytes(row[_CRC_AT:]):
        raise CorruptEntry("log entry header checksum mismatch")
    (
        fmt,
        kind,
        version,
        index,
        term,
        base_offset,
        count,
        log_tick,
        wall_ms,
        inline_length,
        payload_length,
        payload_crc,
    ) = _FIXED.unpack_from(row)
    if fmt != FORMAT:
        raise CorruptEntry(f"the log entry has format {fmt}, but this release reads only format {FORMAT}")
    if size != ROW_BYTES + inline_length:
        raise CorruptEntry(
            f"the log entry declares an inline length of {inline_length}, which does not match its header size of "
            f"{size} bytes"
        )
    try:
        entry_kind = _KINDS[kind]
    except KeyError:
        raise CorruptEntry(f"the log entry has the unknown kind {kind}") from None
    if payload is None:
        payload = b""
    elif len(payload) != payload_length:
        raise CorruptEntry(f"the log entry has a payload of {len(payload)} bytes, but its header says {payload_length}")
    elif crc32c(payload) != payload_crc:
        raise CorruptEntry("log entry payload checksum mismatch")
    return LogEntry(
        index,
        term,
        entry_kind,
        version,
        base_offset,
        count,
        log_tick,
        wall_ms,
        row[INLINE_AT:_CRC_AT],
        payload,
        payload_crc,
        row[_FIXED.size : INLINE_AT],
        row,
    )
