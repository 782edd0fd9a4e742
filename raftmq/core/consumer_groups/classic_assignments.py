"""Parses the partition assignments that a consumer group's leader encoded for members on Kafka's classic protocol."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import lru_cache

from raftmq.core.consumer_groups.types import ClassicMembers
from raftmq.internal.v1 import groups_pb2

CONSUMER_PROTOCOL = "consumer"
"""Other protocol types, such as that of Kafka Connect, assign something other than partitions."""
_HEAD = struct.Struct(">hi")
_SIZE = struct.Struct(">h")
_COUNT = struct.Struct(">i")

Assignment = Mapping[str, tuple[int, ...]]
"""Partitions by topic name."""


@lru_cache(1_000)
def protocol_type_of(members: ClassicMembers) -> str:
    return groups_pb2.ClassicGroup.FromString(members.content).protocol_type


@lru_cache(1_000)
def assignments_of(members: ClassicMembers) -> Mapping[str, Assignment]:
    """Return the assignments by member id. Callers must not modify the result."""
    group = groups_pb2.ClassicGroup.FromString(members.content)
    if group.protocol_type != CONSUMER_PROTOCOL:
        return {}
    return {member.member_id: parse_assignment(member.assignment) for member in group.members}


def parse_assignment(data: bytes) -> Assignment:
    """Parse a ConsumerProtocolAssignment of any version. One that is malformed counts as empty."""
    assignment: dict[str, tuple[int, ...]] = {}
    try:
        _, topics = _HEAD.unpack_from(data)
        at = _HEAD.size
        for _ in range(topics):
            (size,) = _SIZE.unpack_from(data, at)
            at += _SIZE.size
            (count,) = _COUNT.unpack_from(data, at + size)
            if size < 0 or count < 0:
                return {}
            name, at = data[at : at + size].decode(), at + size + _COUNT.size
            assignment[name] = tuple(sorted(set(struct.unpack_from(f">{count}I", data, at))))
            at += count * _COUNT.size
    except struct.error, UnicodeDecodeError:
        return {}
    return assignment
