"""The records of a partition for its queue groups: decoded once for all workers, and enqueued with their attributes."""

from __future__ import annotations

import asyncio
import struct
from bisect import bisect_right, insort
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b

from raftmq.common.frozen import frozen
from raftmq.common.ids import Offset, QueueId, WallMs
from raftmq.core.partition.queues.commands import DeliveryOptions, Enqueue
from raftmq.core.records.batch import FLAG_CONTROL, PRIORITY_MAX, TIMESTAMP_MAX_MS, decode_records
from raftmq.errors import CorruptBatch, NotLeader, NotReady, OffsetOutOfRange, RaftmqError
from raftmq.node.interfaces import BatchRow
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2

CACHE_BYTES = 64 * 1024 * 1024
"""Of decoded batches of all partitions, by default."""
RECORD_BYTES = 256
"""Roughly the memory that a decoded record takes beside its content."""
IDLE_S = 30.0
"""A batch that was not used for so long is dropped."""
READ_BYTES = 1024 * 1024
"""Read at once for a group that reads record after record ..."""
NEAR_BYTES = READ_BYTES // 16
"""... or leaves out no more bytes than these in between."""
BATCHES_BYTES = 16 * 1024 * 1024
"""Of batches that are in memory together for one caller; the last one may exceed it."""
ENQUEUE_MAX = 16_384
"""Records of one enqueue, which every replica applies in one step; a batch may hold a million."""

Read = Callable[[Offset, int], Awaitable[list[BatchRow]]]
"""Batches from an offset on, softly so many bytes. Raises RaftmqError."""


@frozen
class DecodedBatch:
    """Never empty. Records follow each other without a gap."""

    base_offset: Offset
    records: list[types_pb2.Record]
    wall_ms: int
    size: int
    """Before it was decoded."""
    is_readable: bool = True
    """False: its content is not what its header says, and its records here are empty ones. Batches are not decompressed
    when they are appended, so a broken one may be in the log; it must not stop the queue."""
    is_hidden: bool = False
    """There are no messages in it: it is the end of a transaction, or was aborted. Its records here are empty ones."""

    @property
    def next_offset(self) -> Offset:
        return Offset(self.base_offset + len(self.records))

    @property
    def memory(self) -> int:
        """Roughly, in bytes."""
        return self.size + RECORD_BYTES * len(self.records)


class RecordCache:
    """Decides which decoded batches stay in memory, over all partitions that are led here: those that were used last,
    up to `size_max` bytes. A single one may be larger."""

    def __init__(self, size_max: int = CACHE_BYTES) -> None:
        self.size_max = size_max
        self.size = 0
        self._used: OrderedDict[tuple[Records, Offset], tuple[int, float]] = OrderedDict()
        """Size and time of the last use, by the loop's clock; the last one used is the last item."""

    def use(self, records: Records, batch: DecodedBatch) -> None:
        """A batch was read or used again. Others may be dropped for it."""
        key = (records, batch.base_offset)
        size, _ = self._used.pop(key, (0, 0.0))
        self._used[key] = batch.memory, asyncio.get_running_loop().time()
        self.size += batch.memory - size
        while self.size > self.size_max and len(self._used) > 1:
            self._drop_oldest()

    def expire(self) -> None:
        """To be called regularly: drop batches that were not used for IDLE_S."""
        long_ago = asyncio.get_running_loop().time() - IDLE_S
        while self._used and next(iter(self._used.values()))[1] < long_ago:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        (records, base), (size, _) = self._used.popitem(last=False)
        self.size -= size
        records.drop(base)


