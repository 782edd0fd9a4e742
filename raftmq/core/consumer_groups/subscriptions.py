"""What members read that speak Kafka's classic protocol. They tell it each other, in a form of their clients' own."""

from __future__ import annotations

import struct
from functools import lru_cache

from google.protobuf.message import DecodeError

from raftmq.core.consumer_groups.types import ClassicMembers
from raftmq.internal.v1 import groups_pb2

_HEAD = struct.Struct(">hi")
"""Version and number of topics: so all versions begin."""
_SIZE = struct.Struct(">h")


def subscribes(members: ClassicMembers, topic: str) -> bool:
    """Whether one of `members` reads `topic`, or may: what cannot be read is taken for yes."""
    topics = _read(members)
    return topics is None or topic.encode() in topics


@lru_cache(1_000)
def _read(members: ClassicMembers) -> frozenset[bytes] | None:
    """The topics that `members` read; None: that cannot be said."""
    try:
        group = groups_pb2.ClassicGroup.FromString(members.content)
        metadata = {known.metadata for member in group.members for known in member.subscriptions}
        return frozenset().union(*map(_topics, metadata))
    except (DecodeError, struct.error, ValueError):
        return None


def _topics(metadata: bytes) -> set[bytes]:
    """Raises struct.error and ValueError."""
    _, count = _HEAD.unpack_from(metadata)
    found, at = set(), _HEAD.size
    for _ in range(count):
        (size,) = _SIZE.unpack_from(metadata, at)
        begin, at = at + _SIZE.size, at + _SIZE.size + size
        if size < 0 or at > len(metadata):
            raise ValueError("a name is cut short")
        found.add(metadata[begin:at])
    return found
