"""Encodes the stored values other than log entries: replica metadata, the disk's identity, and the offset index.

Every decoder raises StorageError, and nothing else, on bytes that it did not write.
"""

from __future__ import annotations

import struct

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import (
    CONTROLLER_GROUP,
    BootCount,
    Generation,
    GroupId,
    LogIndex,
    NodeId,
    Offset,
    ReplicaId,
    StoreId,
    Term,
)
from raftmq.core.raft.types import HardState, Membership
from raftmq.core.records.log_entry import CHAIN_BYTES, CorruptEntry, LogEntry, crc32c
from raftmq.core.records.raft_membership_codec import membership_from_proto, membership_to_proto
from raftmq.core.records.state_machine import TopicKind, parse_strictly
from raftmq.internal.v1 import peer_pb2, storage_pb2
from raftmq.node.io_interfaces import LogAnchor, LostWritesRecord, ReplicaRow, StorageError


class UnknownFormat(StorageError):
    """A stored value appears intact, but has a format version that this release does not know."""


REPLICA_FORMAT = 1
TRUNCATED_METADATA_FORMAT = 2
"""Marks the row of group 0 once its log is truncated. The fields are the same, but releases that need the whole log
refuse to open the disk and ask for the release that wrote it."""
STORE_FORMAT = 1
SEGMENTED_STORE_FORMAT = 2
"""Marks the identity of a disk that may have segment files. Earlier releases would take its logs for damaged."""

_CRC = struct.Struct(">I")


# -- replica rows ------------------------------------------------------------------------------------------------


def encode_replica(row: ReplicaRow) -> bytes:
    """Serialise a replica's metadata for the ``raft`` column family. Members are sorted, so equal metadata gives equal
    bytes."""
    message = storage_pb2.ReplicaRow(
        format=TRUNCATED_METADATA_FORMAT if row.group == CONTROLLER_GROUP and row.raft_start > 1 else REPLICA_FORMAT,
        group=row.group,
        generation=row.generation,
        term=row.hard_state.term,
        vote=None if row.hard_state.vote is None else _encode_replica_id(row.hard_state.vote),
        commit_index=row.commit_index,
        raft_start=row.raft_start,
        anchor_term=row.anchor.term,
        anchor_chain=row.anchor.chain,
        anchor_offset=row.anchor.offset,
        anchor_log_tick=row.anchor.log_tick,
        anchor_wall_ms=row.anchor.wall_ms,
        log_start_offset=row.log_start_offset,
        memberships=[
            storage_pb2.IndexedMembership(index=index, membership=membership_to_proto(membership))
            for index, membership in row.memberships
        ],
        suspect=row.suspect,
        installing=row.installing or 0,
        damaged=row.damaged or 0,
        kind=row.kind,
    )
    return message.SerializeToString()


def decode_replica(value: bytes) -> ReplicaRow:
    """Decode a replica's metadata from the ``raft`` column family. Raises StorageError if it is damaged or has an
    unknown format.
    """
    try:
        message = parse_strictly(storage_pb2.ReplicaRow, value)
    except ValueError as error:
        raise StorageError(f"a replica's stored metadata cannot be read: {error}") from error
    if message.format not in (REPLICA_FORMAT, TRUNCATED_METADATA_FORMAT):
        raise UnknownFormat(
            f"a replica's stored metadata has format {message.format}, but this version reads {REPLICA_FORMAT} and "
            f"{TRUNCATED_METADATA_FORMAT}: start the version of raftmq that wrote it"
        )
    if len(message.anchor_chain) != CHAIN_BYTES:
        raise StorageError(
            f"the running checksum of a replica's log must be {CHAIN_BYTES} bytes long, but this one has "
            f"{len(message.anchor_chain)}"
        )
    vote = _decode_replica_id(message.vote) if message.HasField("vote") else None
    return ReplicaRow(
        group=GroupId(message.group),
        generation=Generation(message.generation),
        hard_state=HardState(Term(message.term), vote),
        memberships=_decode_memberships(message),
        commit_index=LogIndex(message.commit_index),
        raft_start=LogIndex(message.raft_start),
        anchor=LogAnchor(
            term=Term(message.anchor_term),
            chain=message.anchor_chain,
            offset=Offset(message.anchor_offset),
            log_tick=message.anchor_log_tick,
            wall_ms=message.anchor_wall_ms,
        ),
        log_start_offset=Offset(message.log_start_offset),
        suspect=message.suspect,
        installing=Generation(message.installing) if message.installing else None,
        damaged=Generation(message.damaged) if message.damaged else None,
        kind=_decode_topic_kind(message.kind),
    )


def _decode_topic_kind(number: int) -> TopicKind:
    try:
        return TopicKind(number)
    except ValueError:
        raise UnknownFormat(
            f"a stored replica has the unknown kind {number}: start the version of raftmq that wrote it"
        ) from None


