"""The order in which a backup reads the partitions."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter

from raftmq.core.metadata.image import MetadataImage
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.backup.partition_task import PartitionTask

_ORDER = (TopicKind.CONSUMER_GROUPS, TopicKind.RECORDS, TopicKind.TRANSACTIONS)


def split_into_stages(tasks: Iterable[PartitionTask]) -> list[list[PartitionTask]]:
    """Split partitions into lists (stages), in the order in which the backup reads them.

    Consumer group offsets come before the records that they refer to. Transaction coordinators come last, so that they
    know every producer that appears in other partitions.
    """
    ordered = sorted(tasks, key=lambda task: _ORDER.index(task.topic.kind))
    return [list(stage) for _, stage in groupby(ordered, attrgetter("topic.kind"))]


def added_partitions(
    image: MetadataImage, known: Iterable[PartitionTask], *, with_new_topics: bool
) -> list[PartitionTask]:
    """Return a task for each partition that is not `known` yet. Topics without any known partition are left out,
    unless `with_new_topics` is set.
    """
    topic_ids = {task.group: task.topic.topic_id for task in known}
    known_topics = set(topic_ids.values())
    return [
        PartitionTask(topic, partition)
        for _, topic in sorted(image.topics.items())
        if with_new_topics or topic.topic_id in known_topics
        for partition in topic.partitions
        if partition.group not in topic_ids
    ]
