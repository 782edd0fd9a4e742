"""Blocks of headers, by the library ``hpack``, and gRPC's statuses in them.

What this side packs never touches HPACK's table, so a block means the same on every connection and at any time: it is
packed once. What another such node sends is unpacked once, too.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable, Mapping
from contextlib import suppress
from urllib.parse import quote, unquote

import hpack
from google.rpc import code_pb2

from raftmq.common.grpc_status import Trailer, WireStatus

HEADERS_BYTES_MAX = 16 * 1024
"""Of a block, packed or not. gRPC's libraries allow as much."""
_KNOWN_MAX = 16
_CODES = {str(number): name for name, number in code_pb2.Code.items()}
_CODES_OF_HTTP = {
    "400": "INTERNAL",
    "401": "UNAUTHENTICATED",
    "403": "PERMISSION_DENIED",
    "404": "UNIMPLEMENTED",
    **dict.fromkeys(("429", "502", "503", "504"), "UNAVAILABLE"),
}
"""gRPC's mapping for responses without ``grpc-status``. Any other HTTP status is UNKNOWN."""
_CONTENT_TYPE = ("content-type", "application/grpc")
_PRINTABLE = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")

Headers = Mapping[str, str]


def pack(headers: Iterable[tuple[str, str]]) -> bytes:
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*pair) for pair in headers], huffman=False)


def request(method: str, authority: str, *, is_secured: bool) -> bytes:
    """What a call begins with."""
    where = (":scheme", "https" if is_secured else "http"), (":path", method), (":authority", authority)
    return pack([(":method", "POST"), *where, _CONTENT_TYPE, ("te", "trailers")])


RESPONSE = pack([(":status", "200"), _CONTENT_TYPE])
"""What an answer begins with. Blocks may be joined."""
OK = pack([("grpc-status", "0")])


def trailers(status: WireStatus) -> bytes:
    """What an answer ends with."""
    texts = [(name, _text(value)) for name, value in status.trailers]
    message = quote(status.message, _PRINTABLE, errors="replace").strip()
    return pack([("grpc-status", str(code_pb2.Code.Value(status.code))), ("grpc-message", message), *texts])


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else base64.b64encode(value).decode().rstrip("=")


def is_http_error(headers: Headers) -> bool:
    """Return whether a response begins with a final HTTP status other than 200, as a proxy's error page does."""
    status = headers.get(":status", "200")
    return status != "200" and not status.startswith("1")


def status_in(headers: Headers) -> WireStatus:
    """What the last block of an answer says. Never raises: a trailer that cannot be read is left out."""
    if "grpc-status" not in headers:
        if is_http_error(headers):
            message = f"a proxy or another server answered with HTTP status {headers[':status'][:3]}"
            return WireStatus(_CODES_OF_HTTP.get(headers[":status"], "UNKNOWN"), message, ())
        return WireStatus("UNAVAILABLE", "the answer has ended without a status of gRPC", ())
    found: list[Trailer] = []
    for name, value in headers.items():
        with suppress(binascii.Error, ValueError):
            found.append((name, base64.b64decode(value + "==") if name.endswith("-bin") else value))
    return WireStatus(
        _CODES.get(headers["grpc-status"], "UNKNOWN"), unquote(headers.get("grpc-message", "")), tuple(found)
    )


class Unpacker:
    """Unpacks the blocks of one connection. Each has to pass here, in its order: it may change the table.

    A block is remembered if the table was empty before it and after it, and kept its size. Then it has read nothing
    there and changed nothing, and would do the same again as long as the table is so.
    """

    def __init__(self) -> None:
        self._decoder = hpack.Decoder(HEADERS_BYTES_MAX)
        self._known: dict[bytes, Headers] = {}

    def unpack(self, block: bytes) -> Headers:
        """Raises hpack.HPACKError."""
        if (known := self._known.get(block)) is not None:
            return known
        table = self._decoder.header_table
        before = table.maxsize, bool(table.dynamic_entries)
        pairs = self._decoder.decode(block, raw=True)
        headers = {str(name, "latin-1"): str(value, "latin-1") for name, value in pairs}
        if before != (table.maxsize, False) or table.dynamic_entries or len(self._known) >= _KNOWN_MAX:
            self._known.clear()
        else:
            self._known[block] = headers
        return headers
