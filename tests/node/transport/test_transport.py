"""The contract of ``interfaces.Transport``, tested on two nodes with links from the first to the second."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
import pytest_asyncio

from raftmq.common.ids import NodeId
from raftmq.node.io_interfaces import Channel, Frame
from raftmq.node.transport.send_queue import SendQueueLimits
from raftmq.node.transport.transport import GrpcTransport

from .nodes import Node, Recorder, append, heartbeat, info, reply

TWO = NodeId(2)
LARGE = bytes(300_000)
LIMITS = SendQueueLimits(max_pieces=200)


class Pair(NamedTuple):
    """Node 1 sends, node 2 receives."""

    transport: GrpcTransport
    sender: Recorder
    receiver: Recorder

    def stall(self, channel: Channel) -> None:
        """Block the socket until the test next awaits, with an empty message ahead of whatever is sent."""
        call = self.transport._peers[TWO].links[channel]._call
        call.connection.pause_writing()
        call.send(b"")
        asyncio.get_running_loop().call_soon(call.connection.resume_writing)


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[Pair]:
    one = await Node(1, limits=LIMITS).start()
    two = await Node(2).start()
    one.transport.set_peers({TWO: ("127.0.0.1", two.port)})
    await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
    yield Pair(one.transport, one.recorder, two.recorder)
    await one.stop()
    await two.stop()


async def test_transport_connects_both_its_raft_control_and_bulk_data_channels_to_a_peer(pair: Pair) -> None:
    assert sorted(pair.sender.ups) == [(TWO, Channel.RAFT), (TWO, Channel.BULK)]


async def test_received_frame_identifies_its_sender(pair: Pair) -> None:
    pair.transport.send(TWO, Channel.RAFT, heartbeat(1))
    await pair.receiver.until(lambda: pair.receiver.frames == [(info(1), heartbeat(1))])


async def test_transport_send_never_delivers_synchronously(pair: Pair) -> None:
    """It never blocks, and never calls a receiver itself."""
    pair.transport.send(TWO, Channel.RAFT, heartbeat(1))
    assert pair.receiver.frames == []


async def test_frame_is_written_immediately_if_the_socket_has_room(pair: Pair) -> None:
    pair.transport.send(TWO, Channel.RAFT, append(1))
    assert [(stats.messages, stats.queued_pieces) for stats in pair.transport.stats] == [(1, 0), (0, 0)]


@pytest.mark.parametrize("channel", Channel)
async def test_transport_channel_preserves_frame_order(pair: Pair, channel: Channel) -> None:
    for index in range(1, 101):
        pair.transport.send(TWO, channel, append(index, bytes(20_000)))
    await pair.receiver.until(lambda: len(pair.receiver.appended) == 100)
    assert pair.receiver.appended == [*range(1, 101)]


async def test_control_messages_overtake_queued_appends(pair: Pair) -> None:
    pair.stall(Channel.RAFT)
    for index in (1, 2, 3):
        pair.transport.send(TWO, Channel.RAFT, append(index, LARGE))
    pair.transport.send(TWO, Channel.RAFT, heartbeat(7))
    pair.transport.send(TWO, Channel.RAFT, reply(5))
    await pair.receiver.until(lambda: pair.receiver.appended == [1, 2, 3])
    first = pair.receiver.frames[0][1]
    assert first.heartbeat == heartbeat(7).heartbeat
    assert first.messages == reply(5).messages


async def test_queued_small_frames_are_merged_into_one(pair: Pair) -> None:
    pair.stall(Channel.RAFT)
    for index in range(1, 51):
        pair.transport.send(TWO, Channel.RAFT, append(index))
    await pair.receiver.until(lambda: pair.receiver.appended == [*range(1, 51)])
    assert len(pair.receiver.frames) == 1


async def test_an_oversize_frame_is_split(pair: Pair) -> None:
    messages = tuple(message for index in range(1, 9) for message in append(index, LARGE).messages)
    pair.transport.send(TWO, Channel.RAFT, Frame(messages=messages))
    await pair.receiver.until(lambda: len(pair.receiver.appended) == 8)
    assert [frame.messages for _, frame in pair.receiver.frames] == [(message,) for message in messages]


async def test_only_the_newest_queued_heartbeat_is_sent(pair: Pair) -> None:
    pair.stall(Channel.RAFT)
    for sequence in (1, 2, 3):
        pair.transport.send(TWO, Channel.RAFT, heartbeat(sequence))
    await pair.receiver.until(lambda: pair.receiver.beats == [3])


async def test_a_frame_to_an_unknown_node_is_dropped(pair: Pair) -> None:
    pair.transport.send(NodeId(99), Channel.RAFT, heartbeat(1))
    pair.transport.send(TWO, Channel.RAFT, heartbeat(2))
    await pair.receiver.until(lambda: pair.receiver.beats == [2])


async def test_peer_transport_signals_backpressure_until_its_send_queue_drains(pair: Pair) -> None:
    pair.stall(Channel.BULK)
    assert pair.transport.has_room(TWO, Channel.BULK, 0)
    assert not pair.transport.has_room(TWO, Channel.BULK, 1 << 40)
    for index in range(1, 9):
        pair.transport.send(TWO, Channel.BULK, append(index, LARGE))
    assert not pair.transport.has_room(TWO, Channel.BULK, 0)
    assert pair.transport.has_room(TWO, Channel.RAFT, 0), "the other channel has a queue of its own"
    assert pair.transport.has_room(NodeId(99), Channel.RAFT, 1 << 40), "nothing waits for who is no peer"
    await pair.receiver.until(lambda: len(pair.receiver.appended) == 8)
    assert pair.transport.has_room(TWO, Channel.BULK, 0)


async def test_send_queue_overflow_drops_frames_and_restarts_the_stream(pair: Pair) -> None:
    """A node that lost frames is notified by ``on_peer_up``, and the other channel is not affected."""
    ups = len(pair.sender.ups)
    pair.stall(Channel.BULK)
    pair.transport.send(TWO, Channel.RAFT, append(1))
    for index in range(1, LIMITS.max_pieces + 2):
        pair.transport.send(TWO, Channel.BULK, append(index))
    await pair.sender.until(lambda: pair.sender.ups[ups:] == [(TWO, Channel.BULK)])
    pair.transport.send(TWO, Channel.BULK, append(7_000))
    await pair.receiver.until(lambda: pair.receiver.appended[-1:] == [7_000])
    assert pair.receiver.appended == [1, 7_000]
