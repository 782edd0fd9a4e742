"""Copies one partition, and checks that its source has not been truncated or recreated."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Mapping
from contextlib import aclosing

from raftmq.errors import MessageTooLarge, MirrorFenced, PreconditionFailed, RaftmqError, UnexpectedOffset
from raftmq.health.types import TopicDescription
from raftmq.mirror.batch_builder import pack, parse_record
from raftmq.mirror.destination import Destination, LastRecord
from raftmq.mirror.positions import OffsetRange
from raftmq.mirror.record_comparison import is_same_record
from raftmq.mirror.rpc_helpers import TIMEOUT_MS, is_transient
from raftmq.mirror.seal_renewal import SealRenewer
from raftmq.mirror.source import MirrorError, MirrorSource, RecordSlice, SourceChanged, SourceTopic, Warn

RETRY_S = 0.2


class PartitionCopier:
    """Copies a source partition to the partition with the same number in a mirrored topic.

    After any failure it starts over from what the destination holds, exactly as a new process would. It then reads the
    last copied record from the source again. If the source was truncated and has grown since, that record differs.
    """

    def __init__(
        self,
        source: MirrorSource,
        destination: Destination,
        source_topic: SourceTopic,
        topic: TopicDescription,
        partition: int,
        warn: Warn,
        *,
        skip_deleted: bool = False,
        seals: SealRenewer | None = None,
    ) -> None:
        self.source_topic = source_topic
        self.position: int | None = None
        """Everything before this offset is committed in the destination. It is None until that is known."""
        self.source_end = 0
        self.copied_records = 0
        self.has_started = False
        """Whether it has checked that the source continues where the copy ends."""
        self.is_working = False
        """Whether it has appended records, or has found that there are none to append."""
        self._source = source
        self._destination = destination
        self._topic = topic
        self._partition = partition
        self._warn = warn
        self._skip_deleted = skip_deleted
        self._seal_renewer = seals
        self._name = f"{topic.name}/{partition}"

    @property
    def lag(self) -> int:
        return max(0, self.source_end - (self.position or 0))

    async def run(self) -> None:
        """Copy records until the destination says that the topic is promoted. Raises MirrorError, or a RaftmqError that
        is not transient.
        """
        while True:
            try:
                await self._copy()
            except MirrorFenced:
                return
            except UnexpectedOffset:
                pass  # a retried append had succeeded, or a second mirror is running
            except MessageTooLarge as error:
                raise MirrorError(
                    f"the record at or after offset {self.position} of {self._name} is too large: {error.message}",
                    "raise limits.max_message_bytes in this cluster, or delete the record in the source and use "
                    "--skip-deleted",
                ) from None
            except RaftmqError as error:
                if not is_transient(error):
                    raise
                self._warn(f"copying {self._name} is interrupted, retrying: {error.message}")
            await asyncio.sleep(RETRY_S)

    async def _copy(self) -> None:
        topic = self._topic
        partition = self._partition
        copied = (await self._destination.bounds(topic.name, topic.topic_id, [partition]))[partition]
        self.position = copied.end
        last = await self._destination.last_record(topic, partition, copied)
        if last is not None and last.offset >= copied.end:
            return  # a second mirror has appended meanwhile
        bounds = (await self._source.bounds(self.source_topic, [partition]))[partition]
        self.source_end = bounds.end
        if bounds.end < copied.end:
            raise SourceChanged(
                topic.name,
                f"the source of {self._name} was truncated: it ends at offset {bounds.end}, but it had been copied up "
                f"to offset {copied.end}",
            )
        if last is not None and last.offset < bounds.start:
            last = None
        if copied.end < bounds.start:
            await self._expect_no_loss(copied, bounds)
            held = await self._source.retained_queue_messages(self.source_topic, partition, copied.end, bounds.start)
            if held.records:
                await self._append(held)
        self.has_started = True
        self.is_working |= last is None and bounds.end <= max(copied.end, bounds.start)
        first = max(copied.end, bounds.start) if last is None else last.offset
        async with aclosing(self._source.read(self.source_topic, partition, first)) as slices:
            async for source_slice in slices:
                if last is not None and source_slice.end > last.offset:
                    self._expect_same_last_record(last, source_slice)
                    last = None
                await self._append(source_slice)
                self.is_working |= last is None and (source_slice.end > copied.end or copied.end == bounds.end)

    async def _expect_no_loss(self, copied: OffsetRange, bounds: OffsetRange) -> None:
        """Raise MirrorError if the source has deleted records that the mirrored topic should have."""
        if self.source_topic.deletes_acknowledged:
            return
        if copied.end == 0 and not await self._was_followed_from_the_start():
            self._warn(f"the copy of {self._name} begins at offset {bounds.start}, where the source's log begins")
            return
        loss = f"the source of {self._name} deleted offsets {copied.end} to {bounds.start - 1} before they were copied"
        if not self._skip_deleted:
            raise MirrorError(loss, "--skip-deleted continues without them; a longer retention prevents this")
        self._warn(loss)

    async def _was_followed_from_the_start(self) -> bool:
        """Return whether a mirror has reported this partition while it was empty in the source."""
        try:
            described = await self._destination.describe(self._topic.name)
        except PreconditionFailed:
            raise MirrorFenced(f"topic {self._topic.name} was promoted") from None
        return any(
            partition.partition == self._partition
            and partition.HasField("report_age")
            and not partition.source_end_offset
            for partition in described.partitions
        )

    def _expect_same_last_record(self, last: LastRecord, source_slice: RecordSlice) -> None:
        """Raise SourceChanged if the last copied record is missing or different in the source.

        A missing record is accepted if log compaction may have removed it.
        """
        at = bisect_left(source_slice.offsets, last.offset)
        if at < len(source_slice.offsets) and source_slice.offsets[at] == last.offset:
            if is_same_record(parse_record(source_slice.records[at]), last.record, last.append_time_ms):
                return
        elif self.source_topic.is_compacted:
            return
        raise SourceChanged(
            self._topic.name,
            f"the source of {self._name} was truncated or recreated: it no longer has the record that was copied from "
            f"offset {last.offset}",
        )

    async def _append(self, source_slice: RecordSlice) -> None:
        assert self.position is not None
        self.source_end = max(self.source_end, source_slice.end)
        if self._seal_renewer is not None:
            await self._seal_renewer.renew(self.source_topic.name, source_slice)
        for append in pack(source_slice, self.position):
            await self._destination.append(self._topic, self._partition, append, self.source_end)
            self.position = append.end_offset
            self.copied_records += 0 if append.batch is None else append.batch.header.count


async def has_last_source_records(
    source: MirrorSource,
    destination: Destination,
    source_topic: SourceTopic,
    topic: TopicDescription,
    source_bounds: Mapping[int, OffsetRange],
) -> bool:
    """Return whether a writable topic has the last record of each source partition at its offset, as a copy has that
    was complete when it was promoted. Raises MirrorError, RaftmqError or TimeoutError if that cannot be told.
    """
    numbers = range(source_topic.partitions)
    if source_topic.failure is not None or len(topic.partitions) < len(numbers):
        return False
    destination_bounds = await destination.bounds(topic.name, topic.topic_id, numbers)
    for number, bounds in source_bounds.items():
        if destination_bounds[number].end < bounds.end:
            return False
        if bounds.start == bounds.end:
            continue
        last = await destination.last_record(
            topic, number, OffsetRange(max(destination_bounds[number].start, bounds.start), bounds.end)
        )
        if last is None or last.offset >= bounds.end:
            return False
        async with asyncio.timeout(TIMEOUT_MS / 1000), aclosing(source.read(source_topic, number, last.offset)) as read:
            source_slice = await anext(read, RecordSlice(0))
        if source_slice.offsets[:1] != [last.offset] or not is_same_record(
            parse_record(source_slice.records[0]), last.record, last.append_time_ms
        ):
            return False
    return True
