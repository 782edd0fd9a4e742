"""The bytes of a segment's object, which has the format of a segment file."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftmq.core.records.log_entry import CorruptEntry, LogEntry, decode
from raftmq.core.records.manifest import HiddenRange, RemoteSegment
from raftmq.node.io_interfaces import LogAnchor
from raftmq.node.storage.segments.file_format import (
    Block,
    StoredEntry,
    decode_index,
    encode_append,
    index_bytes,
    iterate_block_entries,
)

BLOCK_BYTES = 1280 * 1024
"""The most that a block holds. Entries are not split, so blocks of large batches are about a MiB. With another value,
`rebuild` could not reproduce existing objects."""


def encode(
    previous: LogAnchor, entries: Sequence[LogEntry], hidden: tuple[HiddenRange, ...], nonce: bytes
) -> tuple[RemoteSegment, bytes]:
    """Return the manifest's row for `entries`, and their object."""
    first = entries[0]
    last = entries[-1]
    parts, blocks, crc = encode_append((), 0, entries, block_bytes=BLOCK_BYTES, page_bytes=1)
    content = b"".join(parts)
    size = sum(entry.size for entry in entries)
    record_bytes = sum(entry.size for entry in entries if entry.count)
    segment = RemoteSegment(
        first.index, last.index, first.base_offset, last.next_offset, size, record_bytes, first.wall_ms, last.wall_ms,
        hidden, nonce, len(content), blocks, crc, previous.term, previous.chain, previous.log_tick, previous.wall_ms,
    )  # fmt: skip
    return segment.validate(), content


def rebuild_from_entries(segment: RemoteSegment, entries: Sequence[LogEntry]) -> bytes:
    """Return the object of a listed segment from a copy of its entries. Raises CorruptEntry if they are others."""
    parts, _, crc = encode_append((), 0, entries, block_bytes=BLOCK_BYTES, page_bytes=1)
    content = b"".join(parts)
    if (len(content), crc) != (segment.object_bytes, segment.index_crc):
        raise CorruptEntry(f"the entries differ from those of the segment {segment.name}")
    return content


def check(segment: RemoteSegment, content: bytes) -> None:
    """Verify every checksum of an object. Raises CorruptEntry."""
    for block in decode_index(content[index_position(segment) :], segment.index_crc):
        decode_block(block, content[block.position : block.position + block.rows_bytes + block.payload_bytes])


def index_position(segment: RemoteSegment) -> int:
    return segment.object_bytes - index_bytes(segment.blocks)


def decode_block(block: Block, content: bytes) -> list[LogEntry]:
    """Raises CorruptEntry."""
    return decode_entries(iterate_block_entries(block, content[: block.rows_bytes], 0), block.position, content)


def decode_entries(rows: Iterable[StoredEntry], position: int, content: bytes) -> list[LogEntry]:
    """Join `rows` with their payloads. `content` begins at `position` in the object. Raises CorruptEntry."""
    return [
        decode(entry.row, content[(at := entry.payload_at - position) : at + entry.payload_bytes]) for entry in rows
    ]
