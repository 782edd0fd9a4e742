"""The interface through which a mirror reads its source cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from raftmq.common.settings_schema import Value
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.findings import Finding
from raftmq.mirror.positions import CommittedOffset, OffsetRange, Partition, QueuePosition
from raftmq.mirror.queue_calls import QueueCalls
from raftmq.settings import QueueSettings

Warn = Callable[[str], None]
"""Tells the operator about a problem that does not stop the mirror."""


class MirrorError(Exception):
    """The mirror cannot continue until an operator acts. `hint` says how."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class SourceChanged(MirrorError):
    """A source topic was truncated or recreated, so its offsets no longer match those of the copy."""

    def __init__(self, topic: str, message: str) -> None:
        super().__init__(
            message,
            f"keep the copy with 'raftmq mirror promote {topic} --force', or delete it with 'raftmq topic delete "
            f"{topic}' to copy the topic again",
        )


@dataclass(frozen=True)
class SourceTopic:
    name: str
    identity: str
    """Names the source cluster and the topic's id there, so it changes when either is recreated."""
    partitions: int
    settings: Mapping[str, Value]
    """The settings that the mirrored topic should have, by their raftmq names."""
    queue_groups: Mapping[str, QueueSettings] = field(default_factory=dict)
    topic_id: int = 0
    """The id in a raftmq source."""
    uses_append_time: bool = False
    """Whether the topic has Kafka's LogAppendTime. The mirrored topic does not, so that it keeps the source's times."""
    policies: Collection[tuple[str, bool]] = ()
    """The names of the policies that apply to it, and whether each is an operator policy."""
    findings: Collection[Finding] = ()
    """The settings that the source has, and the copy cannot have."""
    failure: MirrorError | None = None
    """Why the topic cannot be read. If this is set, only the name means anything."""
    added_partitions: int = 0
    """How many partitions were added after the topic was created. The copy must get them later too, because only then
    does it know that keys have moved, and keep their tombstones."""

    @property
    def is_compacted(self) -> bool:
        return self.settings.get("cleanup_policy", "delete") != "delete"

    @property
    def deletes_acknowledged(self) -> bool:
        """Whether the source deletes messages as soon as they are acknowledged, perhaps before a mirror reads them."""
        return any(group.retention != "log" for group in self.queue_groups.values())


def cluster_of(identity: str) -> str:
    """Return the part of a ``SourceTopic.identity`` that names the cluster."""
    return identity.partition(", topic id ")[0]


@dataclass(slots=True)
class RecordSlice:
    """A chunk of committed records from a source partition, from the end of the previous chunk up to the offset `end`.

    Offsets that are not listed in `offsets` have no record.
    """

    end: int
    offsets: list[int] = field(default_factory=list)
    records: list[bytes] = field(default_factory=list)
    """Each record as a serialised ``RecordSet`` of one, so that concatenating them gives a batch."""
    priority: int = 0
    """No record has a higher priority."""

    def extend(self, following: RecordSlice) -> None:
        self.end = max(self.end, following.end)
        self.offsets += following.offsets
        self.records += following.records
        self.priority = max(self.priority, following.priority)


class SourceGroup(NamedTuple):
    """A consumer group of the source, and its committed offsets in the mirrored topics."""

    name: str
    has_members: bool
    commits: Mapping[Partition, CommittedOffset]
    error: str = ""
    """Why some or all of the group's offsets cannot be read."""
    is_forbidden: bool = False
    """Whether that is because of an ACL, with which an operator chooses the groups to copy."""


class MirrorSource(Protocol):
    """A cluster to copy from. Methods raise a retriable RaftmqError while it is unreachable."""

    @property
    def cluster(self) -> MirrorConnection | None:
        """The connection through which a raftmq source's definitions are read. Kafka has none."""

    async def topics(self, is_selected: Callable[[str], bool]) -> list[SourceTopic]: ...

    async def bounds(self, topic: SourceTopic, partitions: Collection[int]) -> Mapping[int, OffsetRange]: ...

    def read(self, topic: SourceTopic, partition: int, offset: int) -> AsyncGenerator[RecordSlice]:
        """Yield a partition's records in chunks from `offset` on. The generator ends if the log may have been
        truncated.
        """

    async def retained_queue_messages(self, topic: SourceTopic, partition: int, first: int, end: int) -> RecordSlice:
        """Return the unacknowledged queue messages that the source still holds for the offsets [`first`, `end`).

        These offsets have already been deleted from the source's log.
        """

    async def consumer_groups(self, topics: Collection[str]) -> list[SourceGroup]: ...

    def queue(self, topic: SourceTopic, partition: int, group: str) -> QueueCalls | None:
        """Return the requests that read a queue group's state, or None if the source has no queue groups."""

    async def queue_positions(self, topic: SourceTopic) -> Mapping[int, Mapping[str, QueuePosition]]:
        """Return the position of each queue group, by partition and name."""
