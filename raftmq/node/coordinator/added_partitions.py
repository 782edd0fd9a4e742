"""Where consumer groups begin to read partitions that were added to a topic which they have read before.

Members that speak gRPC are no matter of this module: their group knows the topic's partitions, and begins at the first
record of those that are new to it (``ConsumerGroup.begin_added``). Of a group whose members speak Kafka's classic
protocol, or that has no members now, the coordinator knows only the committed offsets. It commits offset 0 for it, so
that a consumer that starts at the "latest" record where no offset is committed misses nothing either.

A group began before a partition was added if an offset of its is older than the partition. Offsets are replaced by each
commit, so that all of them may be a little younger when the coordinator looks, or after its failover: ``LATE_MS`` are
granted. A group that began within that time reads at most that much of the past.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.core.consumer_groups.commands import Change, Commit
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.core.metadata.image import MetadataImage, TopicRecord

LATE_MS = 10_000


def begin_added(groups: Iterable[ConsumerGroup], image: MetadataImage) -> list[tuple[str, Change]]:
    """The commits that are due, by name of the group. Topics that no group has read are not looked at."""
    changes: list[tuple[str, Change]] = []
    for group in groups:
        if group.members:
            continue
        read = map(image.topic_by_id, sorted({key.topic_id for key in group.offsets}))
        grown = [topic for topic in read if topic and any(partition.added_ms for partition in topic.partitions[-1:])]
        added = tuple((key, Position(0)) for topic in grown for key in _added(group, topic))
        if added:
            classic = group.classic
            member, generation = ("", 0) if classic is None else (min(classic.member_ids), classic.generation)
            changes.append((group.name, Commit(member, generation, added)))
    return changes


def _added(group: ConsumerGroup, topic: TopicRecord) -> list[TopicPartition]:
    """Partitions of `topic` without an offset of `group`, which had one of every partition that was there before. Of a
    group that reads only some partitions, an offset that never advances would hold back retention and producers."""
    found: list[TopicPartition] = []
    for partition in topic.partitions:
        key = TopicPartition(topic.topic_id, partition.partition)
        if not partition.added_ms or key in group.offsets:
            continue
        before = [
            group.offsets.get(TopicPartition(topic.topic_id, other.partition))
            for other in topic.partitions
            if other.added_ms < partition.added_ms
        ]
        known = [offset.wall_ms for offset in before if offset is not None]
        if len(known) == len(before) and min(known) < partition.added_ms + LATE_MS:
            found.append(key)
    return found
