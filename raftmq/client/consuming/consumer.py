"""Provides the standalone consumer, which reads each partition of a topic in order, without gaps or duplicates."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self

from raftmq.client.consuming.batch_pace import BatchPace
from raftmq.client.consuming.fetcher import FetchedBatch, FetchSettings, PartitionFetcher, stop
from raftmq.client.net import protobuf_conversion
from raftmq.client.net.event_loop import BatchIterator, LoopAffinity, YieldTimer
from raftmq.client.net.protobuf_conversion import select_partition_numbers, to_timestamp, validating_constructor
from raftmq.client.net.router import Router
from raftmq.client.retry import may_retry_read
from raftmq.client.tracing import processing
from raftmq.client.types import ConsumedBatch, ConsumedRecord, PartitionOffsets, TopicDescription
from raftmq.common import rpc_methods
from raftmq.errors import InternalError, InvalidArgument, UnknownPartition, UnknownTopic
from raftmq.v1 import broker_pb2

ATTEMPT_TIMEOUT_MS = 5_000
RECORDS_AT_ONCE = 1_000
"""The consumer yields to other tasks, such as its fetchers, after this many records, because it may never block."""


async def list_offsets(
    router: Router,
    topic: str,
    partitions: Sequence[int],
    *,
    appended_at: datetime | None = None,
    topic_id: int = 0,
    timeout_ms: int,
    found: dict[int, PartitionOffsets] | None = None,
) -> Mapping[int, PartitionOffsets]:
    """Return the offset bounds of `partitions`. A high watermark covers every record acknowledged before the call.

    `appended_at` also requests the first offset appended at that time or later. A non-zero `topic_id` rules out another
    topic of the same name. `found` receives the bounds even if some partitions do not respond.

    Raises UnknownTopic, UnknownPartition, InvalidArgument for a time without a time zone, and the last error after
    `timeout_ms`.
    """
    request = broker_pb2.ListOffsetsRequest(topic=topic, topic_id=topic_id)
    if appended_at is not None:
        request.appended_at.CopyFrom(to_timestamp(appended_at, "appended_at"))
    bounds = {} if found is None else found

    async def attempt() -> None:
        """Request the missing offset bounds from each partition leader that the cached metadata knows."""
        by_leader: dict[int, list[int]] = {}
        for partition in partitions:
            if partition not in bounds:
                leader = router.metadata.image.leader(topic, partition).node_id
                by_leader.setdefault(leader or 0, []).append(partition)
        answers = await asyncio.gather(
            *(
                _request_offsets(router, request, group, min(timeout_ms, ATTEMPT_TIMEOUT_MS))
                for group in by_leader.values()
            ),
            return_exceptions=True,
        )
        for response in answers:
            if not isinstance(response, BaseException):
                bounds.update(response)
        for response in answers:
            if isinstance(response, BaseException):
                raise response

    await router.policy.call(attempt, may_retry_read, timeout_ms=timeout_ms)
    return bounds


async def _request_offsets(
    router: Router, request: broker_pb2.ListOffsetsRequest, partitions: Sequence[int], timeout_ms: int
) -> dict[int, PartitionOffsets]:
    asked = validating_constructor(broker_pb2.ListOffsetsRequest)(partitions=partitions)
    asked.MergeFrom(request)
    topic = request.topic
    response = await router.to_partition(topic, partitions[0], rpc_methods.LIST_OFFSETS, asked, timeout_ms=timeout_ms)
    bounds = {p.partition: protobuf_conversion.offsets(p) for p in response.partitions}
    missing = sorted(set(partitions) - set(bounds))
    if missing:
        raise InternalError(f"the response is missing partitions {missing} of {topic}")
    return bounds


Start = Literal["earliest", "latest"] | datetime | int | Mapping[int, int]
Until = Literal["high_watermark"] | datetime | int | Mapping[int, int]


def check_place(place: object, words: Sequence[str], field: str) -> None:
    """Validate a position in a topic: a keyword from `words`, a datetime, an offset, or an offset per partition.

    Raises InvalidArgument, naming `field`.
    """
    accepted = (
        f"{field} must be {', '.join(map(repr, words))}, a datetime with a time zone, an offset, or one per partition"
    )
    if not (place in words if isinstance(place, str) else isinstance(place, datetime | int | Mapping)):
        raise InvalidArgument(f"{accepted}, not {place!r}", field=field)
    if isinstance(place, datetime):
        to_timestamp(place, field)


class Consumer[V = bytes | None]:
    """Reads a topic without a group. Create it with `Client.consumer`, and use it in an ``async with`` block.

    Without a list of partitions, it reads all of them, including those added later, from their first record. With
    ``until``, it reads only the partitions that existed at the start.

    The consumer tracks its own position, and survives leader changes and node failures. Iteration raises fatal errors
    after returning all earlier records:

    - OffsetOutOfRange: the offset has been trimmed, or is beyond the end.
    - UnknownTopic: the topic was deleted, even if it has since been recreated. Without ``until``, the next call reads
      a recreated topic from its first record.
    - DataLoss: records cannot be read.
    - CorruptBatch: a batch fails its checksum.
    - The last error of a partition that was unavailable for ``unavailable_timeout_ms``. The next call waits again.
    """

    def __init__(
        self,
        topic: str,
        router: Router,
        settings: FetchSettings,
        *,
        partitions: Sequence[int] | None,
        start: Start,
        until: Until | None,
    ) -> None:
        self.topic = topic
        self._router = router
        self._settings = settings
        self._pace = BatchPace()
        self._partitions = partitions
        self._start = start
        self._until = until
        self._topic_id = 0
        self._is_topic_gone = False
        """Whether iteration has raised UnknownTopic, and goes on with the next topic of that name."""
        self._fetchers: dict[int, PartitionFetcher] = {}
        self._round_robin_order: list[PartitionFetcher] = []
        self._changed = asyncio.Event()
        self._records: Iterator[ConsumedRecord[Any]] = iter(())
        self._current_fetcher: PartitionFetcher | None = None
        self._last_returned_record: ConsumedRecord[Any] | None = None
        """The record of `_current_fetcher`'s batch that iteration returned last. The fetcher's position does not
        include it yet.
        """
        self._batch_end = 0
        """The offset after the batch of `_current_fetcher`."""
        self._records_since_yield = 0
        """The number of records taken since the consumer last yielded to other tasks."""
        self._loop_affinity = LoopAffinity("the consumer")
        self._time: Callable[[], float] = float
        self._yield_timer = YieldTimer()

    def position(self, partition: int) -> int:
        """Return the offset of the next record that iteration yields for `partition`. Raises UnknownPartition."""
        fetcher = self._fetcher(partition)
        if fetcher is not self._current_fetcher or self._last_returned_record is None:
            return fetcher.position
        after = self._last_returned_record.offset + 1
        return after if after < self._batch_end else max(after, fetcher.position)

    def trimmed(self, partition: int) -> int:
        """Return how many offsets were skipped because their records were deleted, for example by retention, before
        they were read.

        This is 0 unless ``on_trimmed="earliest"``.
        """
        return self._fetcher(partition).trimmed

    @property
    def partitions(self) -> tuple[int, ...]:
        """The numbers of the partitions that this consumer reads."""
        return tuple(sorted(self._fetchers))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord[V]:
        if self._time() >= self._yield_timer.due_at:
            await self._yield_timer.yield_now()
        for record in self._records:
            self._last_returned_record = record
            return record
        self._note_position(self._batch_end)
        self._current_fetcher, batch = await self._next_batch()
        self._records, self._batch_end = batch.records, batch.next_offset
        self._last_returned_record = next(self._records)
        return self._last_returned_record

    def _note_position(self, end: int = 0) -> None:
        """Advance the consumer's position in the current partition past the last record returned, and at least to
        `end`.
        """
        if self._current_fetcher is not None and self._last_returned_record is not None:
            self._current_fetcher.position = max(
                self._current_fetcher.position, self._last_returned_record.offset + 1, end
            )
            self._last_returned_record = None

    def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over batches instead of records, which is several times cheaper per record.

        Do not mix the two iterations: the rest of a batch that record iteration has started is not returned here.
        """
        return BatchIterator(self.next_batch)

    async def next_batch(self) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end. After an error or cancellation, the next call resumes."""
        self._note_position()
        if self._time() >= self._yield_timer.due_at:
            await self._yield_timer.yield_now()
        try:
            fetcher, batch = await self._next_batch()
        except StopAsyncIteration:
            return None
        fetcher.position = batch.next_offset
        records = tuple(batch.records)
        return ConsumedBatch(self.topic, fetcher.partition, records, batch.next_offset, batch.high_watermark)

    def processing(self, work: ConsumedRecord[V] | ConsumedBatch[V]) -> AbstractContextManager[object]:
        """Return a context manager for processing a record or batch. Records sent inside it join the record's trace.

        It does nothing unless the application uses OpenTelemetry.
        """
        return processing(work)

    if not TYPE_CHECKING:  # type checkers report the call themselves

        def handled_by(self, *_args: object, **_options: object) -> NoReturn:
            """Raise InvalidArgument, because only a member of a group can run a handler."""
            raise InvalidArgument("is required to run a handler, because it keeps the position", field="group")

        run = handled_by

    async def close(self) -> None:
        """Stop reading, and end any iteration in progress."""
        self._router.metadata.watchers.discard(self._add_new_partitions)
        self._round_robin_order = []
        self._is_topic_gone = False
        self._changed.set()
        await stop(self._fetchers.values())

    async def __aenter__(self) -> Self:
        if self._partitions is None:
            # Only fresh metadata shows whether the topic was recreated or has more partitions. Without it, this
            # consumer would later treat those partitions as new, and read them from their first record.
            await self._router.refresh_quietly()
        topic = await self._router.metadata.topic(self.topic, self._partitions)
        try:
            starts, ends = await self._resolve_offset_bounds(topic)
        except UnknownTopic:
            previous_topic = topic
            topic = await self._router.metadata.topic(self.topic)
            if topic.topic_id == previous_topic.topic_id:
                raise
            starts, ends = await self._resolve_offset_bounds(topic)
        self._topic_id = topic.topic_id
        self._fetchers = {}
        self._round_robin_order = []
        for partition in select_partition_numbers(topic, self._partitions):
            self._read(partition, starts[partition], ends.get(partition), may_be_newer=True)
        self._loop_affinity.bind_to_running_loop()
        self._time = asyncio.get_running_loop().time
        if self._partitions is None and self._until is None:
            self._router.metadata.watchers.add(self._add_new_partitions)
            self._add_new_partitions()
        return self

    def _read(self, partition: int, start: int, end: int | None = None, *, may_be_newer: bool = False) -> None:
        """Begin to read a partition."""
        fetcher = self._fetchers[partition] = PartitionFetcher(
            self.topic,
            partition,
            self._router,
            self._settings,
            self._pace,
            start=start,
            end=end,
            on_change=self._changed.set,
            topic_id=self._topic_id,
            may_be_newer=may_be_newer,
        )
        fetcher.start()
        self._round_robin_order.append(fetcher)

    def _add_new_partitions(self) -> None:
        """Start reading the partitions that were added to the topic after this consumer was opened. They are read from
        their first record, even with start "latest", so that no new record is missed.
        """
        topic = self._router.metadata.image.topics.get(self.topic)
        if topic is not None and topic.topic_id == self._topic_id:
            for partition in range(len(self._fetchers), len(topic.partitions)):
                self._read(partition, 0)

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _next_batch(self) -> tuple[PartitionFetcher, FetchedBatch]:
        """Return the next batch, round-robin over the partitions. Raises StopAsyncIteration when all have ended."""
        self._loop_affinity.check()
        if self._is_topic_gone:
            await self._follow_recreated_topic()
        if self._records_since_yield >= RECORDS_AT_ONCE:
            self._records_since_yield = 0
            await asyncio.sleep(0)
        while True:
            self._changed.clear()
            for position, fetcher in enumerate(self._round_robin_order):
                try:
                    batch = fetcher.take_lazy_batch()
                except UnknownTopic:
                    self._is_topic_gone = self._until is None
                    raise
                if batch is not None:
                    self._records_since_yield += batch.count
                    self._round_robin_order = (
                        self._round_robin_order[position + 1 :] + self._round_robin_order[: position + 1]
                    )
                    return fetcher, batch
            if all(fetcher.is_finished for fetcher in self._round_robin_order):
                raise StopAsyncIteration
            await self._wait()

    async def _follow_recreated_topic(self) -> None:
        """Begin to read the topic that has replaced the deleted one. Raises UnknownTopic while there is none."""
        await self._router.refresh_quietly()
        topic = await self._router.metadata.topic(self.topic, self._partitions)
        if self._is_topic_gone and topic.topic_id != self._topic_id:
            partitions = select_partition_numbers(topic, self._partitions)
            for fetcher in self._fetchers.values():
                fetcher.stop()
            self._is_topic_gone = False
            self._topic_id = topic.topic_id
            self._fetchers = {}
            self._round_robin_order = []
            for partition in partitions:
                self._read(partition, 0)

    async def _wait(self) -> None:
        """Wait until a partition has fetched more records or has failed."""
        await self._changed.wait()

    async def _resolve_offset_bounds(self, topic: TopicDescription) -> tuple[Mapping[int, int], Mapping[int, int]]:
        """Return each partition's start offset and, if it has one, end offset.

        Raises UnknownTopic if `topic` is gone.
        """
        partitions = select_partition_numbers(topic, self._partitions)
        start = self._start
        until = self._until
        offsets: Mapping[int, PartitionOffsets] = {}
        if isinstance(start, str | datetime) or until == "high_watermark":
            offsets = await self._list_offsets(topic, partitions, start if isinstance(start, datetime) else None)
        high_watermarks = {partition: bounds.high_watermark for partition, bounds in offsets.items()}
        ends: Mapping[int, int]
        if isinstance(until, datetime):
            partition_offsets = await self._list_offsets(topic, partitions, until)
            ends = {partition: _offset_found_by_time(bounds) for partition, bounds in partition_offsets.items()}
        elif isinstance(until, int):
            ends = dict.fromkeys(partitions, until)
        else:
            ends = high_watermarks if until == "high_watermark" else until or {}
        if start == "latest":
            return high_watermarks, ends
        if start == "earliest":
            return {partition: bounds.log_start_offset for partition, bounds in offsets.items()}, ends
        if isinstance(start, datetime):
            return {partition: _offset_found_by_time(bounds) for partition, bounds in offsets.items()}, ends
        if isinstance(start, int):
            return dict.fromkeys(partitions, start), ends
        missing = sorted(set(partitions) - set(start))
        if missing:
            raise InvalidArgument(f"no start offset is given for partitions {missing}", field="start")
        return start, ends

    async def _list_offsets(
        self, topic: TopicDescription, partitions: Sequence[int], appended_at: datetime | None
    ) -> Mapping[int, PartitionOffsets]:
        return await list_offsets(
            self._router,
            self.topic,
            partitions,
            appended_at=appended_at,
            topic_id=topic.topic_id,
            timeout_ms=self._settings.unavailable_timeout_ms,
        )

    def _fetcher(self, partition: int) -> PartitionFetcher:
        fetcher = self._fetchers.get(partition)
        if fetcher is None:
            raise UnknownPartition(f"this consumer does not read partition {partition}", field="partition")
        return fetcher


def _offset_found_by_time(offsets: PartitionOffsets) -> int:
    assert offsets.offset_appended_at is not None, "the request has named a time"
    return offsets.offset_appended_at
