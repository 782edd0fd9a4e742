"""Stores work queues (queue groups) in the cluster metadata, and validates requests that change them.

A queue group is a set of workers that consume a topic as a shared queue.

The metadata holds a group's settings, once for all partitions. The log of each partition holds the delivery state of
the partition's own records. When the settings change, the leader of each partition writes their new version to the
partition's log (``replica.queues``).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

from raftmq.common.auth.acl_rules import is_internal_topic_name
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.exchanges import check_routing_key
from raftmq.core.metadata.immutable_maps import with_changes, without
from raftmq.core.metadata.validation import GROUP, check_name, require_consistent, require_present
from raftmq.errors import (
    InvalidArgument,
    PreconditionFailed,
    RaftmqError,
    UnexpectedVersion,
    UnknownQueueGroup,
    UnknownTopic,
)
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage, TopicRecord

SINGLE_WORKER_TOPICS = 17
"""The cluster version from which the controller keeps a queue with a single active worker to one partition."""
GROUPS_OF_TOPIC_MAX = 100
"""Queue groups that a topic may have. Every partition of the topic keeps separate state for each group."""

_FAIR_BY = re.compile(r"|key|header:.{1,200}", re.DOTALL)


_NONE = GroupId(2**64)
"""Higher than the number of any Raft group."""


@frozen
class QueueGroupSet:
    """An event that creates a queue group or alters its settings. Each such event raises the group's version by one."""

    id: int
    """Counts from 1. An id is never reused, not even for a new group with the name of a deleted group."""
    topic_id: int
    name: str
    settings: QueueSettings


@frozen
class QueueGroupRecord(QueueGroupSet):
    """A work queue (queue group) in the metadata image."""

    version: int = 1
    """Grows by one whenever the settings are altered."""
    added_from: GroupId = _NONE
    """Partitions with this Raft group number or a higher one were added to the topic after the queue group was created.
    The queue group reads them from their first record, regardless of its `start` setting.
    """
    overridden: QueueSettings | None = None
    """The group's own settings, while a policy makes `settings` differ from them."""

    @property
    def own_settings(self) -> QueueSettings:
        """The queue group's settings as the user configured them, before policies override any. Edits must start from
        these.
        """
        return self.overridden or self.settings


@frozen
class QueueGroupOverridden:
    """A policy changed the settings that are in force for a queue group. The group's version rises by one."""

    id: int
    settings: QueueSettings


@frozen
class QueueGroupDeleted:
    id: int


QueueGroupEvent = QueueGroupSet | QueueGroupOverridden | QueueGroupDeleted


@frozen
class SetQueueGroup:
    """A request to create a queue group, or to alter its settings. With ``only_new``, an existing group is
    not altered.
    """

    topic: str
    name: str
    settings: QueueSettings = QueueSettings()
    expected_version: int = 0
    """The request is rejected unless the group has this version. 0 accepts any version."""
    only_new: bool = False


def set_group(image: MetadataImage, request: SetQueueGroup) -> list[QueueGroupSet]:
    """Create a queue group, or alter its settings. Returns no events if the group has them already. Raises
    InvalidArgument, UnknownTopic, UnexpectedVersion, or PreconditionFailed (the topic has too many groups).
    """
    check_group_name(request.name)
    topic_id = _topic_id(image, request.topic)
    existing_group = find(image, topic_id, request.name)
    version = 0 if existing_group is None else existing_group.version
    if existing_group is not None and request.only_new:
        return []
    if request.expected_version not in (0, version):
        raise UnexpectedVersion(
            f"queue group {request.name} is at version {version}, but the request expected version "
            f"{request.expected_version}",
            field="expected_version",
            metadata={"version": str(version)},
        )
    check_settings(request.settings)
    if existing_group is not None:
        _check_immutable_settings(existing_group.settings, request.settings)
    elif len(image.queue_groups_of(topic_id)) >= GROUPS_OF_TOPIC_MAX:
        raise PreconditionFailed(
            f"the topic has reached the limit of {GROUPS_OF_TOPIC_MAX} queue groups", field="group"
        )
    _check_dead_letter_topic(image, request)
    if request.settings.single_active_worker and not (existing_group and existing_group.settings.single_active_worker):
        topic = image.topics[request.topic]
        check_single_active_worker(image, topic, len(topic.partitions), "settings.single_active_worker")
    if existing_group is not None and existing_group.own_settings == request.settings:
        return []
    number = image.next_queue_group_id if existing_group is None else existing_group.id
    return [QueueGroupSet(number, topic_id, request.name, request.settings)]


