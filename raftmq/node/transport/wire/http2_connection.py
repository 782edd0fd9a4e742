"""An HTTP/2 connection (RFC 9113), for either side, with only the features that gRPC needs.

DATA frames take a fast path: their nine-byte header is read and written here, and their messages reach the call within
the same event loop callback. A large frame is passed on in pieces as it arrives, so that the call can report progress
on a slow link. A HEADERS frame that holds nothing but a whole header block is also read here. The ``hyperframe``
library parses all other frames.

Whatever a peer sends costs at most its connection and bounded memory: one frame, one header block, and one message per
call. Only the side that dialled starts calls.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from typing import Any, Protocol, cast

from hpack import HPACKError
from hyperframe import frame as frames
from hyperframe.exceptions import HyperframeError

from raftmq.common.aligned_timers import seconds_until_aligned
from raftmq.common.frozen_dataclass import frozen
from raftmq.node.transport.wire.headers import HEADERS_BYTES_MAX, HeaderBlockDecoder, Headers

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD = struct.Struct(">IBI")
"""A frame header: the length and type packed into one number, the flags, and the stream id."""
HEAD_BYTES = HEAD.size
PREFIX = struct.Struct(">BI")
"""The prefix of a gRPC message: its compression flag and its length."""
PREFIX_BYTES = PREFIX.size
LONE_MESSAGE = struct.Struct(">IBIBI")
"""A frame header followed by the prefix of the frame's only message."""
LONE_MESSAGE_BYTES = LONE_MESSAGE.size
DATA = 0
HEADERS = 1
WINDOW_UPDATE = 8
END_STREAM = 1
END_HEADERS = 4
PADDED = 8
NO_ERROR = 0
PROTOCOL_ERROR = 1
REFUSED_STREAM = 7
CANCEL = 8
NUMBER_MAX = 2**31 - 1
"""The maximum stream id, and the maximum window size."""
FIRST_WINDOW, FIRST_FRAME_BYTES, LARGEST_FRAME_BYTES = 65_535, 16_384, 2**24 - 1
"""The protocol's initial window and frame sizes, and the largest frame size that settings may allow."""
FIRST_HEADER_TABLE_BYTES = 4_096

FRAME_BYTES_MAX = 1024 * 1024
CALL_WINDOW = 4 * 1024 * 1024
"""Maximum data in flight for one call, which allows 80 MB/s at a round-trip time of 50 ms. The connection's window is
kept wide open, so that a blocked call never holds up another."""
CALLS_MAX = 65_536
"""Maximum number of concurrent calls on a connection. The memory of forwarded calls is bounded by the node that
accepted them from its clients."""
UNREAD_ANSWERS_MAX = 100_000
"""Maximum number of frames accepted while the peer reads nothing. Each may cause a response that waits in memory."""

_PING = frames.PingFrame(0, b"raftmq\0\0").serialize()
_SETTINGS_ACK = frames.SettingsFrame(0, flags=["ACK"]).serialize()
_EMPTY_HEADER_TABLE = b"\x20"
"""HPACK's dynamic table size update to 0 bytes (RFC 7541, 6.3)."""
_Settings = frames.SettingsFrame

LONG_READ_BYTES = 200_000
"""After a read of this size, more data is probably waiting."""
LONG_READS_PER_PASS = 3


class Violation(Exception):
    """The peer has violated the HTTP/2 protocol. The message says how."""


@frozen
class KeepaliveSettings:
    """Keepalive settings. A ping is sent every `every_s`, and the connection is closed if nothing at all arrives for
    `misses` intervals after one.

    Intervals are counted, not seconds. If this side's event loop is blocked, that counts as one interval, after which
    it reads before it checks again.
    """

    every_s: float
    misses: int
    slack: Callable[[], float] = lambda: 1.0
    """Returns the factor by which `misses` is raised at present, because the two sides are known to run late."""


class PartialBuffer:
    """Buffers the start of a frame or message until enough of it has arrived."""

    __slots__ = ("_wanted_bytes", "held")

    def __init__(self) -> None:
        self.held = bytearray()
        self._wanted_bytes = 0

    def keep(self, beginning: memoryview, wanted: int) -> None:
        self.held += beginning
        self._wanted_bytes = wanted

    def add(self, more: bytes | memoryview) -> bytearray | None:
        """Append `more`, and return the whole buffer once it has the required length."""
        self.held += more
        if len(self.held) < self._wanted_bytes:
            return None
        whole = self.held
        self.held = bytearray()
        return whole


