"""Saves decoding and encoding for an idle consumer, which repeats its Fetch and gets the same response each time."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.message_schemas import APIS

KEPT_BYTES = 512
"""The maximum size of a request or response that is remembered. It bounds the memory of a connection."""
_FETCH = APIS[ApiKey.FETCH]


class LastFetchCache:
    """The last small Fetch request of a connection and the last small response, each in both forms."""

    __slots__ = ("_request", "_response")

    def __init__(self) -> None:
        self._request: tuple[int, bytes, SimpleNamespace] | None = None
        self._response: tuple[int, Mapping[str, Any], bytes] | None = None

    def read(self, version: int, body: bytes) -> SimpleNamespace:
        """Decode a request of at most `KEPT_BYTES`. The caller must not change the result."""
        last = self._request
        if last is None or last[1] != body or last[0] != version:
            last = self._request = version, body, _FETCH.read(version, body, 0)
        return last[2]

    def write(self, version: int, response: Mapping[str, Any], out: list[bytes]) -> None:
        """Append the encoded response to `out`. The caller must not change `response` afterwards."""
        last = self._response
        if last is not None and last[1] == response and last[0] == version:
            out.append(last[2])
            return
        pieces: list[bytes] = []
        _FETCH.response_writer(version)(response, pieces)
        self._response = (version, response, b"".join(pieces)) if sum(map(len, pieces)) <= KEPT_BYTES else None
        out += pieces