def check_single_active_worker(image: MetadataImage, topic: TopicRecord, partitions: int, field: str) -> None:
    """Raise PreconditionFailed unless a queue on `topic` would have one active worker with this many `partitions`.

    Each partition's leader chooses its own worker. A mirror is exempt, because it must copy whatever its source has.
    """
    if partitions > 1 and not topic.mirror_source and image.cluster_version >= SINGLE_WORKER_TOPICS:
        raise PreconditionFailed(
            f"a queue with a single active worker needs a topic with one partition, because each partition would "
            f"choose its own worker, but {topic.name} would have {partitions}",
            field=field,
        )


def create_initial_groups(
    image: MetadataImage, topic: str, groups: Sequence[tuple[str, QueueSettings]]
) -> list[QueueGroupSet]:
    """Create the initial queue groups of a new topic.

    Raises the same errors as ``set_group``, with the field names of CreateTopicRequest.
    """
    if len(groups) > GROUPS_OF_TOPIC_MAX:
        raise InvalidArgument(
            f"a topic can have at most {GROUPS_OF_TOPIC_MAX} queue groups, not {len(groups)}", field="queue_groups"
        )
    decided: dict[str, QueueGroupSet] = {}
    for position, (name, settings) in enumerate(groups):
        try:
            if name in decided:
                raise InvalidArgument(f"queue group {name} is listed twice in the request", field="group")
            (event,) = set_group(image, SetQueueGroup(topic, name, settings))
        except RaftmqError as error:
            error.field = f"queue_groups[{position}].{'name' if error.field == 'group' else error.field}"
            raise
        decided[name] = replace(event, id=event.id + position)
    return list(decided.values())


def delete_group(image: MetadataImage, topic: str, name: str) -> list[QueueGroupDeleted]:
    """Delete a queue group. Raises UnknownTopic or UnknownQueueGroup."""
    existing_group = find(image, _topic_id(image, topic), name)
    if existing_group is None:
        raise UnknownQueueGroup(f"topic {topic} has no queue group {name[:249]!r}", field="group")
    return [QueueGroupDeleted(existing_group.id)]


def _topic_id(image: MetadataImage, name: str) -> int:
    topic = image.topics.get(name)
    if topic is None:
        raise UnknownTopic(f"there is no topic {name[:249]!r}", field="topic")
    return topic.topic_id


def find(image: MetadataImage, topic_id: int, name: str) -> QueueGroupRecord | None:
    """Find a topic's queue group by its name."""
    return next((group for group in image.queue_groups_of(topic_id) if group.name == name), None)


def work_queues_of(image: MetadataImage, topic_id: int) -> list[QueueGroupRecord]:
    """Return the queue groups that have a claim on a topic's records. Share groups have none, as they only read."""
    return [group for group in image.queue_groups_of(topic_id) if not group.settings.is_share]


@lru_cache(maxsize=1_024)  # every Receive names its group
def check_group_name(name: str) -> None:
    """Raise InvalidArgument if `name` is not a valid queue group name."""
    check_name(name, "group", GROUP)


def affects_retention_or_publish(settings: QueueSettings) -> bool:
    """Return whether a queue group with these settings decides what its topic retains or accepts."""
    return settings.retention != "log" or settings.depth.holds_back


def check_settings(settings: QueueSettings) -> None:
    """Validate a queue group's settings. Raises InvalidArgument, which names the field of the request."""
    QUEUE_GROUP_SETTINGS.check(settings, "settings.")
    QUEUE_GROUP_SETTINGS["backoff_max_ms"].check(settings.backoff_max_ms, "settings.", low=settings.backoff_first_ms)
    if settings.is_share and affects_retention_or_publish(settings):
        raise InvalidArgument(
            "a share group only reads its topic: to remove records or hold back producers, it needs kind=queue",
            field="settings.kind",
        )
    if not _FAIR_BY.fullmatch(settings.fair_by):
        raise InvalidArgument('the fair-queuing key must be "key" or "header:NAME"', field="settings.fair_by")
    if settings.dead_letter_exchange:
        check_name(settings.dead_letter_exchange, "settings.dead_letter_exchange", "an exchange")
        check_routing_key(settings.dead_letter_routing_key, "settings.dead_letter_routing_key")
        if settings.dead_letter_topic:
            raise InvalidArgument(
                "set either a dead-letter topic or a dead-letter exchange, not both",
                field="settings.dead_letter_exchange",
            )
    elif settings.dead_letter_routing_key:
        raise InvalidArgument(
            "a dead-letter routing key requires a dead-letter exchange", field="settings.dead_letter_exchange"
        )


