"""raftmq's HTTP/2 without sockets: checked by the strict ``h2`` library, split at any byte, and fuzzed."""

from __future__ import annotations

import asyncio
import random
import struct
import tracemalloc

import hpack
import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hyperframe import frame as frames

from raftmq.errors import Outcome, RaftmqError, Unavailable
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.transport.wire import headers
from raftmq.node.transport.wire import http2_connection as http2
from raftmq.node.transport.wire.http2_connection import CALL_WINDOW, NUMBER_MAX, PREFACE, KeepaliveSettings
from raftmq.node.transport.wire.inbound import InboundCall, InboundConnection, Method, Request
from raftmq.node.transport.wire.outbound import CallRefused, OutboundCall, OutboundConnection, call_unary
from tests.support.transport.wire import GREETING, REQUEST, Wire, dialled, echoing, framed, opening

pytestmark = pytest.mark.extended


def response(number: int, status: str, *flags: str) -> bytes:
    return frames.HeadersFrame(number, headers.pack([(":status", status)]), flags=["END_HEADERS", *flags]).serialize()


@pytest.mark.parametrize("seed", range(30))
async def test_http2_messages_survive_window_changes_and_split_reads(seed):
    """``h2`` raises where a window or the size of a frame is exceeded, or a frame comes out of its order."""
    rng = random.Random(seed)
    wire = echoing()
    judge = H2Connection(H2Configuration(client_side=True))
    judge.initiate_connection()
    sizes = (0, 1, 4, 5, 300, 16_384, 40_000)
    unsent = {n: b"".join(framed(rng.randbytes(rng.choice(sizes))) for _ in range(4)) for n in (1, 3, 5)}
    expected = dict(unsent)
    received = dict.fromkeys(unsent, b"")
    ended = set()
    for number in unsent:
        judge.send_headers(number, [*REQUEST, ("long", "x" * rng.randrange(9_000))])
    for _ in range(20_000):
        if unsent:
            number = rng.choice(list(unsent))
            padding = rng.choice((None, 0, 7))
            size = min(rng.choice((2, 6, 1_000, 16_000)), judge.local_flow_control_window(number) - 8)
            if size > 0:
                piece, unsent[number] = unsent[number][:size], unsent[number][size:]
                judge.send_data(number, piece, end_stream=not unsent[number], pad_length=padding)
                unsent = {number: rest for number, rest in unsent.items() if rest}
        if rng.random() < 0.05:
            judge.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: rng.choice((700, 5_000, 100_000))})
            judge.ping(b"12345678")
        if rng.random() < 0.2:
            wire.connection.resume_writing() if wire.connection.is_paused else wire.connection.pause_writing()
            await asyncio.sleep(0)
        wire.feed(judge.data_to_send(), rng)
        for event in judge.receive_data(wire.take()):
            if isinstance(event, events.DataReceived):
                received[event.stream_id] += event.data
                judge.increment_flow_control_window(event.flow_controlled_length)
                if judge.streams.get(event.stream_id) is not None and judge.streams[event.stream_id].open:
                    judge.increment_flow_control_window(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.TrailersReceived):
                assert dict(event.headers)[b"grpc-status"] == b"0"
                ended.add(event.stream_id)
        if len(ended) == len(expected):
            break
    assert (received, ended, wire.connection.reason) == (expected, set(expected), "")
    assert not wire.connection.calls
    assert not wire.connection.waiting
    wire.connection.close("done")


async def test_http2_client_calls_are_accepted_by_a_strict_server():
    wire = Wire(OutboundConnection("x:1", KeepaliveSettings(60, 2)))
    judge = H2Connection(H2Configuration(client_side=False))
    judge.initiate_connection()
    wire.connection.data_received(judge.data_to_send())
    message = random.Random(1).randbytes(200_000)
    call = OutboundCall(wire.connection, "/a/B")
    call.send(message)
    call.end()
    received = b""
    seen = []
    while not any(isinstance(event, events.StreamEnded) for event in seen):
        news = judge.receive_data(wire.take())
        assert news
        seen += news
        for event in news:
            if isinstance(event, events.DataReceived):
                received += event.data
                judge.acknowledge_received_data(event.flow_controlled_length, 1)
        wire.connection.data_received(judge.data_to_send())
    judge.send_headers(1, [(":status", "200")])
    judge.send_data(1, framed(b"answer"))
    judge.send_headers(1, [("grpc-status", "0")], end_stream=True)
    wire.connection.data_received(judge.data_to_send())
    assert (received, await call.answer(), await call.answer()) == (framed(message), b"answer", None)
    assert wire.take() == b"", "a call that both sides have ended needs no reset"
    wire.connection.close("done")


