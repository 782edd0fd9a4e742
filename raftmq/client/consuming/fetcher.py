"""Fetches one partition in order, and prefetches a bounded number of bytes for its consumer."""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, islice, repeat
from typing import Any, Literal

from raftmq.client.consuming.batch_pace import BatchPace
from raftmq.client.net.connection import CallSize
from raftmq.client.net.protobuf_conversion import in_range, validating_constructor
from raftmq.client.net.router import Router
from raftmq.client.retry import may_retry_read, retry_while_throttled
from raftmq.client.types import ConsumedBatch, ConsumedRecord, Isolation, make_rows, record_class
from raftmq.client.values import Codec
from raftmq.common import rpc_methods
from raftmq.core.records.batch import FLAG_CONTROL, FLAG_SPARSE
from raftmq.core.records.batch_pieces import Piece, decode_in_one_piece, decode_large_batch
from raftmq.core.records.column_decoder import columns_of
from raftmq.core.records.log_entry import crc32c
from raftmq.errors import (
    CorruptBatch,
    DataLoss,
    InternalError,
    InvalidArgument,
    OffsetOutOfRange,
    Outcome,
    RaftmqError,
    UnknownPartition,
    UnknownTopic,
)
from raftmq.v1 import broker_pb2, types_pb2

_log = logging.getLogger("raftmq.client.fetcher")

ANSWER_MARGIN_MS = 5_000
"""How much longer than the long poll itself the response may take."""
BUSY_WAIT_MS, SENTRY_WAIT_MS = 1_000, 4_000
"""The long-poll durations after a fetch that returned records, and for the fetch that keeps a connection from going
silent (``connection_monitor.QUIET_S``). See ``PartitionFetcher._long_poll_wait_ms``."""

RETRY_S = 0.2
"""The pause after a partition has been unavailable for ``unavailable_timeout_ms``."""

FIRST_BYTES = 256 * 1024
LEAST_BYTES = 16 * 1024
"""The number of bytes requested in the first fetch, and the minimum on a slow connection. ``max_bytes`` caps it."""
SOON_S = 1.0
"""If an answer takes longer, the next fetch requests fewer bytes."""


@dataclass(frozen=True, slots=True)
class FetchSettings:
    """The fetch settings of a consumer. See `Client.topic_consumer`.

    Sizes are in bytes and times are in milliseconds. An invalid value raises InvalidArgument, naming the field.
    """

    max_bytes: int = 1024 * 1024
    max_wait_ms: int = 30_000
    isolation: Isolation = Isolation.COMMITTED
    prefetch_bytes: int = 4 * 1024 * 1024
    unavailable_timeout_ms: int = 120_000
    on_trimmed: Literal["error", "earliest"] = "earliest"
    rack: str = ""
    codec: Codec | None = None

    def __post_init__(self) -> None:
        if self.on_trimmed not in ("error", "earliest"):
            raise InvalidArgument(
                f'on_trimmed must be "error" or "earliest", not {self.on_trimmed!r}', field="on_trimmed"
            )
        in_range(1, 8 * 1024 * 1024, max_bytes=self.max_bytes)
        in_range(0, 60_000, max_wait_ms=self.max_wait_ms)
        in_range(1, 2**31 - 1, prefetch_bytes=self.prefetch_bytes, unavailable_timeout_ms=self.unavailable_timeout_ms)

    @property
    def skip_trimmed(self) -> bool:
        return self.on_trimmed == "earliest"


@dataclass(slots=True)
class FetchedBatch:
    """A fetched batch whose record objects are created lazily, as the application consumes them.

    Python's garbage collector would scan prefetched records several times, which costs as much as creating them.
    """

    records: Iterator[ConsumedRecord[Any]]
    """One or more consecutive records. The iterator can be used only once."""
    count: int
    size: int
    """The size in bytes of the records, after decompression."""
    next_offset: int
    """This field and the next mean the same as in `ConsumedBatch`."""
    high_watermark: int


