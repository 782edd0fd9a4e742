"""Links through an HTTP/2 proxy: its stream limit, its GOAWAY, and its own answers to pings."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from hyperframe import frame as frames

from raftmq.common.ids import NodeId
from raftmq.errors import Outcome, Unavailable
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport import peer_stream
from raftmq.node.transport.peer_rpc_client import FORWARD_CONNECTIONS_MAX, ForwardChannel
from raftmq.node.transport.wire.http2_connection import HEAD, PREFACE, KeepaliveSettings

from .nodes import CLUSTER, TIMEOUT_S, Node, dial_directly
from .relay import Relay

pytestmark = pytest.mark.extended

TWO = NodeId(2)
STREAMS_MAX = 4


class Http2Proxy(Relay):
    """A relay that reads frames. Like haproxy, it answers pings itself and announces a stream limit of its own."""

    def __init__(self, upstream_port: int) -> None:
        super().__init__(upstream_port)
        self.is_black_hole = False
        """Nothing passes between the proxy and the node behind it."""
        self.rejections = 0
        """The number of new calls to answer with GOAWAY instead of passing them on."""
        self._senders: dict[asyncio.StreamReader, asyncio.StreamWriter] = {}
        self._greeted: set[asyncio.StreamWriter] = set()
        """The clients that have got SETTINGS, which no other frame may precede."""

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._senders[reader] = writer
        await super()._accept(reader, writer)

    async def _copy(self, source: asyncio.StreamReader, target: asyncio.StreamWriter, gate: asyncio.Event) -> None:
        client = self._senders.get(source)
        try:
            with suppress(ConnectionError, asyncio.IncompleteReadError):
                if client is not None:
                    if await source.readexactly(len(PREFACE)) != PREFACE:
                        return
                    target.write(PREFACE)
                while True:
                    frame, length = frames.Frame.parse_frame_header(memoryview(await source.readexactly(HEAD.size)))
                    frame.parse_body(memoryview(await source.readexactly(length)))
                    if client is not None and isinstance(frame, frames.HeadersFrame) and self.rejections:
                        self.rejections -= 1
                        client.write(frames.GoAwayFrame(0, max(0, frame.stream_id - 2)).serialize())
                        await source.read()
                    else:
                        self._pass_on(frame, target, client)
        finally:
            target.close()

    def _pass_on(self, frame: frames.Frame, target: asyncio.StreamWriter, client: asyncio.StreamWriter | None) -> None:
        if client is None and isinstance(frame, frames.SettingsFrame) and "ACK" not in frame.flags:
            frame.settings[frame.MAX_CONCURRENT_STREAMS] = STREAMS_MAX
            self._greeted.add(target)
        if client in self._greeted and isinstance(frame, frames.PingFrame) and "ACK" not in frame.flags:
            client.write(frames.PingFrame(0, frame.opaque_data, flags=["ACK"]).serialize())
        elif not self.is_black_hole:
            target.write(frame.serialize())


class Upstream:
    """Node 2 behind a proxy. It echoes forwarded calls, but holds a call that says "poll" until ``release`` is set."""

    def __init__(self) -> None:
        self.node = Node(2)
        self.proxy: Http2Proxy
        self.release = asyncio.Event()
        self.arrived: asyncio.Queue[bytes] = asyncio.Queue()

    async def serve(self, request: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
        self.arrived.put_nowait(request.request)
        if request.request == b"poll":
            await self.release.wait()
        return peer_pb2.ForwardResponse(response=request.request)

    async def polls(self, channel: ForwardChannel, count: int) -> asyncio.Future[list[bytes]]:
        """Start `count` long polls, and return once all of them have reached the node."""
        polls = asyncio.gather(*(call(channel, b"poll") for _ in range(count)))
        arrivals = asyncio.gather(*(self.arrived.get() for _ in range(count)))
        await asyncio.wait((polls, arrivals), return_when=asyncio.FIRST_COMPLETED)
        assert not polls.done(), polls.exception()
        return polls


@pytest.fixture
async def upstream(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Upstream]:
    upstream = Upstream()
    monkeypatch.setattr("tests.node.transport.nodes.echo_forward", upstream.serve)
    upstream.proxy = Http2Proxy((await upstream.node.start()).port)
    await upstream.proxy.start()
    yield upstream
    await upstream.node.stop()
    await upstream.proxy.close()


@pytest.fixture
async def channel(upstream: Upstream) -> AsyncIterator[ForwardChannel]:
    address = f"127.0.0.1:{upstream.proxy.port}"
    channel = ForwardChannel(address, TWO, dial_directly(address, TWO))
    yield channel
    await channel.close()


def request(content: bytes) -> peer_pb2.ForwardRequest:
    return peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=content)


async def call(channel: ForwardChannel, content: bytes) -> bytes:
    return (await channel.forward(request(content), TIMEOUT_S)).response


@pytest.mark.quick
async def test_calls_beyond_the_stream_limit_use_more_connections_until_the_load_falls(
    upstream: Upstream, channel: ForwardChannel
) -> None:
    polls = await upstream.polls(channel, 3 * STREAMS_MAX)
    assert await call(channel, b"produce") == b"produce"
    assert upstream.proxy.connections == 4
    upstream.release.set()
    assert await polls == [b"poll"] * 3 * STREAMS_MAX
    await call(channel, b"produce")
    await upstream.proxy.until(lambda: upstream.proxy.open_ends == 2)


async def test_number_of_forwarding_connections_is_bounded(upstream: Upstream, channel: ForwardChannel) -> None:
    polls = await upstream.polls(channel, FORWARD_CONNECTIONS_MAX * STREAMS_MAX)
    with pytest.raises(Unavailable, match=f"connections are at their limit of {STREAMS_MAX} streams") as raised:
        await call(channel, b"produce")
    assert raised.value.outcome is Outcome.NOT_APPLIED
    upstream.release.set()
    await polls


@pytest.mark.quick
async def test_call_rejected_by_goaway_is_retried_and_earlier_calls_finish(
    upstream: Upstream, channel: ForwardChannel
) -> None:
    polls = await upstream.polls(channel, 1)
    upstream.proxy.rejections = 1
    assert await call(channel, b"produce") == b"produce"
    assert upstream.arrived.qsize() == 1
    upstream.release.set()
    assert await polls == [b"poll"]


async def test_call_rejected_by_goaway_twice_is_not_applied(upstream: Upstream, channel: ForwardChannel) -> None:
    upstream.proxy.rejections = 2
    with pytest.raises(Unavailable) as raised:
        await call(channel, b"produce")
    assert (raised.value.outcome, upstream.arrived.qsize()) == (Outcome.NOT_APPLIED, 0)


@pytest.mark.quick
async def test_peer_is_not_reported_lost_when_the_proxy_cuts_its_stream(upstream: Upstream) -> None:
    """The probe must greet the proxy in a way that it answers."""
    one = await Node(1).start()
    try:
        one.transport.set_peers({TWO: ("127.0.0.1", upstream.proxy.port)})
        await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
        upstream.proxy.cut()
        await one.recorder.until(lambda: one.recorder.ups.count((TWO, Channel.RAFT)) == 2)
        assert one.recorder.losses == []
    finally:
        await one.stop()


@pytest.mark.quick
async def test_unresponsive_peer_behind_a_proxy_fails_calls_with_unknown_outcome_and_later_reconnects(
    upstream: Upstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("PINGS", "BULK_PINGS"):
        monkeypatch.setattr(peer_stream, name, KeepaliveSettings(0.02, 20))
    one = await Node(1).start()
    try:
        one.transport.set_peers({TWO: ("127.0.0.1", upstream.proxy.port)})
        await one.recorder.until(lambda: len({channel for _, channel in one.recorder.ups}) == len(Channel))
        poll = asyncio.create_task(one.transport.forward(TWO, request(b"poll"), TIMEOUT_S))
        await upstream.arrived.get()
        ups = len(one.recorder.ups)
        upstream.proxy.is_black_hole = True
        with pytest.raises(Unavailable, match="does not answer behind its proxy") as raised:
            await poll
        assert raised.value.outcome is Outcome.UNKNOWN
        assert not one.transport.is_connected(TWO)
        upstream.proxy.is_black_hole = False
        await one.recorder.until(lambda: (TWO, Channel.RAFT) in one.recorder.ups[ups:])
    finally:
        await one.stop()
