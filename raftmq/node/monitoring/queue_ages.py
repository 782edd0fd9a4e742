"""The age of the oldest message of each work queue (queue group), which only the log knows."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from raftmq.common.ids import GroupId, Offset
from raftmq.errors import RaftmqError
from raftmq.node.monitoring.metric_history import INTERVAL_MS
from raftmq.node.monitoring.queue_progress import BacklogSample
from raftmq.node.monitoring.queue_trends import Key
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.partition.partition_reader import Visibility
from raftmq.node.queues.record_cache import is_scheduled_at
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.scheduling.scheduler import pause

READERS = 4


class _OldestMessage(NamedTuple):
    offset: int
    since_ms: int
    sampled_ms: int
    is_scheduled: bool
    """Whether the queue has not read the message yet, and it has a delivery time."""


class QueueAges:
    """Reads when each queue's oldest message was appended. A message is read once, however long it stays the oldest."""

    def __init__(self, replicas: LocalReplicas, local_partitions: LocalPartitions) -> None:
        self._replicas = replicas
        self._local_partitions = local_partitions
        self._oldest_by_queue: dict[Key, _OldestMessage] = {}

    def age_ms(self, key: Key, now: BacklogSample, wall_ms: int) -> int:
        """Return the age of the oldest message. If that has changed since the last sample, return the age it had."""
        sample = self._oldest_by_queue.get(key)
        if sample is None or now.oldest is None:
            return 0
        return max(0, (wall_ms if sample.offset == now.oldest else sample.sampled_ms) - sample.since_ms)

    def is_scheduled(self, key: Key) -> bool:
        return key in self._oldest_by_queue and self._oldest_by_queue[key].is_scheduled

    async def refresh(self, backlogs: Mapping[Key, BacklogSample], wall_ms: int) -> None:
        """Read the append times that are missing, for at most half an interval. The others are first next time."""
        oldest = {key: now.oldest for key, now in backlogs.items() if now.oldest is not None}
        self._oldest_by_queue = {
            key: sample._replace(sampled_ms=wall_ms) if sample.offset == oldest[key] else sample
            for key, sample in self._oldest_by_queue.items()
            if key in oldest
        }
        missing = [
            key
            for key, offset in oldest.items()
            if key not in self._oldest_by_queue or self._oldest_by_queue[key].offset != offset
        ]

        async def read() -> None:
            while missing:
                key = missing.pop()
                now = backlogs[key]
                is_unread = now.oldest == now.unread_from
                appended_ms, is_scheduled = await self._read(GroupId(key[1]), oldest[key], is_unread)
                if appended_ms:
                    self._oldest_by_queue[key] = _OldestMessage(
                        oldest[key], max(appended_ms, now.due_ms), wall_ms, is_scheduled
                    )

        if missing:
            missing.sort(
                key=lambda key: self._oldest_by_queue[key].sampled_ms if key in self._oldest_by_queue else 0,
                reverse=True,
            )
            flow = self._local_partitions.scheduler.background  # a batch may have to be decompressed
            with suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_MS / 2000):
                    await asyncio.gather(*(flow.task(read()) for _ in range(READERS)))

    async def _read(self, group: GroupId, offset: int, is_unread: bool) -> tuple[int, bool]:
        """Return the append time of a message, or 0 if it cannot be read. For one that retention has moved out of the
        log, return that of the log's first record. For one that is only in the object store, return an estimate, so
        that a store that hangs does not hold up the other queues.

        Also return whether the message is unread and scheduled.
        """
        replica = self._replicas.led_replicas.get(group)
        if replica is None:
            return 0, False
        first = Offset(max(offset, replica.machine.log_start_offset))
        try:
            if (about_ms := self._local_partitions.evicted_at(group, first)) is not None:
                return about_ms, False
            fetched = await self._local_partitions.fetch(group, first, 1, 1, 0, Visibility.ALL, is_traffic=False)
        except RaftmqError:
            return 0, False
        if not fetched.batches:
            return 0, False
        await pause()
        return fetched.batches[0].wall_ms, is_unread and is_scheduled_at(fetched.batches[0], first)
