"""Encodes the batches of Raft messages and heartbeats between nodes (frames) as protobuf, and decodes them.

Encoding cuts a frame into *pieces*: serialised frames that may be concatenated, because joining the bytes of two
protobuf messages joins their repeated fields. So a queue holds bytes, its bounds are exact, and several pieces are sent
as one message without being packed twice.

Decoding trusts no peer. Invalid parts (numbers out of range, entries with a gap or a wrong checksum, a message from a
replica other than the stream's) are dropped and reported as faults. The rest of the frame is used.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from enum import IntEnum
from functools import lru_cache, partial
from typing import Any, cast

from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, Term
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
from raftmq.core.raft.types import Entry, EntryKind, SnapshotMeta
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.log_entry import decode as decode_entry
from raftmq.core.records.protobuf_wire import encode_field
from raftmq.core.records.raft_membership_codec import decode_membership, membership_from_proto, membership_to_proto
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import (
    DiskSpaceLevel,
    Frame,
    GroupMessage,
    LeaderNotice,
    LedGroupList,
    NodeHeartbeat,
    NodeHeartbeatAck,
)
from raftmq.node.transport.route_table import Offer

NUMBER_MAX = 2**63 - 1
"""The upper bound on indexes, rounds, group ids and store ids, so that other languages and the disk format can hold
them."""
TERM_MAX = 2**48
"""No cluster reaches this term: at one election per millisecond it takes 8,900 years. A larger term is bogus, and could
never be undone."""
NODE_MAX = 2**31 - 1
WALL_MS_MAX = 2**48
"""In milliseconds since 1970, this is the year 10889."""
PORT_MAX = 65_535
LARGE_ENTRY_BYTES = 64 * 1024


class MalformedFrame(ValueError):
    """A peer sent something invalid. The message goes to counters and logs, never to the peer."""


# -- encoding ------------------------------------------------------------------------------------------------------


class SendPriority(IntEnum):
    """The priority classes of Raft messages in a peer's send queue, from highest to lowest."""

    HEARTBEAT = 0
    """In this lane and the next only the newest piece is sent, because it supersedes the earlier ones."""
    HEARTBEAT_ACK = 1
    CONTROL = 2
    """Votes, responses and notices."""
    DATA = 3
    """All AppendEntries messages, including empty ones. They share a lane because one that overtakes another fails the
    log consistency check, which costs a round trip."""


@frozen
class EncodedFramePart:
    """A serialised part of a frame (a batch of Raft messages). Pieces that are sent together are concatenated, and form
    one frame again.
    """

    data: bytes
    lane: SendPriority


def encode_frame(frame: Frame) -> list[EncodedFramePart]:
    """Encode a batch of Raft messages (`frame`) as separately queued parts: one for every ``AppendEntries``, and at
    most one for each other priority class.
    """
    pieces: list[EncodedFramePart] = []
    if frame.heartbeat is not None:
        beat = peer_pb2.Frame()
        _encode_heartbeat(frame.heartbeat, beat.heartbeat)
        pieces.append(EncodedFramePart(beat.SerializeToString(), SendPriority.HEARTBEAT))
    if frame.heartbeat_ack is not None:
        ack = peer_pb2.Frame()
        _encode_heartbeat_ack(frame.heartbeat_ack, ack.heartbeat_ack)
        pieces.append(EncodedFramePart(ack.SerializeToString(), SendPriority.HEARTBEAT_ACK))
    control = None
    data: list[EncodedFramePart] = []
    for item in frame.messages:
        if isinstance(item.message, AppendEntries):
            data.append(EncodedFramePart(_encode_append(item.group, item.message), SendPriority.DATA))
        else:
            control = control or peer_pb2.Frame()
            _encode_message(item, control.messages.add())
    for notice in frame.notices:
        control = control or peer_pb2.Frame()
        control.notices.add(
            group=notice.group,
            term=notice.term,
            leader_node=notice.leader,
            in_sync=notice.in_sync,
            sequence=notice.sequence,
        )
    if control:
        pieces.append(EncodedFramePart(control.SerializeToString(), SendPriority.CONTROL))
    return pieces + data


def encode_message(item: GroupMessage) -> bytes:
    """Encode a frame that holds only the Raft message `item`."""
    message = item.message
    if type(message) is AppendEntries:
        return _encode_append(item.group, message)
    frame = peer_pb2.Frame()
    _encode_message(item, frame.messages.add())
    return frame.SerializeToString()


