"""Reports how far mirrored topics have been copied, and waits for them to catch up before they are promoted to writable
topics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from raftmq.mirror.destination import Destination
from raftmq.mirror.rpc_helpers import for_each
from raftmq.v1 import mirrors_pb2

POLL_S = 0.2
SILENT_MS = 30_000
"""A mirror that has not reported for this long is not waited for."""
REPORTS = 3
"""The number of reports that prove a copy complete. The first may come from a pass that read the source before the wait
began. The second has the source's final end. The pass of the third has copied the groups' positions up to that end."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    partition: int
    end_offset: int
    source_end_offset: int
    """The end of the source when the mirror last reported it."""
    report_age_ms: int | None
    """None if the mirror has never reported."""
    fenced: bool
    error: str
    """Why the partition's leader did not respond. If this is set, the other fields mean nothing."""
    failed_groups: int = 0
    """The number of consumer groups whose committed offsets in the topic could not be copied."""

    @property
    def lag(self) -> int:
        return self.source_end_offset - self.end_offset


@dataclass(frozen=True, slots=True)
class TopicStatus:
    topic: str
    topic_id: int
    source: str
    partitions: tuple[PartitionStatus, ...]

    @property
    def lag(self) -> int:
        return sum(partition.lag for partition in self.partitions)

    @property
    def failed_groups(self) -> int:
        return max(partition.failed_groups for partition in self.partitions)

    @property
    def report_age_ms(self) -> int | None:
        """The milliseconds since the mirror last reported its progress, for the partition with the oldest report. It is
        None if a partition has no report.
        """
        ages = [partition.report_age_ms for partition in self.partitions]
        return None if None in ages else max(age or 0 for age in ages)


async def describe_topics(destination: Destination, names: Sequence[str]) -> list[TopicStatus]:
    async def describe(name: str) -> TopicStatus:
        described = await destination.describe(name)
        partitions = tuple(map(_partition, described.partitions))
        return TopicStatus(name, described.topic_id, described.mirror_source, partitions)

    return await for_each(names, describe)


def _partition(wire: mirrors_pb2.MirroredPartition) -> PartitionStatus:
    age_ms = wire.report_age.ToMilliseconds() if wire.HasField("report_age") else None
    return PartitionStatus(
        wire.partition,
        wire.end_offset,
        wire.source_end_offset,
        age_ms,
        wire.fenced,
        wire.error.message,
        wire.failed_groups,
    )


async def wait_until_complete(destination: Destination, names: Sequence[str], timeout_s: float) -> bool:
    """Wait until a running mirror confirms that the topics are copied completely, and return whether it did.

    A lag of 0 alone proves nothing, because it refers to the source as it was at the last report. The source may also
    still be growing, so the count of reports starts again whenever its end offset moves.
    """
    loop = asyncio.get_running_loop()
    since, reports, ends = loop.time(), 0, list[int]()
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while reports < REPORTS:
                await asyncio.sleep(POLL_S)
                waited_ms = (loop.time() - since) * 1000
                topics = await describe_topics(destination, names)
                ages = [topic.report_age_ms for topic in topics]
                if any(age is not None and age > SILENT_MS for age in ages):
                    return False
                previous, ends = ends, [one.source_end_offset for topic in topics for one in topic.partitions]
                if ends != previous or any(topic.lag for topic in topics):
                    since, reports = loop.time(), 0
                elif all(age is not None and age < waited_ms for age in ages):
                    since, reports = loop.time(), reports + 1
    return reports >= REPORTS
