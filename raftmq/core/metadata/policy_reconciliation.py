"""Computes the metadata events that apply the current policies to the queues and exchanges that they match.

Only the controller leader matches patterns against durable queues and exchanges, and it writes the complete result to
the log. Replay therefore stays cheap, and does not depend on how a release matches or merges. The code that delivers
messages reads a queue group's `settings` as usual, so a policy holds for every protocol.

A new or changed queue gets its policy in the same log entry (`policy_events_for_change`), so it never runs without it.
After a policy has changed, ``controller.policy_rollout`` updates the existing ones in batches.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from raftmq.common.virtual_hosts import local_name, name_in_same_vhost, prefix_of
from raftmq.core.metadata import policy_definitions as definitions
from raftmq.core.metadata import streams
from raftmq.core.metadata.applied_policy import AppliedPolicy, PolicyApplied
from raftmq.core.metadata.cross_protocol_queues import AMQP, DELAYED_MESSAGES, PROTOCOL_GROUPS, must_keep_topic
from raftmq.core.metadata.events import (
    ClusterVersionRaised,
    Event,
    MirrorSourceSet,
    TopicAltered,
    TopicCreated,
    TopicDemoted,
    TopicPromoted,
)
from raftmq.core.metadata.exchanges import ExchangeDeclared, ExchangeRecord, ExchangeRelabelled
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.immutable_maps import differences
from raftmq.core.metadata.policies import matching_policies
from raftmq.core.metadata.queue_groups import QueueGroupDeleted, QueueGroupOverridden, QueueGroupSet, work_queues_of


def _declared_name_and_arguments(key: str, label: str) -> tuple[str, Mapping[str, Any] | None]:
    """Return the name that clients use for a topic or an exchange, and its arguments if an AMQP client declared it.

    Users can write any label. A name that does not map to `key` is ignored, so that a client cannot choose another
    policy.
    """
    try:
        declared = json.loads(label)
        name = declared["name"]
        arguments = declared.get("arguments", {})
        if isinstance(name, str) and isinstance(arguments, dict) and name_in_same_vhost(key, name) == key:
            return name, arguments
    except ValueError, LookupError, TypeError, RecursionError:
        pass
    return local_name(key), None


def policy_of_topic(image: MetadataImage, topic: TopicRecord) -> AppliedPolicy | None:
    """Return the policies that should apply to a stream or to a topic's work queues (queue groups), or None if none do.
    Any other topic gets no policy, even if share groups read it.

    ``expires`` deletes only a queue of AMQP or SQS clients that no other group consumes. A mirrored queue gets no
    policy until it is promoted, because a policy could remove messages that the source still holds. Nor does the
    queue of delayed messages get one, because these have not reached their queues yet.
    """
    groups = work_queues_of(image, topic.topic_id)
    prefix = prefix_of(topic.name)
    if streams.was_created_as_stream(topic.settings):
        return matching_policies(
            image, prefix, _declared_name_and_arguments(topic.name, topic.settings.amqp_settings)[0], definitions.STREAM
        )
    if (
        not groups
        or topic.mirror_source
        or prefix not in image.ranked_policies
        or topic.name == prefix + DELAYED_MESSAGES
    ):
        return None
    name, arguments = _declared_name_and_arguments(topic.name, topic.settings.amqp_settings)
    kind = (
        definitions.QUORUM
        if arguments is None or streams.is_adopted(topic.settings)
        else definitions.queue_type(arguments)
    )
    if (policy := matching_policies(image, prefix, name, kind)) is None:
        return None
    unused_ms = definitions.decode(policy.definition).get(definitions.EXPIRES)
    if unused_ms and groups[0].name in PROTOCOL_GROUPS and not must_keep_topic(image, topic, groups[0].name):
        return replace(policy, unused_ms=unused_ms)
    return policy


def _policy_of_exchange(image: MetadataImage, exchange: ExchangeRecord) -> AppliedPolicy | None:
    name, arguments = _declared_name_and_arguments(exchange.name, exchange.label)
    if (policy := matching_policies(image, prefix_of(exchange.name), name, definitions.EXCHANGE)) is None:
        return None
    if exchange.alternate or definitions.ALTERNATE_EXCHANGE in (arguments or ()):
        return policy
    alternate = definitions.decode(policy.definition).get(definitions.ALTERNATE_EXCHANGE, "")
    return replace(policy, alternate=name_in_same_vhost(exchange.name, alternate))


def policy_update_events(
    image: MetadataImage, topics: Iterable[str] = (), exchanges: Iterable[str] = ()
) -> list[Event]:
    """Return the events that bring these topics and exchanges in line with the current policies. Names that do not
    exist are skipped.
    """
    events: list[Event] = []
    for topic in filter(None, map(image.topics.get, topics)):
        if (policy := policy_of_topic(image, topic)) != topic.policy:
            events.append(PolicyApplied(topic.topic_id, "", policy))
        for group in image.queue_groups_of(topic.topic_id):
            settings = group.own_settings
            if policy is not None and not (settings.is_share or streams.was_created_as_stream(topic.settings)):
                arguments = (
                    _declared_name_and_arguments(topic.name, topic.settings.amqp_settings)[1]
                    if group.name == AMQP
                    else None
                )
                definition = definitions.decode(policy.definition)
                settings = definitions.effective_settings(topic.name, settings, definition, arguments)
            if settings != group.settings:
                events.append(QueueGroupOverridden(group.id, settings))
    return events + [
        PolicyApplied(0, exchange.name, policy)
        for exchange in filter(None, map(image.exchanges.get, exchanges))
        if (policy := _policy_of_exchange(image, exchange)) != exchange.policy
    ]


def policy_events_for_change(before: MetadataImage, after: MetadataImage, decided: Sequence[Event]) -> list[Event]:
    """Return the events that apply the matching policies to the queues and exchanges that a metadata change creates or
    alters. `decided` has the events of that change, and `before` and `after` are the metadata around it. The result
    belongs in the same log entry as `decided`.
    """
    if not after.policies:
        return []
    topic_ids: dict[int, None] = {}
    exchanges: dict[str, None] = {}
    for event in decided:
        if isinstance(event, MirrorSourceSet | TopicPromoted | TopicDemoted | QueueGroupSet | TopicAltered) or (
            isinstance(event, TopicCreated) and streams.is_stream(event.settings)
        ):
            topic_ids[event.topic_id] = None
        elif isinstance(event, QueueGroupDeleted) and event.id in before.queue_groups:
            topic_ids[before.queue_groups[event.id].topic_id] = None
        elif isinstance(event, ClusterVersionRaised):  # its replay may migrate queue groups
            migrated = differences(before.queue_groups, after.queue_groups)
            topic_ids |= dict.fromkeys(sorted({group.topic_id for _, group in migrated if group}))
        elif isinstance(event, ExchangeDeclared | ExchangeRelabelled):
            exchanges[event.name] = None
    return policy_update_events(after, (after.topic_names.get(topic_id, "") for topic_id in topic_ids), exchanges)
