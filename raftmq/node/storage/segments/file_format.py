"""Encodes and decodes segment files. This does no I/O, and the README of ``storage`` specifies the format.

Every decoder raises CorruptEntry, and nothing else, on bytes that it did not write.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from raftmq.core.records.log_entry import INLINE_AT, ROW_BATCH, ROW_BYTES, ROW_POSITION, CorruptEntry, LogEntry, crc32c

MAGIC = b"RMQS"
FORMAT = 1

_BLOCK = struct.Struct(">IIIIQQQ")
_TRAILER = struct.Struct(">4sHI")
_CRC = struct.Struct(">I")


class Block(NamedTuple):
    """An index record. It locates the rows of some consecutive entries, which their payloads follow."""

    position: int
    rows_bytes: int
    payload_bytes: int
    rows_crc: int
    next_index: int
    next_offset: int
    last_wall_ms: int


class StoredEntry(NamedTuple):
    """An entry's row, and where its payload is in the file."""

    log_index: int
    next_offset: int
    records: int
    row: bytes
    payload_at: int
    payload_bytes: int


class EncodedAppend(NamedTuple):
    """The bytes to add to a segment file, and the index with which the file then ends."""

    parts: list[bytes]
    blocks: int
    index_crc: int


def index_bytes(blocks: int) -> int:
    """Return the size of an index of that many blocks, with its trailer."""
    return blocks * _BLOCK.size + _TRAILER.size + _CRC.size


def encode_append(
    earlier: Sequence[Block], length: int, entries: Sequence[LogEntry], *, block_bytes: int, page_bytes: int
) -> EncodedAppend:
    """Encode `entries` for a file of `length` bytes that holds the blocks `earlier`.

    The file then ends at a multiple of `page_bytes`, so that a torn write of the next append cannot touch this one.
    """
    blocks = list(earlier)
    parts = list[bytes]()
    position = length
    for group in _split_into_blocks(entries, block_bytes):
        rows = b"".join([entry.row for entry in group])
        payloads = [entry.payload for entry in group]
        last = group[-1]
        size = sum(map(len, payloads))
        blocks.append(Block(position, len(rows), size, crc32c(rows), last.index + 1, last.next_offset, last.wall_ms))
        parts += (rows, *payloads)
        position += len(rows) + size
    index = b"".join([*(_BLOCK.pack(*block) for block in blocks), _TRAILER.pack(MAGIC, FORMAT, len(blocks))])
    crc = crc32c(index)
    parts += (bytes(-(position + index_bytes(len(blocks))) % page_bytes), index, _CRC.pack(crc))
    return EncodedAppend(parts, len(blocks), crc)


def _split_into_blocks(entries: Sequence[LogEntry], block_bytes: int) -> Iterator[Sequence[LogEntry]]:
    """Split `entries` into runs of at most `block_bytes`. A larger entry is a run of its own."""
    first = size = 0
    for at, entry in enumerate(entries):
        size += entry.size
        if size > block_bytes and at > first:
            yield entries[first:at]
            first = at
            size = entry.size
    yield entries[first:]


def decode_index(content: bytes, expected_crc: int) -> list[Block]:
    """Decode the end of a segment file. `expected_crc` is from the catalog, and exposes the file of another log."""
    body = content[: -_CRC.size]
    if len(content) < index_bytes(1) or not crc32c(body) == int.from_bytes(content[-_CRC.size :]) == expected_crc:
        raise CorruptEntry("its index fails its checksum")
    magic, version, blocks = _TRAILER.unpack(body[-_TRAILER.size :])
    if (magic, version, index_bytes(blocks)) != (MAGIC, FORMAT, len(content)):
        raise CorruptEntry(f"its index has the unknown format {magic!r} {version}")
    return list(map(Block._make, _BLOCK.iter_unpack(body[: -_TRAILER.size])))


def verified_rows(block: Block, rows: bytes) -> bytes:
    if len(rows) != block.rows_bytes or crc32c(rows) != block.rows_crc:
        raise CorruptEntry(f"the block at byte {block.position} fails its checksum")
    return rows


def iterate_entry_fields(block: Block, rows: bytes) -> Iterator[tuple[tuple[Any, ...], bytes, int]]:
    """Yield the ``ROW_BATCH`` fields, the inline part and the payload's position of each entry of `block`.

    The `rows` must be verified. Their checksum covers every row, so the rows' own are not computed again.
    """
    at = 0
    payload_at = block.position + len(rows)
    while at < len(rows):
        fields = ROW_BATCH.unpack_from(rows, at)
        inline_bytes, payload_bytes, _ = fields[-3:]
        yield fields, rows[at + INLINE_AT : at + INLINE_AT + inline_bytes], payload_at
        at += ROW_BYTES + inline_bytes
        payload_at += payload_bytes


def iterate_block_entries(block: Block, rows: bytes, first_index: int) -> Iterator[StoredEntry]:
    """Yield the entries of `block` from `first_index` on, given its `rows`."""
    verified_rows(block, rows)
    at = 0
    payload_at = block.position + len(rows)
    while at < len(rows):
        if len(rows) - at < ROW_BYTES:
            raise CorruptEntry(f"the block at byte {block.position} ends in the middle of an entry")
        index, offset, records, inline_bytes, payload_bytes = ROW_POSITION.unpack_from(rows, at)
        begin = at
        at = at + ROW_BYTES + inline_bytes
        if index >= first_index:
            yield StoredEntry(index, offset + records, records, rows[begin:at], payload_at, payload_bytes)
        payload_at += payload_bytes
