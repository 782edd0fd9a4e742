"""raftmq's HTTP/2 implementation against grpcio, as client and as server, in plaintext and with TLS."""

from __future__ import annotations

import asyncio
import random

import pytest
from grpc import aio

from raftmq.common import grpc_status
from raftmq.common.ids import GroupId, LogIndex, NodeId
from raftmq.common.tls.node_credentials import PLAIN_TEXT
from raftmq.errors import DeadlineExceeded, OffsetOutOfRange, Outcome, Unavailable
from raftmq.internal.v1 import peer_pb2, peer_pb2_grpc
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport import peer_rpc_client, peer_stream
from raftmq.node.transport.codec import encode_frame
from raftmq.node.transport.peer_rpc_client import SEND
from raftmq.node.transport.peer_stream import KEEPALIVE_METADATA, OFFERS_METADATA
from raftmq.node.transport.server import PeerServer
from raftmq.node.transport.wire.http2_connection import CALL_WINDOW, KeepaliveSettings
from tests.support.transport.tls import secured

from .library import OPTIONS, REJECTION, GrpcioServer
from .nodes import CLUSTER, TIMEOUT_S, Node, append, heartbeat, hello, info

pytestmark = pytest.mark.extended

TWO = NodeId(2)
SIZES = (0, 1, 16_379, 16_384, 65_535, 1 << 20, CALL_WINDOW + 1)
"""About the edges of frames and windows."""


def request(content: bytes) -> peer_pb2.ForwardRequest:
    return peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=content)


@pytest.fixture(params=["plain text", "TLS"])
def securities(request, tmp_path):
    """Return the security settings of nodes 1 and 2."""
    return [secured(tmp_path, node).security if request.param == "TLS" else PLAIN_TEXT for node in (1, 2)]


@pytest.fixture
async def pair(securities, monkeypatch):
    """Connect our node 1 to node 2, which uses grpcio."""
    monkeypatch.setattr(peer_stream, "PROBE_TIMEOUT_S", TIMEOUT_S)
    for module in (peer_stream, peer_rpc_client):  # many pings, and none is missed because the machine is busy
        for name in ("PINGS", "BULK_PINGS"):
            monkeypatch.setattr(module, name, KeepaliveSettings(0.05, 1_000))
    one = await Node(1, security=securities[0]).start()
    two = GrpcioServer(securities[1].grpc_server_credentials(client_certificates=True))
    await two.server.start()
    one.transport.set_peers({TWO: ("127.0.0.1", two.port)})
    await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
    yield one, two
    await one.stop()
    await two.server.stop(None)


async def test_frames_to_a_stalled_grpcio_server_arrive_in_order_later(pair):
    one, two = pair
    two.reads.clear()
    sent = 0
    while one.transport.has_room(TWO, Channel.BULK, 1):  # its window and the sockets' buffers are full at last
        sent += 1
        one.transport.send(TWO, Channel.BULK, append(sent, bytes(300_000)))
        await asyncio.sleep(0)
    one.transport.send(TWO, Channel.RAFT, heartbeat(1))
    await two.recorder.until(lambda: two.recorder.beats == [1])
    two.reads.set()
    await two.recorder.until(lambda: len(two.recorder.appended) == sent)
    assert two.recorder.appended == list(range(1, sent + 1))
    assert [(stats.connects, stats.dropped_frames) for stats in one.transport.stats] == [(1, 0), (1, 0)]


async def test_calls_of_any_size_share_a_connection_to_a_grpcio_server(pair):
    contents = [random.Random(size).randbytes(size) for size in SIZES] + [b"%d" % number for number in range(300)]
    answers = await asyncio.gather(*(pair[0].transport.forward(TWO, request(each), TIMEOUT_S) for each in contents))
    assert [answer.response for answer in answers] == contents


async def test_error_status_from_a_grpcio_server_keeps_all_its_details(pair):
    for _ in range(3):  # later ones come out of the table of headers
        with pytest.raises(OffsetOutOfRange) as raised:
            await pair[0].transport.forward(TWO, request(b"refuse"), TIMEOUT_S)
        assert grpc_status.encode(raised.value) == grpc_status.encode(REJECTION)


