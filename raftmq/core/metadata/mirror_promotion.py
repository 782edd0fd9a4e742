"""The controller's decision to promote a mirrored topic, which makes it writable. All of its partitions must already
reject the mirror's writes (see ``partition.mirror``).
"""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.core.metadata.events import Event, TopicPromoted
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import NotReady, PreconditionFailed, UnknownTopic


def promote_topic(image: MetadataImage, topic_id: int, epoch: int, end_offsets: Sequence[int]) -> list[Event]:
    """Make a mirrored topic writable. `end_offsets` has the end of each partition that was fenced in `epoch`, and must
    cover all of them.

    Raises UnknownTopic, NotReady if the mirror has added a partition that is not fenced, and PreconditionFailed if the
    topic was promoted and demoted meanwhile.
    """
    topic = image.topic_by_id(topic_id)
    if topic is None:
        raise UnknownTopic("the mirrored topic was deleted during its promotion to a writable topic", field="topic")
    if not topic.mirror_source:
        return []
    if topic.mirror_epoch != epoch:
        raise PreconditionFailed(
            f"topic {topic.name} was demoted to a mirror again during its promotion", field="topic"
        )
    if len(topic.partitions) != len(end_offsets):
        raise NotReady(
            f"partitions were added to mirrored topic {topic.name} during its promotion to a writable topic: try again"
        )
    return [TopicPromoted(topic_id, tuple(end_offsets))]