async def test_large_message_is_copied_once_when_it_arrives_and_not_when_it_is_sent():
    size, step = 1_000_000, 100_000
    wire, sent = echoing(), []
    wire.writelines = sent.extend
    settings = {frames.SettingsFrame.INITIAL_WINDOW_SIZE: 2 * size, frames.SettingsFrame.MAX_FRAME_SIZE: step}
    credit = frames.SettingsFrame(0, settings).serialize() + frames.WindowUpdateFrame(0, 2 * size).serialize()
    wire.connection.data_received(GREETING + credit + opening(1))
    data = framed(random.Random(1).randbytes(size))
    reads = [frames.DataFrame(1, data[at : at + step]).serialize() for at in range(0, len(data), step)]
    tracemalloc.start()
    try:
        for read in reads:
            wire.connection.data_received(read)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert b"".join(part for part in sent if isinstance(part, memoryview)) == data
    assert peak_bytes < 1.1 * size
    wire.connection.close("done")


@pytest.mark.parametrize("size", [0, 1_000, 200_000])
async def test_a_unary_call_takes_one_write_in_each_direction_if_the_window_allows(size):
    async def echo(request, _call):
        return request

    def begin(connection, number, name):
        Request(connection, number, Method(name, BytesValue, echo), counts, asyncio.create_task)

    counts = CallCounts()
    request = BytesValue(value=bytes(size)).SerializeToString()
    client = Wire(OutboundConnection("x:1", KeepaliveSettings(60, 2)))
    server = Wire(InboundConnection("test", begin))
    server.connection.data_received(client.take())
    client.connection.data_received(server.take())
    server.connection.data_received(client.take())
    client.connection.frame_bytes = server.connection.frame_bytes = http2.FIRST_FRAME_BYTES
    client.writes = server.writes = 0
    asking = asyncio.create_task(call_unary(client.connection, "/a/B", request))
    while not asking.done():
        await asyncio.sleep(0)
        server.connection.data_received(client.take())
        client.connection.data_received(server.take())
    assert asking.result() == request
    assert ((client.writes, server.writes) == (1, 1)) == (size < http2.FIRST_FRAME_BYTES)
    for wire in (client, server):
        assert not wire.connection.calls
        wire.connection.close("done")


VIOLATIONS = {
    "no preface": b"GET / HTTP/1.1\r\n\r\n",
    "no settings first": PREFACE + frames.PingFrame(0).serialize(),
    "a frame above the limit": GREETING + http2.HEAD.pack((http2.FRAME_BYTES_MAX + 1) << 8, 0, 1),
    "data without a call": GREETING + frames.DataFrame(1, b"x").serialize(),
    "data of the connection": GREETING + http2.HEAD.pack(0, 0, 0),
    "more padding than frame": GREETING + opening(1) + http2.HEAD.pack(1 << 8, http2.PADDED, 1) + b"\x09",
    "headers of the connection": GREETING + http2.HEAD.pack(http2.HEADERS, http2.END_HEADERS, 0),
    "a call amid headers": GREETING + opening(1, ()) + opening(3),
    "an even call": GREETING + opening(2),
    "data amid headers": GREETING + opening(1, ()) + frames.DataFrame(1, b"x").serialize(),
    "headers without end": GREETING + opening(1, ()) + frames.ContinuationFrame(1, bytes(1_000)).serialize() * 20,
    "a continuation of nothing": GREETING + frames.ContinuationFrame(1, b"", flags=["END_HEADERS"]).serialize(),
    "headers that are none": GREETING + frames.HeadersFrame(1, b"\xff" * 9, flags=["END_HEADERS"]).serialize(),
    "a bomb of headers": GREETING
    + frames.HeadersFrame(1, hpack.Encoder().encode([("a", "b" * 3_000)] * 99), flags=["END_HEADERS"]).serialize(),
    "a window beyond the largest": GREETING + http2.encode_window_update(0, NUMBER_MAX),
    "frames too small": PREFACE + http2.HEAD.pack(6 << 8 | 4, 0, 0) + struct.pack(">HI", 5, 0),
    "a push": GREETING + frames.PushPromiseFrame(1, 2, b"", flags=["END_HEADERS"]).serialize(),
}