def _check_dead_letter_topic(image: MetadataImage, request: SetQueueGroup) -> None:
    """Validate the dead-letter topic. Raises InvalidArgument or UnknownTopic."""
    name = request.settings.dead_letter_topic
    field = "settings.dead_letter_topic"
    virtual_hosts.require_same_vhost(request.topic, name, field)
    virtual_hosts.require_same_vhost(
        request.topic, request.settings.dead_letter_exchange, "settings.dead_letter_exchange"
    )
    if not name:
        if request.settings.dead_letter_remove and not request.settings.dead_letter_exchange:
            raise InvalidArgument("dead_letter_remove requires a dead-letter topic or exchange", field=field)
    elif name == request.topic:
        raise InvalidArgument(
            "the dead-letter topic must not be the queue's own topic, or failed messages would be delivered again",
            field=field,
        )
    elif is_internal_topic_name(name):
        raise InvalidArgument(f"{name[:50]} is reserved for raftmq's internal use", field=field)
    elif name not in image.topics:
        raise UnknownTopic(f"there is no topic {name[:249]!r}", field=field)
    elif _has_dead_letter_cycle(image, request):
        raise InvalidArgument(
            "the dead-letter topics would form a cycle back to this topic, so a message that always fails would loop "
            "forever",
            field=field,
        )


def _has_dead_letter_cycle(image: MetadataImage, request: SetQueueGroup) -> bool:
    """Return whether the queue group's dead-letter topic leads to a cycle, so that dead letters could return to its
    topic.

    The search follows the dead-letter topic of this group, then those of that topic's groups, and so on.
    """
    seen: set[str] = set()
    ahead = [request.settings.dead_letter_topic]
    while ahead:
        name = ahead.pop()
        if name == request.topic:
            return True
        if name not in seen and name in image.topics:
            seen.add(name)
            groups = image.queue_groups_of(image.topics[name].topic_id)
            ahead += [group.own_settings.dead_letter_topic for group in groups]
    return False


def _check_immutable_settings(present: QueueSettings, wanted: QueueSettings) -> None:
    """Reject changes to immutable queue group settings, on which the state in the partitions' logs depends."""
    for option in QUEUE_GROUP_SETTINGS:
        if not option.alterable and getattr(present, option.name) != getattr(wanted, option.name):
            raise InvalidArgument(
                f"{option.name} cannot be altered: create another queue group, or delete and recreate this one",
                field=f"settings.{option.path}",
            )


def replay_queue_group(image: MetadataImage, event: QueueGroupEvent) -> MetadataImage:
    """Apply a queue group event and return the new metadata. Raises PoisonEntry if the event is inconsistent."""
    existing_group = image.queue_groups.get(event.id)
    next_id = image.next_queue_group_id
    if isinstance(event, QueueGroupDeleted):
        index = _updated_group_index(image, require_present(existing_group, event), is_gone=True)
        return replace(image, queue_groups=without(image.queue_groups, [event.id]), queue_groups_by_topic=index)
    if isinstance(event, QueueGroupOverridden):
        existing_group = require_present(existing_group, event)
        overridden = None if event.settings == existing_group.own_settings else existing_group.own_settings
        group = replace(
            existing_group, settings=event.settings, overridden=overridden, version=existing_group.version + 1
        )
    elif existing_group is None:
        require_consistent(event.id == next_id, event)
        next_id += 1
        group = QueueGroupRecord(event.id, event.topic_id, event.name, event.settings, added_from=image.next_group_id)
    else:
        require_consistent((existing_group.topic_id, existing_group.name) == (event.topic_id, event.name), event)
        group = replace(existing_group, settings=event.settings, overridden=None, version=existing_group.version + 1)
    return replace(
        image,
        queue_groups=with_changes(image.queue_groups, {event.id: group}),
        queue_groups_by_topic=_updated_group_index(image, group),
        next_queue_group_id=next_id,
    )


def _updated_group_index(
    image: MetadataImage, group: QueueGroupRecord, *, is_gone: bool = False
) -> Mapping[int, tuple[QueueGroupRecord, ...]]:
    """Return the index of queue groups by topic, with `group` updated or removed."""
    groups = {sibling.id: sibling for sibling in image.queue_groups_of(group.topic_id)} | {group.id: group}
    if is_gone:
        del groups[group.id]
    if not groups:
        return without(image.queue_groups_by_topic, [group.topic_id])
    return with_changes(image.queue_groups_by_topic, {group.topic_id: tuple(groups.values())})
