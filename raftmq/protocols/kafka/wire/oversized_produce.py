"""Reads a Produce request that exceeds the size limit, and keeps only what is needed to reject it.

Kafka closes the connection instead, so its clients retry until their timeout and never learn the reason.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Malformed
from raftmq.protocols.kafka.wire.message_schemas import APIS

KEPT_BYTES_MAX = 256 * 1024
"""The limit for all that is not records."""
_TRANSACTIONAL_FROM = 3
_VARINT_SHIFTS = (0, 7, 14, 21, 28)

ReadSome = Callable[[int], Awaitable[bytes]]
"""Returns at least one byte, and at most the given number. Raises EOFError."""


class OversizedProduce(NamedTuple):
    version: int
    correlation: int
    acks: int
    partitions: list[tuple[str, list[int]]]
    """The name of each topic, with its partitions."""


async def skim_produce(read: ReadSome, size: int) -> OversizedProduce:
    """Consume a request of `size` bytes. Raises Malformed."""
    fields = _Fields(read, size)
    api = APIS[ApiKey.PRODUCE]
    key, version, correlation = await fields.integer(2), await fields.integer(2), await fields.integer(4)
    if key != api.key or not api.supports_version(version):
        raise Malformed(f"version {version} of API key {key} is not supported in a request of {size} bytes")
    await fields.string()  # the client id, which is never in the compact format
    fields.is_flexible = api.is_flexible(version)
    await fields.skip_tags()
    if version >= _TRANSACTIONAL_FROM:
        await fields.string()
    acks, _timeout_ms = await fields.integer(2), await fields.integer(4)
    partitions: list[tuple[str, list[int]]] = []
    for _ in range(await fields.length(4)):
        partitions.append((await fields.string(), indexes := []))
        for _ in range(await fields.length(4)):
            indexes.append(await fields.integer(4))
            await fields.skip(await fields.length(4))
            await fields.skip_tags()
        await fields.skip_tags()
    await fields.skip(fields.left)
    return OversizedProduce(version, correlation, acks, partitions)


class _Fields:
    def __init__(self, read: ReadSome, size: int) -> None:
        self.left = size
        self.is_flexible = False
        self._read = read
        self._kept_bytes = 0

    async def integer(self, size: int) -> int:
        return int.from_bytes(await self._take(size), signed=True)

    async def length(self, size: int) -> int:
        """Read the length of a string, an array or a byte string, with 0 for null."""
        return max(0, await self._varint() - 1 if self.is_flexible else await self.integer(size))

    async def string(self) -> str:
        return (await self._take(await self.length(2))).decode(errors="replace")

    async def skip_tags(self) -> None:
        for _ in range(await self._varint() if self.is_flexible else 0):
            await self._varint()
            await self.skip(await self._varint())

    async def skip(self, size: int) -> None:
        self._consume(size)
        while size:
            size -= len(await self._read(size))

    async def _varint(self) -> int:
        value = 0
        for shift in _VARINT_SHIFTS:
            (byte,) = await self._take(1)
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise Malformed("a varint is too long")

    async def _take(self, size: int) -> bytes:
        self._consume(size)
        self._kept_bytes += size
        if self._kept_bytes > KEPT_BYTES_MAX:
            raise Malformed("the request is too large, even without its records")
        data = b""
        while len(data) < size:
            data += await self._read(size - len(data))
        return data

    def _consume(self, size: int) -> None:
        if size > self.left:
            raise Malformed("the request is truncated")
        self.left -= size
