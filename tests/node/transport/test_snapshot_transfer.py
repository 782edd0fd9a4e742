"""Snapshot transfer: the encoding of parts, the stream between two nodes, and invalid parts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import replace

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import GroupId, LogIndex, NodeId, Offset, ReplicaId, StoreId, Term
from raftmq.core.raft.types import Membership, SnapshotMeta
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import Unavailable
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
from raftmq.node.transport.codec import MalformedFrame
from raftmq.node.transport.snapshot_codec import decode_fetch_request, decode_part, encode_part
from tests.node.storage.build import sealed

from .nodes import Node

TWO = NodeId(2)
MEMBERS = Membership(frozenset(ReplicaId(NodeId(n), StoreId(n)) for n in (1, 2, 3)))
HEAD = SnapshotHead(
    SnapshotMeta(LogIndex(9), Term(4), MEMBERS),
    b"chain--9",
    LogIndex(7),
    LogAnchor(Term(3), b"chain--6", Offset(60), 600, 1_700_000_000_000),
    LogIndex(8),
)


def entry(index: int, payload: bytes = b"payload") -> LogEntry:
    return sealed(index=index, term=4, base_offset=index, log_tick=1, wall_ms=1, inline=b"header", payload=payload)


ENTRIES = SnapshotEntries((entry(8), entry(9, bytes(300_000))))
STATE = SnapshotState(((StateKind.APPLIED, b"", b"row"), (StateKind.PRODUCER, b"12345678", b"")))
END = SnapshotEnd(bytes(16))
BASE = SnapshotSegment(((Offset(3), b"a record"), (Offset(7), b"")))
OTHERS: list[SnapshotPart] = [SnapshotEntries(()), SnapshotState(()), replace(HEAD, base=b"a row")]
PARTS: list[SnapshotPart] = [HEAD, ENTRIES, BASE, STATE, END, *OTHERS]


@pytest.mark.parametrize("part", PARTS, ids=lambda part: type(part).__name__)
def test_snapshot_part_round_trips_through_the_codec(part: SnapshotPart) -> None:
    wire = peer_pb2.SnapshotPart.FromString(encode_part(part).SerializeToString())
    assert decode_part(wire) == part


async def test_snapshot_parts_arrive_unchanged_and_in_order(pair: tuple[Node, Node]) -> None:
    one, two = pair
    two.snapshot = list(PARTS)
    arrived = [part async for part in one.transport.fetch_snapshot(TWO, GroupId(5), LogIndex(8))]
    assert arrived == PARTS
    assert two.snapshots_asked == [(5, 8)]


async def test_interrupted_snapshot_stream_yields_its_parts_then_fails(pair: tuple[Node, Node]) -> None:
    one, two = pair
    two.snapshot = [HEAD, ENTRIES, Unavailable("trimmed meanwhile")]
    arrived: list[SnapshotPart] = []
    with pytest.raises(Unavailable, match="trimmed meanwhile"):
        arrived.extend([part async for part in _noted(one, arrived)])
    assert arrived == [HEAD, ENTRIES]


async def _noted(node: Node, arrived: list[SnapshotPart]) -> AsyncIterator[SnapshotPart]:
    async for part in node.transport.fetch_snapshot(TWO, GroupId(5), LogIndex(0)):
        arrived.append(part)
        yield part


async def test_snapshot_fetch_from_an_offline_or_foreign_node_is_unavailable(pair: tuple[Node, Node]) -> None:
    one, two = pair
    two.server.cluster_id = "another"
    for node in (TWO, NodeId(7)):
        with pytest.raises(Unavailable):
            [part async for part in one.transport.fetch_snapshot(node, GroupId(5), LogIndex(0))]
    await two.server.close()
    with pytest.raises(Unavailable):
        [part async for part in one.transport.fetch_snapshot(TWO, GroupId(5), LogIndex(0))]
    assert two.snapshots_asked == []


def head(change: Callable[[peer_pb2.SnapshotHead], object]) -> peer_pb2.SnapshotPart:
    wire = encode_part(HEAD)
    change(wire.head)
    return wire


def entries(change: Callable[[peer_pb2.WireEntry], object]) -> peer_pb2.SnapshotPart:
    wire = encode_part(ENTRIES)
    change(wire.entries.entries[0])
    return wire


@pytest.mark.parametrize(
    "wire",
    [
        peer_pb2.SnapshotPart(),
        head(lambda h: setattr(h, "index", 0)),
        head(lambda h: setattr(h, "index", 2**63)),
        head(lambda h: setattr(h, "index", 6)),
        head(lambda h: setattr(h, "raft_start", 0)),
        head(lambda h: setattr(h, "first_index", 2**64 - 1)),
        head(lambda h: setattr(h, "term", 2)),
        head(lambda h: setattr(h, "term", 2**60)),
        head(lambda h: setattr(h, "anchor_offset", 2**63)),
        head(lambda h: setattr(h, "chain", b"short")),
        head(lambda h: setattr(h, "anchor_chain", b"")),
        head(lambda h: h.ClearField("membership")),
        head(lambda h: setattr(h.membership.voters[0], "node", 0)),
        entries(lambda e: setattr(e, "header", e.header[:-1])),
        entries(lambda e: setattr(e, "payload", b"another")),
        entries(lambda e: setattr(e, "payload", b"")),
        peer_pb2.SnapshotPart(state=peer_pb2.SnapshotState(rows=[peer_pb2.StateRow(kind=99)])),
    ],
)
def test_invalid_snapshot_part_is_rejected(wire: peer_pb2.SnapshotPart) -> None:
    with pytest.raises(MalformedFrame):
        decode_part(wire)


@settings(max_examples=200, deadline=None)
@given(st.sampled_from(PARTS[:3]), st.data())
def test_corrupted_snapshot_part_decodes_or_raises_a_decode_error(part: SnapshotPart, data: st.DataObject) -> None:
    whole = encode_part(part).SerializeToString()[:400]
    at = data.draw(st.integers(0, len(whole) - 1))
    damaged = whole[:at] + bytes([whole[at] ^ data.draw(st.integers(1, 255))]) + whole[at + 1 :]
    try:
        decoded = decode_part(peer_pb2.SnapshotPart.FromString(damaged))
    except MalformedFrame, DecodeError:
        return
    assert isinstance(decoded, SnapshotPart)


@pytest.mark.parametrize("field", ["group", "from_index"])
def test_snapshot_request_with_an_out_of_range_field_is_rejected(field: str) -> None:
    wire = peer_pb2.FetchSnapshotRequest(group=1, from_index=2)
    assert decode_fetch_request(wire) == (1, 2)
    setattr(wire, field, 2**63)
    with pytest.raises(MalformedFrame):
        decode_fetch_request(wire)
