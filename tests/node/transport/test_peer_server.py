"""The peer listener, tested against misbehaving peers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest
import pytest_asyncio
from grpc import aio
from structlog.testing import capture_logs

from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Frame
from raftmq.node.transport.codec import encode_frame
from raftmq.node.transport.liveness_probe import ProbeResult, probe
from raftmq.node.transport.peer_stream import BOOT_METADATA, KEEPALIVE_METADATA
from raftmq.node.transport.wire import inbound
from raftmq.node.transport.wire.grpc_call import MAX_MESSAGE_BYTES

from .library import OPTIONS
from .nodes import CLUSTER, TIMEOUT_S, Node, RawCall, append, heartbeat, hello, info, open_stream

REFUSED = grpc.StatusCode.FAILED_PRECONDITION


@pytest_asyncio.fixture
async def node() -> AsyncIterator[Node]:
    node = await Node(2).start()
    yield node
    await node.stop()


@pytest_asyncio.fixture
async def channel(node: Node) -> AsyncIterator[aio.Channel]:
    async with aio.insecure_channel(f"127.0.0.1:{node.port}", options=OPTIONS) as channel:
        yield channel


def wire(frame: Frame) -> bytes:
    return b"".join(piece.data for piece in encode_frame(frame))


async def code(call: RawCall) -> grpc.StatusCode:
    """Return the status with which a stream ended. Fail if it does not end."""
    return await asyncio.wait_for(call.code(), TIMEOUT_S)


async def accepted(channel: aio.Channel, greeting: bytes) -> RawCall:
    """A stream whose hello was accepted."""
    call = open_stream(channel)
    await call.write(greeting)
    assert dict(await call.initial_metadata())[BOOT_METADATA] == "1"
    return call


BAD_HELLOS = {
    "another cluster": (hello(cluster_id="cluster-b"), "another cluster"),
    "no cluster": (hello(cluster_id=""), "another cluster"),
    "another target": (hello(to_node=3), "is for node 3, but it reached node 2"),
    "itself": (hello(node=2), "both ends of the connection have node id 2"),
    "another protocol": (hello(version=2), "protocol version 2"),
    "no protocol": (hello(version=0), "protocol version 0"),
    "no channel": (hello(channel=0), "channel 0"),
    "unknown channel": (hello(channel=7), "channel 7"),
    "no node": (hello(node=0), "0 is not a valid node id"),
    "node out of range": (hello(node=2**31), "is not a valid node id"),
    "no store": (hello(store=0), "store id or boot count"),
    "store out of range": (hello(store=2**63), "store id or boot count"),
    "no boot": (hello(boot=0), "store id or boot count"),
    "boot out of range": (hello(boot=2**63), "store id or boot count"),
    "a frame instead": (wire(heartbeat(1)), "must begin with a hello"),
    "no frame": (b"\xff\xff", "Error parsing"),
    "nothing": (b"", "must begin with a hello"),
}


@pytest.mark.parametrize("name", BAD_HELLOS)
async def test_invalid_peer_hello_is_rejected_with_a_reason(node: Node, channel: aio.Channel, name: str) -> None:
    greeting, reason = BAD_HELLOS[name]
    call = open_stream(channel)
    await call.write(greeting)
    assert await code(call) is REFUSED
    assert reason in str(await call.details())
    assert node.server.stats.refused_streams == 1
    assert node.server.stats.streams == 0
    assert node.server.boot_counts == {}


async def test_peer_stream_that_ends_before_its_hello_is_rejected(node: Node, channel: aio.Channel) -> None:
    call = open_stream(channel)
    await call.done_writing()
    assert await code(call) is REFUSED


async def test_repeated_peer_stream_rejection_is_logged_once(node: Node, channel: aio.Channel) -> None:
    with capture_logs() as logs:
        for _ in range(3):
            call = open_stream(channel)
            await call.write(hello(to_node=3))
            assert await code(call) is REFUSED
    assert [entry["event"] for entry in logs] == ["peer stream refused"]
    assert node.server.stats.refused_streams == 3


async def test_peer_streams_are_rejected_before_the_cluster_is_formed(node: Node, channel: aio.Channel) -> None:
    node.server.cluster_id = ""
    call = open_stream(channel)
    await call.write(hello(cluster_id=""))
    assert await code(call) is REFUSED
    assert "is not in a cluster yet" in str(await call.details())
    node.server.cluster_id = CLUSTER
    await accepted(channel, hello())


async def test_stream_of_a_release_before_0_8_0_is_refused(node: Node, channel: aio.Channel) -> None:
    call = open_stream(channel, (KEEPALIVE_METADATA,))
    await call.write(hello())
    assert await code(call) is REFUSED
    assert "on node 1 is older than 0.8.0" in str(await call.details())
    assert node.server.outdated_nodes == {1}
    await accepted(channel, hello(boot=2))
    assert not node.server.outdated_nodes


async def test_accepted_peer_stream_delivers_frames_and_ends_cleanly(node: Node, channel: aio.Channel) -> None:
    call = await accepted(channel, hello(boot=3))
    await call.write(wire(heartbeat(1)))
    await call.done_writing()
    assert await call == peer_pb2.SendResponse().SerializeToString()
    assert node.recorder.frames == [(info(1, boot=3), heartbeat(1))]


async def test_peer_handshake_with_a_lower_boot_count_than_seen_before_is_rejected(
    node: Node, channel: aio.Channel
) -> None:
    await accepted(channel, hello(boot=5))
    call = open_stream(channel)
    await call.write(hello(boot=4))
    assert await code(call) is REFUSED
    assert "boot count 4 of node 1 is stale" in str(await call.details())


async def test_peer_handshake_with_a_lower_boot_count_is_accepted_if_the_node_has_a_new_disk(
    node: Node, channel: aio.Channel
) -> None:
    await accepted(channel, hello(boot=5))
    await accepted(channel, hello(boot=1, store=77))
    assert sorted(node.server.boot_counts.values()) == [1, 5]


@pytest.mark.parametrize(
    "newer",
    [hello(boot=1, channel=1), hello(boot=2, channel=1), hello(boot=2, channel=2)],
    ids=["same boot", "newer boot", "newer boot, other channel"],
)
async def test_peer_server_aborts_an_old_stream_and_drops_its_frames_once_a_newer_one_connects(
    node: Node, channel: aio.Channel, newer: bytes
) -> None:
    older_call = await accepted(channel, hello(boot=1, channel=1))
    newer_call = await accepted(channel, newer)
    await older_call.write(wire(heartbeat(1)))
    assert await code(older_call) is grpc.StatusCode.ABORTED
    await newer_call.write(wire(heartbeat(2)))
    await node.recorder.until(lambda: node.recorder.beats == [2])
    assert node.server.stats.stale_messages == 1


async def test_peer_server_accepts_a_raft_control_stream_and_a_bulk_data_stream_from_the_same_peer(
    node: Node, channel: aio.Channel
) -> None:
    raft_call = await accepted(channel, hello(channel=1))
    bulk_call = await accepted(channel, hello(channel=2))
    await raft_call.write(wire(heartbeat(1)))
    await bulk_call.write(wire(append(9)))
    await node.recorder.until(lambda: len(node.recorder.frames) == 2)
    assert (node.recorder.beats, node.recorder.appended) == ([1], [9])


async def test_corrupt_peer_messages_are_dropped_without_ending_the_stream(node: Node, channel: aio.Channel) -> None:
    corrupt = peer_pb2.Frame.FromString(wire(append(5, b"payload")))
    corrupt.messages[0].append_entries.entries[0].payload = b"PAYLOAD"
    call = await accepted(channel, hello())
    with capture_logs() as logs:
        for message in (b"\xff\xff", corrupt.SerializeToString(), b"", wire(heartbeat(1))):
            await call.write(message)
        await node.recorder.until(lambda: bool(node.recorder.frames))
    assert node.recorder.frames == [(info(1), heartbeat(1))]
    assert node.server.stats.faults == 2
    assert [entry["event"] for entry in logs] == ["message from a peer dropped"], "once for the stream, not per frame"


async def test_oversize_peer_message_ends_only_its_stream(node: Node, channel: aio.Channel) -> None:
    call = await accepted(channel, hello())
    async with aio.insecure_channel(
        f"127.0.0.1:{node.port}", options=(("grpc.max_send_message_length", -1),)
    ) as reckless:
        large = await accepted(reckless, hello(node=3))
        await large.write(bytes(MAX_MESSAGE_BYTES + 1))
        assert await code(large) is grpc.StatusCode.RESOURCE_EXHAUSTED
    await call.write(wire(heartbeat(1)))
    await node.recorder.until(lambda: node.recorder.beats == [1])


async def test_peer_server_fails_to_start_on_a_port_in_use(node: Node) -> None:
    second = Node(3)
    second.port = node.port
    with pytest.raises(OSError, match="cannot listen on"):
        await second.start()


async def test_peer_port_at_its_connection_limit_still_probes_as_alive(node: Node) -> None:
    node.server._port._connections_max = 0
    assert await probe("127.0.0.1", node.port, TIMEOUT_S) is ProbeResult.ALIVE


async def test_peer_server_times_out_silent_connections_and_calls(
    node: Node, channel: aio.Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    await accepted(channel, hello())
    monkeypatch.setattr(inbound, "ARRIVAL_S", 0.01)
    assert await code(open_stream(channel)) is REFUSED
    unasked = channel.stream_unary("/raftmq.internal.v1.Peer/Forward", None, None)(None)
    assert await code(unasked) is grpc.StatusCode.DEADLINE_EXCEEDED
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    assert await asyncio.wait_for(reader.read(), TIMEOUT_S), "the settings, and then the end"
    writer.close()
