"""Stores segments in an object store, in the format of segment files, and reads them back.

The store is not trusted. The manifest has the checksum of a segment's index, the index those of the blocks' rows, and
each row that of its payload.

Each index and block is loaded once for all its readers, in a task that outlives them. So a store that is slower than
any reader's timeout still makes progress: a retry finds the result in the cache.

If so many partitions are being read that their blocks would push each other out of the cache, blocks are loaded in
pieces instead: first the rows, and then the payloads of a few entries at a time.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Any, Protocol

import structlog

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.manifest import RemoteSegment
from raftmq.errors import NotReady
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.object_store.interface import ObjectMissing, ObjectStore, ObjectStoreError
from raftmq.node.replica.log import ENTRY_OVERHEAD_BYTES
from raftmq.node.storage.segments.file_format import (
    Block,
    StoredEntry,
    decode_index,
    index_bytes,
    iterate_block_entries,
)
from raftmq.node.tiering import layout, segment_object
from raftmq.node.tiering.losses import DAMAGED, MISSING, LostSegments

_log = structlog.get_logger(__name__)


REQUESTS_MAX = 32
"""The maximum number of reads in flight."""
LOADS_MAX = 1_024
"""The maximum number of loads that are in flight or waiting for their turn."""
AHEAD = 16
"""The number of blocks that are loaded ahead of a sequential reader."""
UNREAD_S = 30.0
"""How long such a block is expected to be read."""
WAIT_S = 5.0
"""How long a reader waits for a block."""
PIECE_BYTES_MIN = 32 * 1024
LOG_EVERY_S = 10.0
_INDEX_RECORD_BYTES = 320
"""The memory that a decoded record of an index takes."""
_COMPARED_BYTES = 256 * 1024
_NEXT_OFFSET = attrgetter("next_offset")

_Place = tuple[str, int, int]
"""The key of an object, and the position and size of a block, a piece of one, or the index."""


class OffLoopRunner(Protocol):
    """Runs a function off the event loop."""

    def __call__[T](self, work: Callable[[], T], /) -> Awaitable[T]: ...


class Bucket:
    """The segments of one cluster. Reads fail only with NotReady.

    They take the segment to read from and, if it is known, the next one, which is used only to read ahead.
    """

    def __init__(
        self,
        store: ObjectStore,
        cluster_id: str,
        compute: OffLoopRunner,
        cache_bytes: int,
        bytes_per_s: int = 0,
        losses: LostSegments | None = None,
    ) -> None:
        self.cluster_id = cluster_id
        self.losses = losses or LostSegments()
        self._store = store
        self._run_off_loop = compute
        self._cache_bytes = cache_bytes
        self._bytes_per_s = bytes_per_s
        self._cache: OrderedDict[_Place, tuple[list[Any], int]] = OrderedDict()
        """The decoded blocks and indexes with their sizes, least recently used first."""
        self._loads_in_flight: dict[_Place, asyncio.Task[list[Any] | NotReady]] = {}
        self._unread_prefetches: dict[_Place, tuple[int, float]] = {}
        """The size and the expiry time of each block that was requested ahead and has not been read yet. These leave
        the cache last, and may fill half of it."""
        self._last_read_by_partition: OrderedDict[GroupId, float] = OrderedDict()
        """When each partition was last read, oldest first."""
        self._request_semaphore = asyncio.Semaphore(REQUESTS_MAX)
        self._throttled_until = self._used_until = self._reduced_until = 0.0
        self._reduced_cache_bytes = cache_bytes
        self._next_warning_at_by_cause: dict[str, float] = {}
        self.total = self.read_bytes = 0
        self.failures = Counter[str]()
        """The number of failed loads, by cause."""

    def close(self) -> None:
        for task in self._loads_in_flight.values():
            task.cancel()

    async def put(self, group: GroupId, segment: RemoteSegment, content: bytes) -> None:
        """Store a segment and read all of it back, because it will become the only copy of its records.

        Raises ObjectStoreError or CorruptEntry.
        """
        key = layout.segment_key(self.cluster_id, group, segment.name)
        await self._store.put(key, content)
        for _ in range(2):  # an error in transit is no reason to upload the segment again
            if await self._run_off_loop(
                partial(_equal_in_slices, content, await self._store.get(key, 0, len(content)))
            ):
                return
        raise CorruptEntry(f"the object {key} differs from what was uploaded")

    async def diagnose_segment(self, group: GroupId, segment: RemoteSegment, *, whole: bool = False) -> str:
        """Return `MISSING`, `DAMAGED`, or an empty string. Raises ObjectStoreError.

        Unless `whole` is set, only the index is read, which shows that the object exists and has its full size.
        """
        key, start, size = self._index_byte_range(group, segment)
        for _ in range(2):  # damage persists, but an error in transit does not
            try:
                if whole:
                    await self._run_off_loop(partial(segment_object.check, segment, await self._store.get(key)))
                else:
                    decode_index(await self._store.get(key, start, size), segment.index_crc)
            except ObjectMissing:
                return MISSING
            except CorruptEntry:
                continue
            return ""
        return DAMAGED

    def lost_offsets(self, group: GroupId, start: int) -> list[range]:
        return self.losses.offsets(group, start)

    async def batches(
        self, group: GroupId, segments: Sequence[RemoteSegment], offset: Offset, end: Offset, max_bytes: int
    ) -> list[BatchRow]:
        """Return batches from the one that holds `offset` on, out of one block. The first may exceed `max_bytes`.

        A caller that asks for a single byte wants a single batch, and nothing is read ahead for it.
        """
        entries = await self._read(group, segments, lambda block: block.next_offset > offset, max_bytes > 1, offset)
        batches: list[BatchRow] = []
        for entry in islice(entries, bisect_right(entries, offset, key=_NEXT_OFFSET), None):
            if entry.count:
                max_bytes -= len(entry.inline) + len(entry.payload)
                if entry.base_offset >= end or (batches and max_bytes < 0):
                    break
                batches.append(BatchRow.of(entry))
        return batches

    async def entries(self, group: GroupId, segments: Sequence[RemoteSegment], first: LogIndex) -> list[LogEntry]:
        """Return the entries from `first` to the end of its block."""
        entries = await self._read(group, segments, lambda block: block.next_index > first, ahead=True)
        return entries[first - entries[0].index :]

    async def offset_at(self, group: GroupId, segment: RemoteSegment, wall_ms: int) -> Offset:
        """Return the first offset appended at `wall_ms` or later, given the first segment that reaches that time."""
        if segment.first_wall_ms >= wall_ms:
            return segment.first_offset
        entries = await self._read(group, [segment], lambda block: block.last_wall_ms >= wall_ms, ahead=False)
        return next(entry.base_offset for entry in entries if entry.wall_ms >= wall_ms)

    async def _read(
        self,
        group: GroupId,
        segments: Sequence[RemoteSegment],
        reaches: Callable[[Block], bool],
        ahead: bool,
        offset: Offset | None = None,
    ) -> list[LogEntry]:
        """Return the entries of the first block for which `reaches` is true, or only its piece with `offset`."""
        segment = segments[0]
        self._used_until = asyncio.get_running_loop().time() + UNREAD_S
        key, *_ = index_place = self._index_byte_range(group, segment)
        try:
            async with asyncio.timeout(WAIT_S):
                self._load_index(index_place, segment)
                index: list[Block] = await self._wait_for_load(index_place)
                at = next(at for at, block in enumerate(index) if reaches(block))
                place = _block_byte_range(key, index[at])
                self._unread_prefetches.pop(place, None)
                is_loaded = place in self._cache or place in self._loads_in_flight
                if offset is not None and (piece_bytes := self._piece_bytes(group)) < place[2] and not is_loaded:
                    return await self._read_piece(key, index[at], offset, piece_bytes)
                self._load_block(key, index[at])
                if ahead and (offset is None or piece_bytes >= place[2]):
                    self._read_ahead(group, key, index[at + 1 :], segments[1:])
                return await self._wait_for_load(place)
        except TimeoutError:
            raise NotReady("the object store is slow: try again", metadata={"object": key}) from None
        except NotReady as error:
            if (cause := error.metadata.get("cause", "")) not in (MISSING, DAMAGED):
                raise
            self.losses.record_check_result(group, segment, cause)
            raise _lost_segment_error(key, segment, cause) from None

    def _piece_bytes(self, group: GroupId) -> int:
        """Count `group` as being read, and return how much may be loaded for it at once.

        The result is a power of two, so that the pieces stay the same while the number of readers changes a little.
        """
        now = asyncio.get_running_loop().time()
        readers = self._last_read_by_partition
        readers[group] = now
        readers.move_to_end(group)
        while next(iter(readers.values())) < now - UNREAD_S:
            readers.popitem(last=False)
        return max(PIECE_BYTES_MIN, 1 << (self._cache_capacity() // len(readers) // 4).bit_length())

    async def _read_piece(self, key: str, block: Block, offset: Offset, piece_bytes: int) -> list[LogEntry]:
        place = key, block.position, block.rows_bytes
        self._start_load(place, lambda content: list(iterate_block_entries(block, content, 0)), _INDEX_RECORD_BYTES)
        rows: list[StoredEntry] = await self._wait_for_load(place)

        def piece_of(row: StoredEntry) -> int:
            return (row.payload_at - rows[0].payload_at) // piece_bytes

        number = piece_of(rows[bisect_right(rows, offset, key=_NEXT_OFFSET)])
        piece = rows[bisect_left(rows, number, key=piece_of) : bisect_right(rows, number, key=piece_of)]
        place = key, piece[0].payload_at, sum(row.payload_bytes for row in piece)
        self._start_load(place, partial(segment_object.decode_entries, piece, place[1]), ENTRY_OVERHEAD_BYTES)
        return await self._wait_for_load(place)

    def _read_ahead(self, group: GroupId, key: str, rest: Sequence[Block], later: Sequence[RemoteSegment]) -> None:
        if len(self._loads_in_flight) >= REQUESTS_MAX:
            return  # waiting readers come first
        blocks = [(key, block) for block in rest[:AHEAD]]
        if later and len(rest) < 2 * AHEAD:
            place = self._index_byte_range(group, later[0])
            self._load_index(place, later[0])
            blocks += [(place[0], block) for block in self._cache.get(place, ((), 0))[0][: AHEAD - len(blocks)]]
        now = asyncio.get_running_loop().time()
        self._unread_prefetches = {
            place: unread for place, unread in self._unread_prefetches.items() if unread[1] > now
        }
        room = self._cache_capacity() // 2 - sum(size for size, _ in self._unread_prefetches.values())
        for of, block in blocks:
            if (place := _block_byte_range(of, block)) not in self._cache and place not in self._loads_in_flight:
                size = place[2]
                if (room := room - size) < 0:
                    return
                self._load_block(of, block)
                self._unread_prefetches[place] = size, now + UNREAD_S

    # -- loads and the cache -----------------------------------------------------------------------------------------

    def is_in_use(self) -> bool:
        return asyncio.get_running_loop().time() < self._used_until

    def shrink(self, size: int) -> None:
        """Cut the cache down to `size` bytes.

        If it is in use, it keeps that size for a while, so that pieces and read-ahead adapt. Otherwise, repeated calls
        would evict blocks before their readers have finished them.
        """
        self._reduced_cache_bytes = min(size, self._cache_bytes)
        self._reduced_until = self._used_until
        excess = sum(unread for unread, _ in self._unread_prefetches.values()) - size // 2
        while excess > 0:
            place, (unread, _) = self._unread_prefetches.popitem()  # the furthest read-ahead goes first
            self.total -= self._cache.pop(place, ((), 0))[1]
            excess -= unread
        self._evict(size)

    def _cache_capacity(self) -> int:
        return (
            self._reduced_cache_bytes if asyncio.get_running_loop().time() < self._reduced_until else self._cache_bytes
        )

    def _evict(self, size: int, newest: _Place | None = None) -> None:
        while self.total > size and len(self._cache) > 2:  # a block and its index always fit
            read = (key for key in self._cache if key not in self._unread_prefetches and key != newest)
            self.total -= self._cache.pop(oldest := next(read, next(iter(self._cache))))[1]
            self._unread_prefetches.pop(oldest, None)

    def _index_byte_range(self, group: GroupId, segment: RemoteSegment) -> _Place:
        key = layout.segment_key(self.cluster_id, group, segment.name)
        return key, segment_object.index_position(segment), index_bytes(segment.blocks)

    def _load_index(self, place: _Place, segment: RemoteSegment) -> None:
        self._start_load(place, partial(decode_index, expected_crc=segment.index_crc), _INDEX_RECORD_BYTES)

    def _load_block(self, key: str, block: Block) -> None:
        self._start_load(
            _block_byte_range(key, block), partial(segment_object.decode_block, block), ENTRY_OVERHEAD_BYTES
        )

    def _start_load(self, place: _Place, decoder: Callable[[bytes], list[Any]], item_bytes: int) -> None:
        if place in self._cache:
            self._cache.move_to_end(place)
        elif place not in self._loads_in_flight:
            if len(self._loads_in_flight) >= LOADS_MAX:
                raise NotReady("too many reads are waiting for the object store: try again")
            self._loads_in_flight[place] = asyncio.create_task(self._load(place, decoder, item_bytes))

    async def _wait_for_load(self, place: _Place) -> list[Any]:
        """Return what is at `place`, whose load was just started if it is not in the cache."""
        if place in self._cache:
            return self._cache[place][0]
        result = await asyncio.shield(self._loads_in_flight[place])
        if isinstance(result, NotReady):
            raise result.copy()
        return result

    async def _load(
        self, place: _Place, decoder: Callable[[bytes], list[Any]], item_bytes: int
    ) -> list[Any] | NotReady:
        try:
            async with self._request_semaphore:
                try:
                    items = await self._download_and_decode(place, decoder)
                except CorruptEntry:  # damage persists, but an error in transit does not
                    items = await self._download_and_decode(place, decoder)
        except (ObjectStoreError, CorruptEntry) as error:
            self._unread_prefetches.pop(place, None)
            return self._report_read_failure(place[0], error)
        finally:
            del self._loads_in_flight[place]
        size = place[2] + item_bytes * len(items)
        self._cache[place] = items, size
        self.total += size
        self._evict(self._cache_capacity(), place)
        return items

    async def _download_and_decode(self, place: _Place, decoder: Callable[[bytes], list[Any]]) -> list[Any]:
        if self._bytes_per_s:
            now = asyncio.get_running_loop().time()
            turn = max(now, self._throttled_until)
            self._throttled_until = turn + place[2] / self._bytes_per_s
            await asyncio.sleep(turn - now)
        content = await self._store.get(*place)
        self.read_bytes += len(content)
        return await self._run_off_loop(partial(decoder, content))

    def _report_read_failure(self, key: str, error: ObjectStoreError | CorruptEntry) -> NotReady:
        if isinstance(error, CorruptEntry):
            cause = DAMAGED
        elif isinstance(error, ObjectMissing):
            cause = MISSING
        else:
            cause = "unavailable"
        self.failures[cause] += 1
        if (now := asyncio.get_running_loop().time()) >= self._next_warning_at_by_cause.get(cause, 0):
            self._next_warning_at_by_cause[cause] = now + LOG_EVERY_S
            _log.warning("an object cannot be read", object=key, cause=cause, error=str(error))
        return NotReady(
            f"the records are in an object that is {cause}: try again", metadata={"object": key, "cause": cause}
        )


def _equal_in_slices(content: bytes, stored: bytes) -> bool:
    """Compare in slices, because a single comparison would keep the GIL from the event loop until it ends."""
    return len(content) == len(stored) and all(
        content[at : at + _COMPARED_BYTES] == stored[at : at + _COMPARED_BYTES]
        for at in range(0, len(content), _COMPARED_BYTES)
    )


def _block_byte_range(key: str, block: Block) -> _Place:
    return key, block.position, block.rows_bytes + block.payload_bytes


def _lost_segment_error(key: str, segment: RemoteSegment, cause: str) -> NotReady:
    """Readers retry, because the object may be put back. A backup continues after the end that the metadata names."""
    return NotReady(
        f"offsets {segment.first_offset} to {segment.next_offset - 1} are in an object that is {cause}: try again",
        metadata={
            "object": key,
            "cause": cause,
            "lost_last_index": str(segment.last_index),
            "lost_first_offset": str(segment.first_offset),
            "lost_next_offset": str(segment.next_offset),
        },
    )