async def test_cancelled_call_ends_on_the_grpcio_server_and_keeps_the_connection(pair):
    one, two = pair
    call = asyncio.create_task(one.transport.forward(TWO, request(b"hang"), TIMEOUT_S))
    await two.hangs.wait()
    call.cancel()
    await asyncio.wait_for(two.given_up.wait(), TIMEOUT_S)
    with pytest.raises(DeadlineExceeded) as raised:
        await one.transport.forward(TWO, request(b"hang"), 0.01)
    assert raised.value.outcome is Outcome.UNKNOWN
    assert (await one.transport.forward(TWO, request(b"x"), TIMEOUT_S)).response == b"x"


async def test_stopping_a_grpcio_peer_reports_it_as_down_and_fails_in_flight_calls_with_unknown_outcome(pair):
    one, two = pair
    call = asyncio.create_task(one.transport.forward(TWO, request(b"hang"), TIMEOUT_S))
    await two.hangs.wait()
    await two.server.stop(None)
    with pytest.raises(Unavailable) as raised:
        await call
    assert raised.value.outcome is Outcome.UNKNOWN
    await one.recorder.until(lambda: one.recorder.losses == [(TWO, 7)])


async def test_fetching_an_empty_snapshot_stream_from_a_grpcio_server_yields_no_chunks(pair):
    assert [part async for part in pair[0].transport.fetch_snapshot(TWO, GroupId(1), LogIndex(1))] == []


@pytest.fixture
async def served(securities):
    """Connect node 1, which uses grpcio, to our node 2."""
    two = await Node(2, security=securities[1]).start()
    async with securities[0].dial(f"127.0.0.1:{two.port}", 2, OPTIONS) as channel:
        yield channel, two
    await two.stop()


async def test_frames_of_any_size_from_a_grpcio_client_arrive(served):
    channel, two = served
    call = channel.stream_stream(SEND)(metadata=[(KEEPALIVE_METADATA, "1"), (OFFERS_METADATA, "1")])
    await call.write(hello())
    payloads = [random.Random(size).randbytes(size) for size in SIZES * 2]
    for index, payload in enumerate(payloads, 1):
        await call.write(b"".join(piece.data for piece in encode_frame(append(index, payload))))
    await call.done_writing()
    assert {response async for response in call} == {b""}
    assert [frame for _, frame in two.recorder.frames] == [append(*each) for each in enumerate(payloads, 1)]


async def test_calls_of_any_size_from_a_grpcio_client_share_a_connection(served):
    stub = peer_pb2_grpc.PeerStub(served[0])
    contents = [random.Random(size).randbytes(size) for size in SIZES] + [b"%d" % number for number in range(300)]
    answers = await asyncio.gather(*(stub.Forward(request(each), timeout=TIMEOUT_S) for each in contents))
    assert [answer.response for answer in answers] == contents


async def test_grpcio_client_reads_our_error_status_and_can_cancel_a_call():
    hangs = asyncio.Event()
    cancelled = asyncio.Event()

    async def forward(asked):
        if asked.request == b"refuse":
            raise REJECTION
        hangs.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    node = Node(2)
    server = PeerServer("127.0.0.1:0", info(2), CLUSTER, node.recorder, forward, node.identify, node.send_snapshot)
    async with aio.insecure_channel(f"127.0.0.1:{await server.start()}", options=OPTIONS) as channel:
        stub = peer_pb2_grpc.PeerStub(channel)
        with pytest.raises(aio.AioRpcError) as raised:
            await stub.Forward(request(b"refuse"))
        error = grpc_status.decode(raised.value.code().name, raised.value.details(), raised.value.trailing_metadata())
        assert grpc_status.encode(error) == grpc_status.encode(REJECTION)
        call = stub.Forward(request(b"hang"))
        await hangs.wait()
        call.cancel()
        await asyncio.wait_for(cancelled.wait(), TIMEOUT_S)
    await server.close()