def _decode_memberships(message: storage_pb2.ReplicaRow) -> tuple[tuple[LogIndex, Membership], ...]:
    try:
        return tuple((LogIndex(item.index), _decode_stored_membership(item)) for item in message.memberships)
    except CorruptEntry as error:
        raise StorageError(f"a replica's stored metadata has an invalid Raft configuration: {error}") from error


def _decode_stored_membership(item: storage_pb2.IndexedMembership) -> Membership:
    """Decode a Raft configuration. It is empty for a new replica that has not yet received one."""
    if item.index == 0 and item.membership == peer_pb2.Membership():
        return Membership(frozenset())
    return membership_from_proto(item.membership)


def _encode_replica_id(replica: ReplicaId) -> peer_pb2.ReplicaId:
    return peer_pb2.ReplicaId(node=replica.node, store=replica.store)


def _decode_replica_id(message: peer_pb2.ReplicaId) -> ReplicaId:
    return ReplicaId(NodeId(message.node), StoreId(message.store))


# -- the offset index --------------------------------------------------------------------------------------------

_OFFSET = struct.Struct(">BQIQQII")
_OFFSET_FORMAT = 1


@frozen
class OffsetRow:
    """An entry of the offset index: the log position of a batch, and the header fields that a reader needs.

    Layout, big-endian: format u8, index u64, count u32, term u64, wall_ms u64, payload_length u32,
    payload_crc u32, then the serialised batch header, then CRC-32C of everything before it u32.
    """

    index: LogIndex
    count: int
    term: Term
    wall_ms: int
    payload_length: int
    payload_crc: int
    header: bytes


def encode_offset_row(entry: LogEntry) -> bytes:
    """Encode the offset index entry for a batch in the log."""
    body = (
        _OFFSET.pack(
            _OFFSET_FORMAT, entry.index, entry.count, entry.term, entry.wall_ms, len(entry.payload), entry.payload_crc
        )
        + entry.inline
    )
    return body + _CRC.pack(crc32c(body))


def decode_offset_row(value: bytes) -> OffsetRow:
    """Decode an offset index entry from the ``offsets`` column family. Raises StorageError."""
    if len(value) < _OFFSET.size + _CRC.size:
        raise StorageError(f"a stored offset index entry of {len(value)} bytes is too short")
    body = value[: -_CRC.size]
    if _CRC.unpack_from(value, len(body))[0] != crc32c(body):
        raise StorageError("a stored offset index entry is corrupt: checksum mismatch")
    fmt, index, count, term, wall_ms, payload_length, payload_crc = _OFFSET.unpack_from(body)
    if fmt != _OFFSET_FORMAT:
        raise StorageError(f"a stored offset index entry has the unknown format {fmt}")
    header = body[_OFFSET.size :]
    return OffsetRow(LogIndex(index), count, Term(term), wall_ms, payload_length, payload_crc, header)


# -- the disk itself ---------------------------------------------------------------------------------------------

_IDENTITY = struct.Struct(">HIQQBQQ")


@frozen
class DiskIdentity:
    """The identity of a data directory, stored in the ``node`` column family. `boot_count` is that of the latest
    open."""

    node: NodeId
    store_id: StoreId
    boot_count: BootCount
    lost: LostWritesRecord | None = None
    has_segments: bool = False


def encode_identity(identity: DiskIdentity) -> bytes:
    lost = identity.lost
    body = _IDENTITY.pack(
        SEGMENTED_STORE_FORMAT if identity.has_segments else STORE_FORMAT,
        identity.node,
        identity.store_id,
        identity.boot_count,
        lost is not None,
        lost.group if lost else 0,
        lost.term if lost else 0,
    )
    return body + _CRC.pack(crc32c(body))


def decode_identity(value: bytes) -> DiskIdentity:
    """Decode the stored identity of a data directory. Raises StorageError if it is damaged or has an unknown format."""
    if len(value) >= 2 and (fmt := int.from_bytes(value[:2], "big")) not in (STORE_FORMAT, SEGMENTED_STORE_FORMAT):
        raise UnknownFormat(
            f"the data directory has format {fmt}, but this version reads {STORE_FORMAT} and "
            f"{SEGMENTED_STORE_FORMAT}: start the version of raftmq that wrote it"
        )
    if len(value) != _IDENTITY.size + _CRC.size:
        raise StorageError(
            f"the stored node identity must be {_IDENTITY.size + _CRC.size} bytes long, but it has {len(value)}"
        )
    body = value[: -_CRC.size]
    if _CRC.unpack_from(value, len(body))[0] != crc32c(body):
        raise StorageError("the data directory's stored node identity is corrupt: checksum mismatch")
    fmt, node, store, boot, is_lost, group, term = _IDENTITY.unpack(body)
    lost = LostWritesRecord(GroupId(group), Term(term)) if is_lost else None
    return DiskIdentity(NodeId(node), StoreId(store), BootCount(boot), lost, fmt == SEGMENTED_STORE_FORMAT)