@pytest.mark.parametrize("name", VIOLATIONS)
async def test_http2_protocol_violation_closes_the_connection_and_its_calls(name):
    wire = echoing()
    wire.connection.data_received(VIOLATIONS[name])
    assert "violated the HTTP/2 protocol" in wire.connection.reason
    assert not wire.connection.calls
    assert wire.take()[-17:][3] == frames.GoAwayFrame.type


async def test_fuzzed_http2_input_at_worst_closes_the_connection():
    rng = random.Random(5)
    message = frames.DataFrame(1, framed(b"abc") * 2, flags=["PADDED", "END_STREAM"], pad_length=3).serialize()
    others = [frames.PingFrame(0), frames.RstStreamFrame(3), frames.WindowUpdateFrame(1, 5), frames.GoAwayFrame(0, 1)]
    ends = frames.HeadersFrame(1, headers.OK, flags=["END_HEADERS", "END_STREAM", "PRIORITY"]).serialize()
    parts = [opening(1), opening(3), message, ends, GREETING[len(PREFACE) :], *(frame.serialize() for frame in others)]
    outcomes = set()
    for turn in range(4_000):
        data = bytearray(opening(1) + b"".join(rng.choices(parts, k=5)))
        for _ in range(rng.randrange(4)):
            data[rng.randrange(len(data))] = rng.choice((0, 1, 4, 5, 8, 9, 0x20, 0x40, 0x80, 0xFF, rng.randrange(256)))
        if turn % 2:
            wire = echoing()
            wire.connection.data_received(GREETING)
        else:
            wire = dialled()
            OutboundCall(wire.connection, "/a/B")
        wire.feed(bytes(data), rng)
        outcomes.add(bool(wire.connection.reason))
        wire.connection.close("done")
        assert not wire.connection.calls
    assert outcomes == {True, False}


async def test_single_message_fast_path_matches_the_general_http2_parser(monkeypatch):
    """Each read is a frame or a part of one, often damaged, and arrives in any state of the connection and the call."""
    rng = random.Random(7)
    short_cut = http2.Http2Connection._try_read_single_message
    taken = []
    messages = [framed(b""), framed(b"abc"), framed(bytes(40_000)), framed(b"abc")[:6], b"bc", framed(b"a") * 2]
    parts = [frames.DataFrame(number, data).serialize() for number in (1, 1, 3) for data in messages]
    parts += [frames.DataFrame(1, framed(b"end"), flags=["END_STREAM"]).serialize(), opening(3), opening(5, ())]

    def observed(connection, data):
        taken.append(short_cut(connection, data))
        return taken[-1]

    def outcome(reads, read_lone_message):
        monkeypatch.setattr(http2.Http2Connection, "_try_read_single_message", read_lone_message)
        wire = echoing()
        for data in (GREETING + opening(1), *reads):
            wire.connection.data_received(data)
        result = wire.take(), wire.connection.reason, list(wire.connection.calls)
        wire.connection.close("done")
        return result

    for _ in range(1_000):
        reads = []
        for part in map(bytearray, rng.choices(parts, k=6)):
            if rng.random() < 0.15:
                part[rng.randrange(min(len(part), 14))] = rng.choice((0, 1, 5, 8, 0x80))
            cut = rng.choice((0, 0, 0, 4, 9, 12))
            reads += filter(None, (bytes(part[:cut]), bytes(part[cut:])))
        assert outcome(reads, observed) == outcome(reads, lambda *_: False)
    assert set(taken) == {True, False}


