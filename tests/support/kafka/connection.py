"""A Kafka connection that sends single requests, for tests that need what no client library sends on demand."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from typing import Any

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Read, Write, reader, skip_tags, writer
from raftmq.protocols.kafka.wire.message_schemas import APIS

CLIENT_ID = b"test"


@cache
def _codec(key: ApiKey, version: int) -> tuple[Write, Read]:
    request, response = APIS[key].fields
    flexible = APIS[key].is_flexible(version)
    return writer(request, version, flexible=flexible), reader(response, version, flexible=flexible)


class Connection:
    """Requests are keyword arguments, and responses are objects, both with the field names of the protocol."""

    def __init__(self, incoming: asyncio.StreamReader, outgoing: asyncio.StreamWriter) -> None:
        self._incoming = incoming
        self._outgoing = outgoing

    def send(self, key: ApiKey, version: int, **fields: Any) -> None:
        """Send a request without waiting for a response."""
        parts = [struct.pack(">hhih", key, version, 0, len(CLIENT_ID)), CLIENT_ID]
        if APIS[key].is_flexible(version):
            parts.append(b"\0")
        _codec(key, version)[0](fields, parts)
        self._outgoing.write(struct.pack(">i", sum(map(len, parts))) + b"".join(parts))

    async def call(self, key: ApiKey, version: int | None = None, **fields: Any) -> Any:
        """Return the response to a request. The default version is the newest that raftmq supports.

        Raises IncompleteReadError or ConnectionError if the broker closes the connection.
        """
        version = APIS[key].last if version is None else version
        self.send(key, version, **fields)
        return await self.receive(key, version)

    async def receive(self, key: ApiKey, version: int) -> Any:
        """Return the response to the oldest unanswered request, which has this key and version."""
        data = await self._incoming.readexactly(int.from_bytes(await self._incoming.readexactly(4), "big"))
        response, end = _codec(key, version)[1](data, skip_tags(data, 4) if APIS[key].is_flexible(version) else 4)
        assert end == len(data), f"the response to {key.name} is longer than declared"
        return response


@asynccontextmanager
async def connect(address: str) -> AsyncIterator[Connection]:
    host, _, port = address.rpartition(":")
    incoming, outgoing = await asyncio.open_connection(host, int(port))
    try:
        yield Connection(incoming, outgoing)
    finally:
        outgoing.close()
