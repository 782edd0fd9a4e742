"""A message that takes longer to cross a link than any timeout still arrives, as long as its bytes keep coming."""

from __future__ import annotations

import asyncio

import pytest
from hyperframe import frame as frames

from raftmq.node.transport import peer_rpc_client, server
from raftmq.node.transport.peer_stream import KEEPALIVE_METADATA, OFFERS_METADATA
from raftmq.node.transport.wire import headers, inbound
from raftmq.node.transport.wire.grpc_call import CREDIT_BYTES
from raftmq.node.transport.wire.inbound import InboundConnection
from raftmq.node.transport.wire.outbound import OutboundCall
from tests.support.transport.wire import GREETING, Wire, dialled, echoing, framed, opening

from .nodes import Node, hello

ACK = frames.DataFrame(1, framed(b"")).serialize()
LARGE_FRAME = frames.DataFrame(1, framed(bytes(900_000))).serialize()


def accepted_stream(node: Node, *metadata: str) -> Wire:
    wire = Wire(InboundConnection("test:1", node.server._accept_call))
    block = headers.pack([(":path", peer_rpc_client.SEND), *((name, "1") for name in metadata)])
    request = frames.HeadersFrame(1, block, flags=["END_HEADERS"]).serialize()
    wire.connection.data_received(GREETING + request + frames.DataFrame(1, framed(hello())).serialize())
    assert (KEEPALIVE_METADATA.encode() in wire.take()) == bool(metadata)
    return wire


async def test_peer_server_acks_keepalives_and_periodically_acks_a_partly_received_message(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    wire = accepted_stream(pair[1], KEEPALIVE_METADATA, OFFERS_METADATA)
    wire.connection.data_received(ACK)
    assert wire.take() == ACK
    monkeypatch.setattr(server, "PROGRESS_ACK_S", 0)
    for at in range(0, 15_000, 5_000):
        wire.connection.data_received(LARGE_FRAME[at : at + 5_000])
        assert wire.take() == ACK
    monkeypatch.setattr(server, "PROGRESS_ACK_S", 1_000)
    wire.connection.data_received(LARGE_FRAME[15_000:20_000])
    assert wire.take() == b"", "a fast link must not pay for an acknowledgement per read"


async def next_pass_of_timers() -> None:
    """Return after the timers that are due now have fired, but before the timers that those set."""
    due = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_later(0, due.set_result, None)
    await due


async def test_slow_large_request_does_not_time_out_while_bytes_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbound, "ARRIVAL_S", 0)
    wire = echoing()
    wire.connection.data_received(GREETING + opening(1) + LARGE_FRAME[: 2 * CREDIT_BYTES])
    await next_pass_of_timers()
    assert wire.connection.calls, "its bytes were still arriving"
    await next_pass_of_timers()
    assert not wire.connection.calls, "nothing more has arrived"


async def test_slow_snapshot_part_does_not_time_out_while_bytes_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_rpc_client, "PART_TIMEOUT_S", 0)
    wire = dialled()
    call = OutboundCall(wire.connection, "/a/B")
    part = asyncio.create_task(peer_rpc_client._receive_snapshot_part(call))
    for at in range(0, len(LARGE_FRAME), 50_000):
        await asyncio.sleep(0)
        wire.connection.data_received(LARGE_FRAME[at : at + 50_000])
    assert await part == bytes(900_000)
    with pytest.raises(TimeoutError):
        await peer_rpc_client._receive_snapshot_part(call)
