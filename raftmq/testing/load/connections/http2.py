"""Makes gRPC calls with one request message over HTTP/2 (RFC 9113), and obeys the server's flow control."""

from __future__ import annotations

import asyncio
import struct
from dataclasses import dataclass, field
from urllib.parse import unquote

import hpack

from raftmq.testing.load.connections.base import Address, LoadConnection, Rejected, TrafficCounts, User

CALLS_MAX = 500
"""The number of concurrent calls on a connection, as in the Python client."""
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _, _RESET, _SETTINGS, _, _PING, _GO_AWAY, _WINDOW_UPDATE = range(9)
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_HEADER_TABLE_SIZE = 1
_INITIAL_WINDOW_SIZE = 4
_HEAD = struct.Struct(">IBI")
"""A frame's length and type in one number, its flags and its stream."""
_SETTING = struct.Struct(">HI")
_FRAME_BYTES = 16_384
_DEFAULT_WINDOW = 65_535
_RECEIVE_WINDOW = 2**30
_MESSAGE_HEAD_BYTES = 5


class CallFailed(Rejected):
    """A call ended without a response. Its trailers are decoded only on demand, because that is slow."""

    def __str__(self) -> str:
        trailers = {str(name): str(value) for name, value in hpack.Decoder().decode(self.args[0])}
        return f"gRPC status {trailers.get('grpc-status')}: {unquote(trailers.get('grpc-message', ''))}"


@dataclass(slots=True)
class _Stream:
    unsent: memoryview
    window_change: int = 0
    """The stream's send window, less the server's initial window size."""
    received: list[bytes] = field(default_factory=list)


class Http2Connection(LoadConnection):
    def __init__(self, address: Address, user: User, tally: TrafficCounts) -> None:
        super().__init__(address, user, tally)
        self._calls = asyncio.Semaphore(CALLS_MAX)
        self._streams: dict[int, _Stream] = {}
        self._streams_with_unsent_data: dict[int, _Stream] = {}
        self._next_stream_id = 1
        self._send_window = _DEFAULT_WINDOW
        self._initial_window = _DEFAULT_WINDOW
        self._received_bytes = 0
        self._settings_acknowledged = self._expect_response(0)

    @property
    def has_room(self) -> bool:
        return super().has_room and self._send_window > 0 and not self._calls.locked()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface at once, because it must precede the acknowledgement of the server's settings."""
        super().connection_made(transport)
        self._write(_PREFACE)
        # Without a header table, each block of trailers can be decoded on its own.
        settings = _SETTING.pack(_HEADER_TABLE_SIZE, 0) + _SETTING.pack(_INITIAL_WINDOW_SIZE, _RECEIVE_WINDOW)
        self._write(
            _encode_frame(_SETTINGS, 0, 0, settings) + _encode_frame(_WINDOW_UPDATE, 0, 0, _RECEIVE_WINDOW.to_bytes(4))
        )

    async def handshake(self) -> None:
        await self._settings_acknowledged

    async def _call(self, path: str, request: bytes) -> bytes:
        async with self._calls:
            response: bytes = await self._start_stream(path, request)
        return response

    def _start_stream(self, path: str, request: bytes) -> asyncio.Future[bytes]:
        number = self._next_stream_id
        self._next_stream_id += 2
        response = self._expect_response(number)
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": path,
            ":authority": "raftmq",
            "content-type": "application/grpc",
            "te": "trailers",
            "raftmq-client-id": self._user.client_id,
        }
        block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items()).encode()
        stream = _Stream(memoryview(len(request).to_bytes(_MESSAGE_HEAD_BYTES) + request))
        self._streams[number] = self._streams_with_unsent_data[number] = stream
        self._write(_encode_frame(_HEADERS, _END_HEADERS, number, block) + self._take_data_frames(number, stream))
        return response

    def _take_data_frames(self, number: int, stream: _Stream) -> bytes:
        """Take as much of a stream's request as the windows allow."""
        frames = []
        while (
            size := min(
                len(stream.unsent), _FRAME_BYTES, self._send_window, self._initial_window + stream.window_change
            )
        ) > 0:
            flags = _END_STREAM if size == len(stream.unsent) else 0
            frames.append(_encode_frame(_DATA, flags, number, stream.unsent[:size]))
            stream.unsent = stream.unsent[size:]
            stream.window_change -= size
            self._send_window -= size
        if not stream.unsent:
            del self._streams_with_unsent_data[number]
        return b"".join(frames)

    def _parse_frames(self, data: bytearray) -> int:
        at = 0
        while len(data) - at >= _HEAD.size:
            length_and_kind, flags, number = _HEAD.unpack_from(data, at)
            if (end := at + _HEAD.size + (length_and_kind >> 8)) > len(data):
                break
            self._on_frame(length_and_kind & 0xFF, flags, number, bytes(data[at + _HEAD.size : end]))
            at = end
        if self._send_window > 0:
            self._write(
                b"".join([self._take_data_frames(*sending) for sending in list(self._streams_with_unsent_data.items())])
            )
        return at

    def _on_frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        stream = self._streams.get(number)
        if kind == _DATA:
            if stream:
                stream.received.append(payload)
            self._received_bytes += len(payload)
            if self._received_bytes > _RECEIVE_WINDOW // 2:
                self._write(_encode_frame(_WINDOW_UPDATE, 0, 0, self._received_bytes.to_bytes(4)))
                self._received_bytes = 0
        elif stream and (kind == _RESET or (kind == _HEADERS and flags & _END_STREAM)):
            del self._streams[number]
            if self._streams_with_unsent_data.pop(number, None) and kind != _RESET:
                self._write(_encode_frame(_RESET, 0, number, bytes(4)))
            if kind == _RESET:
                self._resolve_response(number, Rejected(f"the stream was reset with code {int.from_bytes(payload)}"))
            elif stream.received:
                self._resolve_response(number, b"".join(stream.received)[_MESSAGE_HEAD_BYTES:])
            else:
                self._resolve_response(number, CallFailed(payload))
        elif kind == _WINDOW_UPDATE and stream:
            stream.window_change += int.from_bytes(payload)
        elif kind == _WINDOW_UPDATE and not number:
            self._send_window += int.from_bytes(payload)
        elif kind == _SETTINGS and flags & _ACK:
            self._resolve_response(0, None)
        elif kind == _SETTINGS:
            self._initial_window = dict(_SETTING.iter_unpack(payload)).get(_INITIAL_WINDOW_SIZE, self._initial_window)
            self._write(_encode_frame(_SETTINGS, _ACK, 0, b""))
        elif kind == _PING and not flags & _ACK:
            self._write(_encode_frame(_PING, _ACK, 0, payload))
        elif kind == _GO_AWAY:
            self._on_closed_by_broker(f"GOAWAY {payload[8:].decode(errors='replace')}")


def _encode_frame(kind: int, flags: int, stream: int, payload: bytes | memoryview) -> bytes:
    return _HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload
