"""Detects requests that remove records as a side effect, so that they can require the DELETE permission.

Examples are shortening retention, enabling log compaction, making a topic expire when unused, and skipping queue
messages when the log drops what its queue groups have finished. Permission to alter a topic or group must not imply
permission to delete. Each public function returns True if one kind of request removes nothing, given the current
metadata.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Any

from raftmq.common.auth.principals import Caller
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.policy_reconciliation import policy_of_topic
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.settings import (
    NO_LIMIT,
    QUEUE_GROUP_SETTINGS,
    TOPIC_SETTINGS,
    DepthLimit,
    QueueSettings,
    TopicSettings,
)

KEEPS_LOG = QueueSettings().retention
"""The queue retention mode in which finished messages stay for the topic's own retention."""


def keeps_retention(request: Any, _caller: Caller, image: MetadataImage) -> bool:
    """Return whether an AlterTopic request retains at least as much as before."""
    topic = image.topics.get(request.name)
    if topic is None:
        return True
    changes: dict[str, Any] = TOPIC_SETTINGS.explicit_values(request)
    wanted = replace(topic.settings, **changes)
    if policy_of_topic(image, replace(topic, settings=wanted)) != policy_of_topic(image, topic):
        return False  # A queue's label has its type, which decides the policy.
    return _retains_at_least_as_much(topic.settings, wanted) and not _is_tighter_backlog_limit(
        topic.settings.depth, wanted.depth
    )


def creates_permanent_topic(request: Any, _caller: Caller, _image: MetadataImage) -> bool:
    """Return whether a CreateTopic request creates a topic that is not deleted when unused."""
    return not TOPIC_SETTINGS.explicit_values(request).get("unused_ms")


def _retains_at_least_as_much(present: TopicSettings, wanted: TopicSettings) -> bool:
    """Return whether `wanted` retains at least as much as `present`, by age, size and compaction."""
    after = _retention_limits(wanted)
    before = _retention_limits(present)
    return all(limit >= former for limit, former in zip(after, before, strict=True))


def _retention_limits(settings: TopicSettings) -> tuple[float, ...]:
    """Return the retention limits: age, bytes, compaction lag, tombstone retention and idle time."""
    kept = (settings.retention_ms or inf, settings.retention_bytes or inf) if settings.deletes else (inf, inf)
    replaced = (settings.min_compaction_lag_ms, settings.delete_retention_ms) if settings.compacts else (inf, inf)
    return (*kept, *replaced, settings.unused_ms or inf)


def _is_tighter_backlog_limit(present: DepthLimit, wanted: DepthLimit) -> bool:
    """Return whether changing a backlog limit from `present` to `wanted` could drop records that are now kept."""
    if not wanted or wanted.holds_back:
        return False
    before = NO_LIMIT if present.holds_back else present
    limits = ("max_records", "max_bytes", "max_age_ms")
    if any((getattr(wanted, name) or inf) < (getattr(before, name) or inf) for name in limits):
        return True
    return (wanted.overflow, wanted.sample_one_in) != (before.overflow, before.sample_one_in)


def keeps_messages(request: Any, caller: Caller, image: MetadataImage) -> bool:
    """Return whether the new work queue (queue group) settings in a SetGroup request keep every record in the log that
    the current settings keep.
    """
    given: dict[str, Any] = QUEUE_GROUP_SETTINGS.explicit_values(request.settings)
    wanted = QueueSettings(**given)
    existing_group = next((group for group in _groups(image, request.topic) if group.name == request.group), None)
    present = QueueSettings() if existing_group is None else existing_group.own_settings
    if wanted.retention not in (KEEPS_LOG, present.retention):
        return False
    drops = _is_tighter_backlog_limit(present.depth, wanted.depth) or _discards_messages_sooner(present, wanted)
    return not drops or (wanted.retention == KEEPS_LOG and skips_no_messages(request, caller, image))


def _discards_messages_sooner(present: QueueSettings, wanted: QueueSettings) -> bool:
    """Return whether the `wanted` settings discard unprocessed messages sooner than `present`, or drop messages that
    `present` would dead-letter.
    """
    if any(
        getattr(wanted, name) == "drop" != getattr(present, name) for name in ("at_end", "at_expiry", "at_overflow")
    ):
        return True
    if present.depth_values_only != wanted.depth_values_only and wanted.max_depth_bytes and not wanted.depth.holds_back:
        return True  # either way of counting can be the larger one, because of compression
    limits = ("message_ttl_ms", "deliveries_max") if wanted.at_end == "drop" else ("message_ttl_ms",)
    return any((getattr(wanted, name) or inf) < (getattr(present, name) or inf) for name in limits)


def skips_no_messages(request: Any, _caller: Caller, image: MetadataImage) -> bool:
    """Return whether a request can skip the messages of a work queue (queue group) without deleting records. That is so
    if all queue groups of the topic leave acknowledged messages in the log.
    """
    return all(group.settings.retention == KEEPS_LOG for group in _groups(image, request.topic))


def reset_deletes_nothing(request: Any, _caller: Caller, image: MetadataImage) -> bool:
    """Return whether resetting or deleting a consumer group's offsets cannot delete records. That is so unless a work
    queue (queue group) of the topic uses ``all_groups`` retention, which deletes records once all groups have read
    them.
    """
    return all(group.settings.retention != "all_groups" for group in _groups(image, request.topic.topic))


def _groups(image: MetadataImage, name: str) -> Iterator[QueueGroupRecord]:
    """Yield the work queues (queue groups) of a topic."""
    topic = image.topics.get(name)
    if topic is not None:
        yield from image.queue_groups_of(topic.topic_id)
