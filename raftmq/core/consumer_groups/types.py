"""The value types of consumer groups."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen


class TopicPartition(NamedTuple):
    """A partition, identified by topic id, so that a recreated topic has different partitions."""

    topic_id: int
    partition: int


def partition_numbers_by_topic(keys: Iterable[TopicPartition]) -> dict[int, list[int]]:
    numbers: dict[int, list[int]] = {}
    for topic_id, partition in keys:
        numbers.setdefault(topic_id, []).append(partition)
    return numbers


class Assignor(IntEnum):
    """The strategy for assigning partitions. The numbers match ``raftmq.v1.Assignor`` and are stored on disk."""

    STICKY = 1
    RACK_AWARE = 2
    UNIFORM = 3
    RANGE = 4


@frozen
class TopicMetadata:
    name: str
    topic_id: int
    partitions: int
    racks: tuple[frozenset[str], ...] = ()
    """The racks of each partition's replicas. Empty if they are unknown."""

    def all_partitions(self) -> list[TopicPartition]:
        return [TopicPartition(self.topic_id, number) for number in range(self.partitions)]


@frozen
class Member:
    member_id: str
    topics: tuple[str, ...]
    """The names of the subscribed topics, sorted."""
    session_timeout_ms: int
    rebalance_timeout_ms: int
    joined_epoch: int = 0
    """The group epoch in which the member joined."""
    instance_id: str = ""
    """The id for static membership. Empty for a dynamic member."""
    client_id: str = ""
    rack: str = ""
    vote: int = 0
    """The `Assignor` that the member asks for, or 0 if it has named none or joined before cluster version 16."""


@frozen
class Ownership:
    """The group member that owns a partition, and the group epoch in which it became the owner."""

    member_id: str
    since: int
    revoked: int = 0
    """The epoch in which the partition was revoked from this member, or 0 if it was not."""


@frozen
class Position:
    """A committed offset. Every record below it has been processed."""

    offset: int
    metadata: str = ""
    leader_epoch: int = 0


@frozen
class OffsetAndMetadata:
    position: Position
    log_tick: int
    wall_ms: int


@frozen
class ClassicMembers:
    """The members of a consumer group that use Kafka's classic rebalance protocol.

    The Kafka listener manages their state. The group only needs to know who may commit.
    """

    generation: int
    member_ids: frozenset[str]
    content: bytes
    """The serialised ``ClassicGroup``, which is the same on all replicas."""
