"""The order in which a backup reads the states of the partitions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from raftmq.core.metadata.image import MetadataImage
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.backup.partition_task import PartitionTask


def split_into_stages(image: MetadataImage) -> list[list[PartitionTask]]:
    """Split all partitions into lists (stages), in the order in which the backup reads their state snapshots.

    Consumer group offsets come before the records that they refer to, and a topic comes before the topics that receive
    its dead letters. Transaction coordinators come last, so that they know every producer that appears in other
    partitions.
    """
    hops = _dead_letter_hops(image)
    stage = {
        name: 0 if topic.kind is TopicKind.CONSUMER_GROUPS else 1 + hops[name] for name, topic in image.topics.items()
    }
    last = max(stage.values(), default=0) + 1
    stage |= {name: last for name, topic in image.topics.items() if topic.kind is TopicKind.TRANSACTIONS}
    return [
        [PartitionTask(image.topics[name], partition, number) for name in sorted(stage) if stage[name] == number
         for partition in image.topics[name].partitions]
        for number in range(max(stage.values(), default=-1) + 1)
    ]  # fmt: skip


def _dead_letter_hops(image: MetadataImage) -> Counter[str]:
    """Return, for each topic, the length of the longest dead-letter chain that leads to it, following all exchange
    bindings. An edge that closes a cycle is ignored.
    """
    names = {topic.topic_id: topic.name for topic in image.topics.values()}
    following: dict[str, list[str]] = {}  # exchanges have a "/" before their names
    for _, group in sorted(image.queue_groups.items()):
        if group.settings.has_dead_letters:
            target = group.settings.dead_letter_topic or f"/{group.settings.dead_letter_exchange}"
            following.setdefault(names[group.topic_id], []).append(target)
    sources = sorted(following)
    for name, exchange in image.exchanges.items():
        bound = [binding.topic or f"/{binding.exchange}" for binding in exchange.bindings]
        following[f"/{name}"] = [*bound, f"/{exchange.effective_alternate}"]
    # Depth-first search: a node finishes after all nodes that it leads to, except for its ancestors.
    finished: dict[str, int] = {}
    seen = set[str]()
    path = [("", iter(sources))]
    while path:
        if (place := next(path[-1][1], None)) is None:
            finished[path.pop()[0]] = len(finished)
        elif place not in seen:
            seen.add(place)
            path.append((place, iter(following.get(place, ()))))
    hops = Counter[str]()
    for place in reversed(finished):
        for target in following.get(place, ()):
            if finished[target] < finished[place]:
                hops[target] = max(hops[target], hops[place] + (not place.startswith("/")))
    return hops


def stages_for_added_partitions(
    image: MetadataImage, taken: Sequence[PartitionTask], *, with_new_topics: bool
) -> list[list[PartitionTask]]:
    """Return the lists of partitions to read next, in order, because partitions were added during the backup, or an
    empty list if none were added.

    The result has the new partitions and everything in later stages, except for transaction coordinators, which the
    search for a consistent cut keeps up to date. Topics that were created during the backup are left out, unless
    `with_new_topics` is set.
    """
    tasks_by_group = {task.partition.group: task for task in taken}
    topics = {task.topic.topic_id for task in taken}
    stages: list[list[PartitionTask]] = []
    for stage in split_into_stages(image):
        is_later = any(stages)
        stages.append([])
        for task in stage:
            if (old := tasks_by_group.get(task.partition.group)) is not None:
                old.stage = task.stage
                if is_later and old.topic.kind is not TopicKind.TRANSACTIONS:
                    stages[-1].append(old)
            elif with_new_topics or task.topic.topic_id in topics:
                stages[-1].append(task)
    return [stage for stage in stages if stage]