class Records:
    """Of one partition: in its log, or held beside it."""

    def __init__(self, read: Read, held: Callable[[], Mapping[int, bytes]], cache: RecordCache) -> None:
        self._read = read
        self._held = held
        self._cache = cache
        self._batches: dict[Offset, DecodedBatch] = {}
        """By base offset."""
        self._bases: list[Offset] = []
        self._bytes = self._count = 0
        self.mean_bytes = 1
        """Mean size of the records in memory; at least 1."""

    async def at(self, offset: Offset) -> DecodedBatch | None:
        """The batch that contains `offset`; None if it is not visible yet. Raises RaftmqError, OffsetOutOfRange if it
        is trimmed."""
        found = self.known(offset)
        if found is not None:
            return found
        if offset not in self._held():
            try:
                return await self._stored(offset)
            except OffsetOutOfRange:
                if offset not in self._held():
                    raise
                # The record was held, and the log trimmed, during the read.
        return unpack_held(offset, self._held()[offset])

    async def _stored(self, offset: Offset) -> DecodedBatch | None:
        wanted: DecodedBatch | None = None
        ahead = 0
        for row in await self._read(offset, READ_BYTES if self._is_sequential(offset) else 1):
            header = types_pb2.BatchHeader.FromString(row.header)
            ahead += header.raw_size + RECORD_BYTES * header.count
            if wanted is not None and ahead > self._cache.size_max:
                break  # decoded, the batches ahead would be too large: they would drop the wanted one from the cache
            batch = self._keep(row, header)
            if batch.base_offset <= offset < batch.next_offset:
                wanted = batch
        return wanted

    def _is_sequential(self, offset: Offset) -> bool:
        """Whether a batch in memory ends at `offset`, or a little before: then the following ones will be read, too.
        Reads for turns, dead letters and retries are scattered: to decode a MiB for each would keep the node busy."""
        at = bisect_right(self._bases, offset) - 1
        return at >= 0 and (offset - self._batches[self._bases[at]].next_offset) * self.mean_bytes <= NEAR_BYTES

    async def attempt(self, offset: Offset) -> DecodedBatch | RaftmqError:
        """As ``at``, but returns an error that concerns this record alone. Raises NotLeader and NotReady: then no other
        record can be read either."""
        try:
            batch = await self.at(offset)
        except (NotLeader, NotReady):
            raise
        except RaftmqError as error:
            return error
        if batch is None:
            return NotReady(f"the record at offset {offset} is not visible")
        return batch

    async def batches(self, first: Offset, end: Offset) -> list[DecodedBatch]:
        """The batches with the records [first, end), as far as they fit into memory; at least one. Raises RaftmqError,
        NotReady where `first` is not visible."""
        found: list[DecodedBatch] = []
        offset, size = first, 0
        while offset < end and size < BATCHES_BYTES:
            batch = await self.at(offset)
            if batch is None:
                break
            found.append(batch)
            offset, size = batch.next_offset, size + batch.memory
        if not found:
            raise NotReady("the record cannot be read yet")
        return found

    def known(self, offset: Offset) -> DecodedBatch | None:
        """The batch that contains `offset`, if it is in memory."""
        at = bisect_right(self._bases, offset) - 1
        if at < 0:
            return None
        batch = self._batches[self._bases[at]]
        if offset >= batch.next_offset:
            return None
        self._cache.use(self, batch)
        return batch

    def drop(self, base: Offset) -> None:
        """Forget a batch."""
        gone = self._batches.pop(base)
        self._bytes -= gone.size
        self._count -= 0 if gone.is_hidden else len(gone.records)
        del self._bases[bisect_right(self._bases, base) - 1]

    def _keep(self, row: BatchRow, header: types_pb2.BatchHeader) -> DecodedBatch:
        """Decode a batch, if it is not in memory yet."""
        known = self._batches.get(row.base_offset)
        if known is not None:
            return known
        decoded = _decoded(row, header)
        self._batches[row.base_offset] = decoded
        insort(self._bases, row.base_offset)
        self._bytes += decoded.size
        self._count += 0 if decoded.is_hidden else len(decoded.records)
        self.mean_bytes = max(1, self._bytes // max(1, self._count))
        self._cache.use(self, decoded)
        return decoded


def without_messages(row: BatchRow) -> BatchRow:
    """A batch that was aborted, as the end of a transaction is: with nothing in it for a queue."""
    header = types_pb2.BatchHeader.FromString(row.header)
    header.flags |= FLAG_CONTROL
    return replace(row, header=header.SerializeToString(), payload=b"")


def _decoded(row: BatchRow, header: types_pb2.BatchHeader) -> DecodedBatch:
    if header.flags & FLAG_CONTROL:
        return DecodedBatch(row.base_offset, [types_pb2.Record()] * header.count, row.wall_ms, 0, is_hidden=True)
    try:
        records = decode_records(header, row.payload)
    except CorruptBatch:
        nothing = [types_pb2.Record()] * header.count
        return DecodedBatch(row.base_offset, nothing, row.wall_ms, len(row.payload), is_readable=False)
    return DecodedBatch(row.base_offset, records, row.wall_ms, header.raw_size)


_WALL = struct.Struct(">Q")
_UNREADABLE = 1 << 63


def pack_held(batch: DecodedBatch, offset: Offset) -> bytes:
    """A record as it is held beside the log: with the time when it was appended, and whether it is readable."""
    mark = 0 if batch.is_readable else _UNREADABLE
    return _WALL.pack(batch.wall_ms | mark) + batch.records[offset - batch.base_offset].SerializeToString()


def held_wall_ms(held: bytes) -> int:
    """When a held record was appended."""
    return int(_WALL.unpack_from(held)[0]) & ~_UNREADABLE


def unpack_held(offset: Offset, held: bytes) -> DecodedBatch:
    """A held record, as a batch of its own."""
    record = types_pb2.Record.FromString(held[_WALL.size :])
    (marked,) = _WALL.unpack_from(held)
    return DecodedBatch(offset, [record], marked & ~_UNREADABLE, len(held), not marked & _UNREADABLE)


def enqueue_op(queue: QueueId, settings: QueueSettings, first: Offset, batches: Sequence[DecodedBatch]) -> Enqueue:
    """The op that makes the records of `batches` from `first` on known to a group, at most ENQUEUE_MAX."""
    records: list[types_pb2.Record] = []
    hidden: list[int] = []
    for batch in batches:
        # The first one may begin with known records: behind a record that is held comes the batch that it is from.
        at = first + len(records)
        records += batch.records[at - batch.base_offset : first + ENQUEUE_MAX - batch.base_offset]
        if batch.is_hidden:
            hidden += range(at, first + len(records))
        if len(records) == ENQUEUE_MAX:
            break
    keys = [key_hash(record) for record in records] if settings.ordered_by_key else ()
    lanes = [lane_hash(record, settings.fair_by) for record in records] if settings.fair_by else ()
    options = [
        delivery_options(Offset(offset), record)
        for offset, record in enumerate(records, first)
        if record.priority or record.deliver_at_ms or record.expires_at_ms
    ]
    following = Offset(first + len(records))
    return Enqueue(queue, first, following, keys if any(keys) else (), lanes if any(lanes) else (), options, hidden)


def delivery_options(offset: Offset, record: types_pb2.Record) -> DeliveryOptions:
    """Priority and times of a record.

    The values are cut to the limits of the API: the records of a batch are not checked when it is appended, and an op
    beyond the limits would halt every replica.
    """
    return DeliveryOptions(
        offset, min(record.priority, PRIORITY_MAX), _time(record.deliver_at_ms), _time(record.expires_at_ms)
    )  # fmt: skip


def _time(wall_ms: int) -> WallMs:
    return WallMs(max(0, min(wall_ms, TIMESTAMP_MAX_MS)))


def key_hash(record: types_pb2.Record) -> int:
    """Never 0 for a record with a key; 0: it has none."""
    return _hash(record.key) if record.HasField("key") else 0


def lane_hash(record: types_pb2.Record, fair_by: str) -> int:
    """Of the value that assigns a record to a lane; 0: it has none."""
    if fair_by == "key":
        return key_hash(record)
    name = fair_by.removeprefix("header:")
    return next((_hash(header.value) for header in record.headers if header.name == name), 0)


def _hash(value: bytes) -> int:
    return int.from_bytes(blake2b(value, digest_size=8).digest(), "big") or 1