def _encode_append(group: GroupId, message: AppendEntries) -> bytes:
    if message.entries and message.entries[-1].size >= LARGE_ENTRY_BYTES:
        return _encode_large_append(group, message)
    frame = peer_pb2.Frame()
    wire = frame.messages.add()
    wire.CopyFrom(_message_template("append_entries", message.source, message.target))
    wire.group = group
    wire.term = message.term
    _fill_append_entries(message, wire.append_entries)
    return frame.SerializeToString()


def _encode_large_append(group: GroupId, message: AppendEntries) -> bytes:
    """Encode an append with one copy of its payloads, where protobuf would make three.

    The entries follow the other fields in a second ``append_entries``, which a parser merges into the first.
    """
    head = peer_pb2.RaftMessage()
    _encode_message(GroupMessage(group, replace(message, entries=())), head)
    entries: list[bytes] = []
    for entry in message.entries:
        sealed = entry.payload
        assert isinstance(sealed, LogEntry), "only sealed entries leave a node"
        header = encode_field(peer_pb2.WireEntry.HEADER_FIELD_NUMBER, [sealed.row])
        payload = encode_field(peer_pb2.WireEntry.PAYLOAD_FIELD_NUMBER, [sealed.payload])
        entries += encode_field(peer_pb2.AppendEntries.ENTRIES_FIELD_NUMBER, header + payload)
    body = encode_field(peer_pb2.RaftMessage.APPEND_ENTRIES_FIELD_NUMBER, entries)
    return b"".join(encode_field(peer_pb2.Frame.MESSAGES_FIELD_NUMBER, [head.SerializeToString(), *body]))


def _encode_heartbeat(heartbeat: NodeHeartbeat, to: peer_pb2.NodeHeartbeat) -> None:
    to.SetInParent()
    to.sequence = heartbeat.sequence
    to.led_version = heartbeat.led_version
    to.disk_level = heartbeat.disk
    to.wall_ms = heartbeat.wall_ms
    to.is_leaving = heartbeat.is_leaving
    to.downgrade_window_ms = heartbeat.downgrade_window_ms
    to.lateness_ms = heartbeat.lateness_ms
    to.is_backlogged = heartbeat.is_backlogged
    to.waiting_ms = heartbeat.waiting_ms
    to.has_read_errors = heartbeat.has_read_errors
    if heartbeat.led is not None:
        assert heartbeat.led.version == heartbeat.led_version, "a led set travels with its own version"
        to.led_set.SetInParent()  # an empty set differs from an absent one
        to.kafka_host, to.kafka_port = heartbeat.kafka_address or ("", 0)
        for key, host, port in heartbeat.listener_addresses:
            to.listener_addresses.add(key=key, host=host, port=port)
        to.led_since = heartbeat.led.since
        _encode_terms(heartbeat.led.terms, to.led_set)


def _encode_heartbeat_ack(ack: NodeHeartbeatAck, to: peer_pb2.NodeHeartbeatAck) -> None:
    to.SetInParent()
    to.sequence = ack.sequence
    to.led_version = ack.led_version
    to.takes_changes = True  # or release 0.8.0 sends the whole list each time
    _encode_terms(ack.disputed, to.disputed)


def _encode_terms(terms: dict[GroupId, Term], to: peer_pb2.LedSet) -> None:
    if not terms:
        return
    groups = sorted(terms)
    to.groups.extend(groups)
    to.terms.extend([terms[group] for group in groups])


def _encode_message(item: GroupMessage, to: peer_pb2.RaftMessage) -> None:
    """Encode a Raft message directly into the protobuf `to`, which avoids copying its log entries into the frame."""
    message = item.message
    name, fill = _ENCODERS[type(message)]
    to.CopyFrom(_message_template(name, message.source, message.target))
    to.group = item.group
    to.term = message.term
    fill(message, getattr(to, name))


@lru_cache(maxsize=1_024)
def _message_template(body: str, source: ReplicaId, target: ReplicaId) -> peer_pb2.RaftMessage:
    """Return a protobuf template for Raft messages of type `body` from `source` to `target`. The caller must not modify
    it.
    """
    head = peer_pb2.RaftMessage()
    head.source.node, head.source.store = source
    head.target.node, head.target.store = target
    getattr(head, body).SetInParent()  # a body of zeros is still a body
    return head


def _fill_request_vote(message: RequestVote, to: peer_pb2.RequestVote) -> None:
    to.last_index = message.last_index
    to.last_term = message.last_term
    to.pre_vote = message.pre_vote
    to.transfer = message.transfer


def _fill_vote_reply(message: VoteReply, to: peer_pb2.VoteReply) -> None:
    to.granted = message.granted
    to.pre_vote = message.pre_vote


