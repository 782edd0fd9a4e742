"""The controller's decisions to turn a writable topic into a mirror, with its records or without them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from raftmq.common.ids import NodeId
from raftmq.core.metadata.events import Event, TopicDeleted, TopicDemoted
from raftmq.core.metadata.exchanges import BindingAdded
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.metadata.topics import (
    CreateTopic,
    TopicPolicy,
    check_mirror_source,
    create_topic,
    require_alterable_topic,
)
from raftmq.errors import InvalidArgument, PreconditionFailed, UnknownTopic

PENDING = "pending failback to "
"""The prefix of the `mirror_source` of a topic that is read-only, but not yet known to be a prefix of its source. No
mirror copies to it, because no source has such an identity."""
EPOCH_MAX = 2**32


def demote_topic(image: MetadataImage, topic_id: int, source: str, epoch: int) -> list[Event]:
    """Make a writable topic a mirror of `source` in a new epoch, or set the source of a pending failback.

    Raises UnknownTopic, InvalidArgument, or PreconditionFailed if the request is outdated.
    """
    topic = _topic(image, topic_id, source)
    if not 0 < epoch <= EPOCH_MAX:
        raise InvalidArgument(f"epoch must be between 1 and {EPOCH_MAX}", field="epoch")
    if (topic.mirror_source, topic.mirror_epoch) == (source, epoch):
        return []
    if topic.mirror_source or epoch <= topic.mirror_epoch:
        _check_failback_pending(topic, epoch)
    return [TopicDemoted(topic_id, source, epoch)]


def replace_with_empty_mirror(
    image: MetadataImage,
    topic_id: int,
    source: str,
    epoch: int,
    partitions: int,
    policy: TopicPolicy,
    unreachable: Collection[NodeId] = (),
) -> list[Event]:
    """Replace a topic whose failback is pending with an empty mirror of `source` that has at most `partitions`.

    The events form one log entry, so no failure can leave the topic's bindings or queue groups deleted. Raises the
    errors of ``demote_topic`` and ``create_topic``.
    """
    topic = _topic(image, topic_id, source)
    if not partitions:
        raise InvalidArgument("partitions must be at least 1", field="partitions")
    _check_failback_pending(topic, epoch)
    deleted = TopicDeleted(topic_id)
    count = min(partitions, len(topic.partitions))
    request = CreateTopic(
        topic.name, count, topic.replicas, topic.settings, states_retention=True, mirror_source=source
    )
    created = create_topic(image.replay(deleted), request, policy, unreachable)
    groups = [
        QueueGroupSet(number, image.next_topic_id, group.name, replace(group.own_settings, start="earliest"))
        for number, group in enumerate(image.queue_groups_of(topic_id), image.next_queue_group_id)
    ]
    bindings = [
        BindingAdded(exchange.name, binding)
        for _, exchange in sorted(image.exchanges.items())
        for binding in exchange.bindings
        if binding.topic == topic.name
    ]
    return [deleted, *groups, *created, *bindings]


def _topic(image: MetadataImage, topic_id: int, source: str) -> TopicRecord:
    check_mirror_source(source)
    if not source:
        raise InvalidArgument("mirror_source is required", field="mirror_source")
    topic = image.topic_by_id(topic_id)
    if topic is None:
        raise UnknownTopic("the topic was deleted during its failback", field="topic")
    return require_alterable_topic(image, topic.name)


def _check_failback_pending(topic: TopicRecord, epoch: int) -> None:
    if topic.mirror_epoch != epoch or not topic.mirror_source.startswith(PENDING):
        state = f"is a mirror of {topic.mirror_source}" if topic.mirror_source else "is writable"
        raise PreconditionFailed(
            f"topic {topic.name} has no pending failback in epoch {epoch}: it {state}", field="epoch"
        )
