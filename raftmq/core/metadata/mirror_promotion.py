"""The controller's decision to promote a mirrored topic, which makes it writable. All of its partitions must already
reject the mirror's writes (see ``partition.mirror``).
"""

from __future__ import annotations

from raftmq.core.metadata.events import Event, MirrorSourceSet
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import NotReady, UnknownTopic


def promote_topic(image: MetadataImage, topic_id: int, fenced_partitions: int) -> list[Event]:
    """Make a mirrored topic writable. `fenced_partitions` is the number of its partitions that already reject the
    mirror's writes, and must cover all of them.

    Raises UnknownTopic, or NotReady if the mirror has added a partition that is not fenced.
    """
    topic = image.topic_by_id(topic_id)
    if topic is None:
        raise UnknownTopic("the mirrored topic was deleted during its promotion to a writable topic", field="topic")
    if not topic.mirror_source:
        return []
    if len(topic.partitions) != fenced_partitions:
        raise NotReady(
            f"partitions were added to mirrored topic {topic.name} during its promotion to a writable topic: try again"
        )
    return [MirrorSourceSet(topic_id, "")]