async def test_peer_that_pings_without_reading_responses_is_disconnected(monkeypatch):
    monkeypatch.setattr(http2, "UNREAD_ANSWERS_MAX", 10)
    wire = echoing()
    wire.connection.data_received(GREETING)
    wire.connection.pause_writing()
    wire.connection.data_received(frames.PingFrame(0).serialize() * 11)
    assert "keeps sending frames without reading" in wire.connection.reason


async def test_unread_responses_do_not_replenish_the_flow_control_window():
    wire = dialled()
    call = OutboundCall(wire.connection, "/a/B")
    wire.take()
    part = frames.DataFrame(1, framed(bytes(CALL_WINDOW // 8 - 5))).serialize()
    wire.connection.data_received(part * 8)
    for _ in range(8):
        assert await call.answer()
        assert wire.take() == b""
    waits = asyncio.create_task(call.answer())
    await asyncio.sleep(0)
    assert wire.take() == http2.encode_window_update(1, CALL_WINDOW)
    wire.connection.data_received(part * 9)
    assert "received data after the end of a call" in wire.connection.reason
    await waits


async def test_goaway_lets_accepted_calls_finish_and_refuses_new_ones():
    wire = dialled()
    taken = OutboundCall(wire.connection, "/a/B")
    late = OutboundCall(wire.connection, "/a/B")
    wire.connection.data_received(frames.GoAwayFrame(0, taken.number).serialize())
    with pytest.raises(CallRefused):
        await late.answer()
    with pytest.raises(ConnectionError):
        OutboundCall(wire.connection, "/a/B")
    assert not wire.connection.reason
    wire.connection.data_received(frames.HeadersFrame(1, headers.OK, flags=["END_HEADERS", "END_STREAM"]).serialize())
    assert await taken.answer() is None
    assert wire.connection.reason


@pytest.mark.quick
@pytest.mark.parametrize("code", [http2.CANCEL, http2.REFUSED_STREAM])
async def test_call_reset_by_rst_stream_has_an_unknown_outcome(code):
    """This includes REFUSED_STREAM, which haproxy also sends for calls that have reached the node."""
    wire = dialled()
    call = OutboundCall(wire.connection, "/a/B")
    wire.connection.data_received(frames.RstStreamFrame(call.number, code).serialize())
    with pytest.raises(Unavailable) as raised:
        await call.answer()
    assert raised.value.outcome is Outcome.UNKNOWN


@pytest.mark.quick
@pytest.mark.parametrize("body", [b"", b"<html>An error page</html>"])
@pytest.mark.parametrize(
    ("http", "code"),
    [("503", "UNAVAILABLE"), ("403", "PERMISSION_DENIED"), ("404", "UNIMPLEMENTED"), ("413", "UNKNOWN")],
)
async def test_the_http_status_of_a_proxy_is_mapped_and_shown(http, code, body):
    wire = dialled()
    call = OutboundCall(wire.connection, "/a/B")
    page = frames.DataFrame(1, body, flags=["END_STREAM"]).serialize()
    wire.connection.data_received(response(1, http) + page if body else response(1, http, "END_STREAM"))
    with pytest.raises(RaftmqError, match=f"answered with HTTP status {http}") as raised:
        await call.answer()
    assert (raised.value.metadata["grpc_code"], raised.value.outcome) == (code, Outcome.UNKNOWN)
    assert wire.connection.accepts_calls


@pytest.mark.quick
async def test_hpack_table_size_update_is_sent_once_after_the_size_shrinks():
    """The decoder raises if its table is larger than it allows after a block."""
    wire = dialled()
    decoder = hpack.Decoder()
    decoder.max_allowed_table_size = 100
    wire.connection.data_received(frames.SettingsFrame(0, {SettingCodes.HEADER_TABLE_SIZE: 100}).serialize())
    blocks = []
    for _ in range(2):
        wire.take()
        OutboundCall(wire.connection, "/a/B")
        blocks.append(wire.take()[http2.HEAD.size :])
        assert (":path", "/a/B") in decoder.decode(blocks[-1])
    assert blocks[0] == b"\x20" + blocks[1]


@pytest.mark.quick
async def test_http2_window_update_is_sent_while_a_large_data_frame_is_still_arriving():
    """On a slow link the credit is the only sign of life, because the sender's ping waits behind the frame."""
    wire = echoing()
    message = random.Random(1).randbytes(900_000)
    wire.connection.data_received(GREETING + opening(1))
    wire.take()
    frame = frames.DataFrame(1, framed(message)).serialize()
    for at in range(0, 800_000, 100_000):
        wire.connection.data_received(frame[at : at + 100_000])
        assert wire.take() == http2.encode_window_update(1, 100_000 if at else 100_000 - http2.HEAD.size)
    wire.connection.data_received(frame[800_000:])
    assert message[:1_000] in wire.take()


@pytest.mark.quick
async def test_http2_connection_window_is_replenished(monkeypatch):
    """With the real window a link would stall after 2 GiB, so this test uses a small one."""
    window = 2**20 - 1
    monkeypatch.setattr(http2, "NUMBER_MAX", window)
    monkeypatch.setattr(http2, "CALL_WINDOW", window)
    server = Wire(InboundConnection("test", lambda *call: InboundCall(*call, CallCounts())))
    client = Wire(OutboundConnection("x", KeepaliveSettings(60, 2)))
    message = bytes(100_000)
    call = OutboundCall(client.connection, "/a/B")
    for _ in range(3 * window // len(message)):
        call.send(message)
        while client.written or server.written:
            server.connection.data_received(client.take())
            client.connection.data_received(server.take())
        assert call.has_room, "the sender has run out of credit"
    assert server.connection.calls[call.number].received_bytes > 2 * window


async def test_connection_accepts_no_calls_after_the_last_http2_stream_id():
    wire = dialled()
    wire.connection.newest_call = NUMBER_MAX - 2
    last = OutboundCall(wire.connection, "/a/B")
    assert (last.number, last.is_open, wire.connection.accepts_calls) == (NUMBER_MAX, True, False)
    last.cancel()
    assert wire.connection.reason


async def test_any_received_byte_resets_the_ping_timeout():
    wire = dialled()
    for _ in range(5):
        wire.connection._on_ping_timer()
        wire.connection._on_ping_timer()
        wire.connection.data_received(http2.encode_window_update(0, 1))
    for _ in range(3):
        assert not wire.connection.reason
        wire.connection._on_ping_timer()
    assert "a ping was not answered within" in wire.connection.reason


async def test_http2_connection_tolerates_more_missed_pings_under_overload_before_timing_out():
    wire = dialled()
    wire.connection._pings = KeepaliveSettings(every_s=1.0, misses=2, slack=lambda: 3.0)
    for _ in range(7):
        assert not wire.connection.reason
        wire.connection._on_ping_timer()
    assert wire.connection.has_timed_out


async def test_http2_connection_using_application_keepalives_times_out_if_it_gets_only_ping_acks():
    wire = dialled()
    sent = []
    wire.connection._on_ping_timer()  # This PING is still in flight when keepalives take over.
    wire.connection.use_keepalive(lambda: sent.append("keepalive"))
    wire.connection._on_ping_timer()
    wire.connection.on_keepalive_ack()
    for _ in range(3):
        assert not wire.connection.reason
        wire.connection.data_received(frames.PingFrame(0, flags=["ACK"]).serialize())
        wire.connection._on_ping_timer()
    assert (len(sent), wire.connection.has_timed_out) == (2, True)


def test_cached_hpack_header_blocks_decode_correctly():
    for seed in range(50):
        rng = random.Random(seed)
        encoder = hpack.Encoder()
        unpacker = headers.HeaderBlockDecoder()
        for _ in range(40):
            if rng.random() < 0.2:
                encoder.header_table_size = rng.choice((0, 40, 4_096))
            pairs = [(name, rng.choice("xy"), rng.random() < 0.5) for name in rng.sample("ab", rng.randint(1, 2))]
            assert unpacker.unpack(encoder.encode(pairs)) == {name: value for name, value, _ in pairs}