def encode_window_update(call: int, credit: int) -> bytes:
    return HEAD.pack(4 << 8 | WINDOW_UPDATE, 0, call) + credit.to_bytes(4)


class Http2Stream(Protocol):
    """What a connection needs from a call, which occupies one HTTP/2 stream."""

    window: int

    @property
    def is_between_messages(self) -> bool: ...

    def send_next_data_frame(self) -> bool: ...

    def receive_headers(self, headers: Headers, *, is_last: bool) -> None: ...

    def receive(self, data: memoryview, size: int, *, is_last: bool) -> None: ...

    def receive_message(self, message: bytes, size: int) -> None: ...

    def fail(self, reason: str, *, is_refused: bool = False) -> None: ...


class Http2Connection(asyncio.Protocol):
    """The base class of HTTP/2 connections. Subclasses define how calls start. ``ended`` resolves to the reason once
    the socket is closed."""

    def __init__(self, pings: KeepaliveSettings, *, dials: bool) -> None:
        self.loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[str] = self.loop.create_future()
        self.reason = ""
        """Why the connection has ended, or empty while it is open."""
        self.names: tuple[str, ...] | None = None
        """The DNS names in the peer's certificate, or None for plain text."""
        self.calls: dict[int, Http2Stream] = {}
        self.waiting: dict[int, Http2Stream] = {}
        """Calls with data that flow control has blocked, in round-robin order."""
        self.newest_call = 0
        self.is_paused = False
        """Whether the socket's write buffer is full."""
        self._long_read_count = 0
        self.is_retired = False
        """Whether the connection accepts no new calls, and closes after the last one."""
        self.has_timed_out = False
        """Whether the connection was closed because a ping timed out."""
        self.on_timeout: Callable[[], None] = lambda: None
        """Called after that has happened."""
        # What the other side allows:
        self.window = self.call_window = FIRST_WINDOW
        self.frame_bytes = FIRST_FRAME_BYTES
        self.calls_max = NUMBER_MAX
        self._pings = pings
        self._is_client = dials
        self._remaining_preface = b"" if dials else PREFACE
        """The part of the client preface that has not arrived yet."""
        self._has_peer_settings = False
        self._partial_frame = PartialBuffer()
        self._header_decoder = HeaderBlockDecoder()
        self._partial_header_block: frames.HeadersFrame | None = None
        """A block that is continued in the next frame."""
        self._data_frame_bytes_left = 0
        """Bytes of the current DATA frame that have not arrived yet."""
        self._data_frame_call_and_flags = (0, 0)
        """The call and the flags of that frame."""
        self._table_size_update: bytes | None = None
        """The prefix of the next header block. None until the other side shrinks its header table."""
        self._send_keepalive: Callable[[], None] | None = None
        self._owed = 0
        self._frames_while_write_paused = 0
        self._missed_pings = 0
        self._ping_timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None

    # -- for subclasses ------------------------------------------------------------------------------------------------

    def on_ready(self) -> None:
        """Called when the peer's first SETTINGS frame has arrived."""

    def on_call(self, number: int, headers: Headers) -> None:
        """Called when the peer starts a call."""
        raise Violation("received headers for a stream that was never opened")

    # -- opening and closing -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        if self.reason:
            self._transport.abort()
            return
        certificate: dict[str, Any] | None = transport.get_extra_info("peercert")
        if transport.get_extra_info("ssl_object") is not None:
            listed = (certificate or {}).get("subjectAltName", ())
            self.names = tuple(name.lower() for kind, name in listed if kind == "DNS")
        settings = {
            _Settings.INITIAL_WINDOW_SIZE: CALL_WINDOW,
            _Settings.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
            _Settings.MAX_HEADER_LIST_SIZE: HEADERS_BYTES_MAX,
            **({_Settings.ENABLE_PUSH: 0} if self._is_client else {_Settings.MAX_CONCURRENT_STREAMS: CALLS_MAX}),
        }
        greeting = _Settings(0, settings).serialize() + encode_window_update(0, NUMBER_MAX - FIRST_WINDOW)
        self.write(PREFACE + greeting if self._is_client else greeting)
        self._schedule_ping_timer()

    def close(self, reason: str) -> None:
        """Close the connection and fail its calls now. Data already written is sent if the socket takes it at once.
        This is idempotent."""
        if self.reason:
            return
        self.reason = reason
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        if self._transport is not None:
            self.loop.call_soon(self._transport.abort)  # uvloop writes at the end of its pass
        for call in list(self.calls.values()):
            call.fail(reason)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self.close(f"the connection broke: {error}" if error else "the other side has closed the connection")
        if not self.ended.done():
            self.ended.set_result(self.reason)

    def close_when_idle(self) -> None:
        self.is_retired = True
        if not self.calls:
            self.close("the connection was retired")

    def use_keepalive(self, send: Callable[[], None]) -> None:
        """Replace HTTP/2 PINGs with application-level keepalives, which `send` sends. Only a call of
        ``on_keepalive_ack`` then counts as an answer.

        A PING reaches only the next hop (RFC 9113, 6.7), so behind an HTTP/2 proxy it says nothing about the node.
        """
        self._send_keepalive = send
        self._missed_pings = 0  # The answer to a PING that is in flight would no longer count.

    def on_keepalive_ack(self) -> None:
        self._missed_pings = 0

    def _schedule_ping_timer(self) -> None:
        self._ping_timer = self.loop.call_later(seconds_until_aligned(self._pings.every_s), self._on_ping_timer)

    def _on_ping_timer(self) -> None:
        if self._missed_pings >= self._pings.misses and self._missed_pings >= int(
            self._pings.misses * self._pings.slack()
        ):
            self.has_timed_out = True
            self.close(f"a ping was not answered within {self._missed_pings * self._pings.every_s:g} s")
            self.on_timeout()
            return
        if not self._missed_pings:
            if self._send_keepalive is None:
                self.write(_PING)
            else:
                self._send_keepalive()
        self._missed_pings += 1
        self._schedule_ping_timer()

    # -- writing -------------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        transport = self._transport
        if transport is not None and not self.reason and not transport.is_closing():
            transport.write(data)

    def write_parts(self, parts: list[bytes | memoryview]) -> None:
        """Write `parts` without joining them first. They must not change afterwards."""
        transport = self._transport
        if transport is not None and not self.reason and not transport.is_closing():
            transport.writelines(parts)

    def headers_frame(self, call: int, block: bytes, flags: int = 0) -> bytes:
        """Return the frame for a header block. It must be written before any later one."""
        if self._table_size_update:
            block = self._table_size_update + block
            self._table_size_update = b""
        return HEAD.pack(len(block) << 8 | HEADERS, END_HEADERS | flags, call) + block

    def write_headers(self, call: int, block: bytes, flags: int = 0) -> None:
        self.write(self.headers_frame(call, block, flags))

    def reset(self, call: int, code: int) -> None:
        self.write(frames.RstStreamFrame(call, code).serialize())

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False
        self._frames_while_write_paused = 0
        self.loop.call_soon(self.flush)  # not from within the transport's own writing

    def flush(self) -> None:
        """Send queued data as far as flow control allows, one frame per call in turn."""
        has_moved = True
        while has_moved and self.waiting and not self.is_paused:
            has_moved = False
            for call in list(self.waiting.values()):
                has_moved |= call.send_next_data_frame()

    # -- reading -------------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._send_keepalive is None:
            self._missed_pings = 0
        try:
            if not self._try_read_single_message(data):
                self._read(data)
        except (Violation, HyperframeError, HPACKError) as error:
            self.write(frames.GoAwayFrame(0, 0 if self._is_client else self.newest_call, PROTOCOL_ERROR).serialize())
            self.close(f"the other side violated the HTTP/2 protocol: {error}")
        if len(data) >= LONG_READ_BYTES:
            self._pace_reading()

    def _pace_reading(self) -> None:
        """Leave the rest to the next pass after a few long reads. The event loop would read 8 MB from each connection,
        and everything else would wait until their entries are checked."""
        self._long_read_count += 1
        if not self._long_read_count % LONG_READS_PER_PASS and self._transport is not None and not self.reason:
            self._transport.pause_reading()
            self.loop.call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def _try_read_single_message(self, data: bytes) -> bool:
        """Deliver `data` and return True if it is exactly one DATA frame with exactly one message, as most reads are.

        This is a short cut for ``_read``, which would deliver the same message. It leaves every other case to that
        method, including errors.
        """
        size = len(data) - HEAD_BYTES
        if not PREFIX_BYTES <= size <= FRAME_BYTES_MAX:
            return False
        if self._data_frame_bytes_left or self._partial_frame.held or self._partial_header_block is not None:
            return False
        length_and_kind, flags, number, is_compressed, length = LONE_MESSAGE.unpack_from(data)
        if length_and_kind != size << 8 | DATA or length != size - PREFIX_BYTES or flags or is_compressed:
            return False
        call = self.calls.get(number)
        if call is None or not self._has_peer_settings or not call.is_between_messages:
            return False
        self._count_received(size)
        call.receive_message(data[LONE_MESSAGE_BYTES:], size)
        return True

    def _read(self, data: bytes | bytearray) -> None:
        if self._remaining_preface:
            if not self._remaining_preface.startswith(data[: len(self._remaining_preface)]):
                raise Violation("the connection does not begin with the HTTP/2 preface")
            self._remaining_preface, data = self._remaining_preface[len(data) :], data[len(self._remaining_preface) :]
        if self._partial_frame.held:
            if (whole := self._partial_frame.add(bytes(data))) is None:
                return
            data = whole
        view = memoryview(data)
        if self._data_frame_bytes_left:
            view = view[self._continue_data_frame(view) :]
        while view and not self.reason:
            if len(view) < HEAD_BYTES:
                self._partial_frame.keep(view, HEAD_BYTES)
                return
            length_and_kind, flags, call = HEAD.unpack_from(view)
            length, kind = divmod(length_and_kind, 256)
            if length > FRAME_BYTES_MAX or not (self._has_peer_settings or kind == _Settings.type):
                raise Violation(f"an HTTP/2 frame of type {kind} with {length} bytes is too long or precedes SETTINGS")
            end = HEAD_BYTES + length
            if end > len(view):
                if kind == DATA and self._partial_header_block is None and not flags & PADDED:
                    self._data_frame_bytes_left, self._data_frame_call_and_flags = length, (call & NUMBER_MAX, flags)
                    self._continue_data_frame(view[HEAD_BYTES:])
                else:
                    self._partial_frame.keep(view, end)
                return
            if kind == DATA and self._partial_header_block is None:
                self._on_data(call & NUMBER_MAX, flags, view[HEAD_BYTES:end])
            elif kind == HEADERS and flags & ~END_STREAM == END_HEADERS and self._can_skip_header_checks(call, length):
                self._on_header_block(call, view[HEAD_BYTES:end].tobytes(), is_last=flags != END_HEADERS)
            else:
                frame, _ = frames.Frame.parse_frame_header(view[:HEAD_BYTES])
                frame.parse_body(view[HEAD_BYTES:end])
                self._on_frame(frame)
            view = view[end:]

    def _can_skip_header_checks(self, call: int, length: int) -> bool:
        """Return whether a whole header block passes all checks of ``_on_frame``, so that it may skip them."""
        return (
            self._partial_header_block is None
            and 0 < call <= NUMBER_MAX
            and length <= HEADERS_BYTES_MAX
            and not self.is_paused
        )

    def _continue_data_frame(self, data: memoryview) -> int:
        """Pass on the part of `data` that belongs to the current DATA frame, and return its length."""
        (number, flags), part = self._data_frame_call_and_flags, data[: self._data_frame_bytes_left]
        self._data_frame_bytes_left -= len(part)
        self._on_data(number, 0 if self._data_frame_bytes_left else flags, part)
        return len(part)

    def _count_received(self, size: int) -> None:
        """Count `size` bytes of data against the connection's flow control window, and keep that window open."""
        self._owed += size
        if self._owed > NUMBER_MAX // 2:
            self.write(encode_window_update(0, self._owed))
            self._owed = 0

    def _on_data(self, number: int, flags: int, body: memoryview) -> None:
        size = len(body)
        self._count_received(size)
        if flags & PADDED:
            if not size or body[0] >= size:
                raise Violation("a frame's padding is longer than the frame")
            body = body[1 : size - body[0]]
        if (call := self.calls.get(number)) is not None:
            call.receive(body, size, is_last=bool(flags & END_STREAM))
        elif not 0 < number <= self.newest_call:  # otherwise it was in flight when the call ended here
            raise Violation("received data for a stream that was never opened")

    def _on_frame(self, frame: frames.Frame) -> None:
        if self.is_paused:
            self._frames_while_write_paused += 1
            if self._frames_while_write_paused > UNREAD_ANSWERS_MAX:
                raise Violation("the peer keeps sending frames without reading the responses")
        if self._partial_header_block is not None or isinstance(frame, frames.HeadersFrame | frames.ContinuationFrame):
            self._on_headers(frame)
        elif isinstance(frame, frames.PingFrame):
            if "ACK" not in frame.flags:
                self.write(frames.PingFrame(0, frame.opaque_data, flags=["ACK"]).serialize())
        elif isinstance(frame, frames.WindowUpdateFrame):
            self._on_window_update(frame.stream_id, frame.window_increment)
        elif isinstance(frame, frames.RstStreamFrame):
            if (call := self.calls.get(frame.stream_id)) is not None:
                # By RFC 9113, 8.7, REFUSED_STREAM means "not processed". But haproxy 2.6 also sends it for a request
                # that it has passed on, when its backend fails before answering. So the outcome stays unknown.
                call.fail(f"the other side has reset the call, with code {frame.error_code}")
        elif isinstance(frame, frames.SettingsFrame):
            if "ACK" not in frame.flags:
                self._on_settings(frame.settings)
        elif isinstance(frame, frames.GoAwayFrame):
            self._on_go_away(frame.last_stream_id)
        elif isinstance(frame, frames.PushPromiseFrame):
            raise Violation("HTTP/2 server push is not allowed")

    def _on_headers(self, frame: frames.Frame) -> None:
        first = self._partial_header_block
        if first is None and isinstance(frame, frames.HeadersFrame):
            first = self._partial_header_block = frame
        elif first is not None and isinstance(frame, frames.ContinuationFrame) and frame.stream_id == first.stream_id:
            first.data = bytes(first.data) + frame.data
        else:
            raise Violation("the frames of a header block are not contiguous")
        if len(first.data) > HEADERS_BYTES_MAX:
            raise Violation(f"a header block has more than {HEADERS_BYTES_MAX} bytes")
        if "END_HEADERS" in frame.flags:
            self._partial_header_block = None
            self._on_header_block(first.stream_id, bytes(first.data), is_last="END_STREAM" in first.flags)

    def _on_header_block(self, number: int, block: bytes, *, is_last: bool) -> None:
        headers = self._header_decoder.unpack(block)
        if number > self.newest_call:
            self.on_call(number, headers)
            if not is_last:
                return
        if (call := self.calls.get(number)) is not None:
            call.receive_headers(headers, is_last=is_last)

    def _on_window_update(self, number: int, credit: int) -> None:
        owner = self.calls.get(number) if number else self
        if owner is not None:
            owner.window += credit
            if owner.window > NUMBER_MAX:
                raise Violation("a flow control window exceeds the maximum size")
            self.flush()

    def _on_settings(self, settings: dict[int, int]) -> None:
        window = settings.get(_Settings.INITIAL_WINDOW_SIZE, self.call_window)
        frame_bytes = settings.get(_Settings.MAX_FRAME_SIZE, self.frame_bytes)
        if window > NUMBER_MAX or not FIRST_FRAME_BYTES <= frame_bytes <= LARGEST_FRAME_BYTES:
            raise Violation("a SETTINGS frame has values that are out of range")
        for call in self.calls.values():
            call.window += window - self.call_window  # it may be negative now
        self.call_window, self.frame_bytes = window, min(frame_bytes, FRAME_BYTES_MAX)
        self.calls_max = settings.get(_Settings.MAX_CONCURRENT_STREAMS, self.calls_max)
        table_bytes = settings.get(_Settings.HEADER_TABLE_SIZE, FIRST_HEADER_TABLE_BYTES)
        if table_bytes < FIRST_HEADER_TABLE_BYTES and self._table_size_update is None:
            # RFC 9113, 4.3.1. This side never uses the table, so one update to 0 satisfies all later settings too.
            self._table_size_update = _EMPTY_HEADER_TABLE
        self.write(_SETTINGS_ACK)
        if not self._has_peer_settings:
            self._has_peer_settings = True
            self.on_ready()
        self.flush()

    def _on_go_away(self, last_call: int) -> None:
        if self._is_client:
            for call in [call for number, call in self.calls.items() if number > last_call]:
                call.fail("the other side accepts no more calls", is_refused=True)
        self.close_when_idle()
