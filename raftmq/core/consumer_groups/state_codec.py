"""Encodes the state of consumer groups as key-value pairs (rows) for the RocksDB store.

There is one row for each consumer group, one for each committed offset, and one for each producer whose transactions
commit offsets in a group.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping

from raftmq.common.ids import ProducerId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.consumer_groups import commands
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.pending_offsets import ProducerEpoch
from raftmq.core.consumer_groups.types import Assignor, Member, OffsetAndMetadata, Ownership, Position, TopicPartition
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import groups_pb2

_LENGTH = struct.Struct(">H")
_PARTITION = struct.Struct(">QI")
_PRODUCER = struct.Struct(">Q")


def group_key(name: str) -> bytes:
    return name.encode()


def encode_group(group: ConsumerGroup) -> bytes:
    """Encode a consumer group for storage, without its offsets. Equal groups give equal bytes."""
    row = groups_pb2.ConsumerGroupRow(
        epoch=group.epoch,
        assignor=group.assignor,
        facts=commands.topic_metadata_to_proto(topic for _, topic in sorted(group.facts.items())),
        resting_since=group.resting_since,
    )
    if group.classic is not None:
        row.classic.CopyFrom(commands.classic_members_to_proto(group.classic))
    for _, member in sorted(group.members.items()):
        row.members.add(**to_fields(member))
    for key in sorted(group.owners.keys() | group.target.keys()):
        owner = group.owners.get(key)
        row.owners.add(
            partition=commands.topic_partition_to_proto(key),
            owner="" if owner is None else owner.member_id,
            since=0 if owner is None else owner.since,
            revoked=0 if owner is None else owner.revoked,
            target=group.target.get(key, ""),
        )
    return row.SerializeToString()


def decode_group(key: bytes, value: bytes) -> ConsumerGroup:
    """Decode a persisted consumer group. Raises ValueError if it is invalid."""
    row = parse_strictly(groups_pb2.ConsumerGroupRow, value)
    group = ConsumerGroup(key.decode())
    group.is_new = False
    group.epoch = row.epoch
    group.resting_since = row.resting_since
    group.assignor = Assignor(row.assignor)
    group.classic = commands.classic_members_from_proto(row.classic)
    group.facts = {topic.name: topic for topic in commands.topic_metadata_from_proto(row.facts)}
    group.members = {member.member_id: from_message(Member, member) for member in row.members}
    for owned in row.owners:
        partition = commands.topic_partition_from_proto(owned.partition)
        if not {owned.owner, owned.target} - {""} <= group.members.keys():
            raise ValueError(f"{partition} is assigned to a consumer that is not a member of the group")
        if owned.owner:
            group.owners[partition] = Ownership(owned.owner, owned.since, owned.revoked)
        if owned.target:
            group.target[partition] = owned.target
    return group


def offset_key(name: str, partition: TopicPartition) -> bytes:
    return _group_key_prefix(name) + _PARTITION.pack(*partition)


def decode_offset_key(key: bytes) -> tuple[str, TopicPartition]:
    """Decode the storage key of a committed offset. Raises ValueError or struct.error if it is invalid."""
    name, rest = _split_storage_key(key, _PARTITION)
    return name, TopicPartition(*rest)


def producer_key(name: str, producer_id: ProducerId) -> bytes:
    return _group_key_prefix(name) + _PRODUCER.pack(producer_id)


def decode_producer_key(key: bytes) -> tuple[str, ProducerId]:
    """Decode the storage key of a transactional producer's state. Raises ValueError or struct.error if it is
    invalid.
    """
    name, (producer_id,) = _split_storage_key(key, _PRODUCER)
    return name, ProducerId(producer_id)


def _group_key_prefix(name: str) -> bytes:
    group = name.encode()
    return _LENGTH.pack(len(group)) + group


def _split_storage_key(key: bytes, rest: struct.Struct) -> tuple[str, tuple[int, ...]]:
    (length,) = _LENGTH.unpack_from(key)
    end = _LENGTH.size + length
    if len(key) != end + rest.size:
        raise ValueError(f"a stored consumer group key has an invalid length of {len(key)} bytes")
    return key[_LENGTH.size : end].decode(), rest.unpack_from(key, end)


def encode_offset(committed: OffsetAndMetadata) -> bytes:
    position = committed.position
    return groups_pb2.CommittedOffsetRow(
        offset=position.offset,
        metadata=position.metadata,
        leader_epoch=position.leader_epoch,
        log_tick=committed.log_tick,
        wall_ms=committed.wall_ms,
    ).SerializeToString()


def decode_offset(value: bytes) -> OffsetAndMetadata:
    """Decode a persisted committed offset. Raises ValueError if it is invalid."""
    row = parse_strictly(groups_pb2.CommittedOffsetRow, value)
    return OffsetAndMetadata(Position(row.offset, row.metadata, row.leader_epoch), row.log_tick, row.wall_ms)


def encode_producer(producer: ProducerEpoch, offsets: Mapping[TopicPartition, Position]) -> bytes:
    """Encode a transactional producer's state for storage, with the `offsets` that its open transaction has
    committed.
    """
    return groups_pb2.PendingOffsetsRow(
        producer_epoch=producer.epoch,
        offsets=commands.offsets_to_proto(sorted(offsets.items())),
        log_tick=producer.log_tick,
        last_end=producer.last_end,
    ).SerializeToString()


def decode_producer(value: bytes) -> tuple[ProducerEpoch, tuple[tuple[TopicPartition, Position], ...]]:
    """Decode a transactional producer's persisted state. Raises ValueError if it is invalid."""
    row = parse_strictly(groups_pb2.PendingOffsetsRow, value)
    return ProducerEpoch(row.producer_epoch, row.log_tick, row.last_end), commands.offsets_from_proto(row.offsets)