def _fill_append_entries(message: AppendEntries, to: peer_pb2.AppendEntries) -> None:
    to.prev_index = message.prev_index
    to.prev_term = message.prev_term
    to.commit_index = message.commit_index
    to.admission = message.admission
    for entry in message.entries:
        sealed = entry.payload
        assert isinstance(sealed, LogEntry), "only sealed entries leave a node"
        to.entries.add(header=sealed.row, payload=sealed.payload)


def _fill_append_reply(message: AppendReply, to: peer_pb2.AppendReply) -> None:
    to.match_index = message.match_index
    to.rejected = message.rejected
    to.prev_index = message.prev_index
    to.hint_term = message.hint_term
    to.suspect = message.suspect
    to.commit_index = message.commit_index
    to.admission = message.admission


def _fill_heartbeat(message: Heartbeat, to: peer_pb2.Heartbeat) -> None:
    to.commit_index = message.commit_index
    to.round = message.round


def _fill_heartbeat_reply(message: HeartbeatReply, to: peer_pb2.HeartbeatReply) -> None:
    to.round = message.round


def _fill_install_snapshot(message: InstallSnapshot, to: peer_pb2.InstallSnapshot) -> None:
    to.index = message.snapshot.index
    to.term = message.snapshot.term
    to.membership.CopyFrom(membership_to_proto(message.snapshot.membership))
    to.admission = message.admission


def _fill_timeout_now(message: TimeoutNow, to: peer_pb2.TimeoutNow) -> None:
    """Do nothing, because this message has no fields."""


# -- decoding ------------------------------------------------------------------------------------------------------


@frozen
class DecodedFrame:
    """The result of decoding a batch of Raft messages (frame): its valid part, and the errors found in the rest."""

    frame: Frame
    faults: tuple[str, ...] = ()


def parse_frame(data: bytes) -> peer_pb2.Frame:
    """Parse bytes from a stream. Raises MalformedFrame if they are not a protobuf ``Frame``."""
    try:
        return peer_pb2.Frame.FromString(data)
    except DecodeError as error:
        raise MalformedFrame(str(error)) from None


def decode_frame(message: peer_pb2.Frame, source: ReplicaId, target: ReplicaId) -> DecodedFrame:
    """Decode and validate a batch of Raft messages (frame) that `target` received on a stream opened by `source`. This
    never raises.
    """
    faults: list[str] = []
    heartbeat = ack = None
    if message.HasField("heartbeat"):
        heartbeat = _decode_or_skip(faults, _decode_heartbeat, message.heartbeat)
    if message.HasField("heartbeat_ack"):
        ack = _decode_or_skip(faults, _decode_heartbeat_ack, message.heartbeat_ack)
    messages: list[GroupMessage] = []
    for item in message.messages:
        try:
            messages.append(_decode_message(item, source, target))
        except (MalformedFrame, CorruptEntry) as error:
            faults.append(str(error))
    notices: tuple[LeaderNotice, ...] = ()
    if message.notices:
        notices = tuple(filter(None, map(partial(_decode_or_skip, faults, _decode_leader_notice), message.notices)))
    return DecodedFrame(Frame(heartbeat, ack, tuple(messages), notices), tuple(faults))


def _decode_or_skip[Wire, Domain](faults: list[str], decode: Callable[[Wire], Domain], wire: Wire) -> Domain | None:
    """Return the decoded part of a frame. If it is invalid, add the reason to `faults` and return None."""
    try:
        return decode(wire)
    except MalformedFrame as error:
        faults.append(str(error))
        return None


def _check_limit(value: int, what: str, limit: int = NUMBER_MAX) -> int:
    if value > limit:
        raise _too_large_error((what, value, limit))
    return value


def _too_large_error(*numbers: tuple[str, int, int]) -> MalformedFrame:
    """Return the error for the first of `numbers`, each a name, a value and a limit, that exceeds its limit."""
    what, value, limit = next(number for number in numbers if number[1] > number[2])
    return MalformedFrame(f"{what} {value} exceeds the maximum of {limit}")


def _validate_index(value: int) -> LogIndex:
    return LogIndex(_check_limit(value, "index"))


def _validate_term(value: int) -> Term:
    return Term(_check_limit(value, "term", TERM_MAX))


def _validate_group_id(value: int) -> GroupId:
    return GroupId(_check_limit(value, "group"))


def node_id(value: int) -> NodeId:
    """Validate a node id from the wire. Raises MalformedFrame unless it is between 1 and 2**31 - 1."""
    if not 1 <= value <= NODE_MAX:
        raise MalformedFrame(f"{value} is not a valid node id")
    return NodeId(value)


