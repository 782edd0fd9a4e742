"""Flow control for one connection, which bounds the memory that it can use.

    in    Reading pauses while frames wait for their turn or for memory, and while over `WINDOW_BYTES` are in flight.
    out   Writes are batched per event loop iteration. Deliveries pause while unsent data exceeds `WRITE_BYTES`.

The node keeps reading even from a client that has stopped reading its own input. Some clients write acknowledgements
with a blocking call, and the two sides would otherwise deadlock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow
from raftmq.node.scheduling.transfers import Transfer
from raftmq.protocols.amqp.connections.publish_memory import PublishMemory
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.connection_stats import TransportActivity

WINDOW_BYTES = 8 * 1024 * 1024
"""Reading pauses at this many bytes of unhandled frames and of messages in flight, until half of them are left."""
UNPARSED_BYTES_MAX = 64 * 1024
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
        self.is_forced_to_close = False
        """Whether the node has closed the connection with CONNECTION_FORCED, after which clients reconnect."""
        self.is_reading = True
        self._transport: asyncio.Transport
        self._write_buffer: list[bytes] = []
        self._write_buffer_bytes = 0
        self._is_congested = False
        self.flow = Flow(context.node.scheduler, "", "amqp")
        self.memory = PublishMemory(context, self.flow, self._on_memory_wait_changed)
        self._unsent_memory = Reservation(context.node.budget, Purpose.RESPONSES, self.flow)
        self._is_inbound_window_full = False
        self._is_parsing_behind = False
        """Whether much input waits for its turn to be parsed."""
        self._read_block_count = 0
        self._block_reason = ""
        self._blocked_notice_timer: asyncio.TimerHandle | None = None
        self._has_notified_blocked = False

    def on_flow_changed(self) -> None:
        """Called when the connection becomes congested or stops being congested (`_is_congested`)."""

    @property
    def is_receiving_body(self) -> bool:
        """Whether the node waits for the rest of a large message."""
        return False

    def resume_parsing(self) -> None:
        """Called when there is memory again for the frames that have been read."""

    def extend_timeouts_after_pause(self, seconds: float) -> None:
        """Called when reading resumes after `seconds`, which must not count against the client's timeouts."""

    def notify_blocked(self, reason: str | None) -> None:
        """Notify the client that the connection is blocked for `reason`, or that it is unblocked if `reason` is
        None."""

    def watch_transfers(self, activity: TransportActivity) -> None:
        """Let the memory budget close the connection if the client stalls."""

        def received_bytes() -> int | None:
            return activity.received_bytes() if self.is_reading and self.is_receiving_body else None

        self.memory.watch_arrivals(Transfer(received_bytes, self._transport.abort))
        self._unsent_memory.transfer = Transfer(activity.sent_bytes, self._transport.abort)

    # -- in ----------------------------------------------------------------------------------------------------------

    def _on_memory_wait_changed(self) -> None:
        if self.memory.waiting is None:
            self.resume_parsing()
        self._pause_or_resume_reading()

    def mark_message_in_flight(self, size: int) -> None:
        """Record that an announced message of `size` bytes is on its way to its queues."""
        memory = self.memory
        memory.announced -= size
        memory.in_flight += size
        if memory.in_flight + memory.blocked > WINDOW_BYTES:
            self._pause_or_resume_reading()

    def release_message_memory(self, size: int) -> None:
        """Release the memory of a message that has reached its queues."""
        self.memory.in_flight -= size
        self.memory.shrink()
        if not self.is_reading:
            self._pause_or_resume_reading()

    def set_unparsed_bytes(self, size: int) -> None:
        """Record how many bytes of input wait for their turn, and pause or resume reading accordingly."""
        if (size > UNPARSED_BYTES_MAX) is not self._is_parsing_behind:
            self._is_parsing_behind = not self._is_parsing_behind
            self._pause_or_resume_reading()

    def add_unprocessed_bytes(self, size: int) -> None:
        """Add `size`, which may be negative, to the bytes of unprocessed frames, and pause or resume reading from the
        socket accordingly.
        """
        memory = self.memory
        memory.unhandled += size
        if size > 0:
            memory.grow()
        elif not memory.unhandled:  # Until then, the messages among the frames take over their memory.
            memory.shrink()
        if memory.in_flight + memory.blocked + memory.unhandled > WINDOW_BYTES or not self.is_reading:
            self._pause_or_resume_reading()

    @contextmanager
    def block_reading(self, reason: str) -> Iterator[None]:
        """Pause reading from the client for the duration of the ``with`` block."""
        self._read_block_count = self._read_block_count + 1
        self._block_reason = reason
        self._pause_or_resume_reading()
        try:
            yield
        finally:
            self._read_block_count = self._read_block_count - 1
            self._block_reason = ""
            self._pause_or_resume_reading()

    def _pause_or_resume_reading(self) -> None:
        if self.is_lost:
            return
        held = self.memory.in_flight + self.memory.blocked + self.memory.unhandled
        self._is_inbound_window_full = held > (WINDOW_BYTES // 2 if self._is_inbound_window_full else WINDOW_BYTES)
        is_unread = self._transport.get_write_buffer_size() > UNREAD_BYTES_MAX
        reads = not (
            self._read_block_count
            or self.memory.waiting
            or self._is_parsing_behind
            or self._is_inbound_window_full
            or is_unread
        )
        if reads == self.is_reading:
            return
        self.is_reading = reads
        if not reads:
            self._transport.pause_reading()
            self.flow.held_back_since_s = asyncio.get_running_loop().time()
            self._blocked_notice_timer = asyncio.get_running_loop().call_later(BLOCKED_AFTER_S, self._notify_blocked)
            return
        self._transport.resume_reading()
        assert self.flow.held_back_since_s is not None
        self.extend_timeouts_after_pause(asyncio.get_running_loop().time() - self.flow.held_back_since_s)
        self.flow.held_back_since_s = None
        assert self._blocked_notice_timer is not None
        self._blocked_notice_timer.cancel()
        if self._has_notified_blocked:
            self._has_notified_blocked = False
            self.notify_blocked(None)

    def _notify_blocked(self) -> None:
        self._has_notified_blocked = True
        wait_reason = "" if self.memory.waiting is None else self.memory.wait_reason
        self.notify_blocked(
            self._block_reason
            or wait_reason
            or self.context.stall_reason
            or "messages are arriving faster than they can be stored"
        )

    # -- out ---------------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if not self._write_buffer:
            asyncio.get_running_loop().call_soon(self._flush)
        self._write_buffer.append(data)
        self._write_buffer_bytes += len(data)
        if self._write_buffer_bytes > TOGETHER_BYTES:
            self._flush()

    def _flush(self) -> None:
        out = self._write_buffer
        self._write_buffer = []
        self._write_buffer_bytes = 0
        if out and not self.is_lost and not self._transport.is_closing():
            self._transport.write(b"".join(out))
            if self._is_congested:
                self._unsent_memory.resize(self._transport.get_write_buffer_size())
                self._pause_or_resume_reading()

    def pause_writing(self) -> None:
        self._is_congested = True
        self.on_flow_changed()

    def resume_writing(self) -> None:
        self._is_congested = False
        self._unsent_memory.release()
        self.on_flow_changed()
        self._pause_or_resume_reading()

    def connection_lost(self, _error: Exception | None) -> None:
        self.is_lost = True
        self.memory.close()
        self._unsent_memory.release()
