"""Sets the start offset of consumer groups in partitions that were added to a topic that they already read.

Groups with gRPC members do not need this module: they know the topic's partitions, and start new ones at the first
record (``ConsumerGroup.start_new_partitions_at_zero``). For a group that uses Kafka's classic protocol, or that is
empty, the coordinator knows only the committed offsets. It commits offset 0 in the added partition, so that a consumer
that resets to "latest" misses nothing either.

A group predates a partition if one of its offsets is older than the partition. Each commit replaces the offsets, so all
of them may be slightly newer when the coordinator checks, or after a failover. ``LATE_MS`` allows for that. A group
that started within this margin reads at most that much of the past.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.core.consumer_groups.commands import Change, Commit
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.core.metadata.image import MetadataImage, TopicRecord

LATE_MS = 10_000


def initial_offset_commits(groups: Iterable[ConsumerGroup], image: MetadataImage) -> list[tuple[str, Change]]:
    """Return commits of offset 0 for the newly added partitions of topics that consumer groups already read, as (group
    name, commit) pairs.

    Topics that no group has read are skipped.
    """
    changes: list[tuple[str, Change]] = []
    for group in groups:
        if group.members:
            continue
        read = map(image.topic_by_id, sorted({key.topic_id for key in group.offsets}))
        grown = [topic for topic in read if topic and any(partition.added_ms for partition in topic.partitions[-1:])]
        added = tuple((key, Position(0)) for topic in grown for key in _partitions_without_offset(group, topic))
        if added:
            classic = group.classic
            member, generation = ("", 0) if classic is None else (min(classic.member_ids), classic.generation)
            changes.append((group.name, Commit(member, generation, added)))
    return changes


def _partitions_without_offset(group: ConsumerGroup, topic: TopicRecord) -> list[TopicPartition]:
    """Return the newly added partitions of `topic` that need an initial offset: `group` has none there, but has one in
    every older partition.

    A group that reads only some partitions gets none, because an offset that never advances would hold back retention
    and producers.
    """
    added: list[TopicPartition] = []
    for partition in topic.partitions:
        key = TopicPartition(topic.topic_id, partition.partition)
        if not partition.added_ms or key in group.offsets:
            continue
        before = [
            group.offsets.get(TopicPartition(topic.topic_id, other.partition))
            for other in topic.partitions
            if other.added_ms < partition.added_ms
        ]
        commit_times_ms = [offset.wall_ms for offset in before if offset is not None]
        if len(commit_times_ms) == len(before) and min(commit_times_ms) < partition.added_ms + LATE_MS:
            added.append(key)
    return added
