"""Reads the committed logs of the topic from the simulator's histories, which keep what replicas have removed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from raftmq.common.ids import GroupId, LogIndex
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.partition import commands
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import FLAG_CONTROL, decode_records
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.node.backup.late_batches import FILLER
from raftmq.testing.sim.models.keyed_records import Message, write_id_from_headers
from raftmq.testing.sim.pairs.feature_selection import TOPIC
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLogs, hidden_entries
from raftmq.v1 import types_pb2


class StoredMessage(NamedTuple):
    message: Message
    key: bytes
    value: bytes | None
    append_time_ms: int
    deliver_at_ms: int
    is_visible: bool
    """False for a record of a transaction that is open or aborted."""


@dataclass(slots=True)
class TopicLogs:
    """Every record that was ever committed to the partitions of one topic id."""

    topic: TopicRecord
    """The topic's latest metadata."""
    records: list[StoredMessage] = field(default_factory=list)
    """Sorted by partition and offset."""
    ends: list[int] = field(default_factory=list)
    """The next offset of each partition."""
    trimmed_ms: list[int] = field(default_factory=list)
    """When retention last deleted records from each partition, by its log's clock; 0 if it never did."""
    partition_bytes: list[int] = field(default_factory=list)
    compactions: int = 0
    evictions: int = 0
    moves: int = 0

    @property
    def visible(self) -> list[StoredMessage]:
        return [record for record in self.records if record.is_visible]

    def newest(self) -> dict[tuple[int, bytes], StoredMessage]:
        """Return the newest visible record for each partition and key."""
        return {(record.message.partition, record.key): record for record in self.visible}


def topic_logs(histories: CommittedLogs, name: str = TOPIC) -> list[TopicLogs]:
    """Return the logs of every topic that has had the name, oldest first."""
    logs_by_topic: dict[int, TopicLogs] = {}
    for image in histories.metadata_images():
        if (topic := image.topics.get(name)) is not None:
            logs = logs_by_topic.setdefault(topic.topic_id, TopicLogs(topic))
            for before, after in zip(logs.topic.partitions, topic.partitions, strict=False):
                logs.moves += {replica.node for replica in before.replicas} != {r.node for r in after.replicas}
            logs.topic = topic
    for logs in logs_by_topic.values():
        for partition in logs.topic.partitions:
            entries = _committed_entries(histories, partition.group)
            logs.records += _decode_stored_messages(partition.partition, entries)
            logs.ends.append(histories.for_group(partition.group).end)
            logs.trimmed_ms.append(max((entry.wall_ms for entry in entries if _is_trim(entry)), default=0))
            logs.partition_bytes.append(sum(entry.stored_bytes for entry in entries))
            logs.compactions += sum(map(_is_compaction, entries))
            logs.evictions += sum(map(_is_eviction, entries))
    return list(logs_by_topic.values())


def first_committed_offsets(histories: CommittedLogs, topic_id: int) -> dict[int, int]:
    """Return the offset at which the consumer group began, for each partition of a topic that it has begun to read."""
    coordinators = histories.metadata().topics.get(GROUPS_TOPIC)
    first = dict[int, int]()
    for coordinator in () if coordinators is None else coordinators.partitions:
        machine = GroupsMachine()
        for entry in _committed_entries(histories, coordinator.group):
            machine.apply(entry)
            for group in machine.groups.values():
                for key, committed in group.offsets.items():
                    if key.topic_id == topic_id:
                        first.setdefault(key.partition, committed.position.offset)
    return first


def _committed_entries(histories: CommittedLogs, group: GroupId) -> list[LogEntry]:
    history = histories.for_group(group)
    return [history.entry(LogIndex(index)) for index in range(1, len(history.chains))]


def _is_trim(entry: LogEntry) -> bool:
    is_command = entry.kind is EntryKind.COMMAND
    return is_command and isinstance(commands.decode(entry.inline, entry.version), commands.TrimCommand)


def _is_eviction(entry: LogEntry) -> bool:
    is_of_tiering = entry.kind is EntryKind.COMMAND and entry.version == commands.TIER_VERSION
    return is_of_tiering and isinstance(commands.decode(entry.inline, entry.version), commands.EvictCommand)


def _is_compaction(entry: LogEntry) -> bool:
    return entry.kind is EntryKind.COMMAND and entry.version == commands.COMPACT_COMMAND_VERSION


def _decode_stored_messages(partition: int, entries: list[LogEntry]) -> Iterator[StoredMessage]:
    hidden = hidden_entries(entries)
    for entry in entries:
        if entry.kind is not EntryKind.DATA:
            continue
        header = types_pb2.BatchHeader.FromString(entry.inline)
        if header.flags & FLAG_CONTROL or (header.producer_id == FILLER and entry.index in hidden):
            continue
        records = decode_records(header, entry.payload)
        for offset, record in zip(record_offsets(header, records, entry.base_offset), records, strict=True):
            number = write_id_from_headers((header.name, header.value) for header in record.headers)
            value = record.value if record.HasField("value") else None
            message = Message(number, partition, offset, entry.wall_ms // 1000)
            yield StoredMessage(
                message, record.key, value, entry.wall_ms, record.deliver_at_ms, entry.index not in hidden
            )
