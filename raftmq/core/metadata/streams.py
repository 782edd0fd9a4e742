"""The rules for topics that AMQP clients use as streams (``x-queue-type: stream``).

A stream is a topic with one partition, whose AMQP label (see ``cross_protocol_queues``) has that queue type. It needs
no queue group, because each consumer keeps its own position.

A topic that existed before it was declared as a stream is *adopted*. It still belongs to its other clients, so policies
for streams do not apply to it, and deleting the stream does not delete it.

A stream that replaces a deleted one, whose topic was kept for other clients, begins at a *first offset*. Releases up to
0.7.0 reject a label with a new key, so the offset is stored as ``"is_adopted": {"first_offset": 7}``. They take such a
stream for an adopted one.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any

from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.policy_definitions import STREAM, decode, queue_type, retention_limits
from raftmq.errors import PreconditionFailed
from raftmq.settings import TopicSettings


@lru_cache(4_096)
def _parse_stream_label(label: str) -> dict[str, Any]:
    """Parse the label of a stream. Any other text, which users are free to write, has an empty result."""
    try:
        declared: dict[str, Any] = json.loads(label) if STREAM in label else {}
        return declared if queue_type(declared.get("arguments", {})) == STREAM else {}
    except ValueError, AttributeError, RecursionError:
        return {}


def is_stream(settings: TopicSettings) -> bool:
    return bool(_parse_stream_label(settings.amqp_settings))


def is_adopted(settings: TopicSettings) -> bool:
    return _parse_stream_label(settings.amqp_settings).get("is_adopted") is True


def was_created_as_stream(settings: TopicSettings) -> bool:
    """Return whether the topic was created as a stream."""
    return is_stream(settings) and not is_adopted(settings)


def check_single_partition(name: str, settings: TopicSettings, partitions: int) -> None:
    """Raise PreconditionFailed if a stream would have more than one partition."""
    if partitions > 1 and is_stream(settings):
        raise PreconditionFailed(
            f"topic {name} cannot be an AMQP stream with {partitions} partitions, because a stream has exactly one",
            field="partitions",
        )


def retention_of(topic: TopicRecord) -> tuple[int, int]:
    """Return the `retention_ms` and `retention_bytes` that are in force for any topic. As in RabbitMQ, the policy of a
    stream overrides its own limits.
    """
    settings = topic.settings
    policy = topic.policy
    given = (
        retention_limits(decode(policy.definition)) if policy is not None and was_created_as_stream(settings) else {}
    )
    return given.get("retention_ms", settings.retention_ms), given.get("retention_bytes", settings.retention_bytes)