class PartitionFetcher:
    """Fetches a partition from offset `start` up to `end`, if that is set. Call `start` before use.

    `topic_id` pins the topic, so that a recreated topic with the same name is not read; 0 accepts any. With
    `may_be_newer`, `topic_id` may be stale, and a newer topic with that name is accepted until the first successful
    fetch.
    """

    def __init__(
        self,
        topic: str,
        partition: int,
        router: Router,
        settings: FetchSettings,
        pace: BatchPace,
        *,
        start: int,
        end: int | None,
        on_change: Callable[[], None],
        topic_id: int = 0,
        may_be_newer: bool = False,
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.position = start
        """Offset of the next record that the consumer gets."""
        self.trimmed = 0
        """Number of offsets skipped because their records were removed; only if the consumer chose to skip them."""
        self.passed_to = 0
        """No readable record lies between the last one that the consumer got and this offset. It is 0 if unknown."""
        self.error: RaftmqError | None = None
        self._router = router
        self._settings = settings
        self._pace = pace
        self._topic_id = topic_id
        self._may_be_newer = may_be_newer
        self._fetch_offset = start
        # Invariant: position <= _fetch_offset; the records between them are in _ready.
        self._end_offset = end
        self._ready: deque[FetchedBatch] = deque()
        self._ready_bytes = 0
        self._last_response_at = 0.0
        """When the partition last responded, or else when it was first fetched from, on the event loop's clock."""
        self._has_capacity = asyncio.Event()
        self._fetch_bytes = min(settings.max_bytes, FIRST_BYTES)
        """The number of bytes to request in the next fetch, which adapts to the connection's speed."""
        self._last_fetch_duration_s = 0.0
        """How long the last fetch took."""
        self._is_idle = False
        """Whether the last response had no new records."""
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None

    @property
    def is_finished(self) -> bool:
        """Whether all records up to the end offset have been fetched and passed to the consumer."""
        return self._end_offset is not None and self._fetch_offset >= self._end_offset and not self._ready

    def has_returned_up_to(self, end: int) -> bool:
        """Return whether all records before the offset `end` have been fetched and passed to the consumer."""
        return self.position >= end or (self._fetch_offset >= end and not self._ready)

    def has_answered(self, since: float) -> bool:
        """Return whether a fetched batch is ready, or a fetch response has arrived after the event loop time
        `since`.
        """
        return bool(self._ready) or self._last_response_at > since

    def take(self) -> ConsumedBatch | None:
        """Remove and return the next fetched batch with its records decoded, or None if no batch is ready."""
        fetched = self.take_lazy_batch()
        if fetched is None:
            return None
        records = tuple(fetched.records)
        return ConsumedBatch(self.topic, self.partition, records, fetched.next_offset, fetched.high_watermark)

    def take_lazy_batch(self) -> FetchedBatch | None:
        """Remove and return the next fetched batch, whose record objects are created lazily, or None if none is ready.

        After the last batch, raise the error that stopped fetching. A retriable error has not stopped it, and is raised
        only once.
        """
        if self._ready:
            fetched = self._join_ready_batches()
            self._ready_bytes -= fetched.size
            self._has_capacity.set()
            if (codec := self._settings.codec) is not None:
                fetched.records = map(codec.decode_record, fetched.records)
            return fetched
        if (error := self.error) is not None:
            if error.retriable:
                self.error = None
            raise error
        return None

    def _join_ready_batches(self) -> FetchedBatch:
        """Remove the first ready batch, with as many of the following ones as the consumer's pace allows."""
        ready = self._ready
        now = asyncio.get_running_loop().time()
        records_max, bytes_max = self._pace.records_max(now), self._settings.max_bytes
        parts = [ready.popleft()]
        count, size = parts[0].count, parts[0].size
        while ready and count + ready[0].count <= records_max and size + ready[0].size <= bytes_max:
            count += ready[0].count
            size += ready[0].size
            parts.append(ready.popleft())
        self._pace.note_taken(count, now)
        last = parts[-1]
        if len(parts) == 1:
            return last
        records = chain.from_iterable([part.records for part in parts])
        return FetchedBatch(records, count, size, last.next_offset, last.high_watermark)

    def start(self) -> None:
        self._last_response_at = asyncio.get_running_loop().time()
        self._task = asyncio.create_task(self._run(), name=f"raftmq-consumer-{self.topic}-{self.partition}")

    def stop(self) -> asyncio.Task[None] | None:
        """Stop fetching, and return the cancelled task so that the caller can wait for it to end."""
        if self._task is not None:
            self._task.cancel()
        return self._task

    async def _run(self) -> None:
        try:
            while self._end_offset is None or self._fetch_offset < self._end_offset:
                await self._wait_for_capacity()
                try:
                    response = await self._fetch()
                except RaftmqError as error:
                    if not error.retriable:
                        raise
                    self.error = error
                    self._on_change()
                    await asyncio.sleep(RETRY_S)
                    continue
                self.error = None
                self._may_be_newer = False
                await self._accept(response)
        except RaftmqError as error:
            self.error = error
        except Exception as error:  # noqa: BLE001 - a bug here must reach the consumer, which would wait forever
            self.error = InternalError(f"the consumer failed: {error!r}")
            self.error.__cause__ = error
        self._on_change()

    async def _wait_for_capacity(self) -> None:
        while self._ready_bytes >= self._settings.prefetch_bytes:
            self._has_capacity.clear()
            await self._has_capacity.wait()

    async def _fetch(self) -> broker_pb2.FetchResponse:
        try:
            return await retry_while_throttled(
                lambda: self._router.policy.call(
                    self._fetch_once, self._may_retry, timeout_ms=self._settings.unavailable_timeout_ms
                )
            )
        except OffsetOutOfRange as error:
            return self._skip_to_log_start(error)

    async def _fetch_once(self) -> broker_pb2.FetchResponse:
        request = validating_constructor(broker_pb2.FetchRequest)(
            kafka_batches=True,
            topic=self.topic,
            partition=self.partition,
            offset=self._fetch_offset,
            max_bytes=self._fetch_bytes,
            isolation=self._settings.isolation.value,
            any_replica=bool(self._settings.rack),
            topic_id=self._topic_id,
        )
        loop = asyncio.get_running_loop()
        began = loop.time()
        with self._long_poll_wait_ms() as wait_ms:
            request.max_wait.FromMilliseconds(wait_ms)
            response = await self._router.to_partition(
                self.topic,
                self.partition,
                rpc_methods.FETCH,
                request,
                timeout_ms=wait_ms + ANSWER_MARGIN_MS,
                rack=self._settings.rack,
                load=CallSize(received=self._fetch_bytes),
            )
        self._last_fetch_duration_s = loop.time() - began
        self._is_idle = response.next_offset == request.offset
        return response

    @contextmanager
    def _long_poll_wait_ms(self) -> Iterator[int]:
        """Yield the maximum time, in milliseconds, that the broker may wait for new records before it answers the next
        fetch.

        New records end the wait immediately. An empty response is only a sign of life, yet it costs the node as much as
        a full one. So among a client's idle fetches for one topic at one node, one returns every few seconds and the
        others rarely. Fetches from a follower always use a short wait, because a follower does not notice during a long
        poll that it has fallen behind.
        """
        settings = self._settings
        was_idle, self._is_idle = self._is_idle, False  # after a failure, the partition should respond again soon
        if not was_idle or settings.rack:
            yield min(settings.max_wait_ms, BUSY_WAIT_MS)
            return
        most_ms = min(settings.max_wait_ms, max(BUSY_WAIT_MS, settings.unavailable_timeout_ms // 4))
        post = self.topic, self._router.metadata.image.leader(self.topic, self.partition).node_id
        sentries = self._router.sentries
        if post in sentries:
            yield most_ms
            return
        sentries.add(post)
        try:
            yield min(most_ms, SENTRY_WAIT_MS)
        finally:
            sentries.remove(post)

    def _adapt_fetch_size(self, size: int) -> None:
        """Adjust the byte limit of the next fetch to the connection's speed, after a response of `size` bytes.

        All partitions share the connection. On a slow one, small fetches let all of them make progress.
        """
        if size >= self._fetch_bytes // 2:
            factor = (
                2.0 if self._last_fetch_duration_s < SOON_S / 2 else SOON_S / max(self._last_fetch_duration_s, SOON_S)
            )
            self._fetch_bytes = min(max(int(self._fetch_bytes * factor), LEAST_BYTES), self._settings.max_bytes)

    def _may_retry(self, error: RaftmqError) -> bool:
        if isinstance(error, UnknownPartition) and self._router.metadata.image.topic_id(self.topic) == self._topic_id:
            return True  # topics never lose partitions, so the node has not learned of this one yet
        if isinstance(error, (UnknownTopic, UnknownPartition)):
            # The node that answered may have stale metadata, unless the refreshed metadata says the same.
            return (
                self._router.metadata.image.has_partition(self.topic, self.partition) and not self._is_topic_recreated()
            )
        return may_retry_read(error)

    def _is_topic_recreated(self) -> bool:
        """Return whether the topic was deleted and recreated, which invalidates the offsets. Topic ids only
        increase.
        """
        present = self._router.metadata.image.topic_id(self.topic) or 0
        if self._may_be_newer:
            self._topic_id = max(self._topic_id, present)
        return 0 < self._topic_id < present

    def _skip_to_log_start(self, error: OffsetOutOfRange) -> broker_pb2.FetchResponse:
        """Skip to the log start offset if the records at the fetch offset were deleted, for example by retention.

        Raises `error` if the offset is out of range for another reason, or if `on_trimmed` does not allow skipping.
        """
        start = error.metadata.get("log_start_offset", "")
        if not (self._settings.skip_trimmed and start.isdecimal() and self._fetch_offset < int(start)):
            raise error
        missed = int(start) - self._fetch_offset
        _log.warning(
            "%s: %d records were removed before they were read, starting at offset %d (by the topic's retention or "
            "its limits): reading continues at offset %s, the oldest available",
            self._name,
            missed,
            self._fetch_offset,
            start,
        )
        self.trimmed += missed
        self._fetch_offset = self.passed_to = int(start)
        if not self._ready:
            self.position = self._fetch_offset
        return broker_pb2.FetchResponse(next_offset=self._fetch_offset)

    async def _accept(self, response: broker_pb2.FetchResponse) -> None:
        fetched = 0
        self._last_response_at = asyncio.get_running_loop().time()
        for stored in response.batches:
            fetched += len(stored.records)
            self._verify(stored)
            if (whole := decode_in_one_piece(stored.header, stored.records)) is None:
                await self._accept_in_pieces(stored, response.high_watermark)
            else:
                self._add_piece(stored, whole, response.high_watermark)
                if self._ready_bytes >= self._settings.prefetch_bytes:  # a response can grow a thousandfold
                    self._on_change()
                    await self._wait_for_capacity()
        self._adapt_fetch_size(fetched)
        if response.next_offset != self._fetch_offset:
            raise DataLoss(
                f"{self._name}: the response ends at offset {self._fetch_offset}, but gives {response.next_offset} as "
                "the next offset",
                outcome=Outcome.NOT_APPLIED,
            )
        self._on_change()

    async def _accept_in_pieces(self, stored: types_pb2.StoredBatch, high_watermark: int) -> None:
        """Decode a batch that is too large to hold in memory, no faster than the consumer takes its records."""
        pieces = decode_large_batch(stored.header, stored.records, self._fetch_offset - stored.base_offset)
        while (piece := await asyncio.to_thread(next, pieces, None)) is not None:
            self._add_piece(stored, piece, high_watermark)
            self._on_change()
            await self._wait_for_capacity()

    def _skip_to(self, offset: int) -> None:
        """Advance the fetch position to `offset`, past offsets that consumers never see, such as transaction markers
        and aborted records. They count as processed once the record before them is.
        """
        if offset <= self._fetch_offset:
            return
        self._fetch_offset = offset
        if self._ready:
            self._ready[-1].next_offset = offset if self._end_offset is None else min(offset, self._end_offset)
        else:
            self.position = self.passed_to = offset

    def _verify(self, stored: types_pb2.StoredBatch) -> None:
        """Verify the checksum of a batch, and that no record before it is missing."""
        if crc32c(stored.records) != stored.header.crc32c:
            raise CorruptBatch(f"{self._name}: the batch at offset {stored.base_offset} fails its checksum")
        if stored.base_offset > self._fetch_offset:
            raise DataLoss(
                f"{self._name}: expected offset {self._fetch_offset}, but got a batch at offset {stored.base_offset}",
                outcome=Outcome.NOT_APPLIED,
            )

    def _add_piece(self, stored: types_pb2.StoredBatch, piece: Piece, high_watermark: int) -> None:
        """Make the records of `piece` from the fetch offset on ready.

        Malformed records are skipped. The checksum was right, so their producer has sent them like that.
        """
        header = stored.header
        base = stored.base_offset + piece.first
        next_offset = stored.base_offset + piece.end
        if piece.error:
            _log.warning(
                "%s: skipping the malformed records at offsets %d to %d: %s",
                self._name,
                base,
                next_offset - 1,
                piece.error,
            )
            self._skip_to(next_offset)
            return
        is_sparse = bool(header.flags & FLAG_SPARSE)
        columns = columns_of(piece.record_set, piece.raw, stored.append_time_ms, is_sparse=is_sparse)
        offsets = columns.offsets(base)
        if offsets:
            next_offset = max(next_offset, offsets[-1] + 1)
        if header.flags & FLAG_CONTROL:
            self._skip_to(next_offset)
            return
        low = self._fetch_offset
        high = next_offset if self._end_offset is None else min(next_offset, self._end_offset)
        self._fetch_offset = max(low, next_offset)
        first = bisect_left(offsets, low)
        end = bisect_left(offsets, high)
        if first >= end:
            return
        records = make_rows(
            record_class(self._topic_id),
            repeat(self.topic),
            repeat(self.partition),
            offsets,
            columns.keys,
            columns.values,
            columns.headers,
            columns.timestamps_ms,
            columns.append_times_ms,
            repeat(stored.leader_epoch),
        )
        wanted = islice(records, first, end)
        self._ready.append(FetchedBatch(wanted, end - first, len(piece.raw), high, high_watermark))
        self._ready_bytes += len(piece.raw)

    @property
    def _name(self) -> str:
        return f"{self.topic}/{self.partition}"


async def stop(fetchers: Iterable[PartitionFetcher]) -> None:
    """Cancel all fetchers, and wait for them to end. They are all stopped even if the caller is cancelled."""
    ending = [task for task in [fetcher.stop() for fetcher in fetchers] if task is not None]
    if ending:
        await asyncio.wait(ending)
