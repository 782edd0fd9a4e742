"""Peer frames survive encoding and decoding, and their pieces can be concatenated."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, StoreId, Term
from raftmq.core.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raftmq.core.raft.types import Entry, EntryKind, Membership, SnapshotMeta
from raftmq.core.records.raft_membership_codec import encode_membership
from raftmq.node.io_interfaces import (
    DiskSpaceLevel,
    Frame,
    GroupMessage,
    LeaderNotice,
    LedGroupList,
    NodeHeartbeat,
    NodeHeartbeatAck,
)
from raftmq.node.transport import codec
from raftmq.node.transport.codec import TERM_MAX, DecodedFrame, SendPriority, decode_frame, encode_frame, parse_frame
from tests.node.storage.build import sealed

pytestmark = pytest.mark.extended

ME = ReplicaId(NodeId(2), StoreId(2_000))
PEER = ReplicaId(NodeId(1), StoreId(1_000))

terms = st.integers(0, TERM_MAX).map(Term)
indexes = st.integers(0, 2**63 - 1).map(LogIndex)
groups = st.integers(0, 2**63 - 1).map(GroupId)
counters = st.integers(0, 2**63 - 1)
nodes = st.integers(1, 2**31 - 1).map(NodeId)
replicas = st.builds(ReplicaId, nodes, st.integers(1, 2**63 - 1).map(StoreId))
address = (st.just(PEER), st.just(ME))


@st.composite
def memberships(draw: st.DrawFn) -> Membership:
    members = draw(st.lists(replicas, min_size=1, max_size=7, unique=True))
    voters = draw(st.integers(1, len(members)))
    outgoing = draw(st.sets(st.sampled_from(members[:voters])))
    return Membership(frozenset(members[:voters]), frozenset(outgoing), frozenset(members[voters:]))


@st.composite
def appends(draw: st.DrawFn) -> AppendEntries:
    previous = draw(st.integers(0, 2**62))
    rising = sorted(draw(st.lists(st.integers(0, TERM_MAX), min_size=2, max_size=6)))
    entries = []
    for position, term in enumerate(rising[1:-1], 1):
        kind = draw(st.sampled_from(EntryKind))
        membership = draw(memberships()) if kind is EntryKind.MEMBERSHIP else None
        inline = draw(st.binary(max_size=20)) if membership is None else encode_membership(membership)
        entry = sealed(
            index=previous + position, term=term, kind=kind, base_offset=7, log_tick=3, wall_ms=4, inline=inline,
            payload=draw(st.binary(max_size=50)),
        )  # fmt: skip
        entries.append(Entry(entry.index, entry.term, kind, entry, entry.size, membership))
    before = LogIndex(previous), Term(rising[0])
    return AppendEntries(PEER, ME, Term(rising[-1]), *before, tuple(entries), draw(indexes), draw(counters))


messages: st.SearchStrategy[Message] = st.one_of(
    appends(),
    st.builds(RequestVote, *address, terms, indexes, terms, st.booleans(), st.booleans()),
    st.builds(VoteReply, *address, terms, st.booleans(), st.booleans()),
    st.builds(AppendReply, *address, terms, indexes, st.booleans(), indexes, terms, st.booleans(), indexes, counters),
    st.builds(Heartbeat, *address, terms, indexes, counters),
    st.builds(HeartbeatReply, *address, terms, counters),
    st.builds(InstallSnapshot, *address, terms, st.builds(SnapshotMeta, indexes, terms, memberships()), counters),
    st.builds(TimeoutNow, *address, terms),
)
term_maps = st.dictionaries(groups, terms, max_size=5)


@st.composite
def heartbeats(draw: st.DrawFn) -> NodeHeartbeat:
    version = draw(counters)
    led = LedGroupList(version, draw(term_maps), draw(counters)) if draw(st.booleans()) else None
    disk = draw(st.sampled_from(DiskSpaceLevel))
    wall_ms = draw(st.integers(0, 2**48))
    is_leaving = draw(st.booleans())
    kafka = None if led is None else draw(st.none() | st.tuples(st.text(max_size=9), st.integers(1, 65_535)))
    return NodeHeartbeat(draw(counters), version, led, disk, wall_ms, is_leaving, draw(counters), 0, kafka)


frames = st.builds(
    Frame,
    st.none() | heartbeats(),
    st.none() | st.builds(NodeHeartbeatAck, counters, counters, term_maps),
    st.lists(st.builds(GroupMessage, groups, messages), max_size=6).map(tuple),
    st.lists(st.builds(LeaderNotice, groups, terms, nodes, st.lists(nodes, max_size=5).map(tuple)), max_size=3).map(
        tuple
    ),
)


def decoded(data: bytes) -> DecodedFrame:
    return decode_frame(parse_frame(data), PEER, ME)


def in_lane_order(frame: Frame) -> Frame:
    """The same frame with its appends last."""
    lanes = sorted(frame.messages, key=lambda item: isinstance(item.message, AppendEntries))
    return Frame(frame.heartbeat, frame.heartbeat_ack, tuple(lanes), frame.notices)


@given(frames)
@settings(max_examples=150, deadline=None)
def test_peer_frame_round_trips_through_the_codec(frame: Frame) -> None:
    pieces = encode_frame(frame)
    assert decoded(b"".join(piece.data for piece in pieces)) == DecodedFrame(in_lane_order(frame))


@given(appends(), groups)
@settings(max_examples=100, deadline=None)
def test_append_that_is_encoded_without_protobuf_has_the_same_fields(message: AppendEntries, group: GroupId) -> None:
    item = GroupMessage(group, message)
    with patch.object(codec, "LARGE_ENTRY_BYTES", 0):
        by_hand = codec.encode_message(item)
    assert parse_frame(by_hand) == parse_frame(codec.encode_message(item))


@given(frames, frames)
@settings(max_examples=50, deadline=None)
def test_peer_frame_encoding_is_deterministic_and_concatenated_chunks_decode_as_one_frame(
    first: Frame, second: Frame
) -> None:
    assert encode_frame(first) == encode_frame(first)
    data = [piece for frame in (first, second) for piece in encode_frame(frame) if piece.lane >= SendPriority.CONTROL]
    whole = decoded(b"".join(piece.data for piece in data)).frame
    parts = [decoded(piece.data).frame for piece in data]
    assert whole.messages == tuple(message for part in parts for message in part.messages)
    assert whole.notices == tuple(notice for part in parts for notice in part.notices)


def test_empty_peer_frame_encodes_to_nothing() -> None:
    assert encode_frame(Frame()) == []


def test_peer_messages_with_only_zero_fields_round_trip() -> None:
    """The frame has several kinds of Raft message, a heartbeat and its acknowledgement, all with default values."""
    zero = (PEER, ME, Term(0))
    frame = Frame(
        NodeHeartbeat(0, 0, LedGroupList(0, {})),
        NodeHeartbeatAck(0, 0, {}),
        (
            GroupMessage(GroupId(0), RequestVote(*zero, LogIndex(0), Term(0))),
            GroupMessage(GroupId(0), VoteReply(*zero, granted=False)),
            GroupMessage(GroupId(0), AppendReply(*zero, LogIndex(0))),
            GroupMessage(GroupId(0), Heartbeat(*zero, LogIndex(0))),
            GroupMessage(GroupId(0), HeartbeatReply(*zero)),
            GroupMessage(GroupId(0), TimeoutNow(*zero)),
            GroupMessage(GroupId(0), AppendEntries(*zero, LogIndex(0), Term(0), (), LogIndex(0))),
        ),
    )
    assert decoded(b"".join(piece.data for piece in encode_frame(frame))) == DecodedFrame(frame)


def test_peer_heartbeat_without_its_list_of_raft_groups_that_the_node_leads_round_trips() -> None:
    (piece,) = encode_frame(Frame(NodeHeartbeat(1, 5, None)))
    assert decoded(piece.data).frame.heartbeat == NodeHeartbeat(1, 5, None)


def test_frame_encoder_tags_heartbeats_control_messages_and_appends_with_their_priority() -> None:
    zero = (PEER, ME, Term(1))
    probe = AppendEntries(*zero, LogIndex(0), Term(0), (), LogIndex(0))
    frame = Frame(
        NodeHeartbeat(1, 5, None),
        NodeHeartbeatAck(1, 5, {}),
        (
            GroupMessage(GroupId(1), probe),
            GroupMessage(GroupId(2), TimeoutNow(*zero)),
            GroupMessage(GroupId(3), probe),
        ),
    )
    lanes = [
        SendPriority.HEARTBEAT,
        SendPriority.HEARTBEAT_ACK,
        SendPriority.CONTROL,
        SendPriority.DATA,
        SendPriority.DATA,
    ]
    assert [piece.lane for piece in encode_frame(frame)] == lanes
