"""The names under which AMQP and SQS clients know their queues."""

from __future__ import annotations

import json

from raftmq.core.metadata.cross_protocol_queues import AMQP, PROTOCOL_GROUPS
from raftmq.core.metadata.image import TopicRecord


def declared_name(topic: TopicRecord) -> str:
    """Return the queue name under which an AMQP client declared `topic`, or an empty string."""
    try:
        name = json.loads(topic.settings.amqp_settings or "{}")["name"]
    except ValueError, LookupError, TypeError, RecursionError:
        return ""
    return name.encode(errors="replace").decode() if isinstance(name, str) else ""


def queue_name(topic: TopicRecord, group: str) -> str:
    """Return the name of the AMQP or SQS queue that a work queue (queue group) implements, or "" for any
    other group.
    """
    if group not in PROTOCOL_GROUPS:
        return ""
    return (declared_name(topic) if group == AMQP else "") or topic.name