_DISK_LEVELS = {level.value: level for level in DiskSpaceLevel}


def _decode_heartbeat(wire: peer_pb2.NodeHeartbeat) -> NodeHeartbeat:
    version = _check_limit(wire.led_version, "version of a led set")
    since = _check_limit(wire.led_since, "version of a led set")
    led = LedGroupList(version, _decode_terms(wire.led_set), since) if wire.HasField("led_set") else None
    # Treat an unknown disk level from a newer release as the worst known level.
    disk = _DISK_LEVELS.get(wire.disk_level, DiskSpaceLevel.FULL)
    wall_ms = _check_limit(wire.wall_ms, "wall clock", WALL_MS_MAX)
    window_ms = _check_limit(wire.downgrade_window_ms, "downgrade window")
    kafka_port = _check_limit(wire.kafka_port, "port for Kafka's clients", PORT_MAX)
    addresses = wire.listener_addresses
    return NodeHeartbeat(
        _check_limit(wire.sequence, "sequence"),
        version,
        led,
        disk,
        wall_ms,
        wire.is_leaving,
        window_ms,
        wire.lateness_ms,
        (wire.kafka_host, kafka_port) if kafka_port else None,
        tuple(map(_decode_listener_address, addresses)) if addresses else (),
        wire.is_backlogged,
        wire.waiting_ms,
        wire.has_read_errors,
    )


def _decode_listener_address(wire: peer_pb2.ListenerAddress) -> tuple[str, str, int]:
    return wire.key, wire.host, _check_limit(wire.port, "port of a listener", PORT_MAX)


def _decode_heartbeat_ack(wire: peer_pb2.NodeHeartbeatAck) -> NodeHeartbeatAck:
    return NodeHeartbeatAck(
        _check_limit(wire.sequence, "sequence"),
        _check_limit(wire.led_version, "version of a led set"),
        _decode_terms(wire.disputed) if wire.HasField("disputed") else {},
    )


def _decode_terms(wire: peer_pb2.LedSet) -> dict[GroupId, Term]:
    if len(wire.groups) != len(wire.terms):
        raise MalformedFrame(
            f"a heartbeat needs one term per Raft group, but lists {len(wire.groups)} groups with "
            f"{len(wire.terms)} terms"
        )
    terms = dict(zip(wire.groups, wire.terms, strict=True))
    if len(terms) != len(wire.groups):
        raise MalformedFrame("a heartbeat lists the same Raft group twice")
    if terms:  # there may be thousands of groups: check only the largest values
        _validate_group_id(max(wire.groups))
        _validate_term(max(wire.terms))
    return cast(dict[GroupId, Term], terms)


def _decode_leader_notice(wire: peer_pb2.LeaderNotice) -> LeaderNotice:
    return LeaderNotice(
        _validate_group_id(wire.group),
        _validate_term(wire.term),
        node_id(wire.leader_node),
        tuple(map(node_id, wire.in_sync)),
        _check_limit(wire.sequence, "sequence"),
    )


def _decode_message(wire: Any, source: ReplicaId, target: ReplicaId) -> GroupMessage:
    """Validate and decode a protobuf ``RaftMessage``. Raises MalformedFrame. `wire` is typed ``Any`` to avoid casts on
    this hot path.
    """
    sender = wire.source
    receiver = wire.target
    group = wire.group
    term = wire.term
    address = source, target, term
    if (sender.node, sender.store) != source:
        raise MalformedFrame(
            f"the message is from n{sender.node}/{sender.store:x}, but arrived on the stream of {source}"
        )
    if (receiver.node, receiver.store) != target:
        raise MalformedFrame(f"the message is for n{receiver.node}/{receiver.store:x}, but it reached {target}")
    name = wire.WhichOneof("body")
    if name is None:
        raise MalformedFrame("the Raft message has a missing or unknown body")
    if group > NUMBER_MAX or term > TERM_MAX:
        raise _too_large_error(("group", group, NUMBER_MAX), ("term", term, TERM_MAX))
    return GroupMessage(group, _DECODERS[name](address, getattr(wire, name)))


_Address = tuple[ReplicaId, ReplicaId, Term]


def _decode_request_vote(address: _Address, wire: peer_pb2.RequestVote) -> Message:
    return RequestVote(
        *address, _validate_index(wire.last_index), _validate_term(wire.last_term), wire.pre_vote, wire.transfer
    )


def _decode_vote_reply(address: _Address, wire: peer_pb2.VoteReply) -> Message:
    return VoteReply(*address, wire.granted, wire.pre_vote)


