"""Flow control for one connection, which bounds the memory that it can use.

    in    Reading pauses while waiting frames and messages in flight to their queues exceed `HELD_BYTES`.
    out   Writes are batched per event loop iteration. Deliveries pause while unsent data exceeds `WRITE_BYTES`.

The node keeps reading even from a client that has stopped reading its own input. Some clients write acknowledgements
with a blocking call, and the two sides would otherwise deadlock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from raftmq.protocols.amqp.errors import AmqpError, Code
from raftmq.protocols.amqp.shared_state import AmqpContext

HELD_BYTES = 8 * 1024 * 1024
RESERVED_BYTES_MAX = 128 * 1024 * 1024
"""The limit for incomplete messages and uncommitted transactions, which a pause in reading would never free."""
WRITE_BYTES = 256 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
"""Reading also pauses when the client has left this much output unread."""
TOGETHER_BYTES = 64 * 1024
BLOCKED_AFTER_S = 1.0


class FlowControl(asyncio.Protocol):
    """The buffering and back-pressure of a connection. Subclasses parse the bytes."""

    def __init__(self, context: AmqpContext) -> None:
        self.context = context
        self.takes_messages = False
        """Whether messages may be delivered to its consumers now."""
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
        self._has_notified_blocked = False

    def flow_changed(self) -> None:
        """Called when the connection becomes congested or stops being congested (`_is_congested`)."""

    def notify_blocked(self, reason: str | None) -> None:
        """Notify the client that the connection is blocked for `reason`, or that it is unblocked if `reason` is
        None."""

    # -- in ----------------------------------------------------------------------------------------------------------

    def reserve(self, size: int) -> None:
        """Reserve memory for an arriving message, or release it if `size` is negative. Raise AmqpError at the limit."""
        self._reserved += size
        self.context.add_in_flight(size)
        if size > 0 and self._reserved > RESERVED_BYTES_MAX:
            raise AmqpError(
                Code.RESOURCE_ERROR,
                f"partly received messages and uncommitted transactions exceed {RESERVED_BYTES_MAX} bytes",
            )

    def send_on(self, size: int) -> None:
        """Record that a message of `size` bytes is fully received and on its way to its queues. Pause reading from the
        socket if too many bytes are in flight.
        """
        self._reserved -= size
        self._held += size
        if self._held > HELD_BYTES:
            self._regulate()

    def arrived(self, size: int) -> None:
        """Release the memory of a message that has reached its queues."""
        self.context.add_in_flight(-size)
        self._held -= size
        if not self.is_reading:
            self._regulate()

    def hold(self, size: int) -> None:
        """Add `size`, which may be negative, to the bytes of unprocessed frames, and pause or resume reading from the
        socket accordingly.
        """
        self._held += size
        if self._held > HELD_BYTES or not self.is_reading:
            self._regulate()

    @contextmanager
    def blocked(self, reason: str) -> Iterator[None]:
        """Pause reading from the client for the duration of the ``with`` block."""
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
        if self._has_notified_blocked:
            self._has_notified_blocked = False
            self.notify_blocked(None)

    def _still_blocked(self) -> None:
        self._has_notified_blocked = True
        self.notify_blocked(
            self._block_reason or self.context.stall_reason or "messages are arriving faster than they can be stored"
        )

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
        self.flow_changed()

    def resume_writing(self) -> None:
        self._is_congested = False
        self.flow_changed()
        self._regulate()
