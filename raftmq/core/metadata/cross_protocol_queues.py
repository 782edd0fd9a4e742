"""The rules for a queue that several protocols use. docs/build/protocols.md describes them for users.

A durable queue is a topic. AMQP and SQS clients each consume it through a queue group that is named after the protocol,
and keep their own attributes in a *label*, a JSON text among the topic's settings. A protocol changes only its own
group and label, so it cannot remove a message that another protocol or a worker has yet to process. Share
groups only read, and do not count.

If a protocol deletes its queue and the topic remains, its label becomes a *tombstone*. The tombstone makes the next
group of that protocol start at the end of the log, so deleted messages are not delivered again.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from raftmq.common.virtual_hosts import local_name
from raftmq.core.metadata import streams, topics
from raftmq.core.metadata.events import Event, TopicAltered
from raftmq.core.metadata.exchanges import SNS, BindingRemoved
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupDeleted, QueueGroupRecord, QueueGroupSet, find, work_queues_of
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings

AMQP = "amqp"
SQS = "sqs"
KAFKA = "kafka"
PROTOCOL_GROUPS = (AMQP, SQS)
"""The names of the queue groups through which the clients of these protocols consume."""
DELAYED_MESSAGES = "raftmq.delayed"
"""The name of the queue in which a virtual host holds the messages of its delayed AMQP exchanges."""

# The keys of a label that this module reads or writes:
_IS_OWN = "is_own"
_WAS_OWN_STREAM = "was_own_stream"
_WAS_DELETED = "was_deleted"
_SUSPENDED_RECEIVES = "suspended_receives"


# -- labels ------------------------------------------------------------------------------------------------------------


def _parse_queue_label(topic: TopicRecord, protocol: str) -> dict[str, Any]:
    """Parse the JSON label in which a topic stores its AMQP or SQS queue settings.

    Anyone who may alter the topic can write any text there, so invalid text counts as an empty label.
    """
    text = topic.settings.amqp_settings if protocol == AMQP else topic.settings.sqs_settings
    try:
        label = json.loads(text or "{}")
    except ValueError, RecursionError:
        return {}
    return label if isinstance(label, dict) else {}


def _encode_queue_label(label: dict[str, Any]) -> str:
    return json.dumps({key: value for key, value in label.items() if value}, separators=(",", ":"), ensure_ascii=False)


def was_deleted(topic: TopicRecord, protocol: str) -> bool:
    """Return whether the AMQP or SQS queue on `topic` was deleted while the topic was kept for other clients."""
    return _parse_queue_label(topic, protocol).get(_WAS_DELETED) is True


def was_created_by(topic: TopicRecord, protocol: str) -> bool:
    """Return whether the topic was created for a queue of this protocol."""
    if protocol == AMQP and not was_deleted(topic, AMQP):
        return bool(topic.settings.amqp_settings) and not streams.is_adopted(topic.settings)
    return _parse_queue_label(topic, protocol).get(_IS_OWN) is True


def is_amqp_leftover_topic(topic: TopicRecord) -> bool:
    """Return whether the topic was created for an AMQP queue or stream that has been deleted."""
    label = _parse_queue_label(topic, AMQP)
    return was_deleted(topic, AMQP) and True in (label.get(_IS_OWN), label.get(_WAS_OWN_STREAM))


def was_created_as_queue(topic: TopicRecord) -> bool:
    """Return whether the topic only stores a queue, so that it need not keep what was acknowledged. A stream must."""
    return not streams.is_stream(topic.settings) and any(was_created_by(topic, group) for group in PROTOCOL_GROUPS)


# -- declaring ---------------------------------------------------------------------------------------------------------


def needs_eager_queue_group(image: MetadataImage, topic: TopicRecord) -> bool:
    """Return whether declaring an AMQP or SQS queue on an existing topic must create its delivery state (queue group)
    now, rather than when the first consumer arrives.

    That is so if acknowledgements or the default retention remove messages, because only a group keeps them.
    """
    groups = image.queue_groups_of(topic.topic_id)
    return topic.settings.keeps_unfinished or any(group.settings.retention != "log" for group in groups)


def settings_for_existing_topic(
    image: MetadataImage, topic: TopicRecord, protocol: str, wanted: QueueSettings
) -> QueueSettings:
    """Return the work queue (queue group) settings to use when AMQP or SQS clients declare a queue on an existing
    topic.

    In a topic that was created as a queue, acknowledged messages leave the log even after the first protocol has left.
    An SQS queue's retention period also bounds the AMQP group, which may have been declared only by publishers.
    """
    if was_created_as_queue(topic):
        owner = find(image, topic.topic_id, SQS if was_created_by(topic, SQS) else AMQP)
        wanted = replace(wanted, retention="delete_on_ack" if owner is None else owner.settings.retention)
        if owner is not None and owner.name == SQS:
            wanted = replace(wanted, message_ttl_ms=owner.own_settings.message_ttl_ms)
    return replace(wanted, start="latest") if was_deleted(topic, protocol) else wanted


def other_queue_groups(image: MetadataImage, topic: TopicRecord, protocol: str) -> list[QueueGroupRecord]:
    """Return the topic's work queues (queue groups), except the one that clients of `protocol` (AMQP or SQS) consume
    from.
    """
    return [group for group in image.queue_groups_of(topic.topic_id) if group.name != protocol]


def is_claimed_by_others(image: MetadataImage, topic: TopicRecord, protocol: str) -> bool:
    """Return whether the topic keeps its records for a queue group besides that of `protocol`."""
    return any(group.name != protocol for group in work_queues_of(image, topic.topic_id))


# -- length limits -----------------------------------------------------------------------------------------------------


def groups_with_backlog_limits(groups: Sequence[QueueGroupRecord]) -> list[QueueGroupRecord]:
    """Return the work queues (queue groups) whose backlog limits must be checked before a publish is accepted.
    ``apply_shared_limits`` adjusts the result for each partition.
    """
    limited = [group for group in groups if group.settings.depth.holds_back]
    if any(group.name in PROTOCOL_GROUPS for group in limited):
        limited += [group for group in groups if group.name in PROTOCOL_GROUPS and group not in limited]
    return limited


def apply_shared_limits(
    groups: Sequence[QueueGroupRecord], is_idle_behind: Callable[[QueueGroupRecord, QueueGroupRecord], bool]
) -> Sequence[QueueGroupRecord]:
    """Adjust the backlog limits of a queue that AMQP and SQS clients share. Each protocol has its own backlog. If only
    one has consumers, the other's backlog only grows, so both limits are checked against the consumed backlog.

    Otherwise a queue whose consumers have moved to another protocol would reject its publishers forever.
    `is_idle_behind` returns whether the first group has no message in flight, and a longer backlog than the second.
    """
    shared = [group for group in groups if group.name in PROTOCOL_GROUPS]
    if len(shared) < len(PROTOCOL_GROUPS):
        return groups
    for idle, active in (shared, shared[::-1]):
        if is_idle_behind(idle, active):
            return [replace(idle, id=active.id, name=active.name) if group is idle else group for group in groups]
    return groups


# -- deleting ----------------------------------------------------------------------------------------------------------


def delete_topic(image: MetadataImage, name: str, protocol: str = "") -> list[Event]:
    """Delete a topic, or only the AMQP or SQS queue (`protocol`) that it backs if the topic must be kept for other
    clients.

    Without a protocol, the topic is deleted regardless of who uses it. Raises InvalidArgument, UnknownTopic, or
    PreconditionFailed if a Kafka client would delete a queue of another protocol.
    """
    if protocol not in ("", KAFKA, *PROTOCOL_GROUPS):
        raise InvalidArgument(f"must be empty, {AMQP}, {SQS} or {KAFKA}", field="protocol")
    topic = topics.require_alterable_topic(image, name)
    if must_keep_topic(image, topic, protocol):
        return _detach_queue(image, topic, protocol)
    suspended = _suspend_redrive_policies(image, name) if find(image, topic.topic_id, SQS) else []
    return [*topics.delete_topic(image, name), *suspended]


def must_keep_topic(image: MetadataImage, topic: TopicRecord, protocol: str) -> bool:
    """Return whether the topic must be kept for other consumers when a client of `protocol` deletes its queue."""
    groups = work_queues_of(image, topic.topic_id)
    if protocol not in PROTOCOL_GROUPS:
        return protocol == KAFKA and any(group.name in PROTOCOL_GROUPS for group in groups)
    is_needed = any(group.name != protocol or group.settings.retention == "all_groups" for group in groups)
    return is_needed or not (
        was_created_as_queue(topic) or (protocol == AMQP and streams.was_created_as_stream(topic.settings))
    )


def _detach_queue(image: MetadataImage, topic: TopicRecord, protocol: str) -> list[Event]:
    """Return the events that delete the AMQP or SQS queue on a topic but keep the topic. They remove that protocol's
    delivery state (queue group) and its bindings, and replace its queue settings with a tombstone.
    """
    if protocol == KAFKA:
        raise PreconditionFailed(
            f"topic {topic.name} is a queue of AMQP or SQS clients: delete that queue, or use 'raftmq topic delete'",
            field="protocol",
        )
    is_own = was_created_by(topic, protocol) and not streams.is_stream(topic.settings)
    was_own_stream = protocol == AMQP and streams.was_created_as_stream(topic.settings)
    tombstone = _encode_queue_label({_IS_OWN: is_own, _WAS_OWN_STREAM: was_own_stream, _WAS_DELETED: True})
    if protocol == SQS:
        settings = replace(topic.settings, sqs_settings=tombstone)
    else:  # x-expires ends with the declaration
        settings = replace(topic.settings, amqp_settings=tombstone, unused_ms=0 if is_own else topic.settings.unused_ms)
    events: list[Event] = [] if settings == topic.settings else [TopicAltered(topic.topic_id, settings)]
    if (group := find(image, topic.topic_id, protocol)) is not None:
        events.append(QueueGroupDeleted(group.id))
        if protocol == SQS:
            events += [*_unsubscribe(image, topic), *_suspend_redrive_policies(image, topic.name)]
    return [*events, *_unbind(image, topic)] if protocol == AMQP else events


def _unbind(image: MetadataImage, topic: TopicRecord) -> list[Event]:
    """Remove the bindings of a deleted AMQP queue or stream, so that no message is routed to it.

    SNS subscriptions belong to the SQS queue. A topic that existed before the queue also keeps its bindings from
    exchanges that AMQP clients did not declare.
    """
    is_own = was_created_by(topic, AMQP)
    ways = ((image.exchanges[name], binding) for name, binding in image.ways.get((topic.name, ""), ()))
    return [
        BindingRemoved(exchange.name, binding)
        for exchange, binding in ways
        if binding is not None
        and not (binding.label.startswith(SNS) or exchange.label.startswith(SNS))
        and (is_own or exchange.label or local_name(exchange.name).startswith("amq."))
    ]


def _unsubscribe(image: MetadataImage, topic: TopicRecord) -> list[Event]:
    """Remove the SNS subscriptions of a deleted SQS queue.

    A raw subscription without a filter is a plain binding. It remains while an AMQP queue may depend on it.
    """
    is_last = find(image, topic.topic_id, AMQP) is None
    return [
        BindingRemoved(exchange, binding)
        for exchange, binding in image.ways.get((topic.name, ""), ())
        if binding is not None
        and (binding.label.startswith(SNS) or (is_last and image.exchanges[exchange].label.startswith(SNS)))
    ]


# -- dead-letter queues ------------------------------------------------------------------------------------------------


def _queues_redriving_to(image: MetadataImage, name: str) -> list[tuple[TopicRecord, QueueGroupRecord]]:
    """Return the SQS queues whose redrive policy names the queue `name`."""
    groups = [
        group
        for group in image.queue_groups.values()
        if group.name == SQS and group.own_settings.dead_letter_topic == name
    ]
    pairs = ((image.topic_by_id(group.topic_id), group) for group in sorted(groups, key=lambda group: group.id))
    return [(topic, group) for topic, group in pairs if topic is not None]


def _set_max_receive_count(
    topic: TopicRecord, group: QueueGroupRecord, *, in_force: int, suspended: int
) -> list[Event]:
    label = _encode_queue_label(_parse_queue_label(topic, SQS) | {_SUSPENDED_RECEIVES: suspended})
    return [
        TopicAltered(topic.topic_id, replace(topic.settings, sqs_settings=label)),
        QueueGroupSet(group.id, topic.topic_id, SQS, replace(group.own_settings, deliveries_max=in_force)),
    ]


def _suspend_redrive_policies(image: MetadataImage, name: str) -> list[Event]:
    """Turn off ``maxReceiveCount`` in the SQS queues whose dead-letter queue, `name`, is being deleted. The value is
    saved in each queue's SQS settings so that it can be restored.

    As in SQS, their messages then stay in their queue and are delivered again.
    """
    events: list[Event] = []
    for topic, group in _queues_redriving_to(image, name):
        if receives := group.own_settings.deliveries_max:
            events += _set_max_receive_count(topic, group, in_force=0, suspended=receives)
    return events


def resume_redrive_policies(image: MetadataImage, decided: Sequence[Event], name: str) -> list[Event]:
    """Return the metadata events `decided`, plus events that turn ``maxReceiveCount`` back on in the SQS queues whose
    deleted dead-letter queue is being created again.

    This applies if `decided` creates the SQS queue `name`, which those policies target.
    """
    events = list(decided)
    if any(
        isinstance(event, QueueGroupSet) and event.name == SQS and event.id not in image.queue_groups
        for event in decided
    ):
        for topic, group in _queues_redriving_to(image, name):
            receives = _parse_queue_label(topic, SQS).get(_SUSPENDED_RECEIVES)
            if (
                type(receives) is int
                and 0 < receives <= QUEUE_GROUP_SETTINGS["deliveries_max"].high
                and not group.own_settings.deliveries_max
            ):
                events += _set_max_receive_count(topic, group, in_force=receives, suspended=0)
    return events