def _decode_append_entries(address: _Address, wire: Any) -> Message:
    source, target, leader_term = address
    index, term = prev_index, prev_term = wire.prev_index, wire.prev_term
    entries = []
    for item in wire.entries:
        sealed = decode_entry(item.header, item.payload)
        if sealed.index != index + 1 or not term <= sealed.term <= leader_term:
            raise MalformedFrame(
                f"an AppendEntries of term {leader_term} has an invalid sequence: entry ({sealed.index}, term "
                f"{sealed.term}) cannot follow ({index}, term {term})"
            )
        index = sealed.index
        term = sealed.term
        kind = sealed.kind
        membership = decode_membership(sealed.inline) if kind is EntryKind.MEMBERSHIP else None
        entries.append(Entry(index, term, kind, sealed, sealed.size, membership))
    commit = wire.commit_index
    admission = wire.admission
    if (largest := max(index, commit, admission)) > NUMBER_MAX or prev_term > TERM_MAX:
        raise _too_large_error(
            ("term", prev_term, TERM_MAX), ("log index or membership change number", largest, NUMBER_MAX)
        )
    return AppendEntries(source, target, leader_term, prev_index, prev_term, tuple(entries), commit, admission)


def _decode_append_reply(address: _Address, wire: Any) -> Message:
    match = wire.match_index
    prev = wire.prev_index
    commit = wire.commit_index
    admission = wire.admission
    if (largest := max(match, prev, commit, admission)) > NUMBER_MAX or wire.hint_term > TERM_MAX:
        raise _too_large_error(
            ("log index or membership change number", largest, NUMBER_MAX), ("term", wire.hint_term, TERM_MAX)
        )
    return AppendReply(*address, match, wire.rejected, prev, wire.hint_term, wire.suspect, commit, admission)


def _decode_group_heartbeat(address: _Address, wire: peer_pb2.Heartbeat) -> Message:
    return Heartbeat(*address, _validate_index(wire.commit_index), _check_limit(wire.round, "round"))


def _decode_heartbeat_reply(address: _Address, wire: peer_pb2.HeartbeatReply) -> Message:
    return HeartbeatReply(*address, _check_limit(wire.round, "round"))


def _decode_install_snapshot(address: _Address, wire: peer_pb2.InstallSnapshot) -> Message:
    membership = membership_from_proto(wire.membership)
    meta = SnapshotMeta(_validate_index(wire.index), _validate_term(wire.term), membership)
    return InstallSnapshot(*address, meta, _check_limit(wire.admission, "admission"))


def _decode_timeout_now(address: _Address, wire: peer_pb2.TimeoutNow) -> Message:
    return TimeoutNow(*address)


# Each row has a message class, its field in the oneof, its encoder and its decoder.
_BODIES: tuple[tuple[type[Message], str, Callable[[Any, Any], None], Callable[[_Address, Any], Message]], ...] = (
    (RequestVote, "request_vote", _fill_request_vote, _decode_request_vote),
    (VoteReply, "vote_reply", _fill_vote_reply, _decode_vote_reply),
    (AppendEntries, "append_entries", _fill_append_entries, _decode_append_entries),
    (AppendReply, "append_reply", _fill_append_reply, _decode_append_reply),
    (Heartbeat, "heartbeat", _fill_heartbeat, _decode_group_heartbeat),
    (HeartbeatReply, "heartbeat_reply", _fill_heartbeat_reply, _decode_heartbeat_reply),
    (InstallSnapshot, "install_snapshot", _fill_install_snapshot, _decode_install_snapshot),
    (TimeoutNow, "timeout_now", _fill_timeout_now, _decode_timeout_now),
)
_ENCODERS = {kind: (name, fill) for kind, name, fill, _ in _BODIES}
_DECODERS = {name: decode for _, name, _, decode in _BODIES}


# -- offers ------------------------------------------------------------------------------------------------------------


def encode_relay_offer(offer: Offer) -> bytes:
    routes = [peer_pb2.RelayRoute(to_node=node, relays=path) for node, path in offer.items()]
    return peer_pb2.SendResponse(offer=peer_pb2.RelayOffer(routes=routes)).SerializeToString()


def decode_relay_offer(response: bytes) -> Offer:
    """Return the offer in a ``SendResponse``. A malformed one offers nothing."""
    try:
        routes = peer_pb2.SendResponse.FromString(response).offer.routes
    except DecodeError:
        return {}
    return {NodeId(route.to_node): tuple(map(NodeId, route.relays)) for route in routes}
