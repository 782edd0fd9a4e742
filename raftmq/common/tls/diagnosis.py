"""Probes what a port accepts, and why a gRPC client's connection to it fails.

A gRPC server always responds to a TLS ClientHello: with a handshake message or, if it uses plain text, with an HTTP/2
SETTINGS frame. It responds to the HTTP/2 preface only if it accepts plain text, and otherwise closes the connection
without sending a byte. It does the same when it rejects a client's certificate. Python's ``ssl`` reports more detail
than gRPC, and distinguishes all other causes from that one. A node's other ports are recognized by ALPN: the gRPC port
negotiates ``h2``, and they negotiate nothing.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls.pem import Pems

LOOK_TIMEOUT_S = 2.0
ASK_TIMEOUT_S = 0.5

GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
"""Connection preface and an empty SETTINGS frame of HTTP/2 (RFC 9113, section 3.4)."""
TLS_ANSWERS = (b"\x16", b"\x15")
"""First bytes of TLS records: of a handshake, and of an alert."""
_SETTINGS = b"\x04"
"""The frame type SETTINGS, which is the fourth byte of gRPC's response to the connection preface."""
_OF_KAFKA = struct.pack(">ihhih", 10, 18, 0, 0, -1)
"""An ApiVersions request, which Kafka listeners answer without authentication. They disconnect on invalid input."""

WRONG_PORT = "this port does not serve gRPC: connect to a node's `client_port`"


@cache
def client_hello() -> bytes:
    """Return a ClientHello, the first message of a TLS handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    try:
        context.wrap_bio(incoming, outgoing, server_hostname="probe.invalid").do_handshake()
    except ssl.SSLWantReadError:
        return outgoing.read()
    raise AssertionError("the TLS handshake completed without a peer")


def find_tls_problem(host: str, port: int, pems: Pems | None, name: str = "") -> str:
    """Return the TLS problem that keeps a client from connecting to a node, or "" if TLS is not the problem.

    `pems` is None for a client without TLS. `name` is the name that the certificate must have, if not the host. This
    blocks for up to a few seconds, so call it in a thread.
    """
    try:
        if pems is None:
            return _plain_text_problem(host, port)
        return _handshake_problem(host, port, pems, name or host)
    except ssl.SSLCertVerificationError as error:
        return f"the node's certificate is refused: {error.verify_message}"
    except ssl.SSLError as error:
        if error.reason == "WRONG_VERSION_NUMBER":
            return "the node does not speak TLS at this port: connect without TLS"
        return f"the TLS connection failed: {error.reason or error}"
    except OSError:
        return ""


def speaks_tls(host: str, port: int) -> bool:
    """Whether the gRPC server at an address accepts TLS. Raises OSError if it does not respond."""
    if not (answer := _first_response_bytes(host, port, client_hello())):
        raise ConnectionResetError
    return answer[:1] in TLS_ANSWERS


def _first_response_bytes(host: str, port: int, question: bytes) -> bytes:
    """Send `question`, and return the first bytes of the response, or b"" if the peer closed. Raises OSError."""
    with socket.create_connection((host, port), LOOK_TIMEOUT_S) as connection:
        connection.settimeout(LOOK_TIMEOUT_S)
        connection.sendall(question)
        try:
            return connection.recv(len(GREETING))
        except ConnectionResetError:  # closed before it had read the whole probe
            return b""


def _plain_text_problem(host: str, port: int) -> str:
    if _first_response_bytes(host, port, client_hello())[:1] in TLS_ANSWERS:
        return "the node speaks TLS at this port: connect with certificates"
    greeted = _first_response_bytes(host, port, GREETING)
    if greeted[3:4] == _SETTINGS:
        return ""
    return WRONG_PORT if greeted or _first_response_bytes(host, port, _OF_KAFKA) else ""


def _handshake_problem(host: str, port: int, pems: Pems, name: str) -> str:
    context = ssl.create_default_context(cadata=pems.roots.decode("ascii", "replace") or None)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in gRPC, a trusted CA may be an intermediate one
    context.set_alpn_protocols(["h2"])
    if pems.key:
        with tempfile.TemporaryDirectory() as folder:  # readable by this user alone; `ssl` takes files only
            pair = Path(folder) / "pair.pem"
            pair.write_bytes(pems.key + pems.certificate)
            context.load_cert_chain(pair)
    with (
        socket.create_connection((host, port), LOOK_TIMEOUT_S) as connection,
        context.wrap_socket(connection, server_hostname=name) as secured,
    ):
        if secured.selected_alpn_protocol() != "h2":
            return WRONG_PORT
        # With TLS 1.3, the client finishes the handshake before the node has checked the client's certificate.
        # The node then resets the connection. Depending on their versions, Python and OpenSSL may report that as EOF.
        with suppress(ConnectionError, ssl.SSLEOFError):
            secured.sendall(GREETING)
            if secured.recv(1):
                return ""
    if pems.key:
        return "the node does not accept this client's certificate: it must be signed by a CA that the node trusts"
    return "the node asks for a client certificate, but none is configured"


# -- while a cluster moves from plain text to TLS, or back -------------------------------------------------------------


@frozen
class AcceptedTransports:
    """The transports that a port accepts. Both are False if it did not respond."""

    tls: bool = False
    plain_text: bool = False


async def probe_tls(address: str, timeout_s: float = ASK_TIMEOUT_S) -> AcceptedTransports:
    """Probe for up to `timeout_s` whether the gRPC server at ``host:port`` accepts TLS, plain text or both."""
    try:
        async with asyncio.timeout(timeout_s):
            answer = await _first_response_byte(address, client_hello())
            if answer not in TLS_ANSWERS:
                return AcceptedTransports(plain_text=bool(answer))
            return AcceptedTransports(tls=True, plain_text=bool(await _first_response_byte(address, GREETING)))
    except OSError:  # TimeoutError, too
        return AcceptedTransports()


async def needs_plain_text(address: str) -> bool:
    """Whether the gRPC server at ``host:port`` answers, and does not speak TLS."""
    try:
        async with asyncio.timeout(ASK_TIMEOUT_S):
            answer = await _first_response_byte(address, client_hello())
    except OSError:
        return False
    return is_plain_text_answer(answer)


def is_plain_text_answer(first_byte: bytes) -> bool:
    """Whether a server that begins its response to a ClientHello with `first_byte` does not speak TLS."""
    return bool(first_byte) and first_byte not in TLS_ANSWERS


async def _first_response_byte(address: str, question: bytes) -> bytes:
    """Send `question` to `address`, and return the first byte of the response, or b"" if the peer closed
    without one.
    """
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    try:
        writer.write(question)
        return await reader.read(1)
    finally:
        writer.transport.abort()
