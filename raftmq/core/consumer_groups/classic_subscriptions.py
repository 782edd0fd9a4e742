"""Parses the subscriptions of members that use Kafka's classic protocol, whose format the clients define."""

from __future__ import annotations

import struct
from functools import lru_cache

from google.protobuf.message import DecodeError

from raftmq.core.consumer_groups.types import ClassicMembers
from raftmq.internal.v1 import groups_pb2

_HEAD = struct.Struct(">hi")
"""Every version begins with the version number and the number of topics."""
_SIZE = struct.Struct(">h")


def has_subscriber(members: ClassicMembers, topic: str) -> bool:
    """Return whether any of `members` subscribes to `topic`. A subscription that cannot be parsed counts as yes."""
    topics = _read(members)
    return topics is None or topic.encode() in topics


def have_same_topics(first: bytes, other: bytes) -> bool:
    """Return whether two subscriptions list the same topics. If they cannot be parsed, their bytes are compared."""
    try:
        return _parse_topic_names(first) == _parse_topic_names(other)
    except struct.error, ValueError:
        return first == other


@lru_cache(1_000)
def _read(members: ClassicMembers) -> frozenset[bytes] | None:
    """Return the topics that `members` subscribe to, or None if a subscription cannot be parsed."""
    try:
        group = groups_pb2.ClassicGroup.FromString(members.content)
        metadata = {subscription.metadata for member in group.members for subscription in member.subscriptions}
        return frozenset().union(*map(_parse_topic_names, metadata))
    except DecodeError, struct.error, ValueError:
        return None


def _parse_topic_names(metadata: bytes) -> set[bytes]:
    """Parse the topic names of one subscription. Raises struct.error or ValueError."""
    _, count = _HEAD.unpack_from(metadata)
    topics = set()
    at = _HEAD.size
    for _ in range(count):
        (size,) = _SIZE.unpack_from(metadata, at)
        begin = at + _SIZE.size
        at = at + _SIZE.size + size
        if size < 0 or at > len(metadata):
            raise ValueError("a topic name in the subscription is truncated")
        topics.add(metadata[begin:at])
    return topics
