"""Takes requests apart from the bytes of a connection, and counts them as memory from the moment at which they arrive.

A client often sends many requests at once, and they are taken apart without waiting for each. What a client announces
takes no room: only what is there does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftmq.node.replica.resources import MemoryBudget, Share
from raftmq.protocols.kafka.encoding import Malformed

IDLE_S = 600.0
"""After so long without a request a connection is closed. Clients connect again with their next one."""
ARRIVAL_S = 60.0
"""How long a request may take to arrive once it has begun."""
CHUNK_BYTES = 64 * 1024
"""As much as that is read at once."""
_SIZE_BYTES = 4


class FrameReader:
    """`most`: bytes that a request may have now, which is asked once it says how many it has."""

    def __init__(self, reader: asyncio.StreamReader, budget: MemoryBudget, most: Callable[[], int]) -> None:
        self._reader = reader
        self._budget = budget
        self._most = most
        self._arrived = b""
        """What was read, and how much of it was taken."""
        self._at = 0

    async def next(self) -> tuple[bytes, Share] | None:
        """A request without its length, and what it takes of the budget until somebody ends that; None: the client has
        closed its side. Raises Malformed, MemoryPressure, TimeoutError, OSError and EOFError."""
        while len(self._arrived) - self._at < _SIZE_BYTES:
            self._arrived, self._at = self._arrived[self._at :], 0  # an idle connection holds nothing that was taken
            async with asyncio.timeout(IDLE_S):
                more = await self._reader.read(CHUNK_BYTES)
            if not more:
                if self._arrived:
                    raise asyncio.IncompleteReadError(self._arrived, _SIZE_BYTES)
                return None
            self._arrived += more
        begin = self._at + _SIZE_BYTES
        size = int.from_bytes(self._arrived[self._at : begin], "big", signed=True)
        if not 0 <= size <= (most := self._most()):
            raise Malformed(f"a request has {size} bytes, not 0 to {most}")
        share = Share(self._budget, size)
        self._at = begin + size
        if self._at <= len(self._arrived):
            share.take(size)
            return self._arrived[begin : self._at], share
        try:
            async with asyncio.timeout(ARRIVAL_S):
                frame = await self._rest(self._arrived[begin:], size, share)
        except BaseException:
            share.end()
            raise
        self._arrived, self._at = b"", 0
        return frame, share

    async def _rest(self, first: bytes, size: int, share: Share) -> bytes:
        """A request of `size` bytes that begins with `first`."""
        parts, left = [first], size - len(first)
        share.take(len(first))
        while left:
            part = await self._reader.read(min(left, CHUNK_BYTES))
            if not part:
                raise asyncio.IncompleteReadError(b"", left)
            share.take(len(part))
            parts.append(part)
            left -= len(part)
        return b"".join(parts)
