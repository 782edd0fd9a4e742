"""Stores segments in an object store, in the format of segment files, and reads them back.

The store is not trusted. The manifest has the checksum of a segment's index, the index those of the blocks' rows, and
each row that of its payload.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import structlog

from raftmq.common.ids import GroupId, Offset
from raftmq.core.partition.manifest import RemoteSegment
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, decode
from raftmq.errors import NotReady
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.object_store.interface import ObjectStore, ObjectStoreError
from raftmq.node.replica.log import ENTRY_OVERHEAD_BYTES
from raftmq.node.storage.segments.file_format import Block, decode_index, index_bytes, split_rows

_log = structlog.get_logger(__name__)

Compute = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Runs a function off the event loop."""

LOADS_MAX = 16
"""The maximum number of blocks that are being loaded at once."""
INDEXES_MAX = 256
WAIT_S = 5.0
"""How long a reader waits for a block. The load goes on, so that a retry finds the block in the cache."""


class Bucket:
    """The segments of one cluster, as ``CLUSTER_ID/GROUP/FIRST_INDEX-NONCE``. Reads fail only with NotReady."""

    def __init__(self, store: ObjectStore, cluster_id: str, compute: Compute, cache_bytes: int) -> None:
        self._store, self._cluster_id, self._compute, self._cache_bytes = store, cluster_id, compute, cache_bytes
        self._indexes: dict[str, list[Block]] = {}
        self._blocks: OrderedDict[tuple[str, int], tuple[list[LogEntry], int]] = OrderedDict()
        self._cached_bytes = 0
        self._loads: dict[tuple[str, int], asyncio.Task[list[LogEntry] | NotReady]] = {}

    async def put(self, group: GroupId, segment: RemoteSegment, content: bytes) -> None:
        """Store a segment and read its index back. Raises ObjectStoreError or CorruptEntry."""
        key = self._key(group, segment)
        await self._store.put(key, content)
        await self._read_index(key, segment)

    async def batches(
        self, group: GroupId, segment: RemoteSegment, offset: Offset, end: Offset, max_bytes: int
    ) -> list[BatchRow]:
        """Return batches from the one that holds `offset` on, out of one block. The first may exceed `max_bytes`."""
        found: list[BatchRow] = []
        for entry in await self._entries(group, segment, lambda block: block.next_offset > offset):
            if entry.count and entry.next_offset > offset:
                max_bytes -= len(entry.inline) + len(entry.payload)
                if entry.base_offset >= end or (found and max_bytes < 0):
                    break
                found.append(BatchRow.of(entry))
        return found

    async def offset_at(self, group: GroupId, segment: RemoteSegment, wall_ms: int) -> Offset:
        """Return the first offset appended at `wall_ms` or later, given the first segment that reaches that time."""
        if segment.first_wall_ms >= wall_ms:
            return segment.first_offset
        entries = await self._entries(group, segment, lambda block: block.last_wall_ms >= wall_ms)
        return next(entry.base_offset for entry in entries if entry.wall_ms >= wall_ms)

    def _key(self, group: GroupId, segment: RemoteSegment) -> str:
        return f"{self._cluster_id}/{group}/{segment.name}"

    async def _read_index(self, key: str, segment: RemoteSegment) -> list[Block]:
        size = index_bytes(segment.blocks)
        return decode_index(await self._store.get(key, segment.object_bytes - size, size), segment.index_crc)

    async def _entries(
        self, group: GroupId, segment: RemoteSegment, reaches: Callable[[Block], bool]
    ) -> list[LogEntry]:
        """Return the entries of the first block for which `reaches` is true."""
        key = self._key(group, segment)
        try:
            async with asyncio.timeout(WAIT_S):
                if (index := self._indexes.get(key)) is None:
                    index = self._indexes[key] = await self._read_index(key, segment)
                    if len(self._indexes) > INDEXES_MAX:
                        del self._indexes[next(iter(self._indexes))]
                found = await self._block(key, next(filter(reaches, index)))
        except TimeoutError:
            raise NotReady("the object store is slow: try again", metadata={"object": key}) from None
        except (ObjectStoreError, CorruptEntry) as error:
            raise _unreadable(key, error) from error
        if isinstance(found, NotReady):
            raise found.copy()
        return found

    async def _block(self, key: str, block: Block) -> list[LogEntry] | NotReady:
        place = key, block.position
        if place in self._blocks:
            self._blocks.move_to_end(place)
            return self._blocks[place][0]
        if place not in self._loads:
            if len(self._loads) >= LOADS_MAX:
                return NotReady("too many reads are waiting for the object store: try again")
            self._loads[place] = asyncio.create_task(self._load(key, block))
        return await asyncio.shield(self._loads[place])

    async def _load(self, key: str, block: Block) -> list[LogEntry] | NotReady:
        try:
            content = await self._store.get(key, block.position, block.rows_bytes + block.payload_bytes)
            entries: list[LogEntry] = await self._compute(partial(_decode_block, block, content))
        except (ObjectStoreError, CorruptEntry) as error:
            return _unreadable(key, error)
        finally:
            del self._loads[key, block.position]
        size = len(content) + ENTRY_OVERHEAD_BYTES * len(entries)
        self._blocks[key, block.position] = entries, size
        self._cached_bytes += size
        while self._cached_bytes > self._cache_bytes and len(self._blocks) > 1:
            self._cached_bytes -= self._blocks.popitem(last=False)[1][1]
        return entries


def _decode_block(block: Block, content: bytes) -> Sequence[LogEntry]:
    """Raises CorruptEntry."""
    return [
        decode(stored.row, content[(at := stored.payload_at - block.position) : at + stored.payload_bytes])
        for stored in split_rows(block, content[: block.rows_bytes], 0)
    ]


def _unreadable(key: str, error: Exception) -> NotReady:
    _log.warning("an object cannot be read", object=key, error=str(error))
    return NotReady("the records cannot be read from the object store now: try again", metadata={"object": key})
