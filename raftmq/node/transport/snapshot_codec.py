"""Encodes snapshot parts as protobuf, and decodes them. Decoding trusts no peer, and the receiver checks that the parts
fit together."""

from __future__ import annotations

from raftmq.common.ids import GroupId, LogIndex, Offset, Term
from raftmq.core.raft.types import SnapshotMeta
from raftmq.core.records.log_entry import CHAIN_BYTES, CorruptEntry
from raftmq.core.records.log_entry import decode as decode_entry
from raftmq.core.records.raft_membership_codec import membership_from_proto, membership_to_proto
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import (
    LogAnchor,
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotSegment,
    SnapshotState,
    StateKind,
)
from raftmq.node.transport.codec import NUMBER_MAX, TERM_MAX, MalformedFrame

INDEX_MIN = 1
"""No snapshot part refers to index 0, because an empty log has no snapshot."""


def encode_part(part: SnapshotPart) -> peer_pb2.SnapshotPart:
    match part:
        case SnapshotHead():
            return peer_pb2.SnapshotPart(head=_encode_head(part))
        case SnapshotSegment(records):
            kept = [peer_pb2.CompactedRecord(offset=offset, value=value) for offset, value in records]
            return peer_pb2.SnapshotPart(base=peer_pb2.SnapshotBase(records=kept))
        case SnapshotEntries(entries):
            wire = [peer_pb2.WireEntry(header=entry.row, payload=entry.payload) for entry in entries]
            return peer_pb2.SnapshotPart(entries=peer_pb2.SnapshotEntries(entries=wire))
        case SnapshotState(rows):
            state = [peer_pb2.StateRow(kind=kind, key=key, value=value) for kind, key, value in rows]
            return peer_pb2.SnapshotPart(state=peer_pb2.SnapshotState(rows=state))
        case SnapshotEnd(digest):
            return peer_pb2.SnapshotPart(end=peer_pb2.SnapshotEnd(digest=digest))


def decode_part(wire: peer_pb2.SnapshotPart) -> SnapshotPart:
    """Decode a snapshot part and verify the checksums of its entries. Raises MalformedFrame."""
    try:
        match wire.WhichOneof("part"):
            case "head":
                return _decode_head(wire.head)
            case "base":
                return SnapshotSegment(tuple((Offset(record.offset), record.value) for record in wire.base.records))
            case "entries":
                return SnapshotEntries(
                    tuple(decode_entry(entry.header, entry.payload) for entry in wire.entries.entries)
                )
            case "state":
                return SnapshotState(tuple((StateKind(row.kind), row.key, row.value) for row in wire.state.rows))
            case "end":
                return SnapshotEnd(wire.end.digest)
    except (CorruptEntry, ValueError) as error:
        raise MalformedFrame(f"a snapshot part is invalid: {error}") from None
    raise MalformedFrame("a snapshot part has no content")


def decode_fetch_request(wire: peer_pb2.FetchSnapshotRequest) -> tuple[GroupId, LogIndex]:
    """Return the Raft group id and the first log index that a snapshot fetch requests. Raises MalformedFrame if either
    is out of range.
    """
    if wire.group > NUMBER_MAX or wire.from_index > NUMBER_MAX:
        raise MalformedFrame(
            f"Raft group id {wire.group} or log index {wire.from_index} exceeds the maximum of {NUMBER_MAX}"
        )
    return GroupId(wire.group), LogIndex(wire.from_index)


def _encode_head(head: SnapshotHead) -> peer_pb2.SnapshotHead:
    return peer_pb2.SnapshotHead(
        index=head.meta.index,
        term=head.meta.term,
        membership=membership_to_proto(head.meta.membership),
        chain=head.chain,
        raft_start=head.raft_start,
        anchor_term=head.anchor.term,
        anchor_chain=head.anchor.chain,
        anchor_offset=head.anchor.offset,
        anchor_log_tick=head.anchor.log_tick,
        anchor_wall_ms=head.anchor.wall_ms,
        first_index=head.first_index,
        base=head.base,
    )


def _decode_head(wire: peer_pb2.SnapshotHead) -> SnapshotHead:
    numbers = (wire.index, wire.raft_start, wire.first_index)
    if not all(INDEX_MIN <= number <= NUMBER_MAX for number in numbers) or wire.raft_start > wire.index:
        raise MalformedFrame(
            f"a snapshot has an invalid index range: entries {wire.raft_start} to {wire.index}, sent from "
            f"{wire.first_index} on"
        )
    if not wire.anchor_term <= wire.term <= TERM_MAX or wire.term == 0:
        raise MalformedFrame(f"a snapshot has an invalid term range: {wire.anchor_term} to {wire.term}")
    if max(wire.anchor_offset, wire.anchor_log_tick, wire.anchor_wall_ms) > NUMBER_MAX:
        raise MalformedFrame("the offset or a timestamp at the start of a snapshot's log is too large")
    if not len(wire.chain) == len(wire.anchor_chain) == CHAIN_BYTES:
        raise MalformedFrame(f"the running checksum of a snapshot's log must be {CHAIN_BYTES} bytes long")
    return SnapshotHead(
        SnapshotMeta(LogIndex(wire.index), Term(wire.term), membership_from_proto(wire.membership)),
        wire.chain,
        LogIndex(wire.raft_start),
        LogAnchor(
            Term(wire.anchor_term),
            wire.anchor_chain,
            Offset(wire.anchor_offset),
            wire.anchor_log_tick,
            wire.anchor_wall_ms,
        ),
        LogIndex(wire.first_index),
        wire.base,
    )
