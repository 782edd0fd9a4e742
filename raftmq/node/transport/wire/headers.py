"""Encodes and decodes header blocks with the ``hpack`` library, including gRPC statuses.

Blocks packed here never touch the HPACK dynamic table, so they mean the same on every connection at any time, and are
packed only once. Blocks from another such node are likewise unpacked only once.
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
"""Maximum size of a header block, packed or not. The gRPC libraries have the same limit."""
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
    """Return the packed headers of a request."""
    where = (":scheme", "https" if is_secured else "http"), (":path", method), (":authority", authority)
    return pack([(":method", "POST"), *where, _CONTENT_TYPE, ("te", "trailers")])


RESPONSE = pack([(":status", "200"), _CONTENT_TYPE])
"""The packed headers of a response. Blocks may be concatenated."""
_OK_HEADERS = {"grpc-status": "0"}
OK = pack(_OK_HEADERS.items())
_OK_STATUS = WireStatus("OK", "", tuple(_OK_HEADERS.items()))


def pack_trailers(status: WireStatus) -> bytes:
    """Return the packed trailers for a status."""
    texts = [(name, _header_value_text(value)) for name, value in status.trailers]
    message = quote(status.message, _PRINTABLE, errors="replace").strip()
    return pack([("grpc-status", str(code_pb2.Code.Value(status.code))), ("grpc-message", message), *texts])


def _header_value_text(value: str | bytes) -> str:
    return value if isinstance(value, str) else base64.b64encode(value).decode().rstrip("=")


def is_http_error(headers: Headers) -> bool:
    """Return whether a response begins with a final HTTP status other than 200, as a proxy's error page does."""
    status = headers.get(":status", "200")
    return status != "200" and not status.startswith("1")


def parse_status(headers: Headers) -> WireStatus:
    """Return the status in the last header block of a response. This never raises; unreadable trailers are left out."""
    if headers == _OK_HEADERS:
        return _OK_STATUS
    if "grpc-status" not in headers:
        if is_http_error(headers):
            message = f"a proxy or another server answered with HTTP status {headers[':status'][:3]}"
            return WireStatus(_CODES_OF_HTTP.get(headers[":status"], "UNKNOWN"), message, ())
        return WireStatus("UNAVAILABLE", "the response ended without a gRPC status", ())
    trailers: list[Trailer] = []
    for name, value in headers.items():
        with suppress(binascii.Error, ValueError):
            trailers.append((name, base64.b64decode(value + "==") if name.endswith("-bin") else value))
    return WireStatus(
        _CODES.get(headers["grpc-status"], "UNKNOWN"), unquote(headers.get("grpc-message", "")), tuple(trailers)
    )


class HeaderBlockDecoder:
    """Unpacks the header blocks of one connection. Every block must pass through it in order, because it may change the
    dynamic table.

    A block is cached if the table was empty before and after it, and kept its size. Such a block neither read nor
    changed the table, and decodes the same way as long as the table stays like that.
    """

    def __init__(self) -> None:
        self._decoder = hpack.Decoder(HEADERS_BYTES_MAX)
        self._header_cache: dict[bytes, Headers] = {}

    def unpack(self, block: bytes) -> Headers:
        """Decode a header block. Raises hpack.HPACKError."""
        if (cached_headers := self._header_cache.get(block)) is not None:
            return cached_headers
        table = self._decoder.header_table
        before = table.maxsize, bool(table.dynamic_entries)
        pairs = self._decoder.decode(block, raw=True)
        headers = {str(name, "latin-1"): str(value, "latin-1") for name, value in pairs}
        if before != (table.maxsize, False) or table.dynamic_entries or len(self._header_cache) >= _KNOWN_MAX:
            self._header_cache.clear()
        else:
            self._header_cache[block] = headers
        return headers
