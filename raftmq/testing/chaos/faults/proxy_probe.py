"""Probes a proxy with a new connection, to prove that a network fault is active.

The probe speaks just enough HTTP/2 for any gRPC server to respond: the preface, an empty SETTINGS frame and pings. A
server sends its own SETTINGS unprompted, so only the response to a ping shows that both directions work. `tls` is the
file with the probe's certificate, or None for plaintext. Reads and bytes are counted as the proxy forwards them.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raftmq.testing.cluster_launcher import HOST

HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"
PING = b"\x00\x00\x08\x06\x00\x00\x00\x00\x00" + bytes(8)
PONG = b"\x00\x00\x08\x06\x01\x00\x00\x00\x00" + bytes(8)


@dataclass(slots=True)
class ProbeObservation:
    """The result of a probe. Times are milliseconds from the start of the connection attempt."""

    connected: bool = False
    pongs: int = 0
    answered_ms: int | None = None
    """When the first ping was answered."""
    done_ms: int | None = None
    """When all pings were answered, or the connection ended."""
    reads: int = 0
    bytes: int = 0
    ended: str = ""
    """``refused``, ``closed`` or ``reset``, or empty if the connection stayed open."""


class _Connection:
    """A TCP connection, which uses TLS if `tls` names a certificate file."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: Path | None) -> None:
        self._reader = reader
        self.writer = writer
        self._incoming_tls_buffer = ssl.MemoryBIO()
        self._outgoing_tls_buffer = ssl.MemoryBIO()
        self._tls_session: ssl.SSLObject | None = None
        self.reads = self.bytes = 0
        """The reads and bytes on the wire, before decryption."""
        if tls is not None:
            context = ssl.create_default_context(cafile=tls)
            context.load_cert_chain(tls)
            context.set_alpn_protocols(["h2"])
            self._tls_session = context.wrap_bio(
                self._incoming_tls_buffer, self._outgoing_tls_buffer, server_hostname=HOST
            )

    async def write(self, data: bytes) -> None:
        if self._tls_session is not None:
            while not await self._advance_handshake(self._tls_session):
                pass
            self._tls_session.write(data)
            data = self._outgoing_tls_buffer.read()
        self.writer.write(data)

    async def _advance_handshake(self, secured: ssl.SSLObject) -> bool:
        """Advance the TLS handshake by one step, and return whether it is complete."""
        try:
            secured.do_handshake()
        except ssl.SSLWantReadError:
            self.writer.write(self._outgoing_tls_buffer.read())
            if not await self._receive():
                raise ConnectionResetError from None
            return False
        return True

    async def read(self) -> bytes:
        """Return the next bytes, or no bytes if the peer has closed the connection."""
        while data := await self._receive():
            if self._tls_session is None:
                return data
            if plain := _read_decrypted(self._tls_session):
                return plain
        return b""

    async def _receive(self) -> bytes:
        data = await self._reader.read(65536)
        self.reads += bool(data)
        self.bytes += len(data)
        if self._tls_session is not None:
            self._incoming_tls_buffer.write(data)
        return data


def _read_decrypted(secured: ssl.SSLObject) -> bytes:
    """Return all bytes that can be decrypted so far."""
    plain = b""
    with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
        while data := secured.read(65536):
            plain += data
    return plain


async def probe_port(port: int, seconds: float, *, pings: int = 1, tls: Path | None = None) -> ProbeObservation:
    """Probe a loopback port by connecting and sending HTTP/2 pings, and return what was observed.

    Returns when all are answered, the connection ends, or `seconds` pass.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    seen = ProbeObservation()

    def elapsed_ms() -> int:
        return max(1, round((loop.time() - began) * 1000))

    try:
        async with asyncio.timeout(seconds):
            reader, writer = await asyncio.open_connection(HOST, port)
            seen.connected = True
            connection = _Connection(reader, writer, tls)
            try:
                await connection.write(HELLO + PING * pings)
                received = b""
                while seen.pongs < pings and (data := await connection.read()):
                    received += data
                    seen.pongs = received.count(PONG)
                    if seen.pongs and seen.answered_ms is None:
                        seen.answered_ms = elapsed_ms()
                if seen.pongs < pings:
                    seen.ended = "closed"
                seen.done_ms = elapsed_ms()
            finally:
                seen.reads, seen.bytes = connection.reads, connection.bytes
                writer.close()
    except TimeoutError:
        return seen
    except ConnectionRefusedError:
        seen.ended = "refused"
    except OSError:
        seen.ended, seen.done_ms = "reset", elapsed_ms()
    return seen


async def measure_close_delay_ms(port: int, seconds: float, *, tls: Path | None = None) -> int | None:
    """Measure how long the peer takes to close a connection after we close it. Returns None after `seconds`.

    Raises OSError if the peer does not respond first.
    """
    loop = asyncio.get_running_loop()
    reader, writer = await asyncio.open_connection(HOST, port)
    try:
        async with asyncio.timeout(seconds):
            connection = _Connection(reader, writer, tls)
            received = b""
            await connection.write(HELLO + PING)
            while PONG not in received:
                if not (data := await connection.read()):
                    raise OSError(f"port {port} of {HOST} closed the connection before it answered the probe")
                received += data
        began = loop.time()
        writer.write_eof()
        try:
            async with asyncio.timeout(seconds):
                while await reader.read(65536):
                    pass
        except TimeoutError:
            return None
        return round((loop.time() - began) * 1000)
    finally:
        writer.close()
