"""Recovers the status of a response whose headers aiohttp rejects or never gets in full.

A receiver that has sent 2xx has processed the message, so nothing after the status line may cause a retry.
"""

from __future__ import annotations

import asyncio
import re
from contextvars import ContextVar
from functools import partial
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection

HEAD_BYTES = 16_384
_STATUS = re.compile(rb"(?:HTTP/1\.[01] 1\d\d.*?\n\r?\n)*+HTTP/1\.[01] ([2-5]\d\d)[ \r\n]", re.DOTALL)
"""Matches the final status line, after any interim responses."""
_head: ContextVar[bytes | bytearray] = ContextVar("head", default=b"")


class _HeadCapturingHandler(ResponseHandler):
    """Keeps the first bytes of each response on its connection."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.head = bytearray()

    def set_response_params(self, **params: Any) -> None:
        self.head = bytearray()
        super().set_response_params(**params)

    def data_received(self, data: bytes) -> None:
        self.head += data[: HEAD_BYTES - len(self.head)]
        super().data_received(data)


class HeadCapturingConnector(aiohttp.TCPConnector):
    def __init__(self) -> None:
        super().__init__(limit=0)  # the worker limits the concurrency
        handler: type[ResponseHandler] = _HeadCapturingHandler
        self._factory = partial(handler, loop=self._loop)


class Response(aiohttp.ClientResponse):
    """The response to a session's own request. A proxy's response to CONNECT has another class, and never counts."""

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        assert isinstance(connection.protocol, _HeadCapturingHandler)
        _head.set(connection.protocol.head)
        return await super().start(connection)


def forget() -> None:
    """Call this before each request."""
    _head.set(b"")


def last_response_status() -> int:
    """Return the status of the current task's latest request, or 0 if none has arrived."""
    match = _STATUS.match(_head.get())
    return int(match[1]) if match else 0
