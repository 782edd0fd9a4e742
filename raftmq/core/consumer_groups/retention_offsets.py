"""Summarizes how far consumer groups have read each partition, so that the partition's leader can retain unread
records.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import TopicMetadata, TopicPartition

LEFT = Offset(2**63 - 1)
"""The position of a group that no longer reads a partition. It never lags."""


@frozen
class ConsumerProgress:
    """A summary of the consumer groups that read one partition."""

    lowest: Offset | None = None
    """The lowest committed offset, including those of open transactions, or None if there is none."""
    is_awaited: bool = False
    """Whether a group reads the partition but has not committed an offset for it yet."""
    lowest_group: str = ""
    """The group that is furthest behind, with ties broken by name. Empty if there is none or its name is unknown."""
    slowest: Offset | None = None
    """The same as `lowest`, except that groups that now read other topics count as `LEFT`. None if it equals
    `lowest`.
    """
    needed_by_members: Offset | None = None
    """The same as `lowest`, among the groups whose members read the partition. It is 0 if one has committed nothing."""

    @property
    def slowest_offset(self) -> Offset | None:
        """The offset of the consumer group that is furthest behind, or None if there is no group."""
        return self.lowest if self.slowest is None else self.slowest


NOBODY = ConsumerProgress()
_AWAITED = ConsumerProgress(is_awaited=True, needed_by_members=Offset(0))


def progress_by_partition(
    groups: Iterable[ConsumerGroup], topic_ids: Collection[int], topics: Iterable[TopicMetadata] = ()
) -> dict[TopicPartition, ConsumerProgress]:
    """Return a summary of consumer group progress for each partition of the given topics.

    Only partitions that a group reads or has an offset in are included.

    `topics` has the names and partitions of those topics. Without it, no group counts as having left a topic, and
    Kafka's classic groups count only where they have offsets.
    """
    consumers: dict[TopicPartition, ConsumerProgress] = {}
    topics = list(topics)
    for group in sorted(groups, key=lambda group: group.name):
        read = [topic for topic in topics if group.uses_topic(topic.topic_id, topic.name)] if group.size else topics
        left = {topic.topic_id for topic in topics} - {topic.topic_id for topic in read}
        for key, offset in _lowest_offsets(group):
            if key.topic_id in topic_ids:
                group_consumers = (
                    ConsumerProgress(offset, slowest=LEFT)
                    if key.topic_id in left
                    else ConsumerProgress(offset, False, group.name, needed_by_members=offset if group.size else None)
                )
                consumers[key] = merge_progress(consumers.get(key, NOBODY), group_consumers)
        for topic in read if group.classic is not None and group.size else group.facts.values():
            if topic.topic_id in topic_ids:
                for key in topic.all_partitions():
                    if key not in group.offsets and key not in group.pending:
                        consumers[key] = merge_progress(consumers.get(key, NOBODY), _AWAITED)
    return consumers


def _lowest_offsets(group: ConsumerGroup) -> Iterator[tuple[TopicPartition, Offset]]:
    """Yield the lowest offset at which the consumer group may resume, for each partition with a committed offset."""
    pending = group.pending
    for key, committed in group.offsets.items():
        offset = committed.position.offset
        yield key, Offset(min(offset, pending.lowest(key)) if key in pending else offset)
    yield from ((key, Offset(pending.lowest(key))) for key in pending if key not in group.offsets)


def merge_progress(first: ConsumerProgress, other: ConsumerProgress) -> ConsumerProgress:
    """Merge two summaries of consumer group progress in one partition, from two groups or two coordinators."""
    lowest = _lower(first.lowest, other.lowest)
    behind = [consumers for consumers in (first, other) if consumers.slowest_offset is not None]
    last = min(behind, key=lambda consumers: consumers.slowest_offset or 0, default=NOBODY)
    slowest = None if last.slowest_offset == lowest else last.slowest_offset
    needed = _lower(first.needed_by_members, other.needed_by_members)
    return ConsumerProgress(lowest, first.is_awaited or other.is_awaited, last.lowest_group, slowest, needed)


def _lower(first: Offset | None, other: Offset | None) -> Offset | None:
    return min((offset for offset in (first, other) if offset is not None), default=None)
