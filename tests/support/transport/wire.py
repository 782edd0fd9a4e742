"""Runs the transport's HTTP/2 connections without sockets."""

from __future__ import annotations

import struct

from hyperframe import frame as frames

from raftmq.node.net.interceptor import CallCounts
from raftmq.node.transport.wire import headers
from raftmq.node.transport.wire.http2_connection import PREFACE, KeepaliveSettings
from raftmq.node.transport.wire.inbound import InboundCall, InboundConnection
from raftmq.node.transport.wire.outbound import OutboundConnection

REQUEST = [(":method", "POST"), (":scheme", "http"), (":path", "/a/B"), (":authority", "x")]
GREETING = PREFACE + frames.SettingsFrame(0).serialize()


class Wire:
    """A fake socket."""

    def __init__(self, connection):
        self.written = bytearray()
        self.writes = 0
        self.connection = connection
        connection.connection_made(self)

    def write(self, data):
        self.written += data
        self.writes += 1

    def writelines(self, parts):
        self.write(b"".join(parts))

    def take(self):
        taken = bytes(self.written)
        self.written = bytearray()
        return taken

    def feed(self, data, rng):
        """Deliver `data` to the connection in chunks of random sizes."""
        while data:
            size = rng.choice((1, 3, 9, 14, 500, 70_000))
            self.connection.data_received(data[:size])
            data = data[size:]

    def get_extra_info(self, _name): ...
    def is_closing(self): ...
    def abort(self): ...


class Echo(InboundCall):
    def on_message(self, message):
        self.cancel_arrival_timeout()
        self.answer(message)

    def on_end(self, trailers):
        self.finish()


def echoing() -> Wire:
    return Wire(
        InboundConnection("test", lambda connection, number, method: Echo(connection, number, method, CallCounts()))
    )


def dialled(pings=KeepaliveSettings(60, 2)) -> Wire:  # noqa: B008
    wire = Wire(OutboundConnection("x", pings))
    wire.connection.data_received(frames.SettingsFrame(0).serialize())
    return wire


def framed(message: bytes) -> bytes:
    return struct.pack(">BI", 0, len(message)) + message


def opening(number: int, flags=("END_HEADERS",)) -> bytes:
    return frames.HeadersFrame(number, headers.pack(REQUEST), flags=flags).serialize()
