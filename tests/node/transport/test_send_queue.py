"""The send queue of one stream: its lanes, its limits, and which pieces are merged."""

from __future__ import annotations

from raftmq.node.io_interfaces import Channel
from raftmq.node.transport.codec import EncodedFramePart, SendPriority
from raftmq.node.transport.send_queue import MESSAGE_BYTES, SendQueue, SendQueueLimits


def data(text: bytes) -> EncodedFramePart:
    return EncodedFramePart(text, SendPriority.DATA)


def control(text: bytes) -> EncodedFramePart:
    return EncodedFramePart(text, SendPriority.CONTROL)


def heartbeat(text: bytes) -> EncodedFramePart:
    return EncodedFramePart(text, SendPriority.HEARTBEAT)


def drained(outbox: SendQueue) -> list[bytes]:
    return list(iter(outbox.take, None))


def test_send_queue_puts_control_before_data_and_keeps_order_within_each() -> None:
    outbox = SendQueue(SendQueueLimits())
    for pieces in ([data(b"d1")], [control(b"c1"), data(b"d2")], [control(b"c2")]):
        assert outbox.offer(pieces)
    assert drained(outbox) == [b"c1c2d1d2"]


def test_peer_send_queue_merges_small_frames_up_to_the_maximum_message_size() -> None:
    outbox = SendQueue(SendQueueLimits())
    half = bytes(MESSAGE_BYTES // 2)
    assert outbox.offer([data(half), data(half), data(b"next")])
    assert drained(outbox) == [half + half, b"next"]


def test_peer_send_queue_sends_a_frame_above_the_maximum_message_size_unmerged() -> None:
    outbox = SendQueue(SendQueueLimits())
    large = bytes(MESSAGE_BYTES + 1)
    assert outbox.offer([data(b"before"), data(large), data(b"after")])
    assert drained(outbox) == [b"before", large, b"after"]


def test_send_queue_keeps_only_the_newest_heartbeat_and_merges_the_rest() -> None:
    """If every heartbeat were sent, nothing else ever would be."""
    outbox = SendQueue(SendQueueLimits())
    for turn in range(3):
        for number in range(10):
            assert outbox.offer(
                [heartbeat(b"h%d" % number), EncodedFramePart(b"a%d" % number, SendPriority.HEARTBEAT_ACK)]
            )
            assert outbox.offer([data(b"d")])
        assert outbox.offer([control(b"v%d" % turn)])
        assert (outbox.part_count, outbox.bytes) == (13, 16)
        assert outbox.take() == b"h9a9v%d" % turn + b"d" * 10
    assert (outbox.part_count, outbox.bytes, outbox.take()) == (0, 0, None)


def test_peer_send_queue_rejects_a_whole_frame_if_any_part_would_exceed_its_limits() -> None:
    outbox = SendQueue(SendQueueLimits(max_pieces=3, max_bytes=10))
    assert outbox.offer([data(b"1234")])
    assert not outbox.offer([data(b"5"), data(b"123456")]), "over the bytes"
    assert not outbox.offer([data(b"")] * 3), "over the pieces"
    assert (outbox.part_count, outbox.bytes) == (1, 4)
    assert outbox.offer([data(b"5"), data(b"12345")]), "just fits"
    assert drained(outbox) == [b"1234512345"]


def test_empty_send_queue_accepts_a_frame_of_any_size() -> None:
    outbox = SendQueue(SendQueueLimits(max_pieces=1, max_bytes=1))
    assert outbox.offer([data(b"12"), data(b"34")])
    assert drained(outbox) == [b"1234"]


def test_queued_data_does_not_block_control_messages_or_heartbeats() -> None:
    outbox = SendQueue(SendQueueLimits(max_pieces=3, max_bytes=10))
    assert outbox.offer([data(b"larger than all")])
    for _ in range(3):
        assert outbox.offer([control(b"v")])
    assert not outbox.offer([control(b"v")]), "that lane has its bounds too"
    assert outbox.offer([heartbeat(b"h")])
    assert outbox.take() == b"hvvvlarger than all"
    assert outbox.offer([control(b"12345678")])
    assert not outbox.offer([control(b"345")])
    assert not outbox.offer([control(b"v"), data(b"dd")])


def test_peer_send_queue_is_empty_after_its_frames_are_taken_or_cleared() -> None:
    outbox = SendQueue(SendQueueLimits(max_bytes=4))
    assert outbox.offer([data(b"1234")])
    assert outbox.take() == b"1234"
    assert (outbox.part_count, outbox.bytes) == (0, 0)
    assert outbox.offer([data(b"12"), control(b"3")])
    assert outbox.offer([heartbeat(b"h")])
    outbox.clear()
    assert (outbox.part_count, outbox.bytes, outbox.take()) == (0, 0, None)


def test_peer_send_queue_signals_backpressure_for_log_entries_well_before_it_is_full() -> None:
    outbox = SendQueue(SendQueueLimits(max_pieces=4, max_bytes=1_600))
    assert outbox.has_room(Channel.BULK, 99)
    assert not outbox.has_room(Channel.BULK, 100)
    assert outbox.offer([data(bytes(60))])
    assert outbox.has_room(Channel.BULK, 39)
    assert not outbox.has_room(Channel.BULK, 40)
    assert outbox.has_room(Channel.RAFT, 139)
    assert not outbox.has_room(Channel.RAFT, 140)
    assert outbox.offer([data(b"")])
    assert not outbox.has_room(Channel.RAFT, 0), "two pieces of four"
    assert SendQueue(SendQueueLimits(max_pieces=1, max_bytes=1)).has_room(Channel.BULK, 0), (
        "an empty queue takes any frame"
    )
