"""The bytes of one connection, and what they may take of a node's memory.

    in    frames that wait for their channel, and messages on their way to queues: beyond `HELD_BYTES`, nothing is read
    out   what is written in one pass of the event loop leaves together; beyond `WRITE_BYTES`, consumers get nothing

A client that does not read is still read from: some write their acknowledgements with a blocking call, and would wait
for this node while it waits for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from raftmq.protocols.amqp.context import Parts
from raftmq.protocols.amqp.errors import Code, Refusal

HELD_BYTES = 8 * 1024 * 1024
RESERVED_BYTES_MAX = 128 * 1024 * 1024
"""Of messages whose end, or whose transaction's end, is yet to be read: to stop reading would not help."""
WRITE_BYTES = 256 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
"""Of answers that the client has not taken: then nothing more is read."""
TOGETHER_BYTES = 64 * 1024
BLOCKED_AFTER_S = 1.0


class Flow(asyncio.Protocol):
    """Subclasses say what the bytes mean."""

    def __init__(self, parts: Parts) -> None:
        self.parts = parts
        self.takes_messages = False
        """Whether consumers may be sent one now."""
        self.is_lost = False
        self.is_reading = True
        self._transport: asyncio.Transport
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._is_congested = False
        self._held = self._reserved = 0
        self._blocks = 0
        self._block_reason = ""
        self._block_timer: asyncio.TimerHandle | None = None
        self._is_told_blocked = False

    def room_changed(self) -> None:
        """`_is_congested` has."""

    def tell_blocked(self, reason: str | None) -> None:
        """Nothing was read for a while, for this reason. None: that is over."""

    # -- in ----------------------------------------------------------------------------------------------------------

    def reserve(self, size: int) -> None:
        """A message of `size` bytes begins to arrive; if that is negative, it is given up. Raises Refusal."""
        self._reserved += size
        self.parts.take(size)
        if size > 0 and self._reserved > RESERVED_BYTES_MAX:
            raise Refusal(
                Code.RESOURCE_ERROR, f"unfinished messages and transactions exceed {RESERVED_BYTES_MAX} bytes"
            )

    def send_on(self, size: int) -> None:
        """A message that was reserved is on its way to its queues."""
        self._reserved -= size
        self._held += size
        if self._held > HELD_BYTES:
            self._regulate()

    def arrived(self, size: int) -> None:
        """It is there."""
        self.parts.take(-size)
        self._held -= size
        if not self.is_reading:
            self._regulate()

    def hold(self, size: int) -> None:
        """Frames of `size` bytes wait; if that is negative, they do no more."""
        self._held += size
        if self._held > HELD_BYTES or not self.is_reading:
            self._regulate()

    @contextmanager
    def blocked(self, reason: str) -> Iterator[None]:
        """Read nothing meanwhile."""
        self._blocks, self._block_reason = self._blocks + 1, reason
        self._regulate()
        try:
            yield
        finally:
            self._blocks, self._block_reason = self._blocks - 1, ""
            self._regulate()

    def _regulate(self) -> None:
        if self.is_lost:
            return
        most = HELD_BYTES if self.is_reading else HELD_BYTES // 2
        reads = not self._blocks and self._held <= most and self._transport.get_write_buffer_size() <= UNREAD_BYTES_MAX
        if reads == self.is_reading:
            return
        self.is_reading = reads
        if not reads:
            self._transport.pause_reading()
            self._block_timer = asyncio.get_running_loop().call_later(BLOCKED_AFTER_S, self._still_blocked)
            return
        self._transport.resume_reading()
        assert self._block_timer is not None
        self._block_timer.cancel()
        if self._is_told_blocked:
            self._is_told_blocked = False
            self.tell_blocked(None)

    def _still_blocked(self) -> None:
        self._is_told_blocked = True
        self.tell_blocked(self._block_reason or self.parts.trouble or "messages come faster than they are stored")

    # -- out ---------------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if not self._out:
            asyncio.get_running_loop().call_soon(self._flush)
        self._out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes > TOGETHER_BYTES:
            self._flush()

    def _flush(self) -> None:
        out, self._out, self._out_bytes = self._out, [], 0
        if out and not self.is_lost and not self._transport.is_closing():
            self._transport.write(b"".join(out))
            if self._is_congested:
                self._regulate()

    def pause_writing(self) -> None:
        self._is_congested = True
        self.room_changed()

    def resume_writing(self) -> None:
        self._is_congested = False
        self.room_changed()
        self._regulate()
