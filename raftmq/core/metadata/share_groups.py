"""Stores Kafka's share groups (KIP-932) in the cluster metadata, and validates requests that change them.

A share group is the queue group of the same name on each of its topics, and those hold all delivery state. Those that
it creates have the kind "share", and one that an operator has created keeps its own kind. The record
here reserves the name, lists the topics, and keeps the configs, which clients set before the group has any topic.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.immutable_maps import with_changes, without
from raftmq.core.metadata.queue_groups import QueueGroupDeleted, QueueGroupRecord, QueueGroupSet, SetQueueGroup
from raftmq.errors import PreconditionFailed, UnexpectedVersion

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

SHARE_GROUPS_MAX = 10_000
TOPICS_MAX = 1_000
"""The maximum number of topics of one share group."""


@frozen
class ShareGroupConfig:
    name: str
    value: str


@frozen
class ShareGroupSet:
    """A share group or its configs have changed. The metadata image stores this event, unless it `is_blank`."""

    name: str
    exists: bool = False
    """Whether the group has been created. As in Kafka, configs can be set before that, and outlast its deletion."""
    topics: tuple[str, ...] = ()
    """Sorted. A topic or its queue group may have been deleted since."""
    configs: tuple[ShareGroupConfig, ...] = ()
    """Sorted by name."""
    dead_letter_user: str = ""
    """The user who has configured the dead-letter topic, and whose permissions decide where that applies."""
    idle_ms: int = 0
    """How long the group has had neither members nor deliveries. Its coordinator raises this in large steps."""
    deliveries: int = 0
    """The number of deliveries that its queue groups had finished when `idle_ms` last changed."""

    @property
    def is_blank(self) -> bool:
        return not (self.exists or self.configs)

    def as_deleted(self) -> ShareGroupSet:
        return replace(self, exists=False, topics=(), idle_ms=0, deliveries=0)


ShareGroups = Mapping[str, ShareGroupSet]


def replay_share_group(groups: ShareGroups, event: ShareGroupSet) -> ShareGroups:
    return without(groups, [event.name]) if event.is_blank else with_changes(groups, {event.name: event})


def share_group(image: MetadataImage, name: str) -> ShareGroupSet:
    """Return the record of a share group, which is blank if nothing is stored under this name."""
    return image.share_groups.get(name) or ShareGroupSet(name)


def queue_groups_of(image: MetadataImage, group: ShareGroupSet) -> dict[str, QueueGroupRecord]:
    """Return the queue groups that make up a share group, keyed by the names of their topics."""
    topics = (image.topics[name] for name in group.topics if name in image.topics)
    return {
        topic.name: queue_group
        for topic in topics
        if (queue_group := queue_groups.find(image, topic.topic_id, group.name))
    }


def with_share_kind_backfilled(image: MetadataImage) -> MetadataImage:
    """Give the kind "share" to the queue groups that share groups created before there were kinds.

    They are known by their limit, which counts deliveries and not failures. Any other keeps its claim on the records.
    Replay depends on this rule, so never change it.
    """
    for _, group in sorted(image.share_groups.items()):
        for queue_group in queue_groups_of(image, group).values():
            own_settings = queue_group.own_settings
            if (
                own_settings.deliveries_max
                and not own_settings.attempts_max
                and not queue_groups.affects_retention_or_publish(own_settings)
            ):
                event = QueueGroupSet(
                    queue_group.id, queue_group.topic_id, queue_group.name, replace(own_settings, kind="share")
                )
                image = queue_groups.replay_queue_group(image, event)
    return image


def set_share_group(
    image: MetadataImage, expected: ShareGroupSet, group: ShareGroupSet, new_queue_groups: Sequence[SetQueueGroup]
) -> list[ShareGroupSet | QueueGroupSet | QueueGroupDeleted]:
    """Replace the record `expected` with `group`, and create `new_queue_groups`. If the group ceases to exist, so do
    its queue groups of the kind "share".

    Raises UnexpectedVersion if the record has changed or one of the queue groups was created meanwhile,
    PreconditionFailed at a limit, and the errors of ``queue_groups.set_group``.
    """
    queue_groups.check_group_name(group.name)
    existing_group = share_group(image, group.name)
    created = [
        event for new in new_queue_groups for event in queue_groups.set_group(image, replace(new, only_new=True))
    ]
    if existing_group != expected or len(created) < len(new_queue_groups):
        raise UnexpectedVersion(f"another request has changed share group {group.name}: try again", field="group")
    if len(group.topics) > TOPICS_MAX:
        raise PreconditionFailed(f"a share group can have at most {TOPICS_MAX} topics", field="topics")
    if existing_group.is_blank and not group.is_blank and len(image.share_groups) >= SHARE_GROUPS_MAX:
        raise PreconditionFailed(
            f"the cluster has reached the limit of {SHARE_GROUPS_MAX} share groups: delete some first", field="group"
        )
    numbered = [replace(event, id=event.id + position) for position, event in enumerate(created)]
    ended = () if group.exists else queue_groups_of(image, existing_group).values()
    deleted = [QueueGroupDeleted(queue_group.id) for queue_group in ended if queue_group.settings.is_share]
    return [*numbered, *deleted, *([] if group == existing_group else [group])]
