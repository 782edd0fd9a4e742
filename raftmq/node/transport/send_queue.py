"""The bounded priority queue of the data waiting to be sent on one peer stream. This module does no I/O.

    heartbeats and their acknowledgements   only the newest; sent first
    control                                 votes, responses, notices
    data                                    appends

On a busy machine, the event loop gets fewer chances to send than there are heartbeats. If all heartbeats were sent, the
backlog would keep growing: votes would arrive too late for any election, and appends would never be sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport.codec import EncodedFramePart, SendPriority

MESSAGE_BYTES = 256 * 1024
"""Messages on the wire are filled up to this size. Only a single larger piece makes a larger message."""

ROOM = {Channel.RAFT: 8, Channel.BULK: 16}
"""Entries are queued only while less than an eighth (RAFT) or a sixteenth (BULK) of the queue is used. That is enough
to keep a link busy. On a slow link, a longer backlog would delay every group's next append."""


@frozen
class SendQueueLimits:
    """The bounds of one stream's send queue. A batch of Raft messages that does not fit is dropped, and the stream is
    reset.
    """

    max_pieces: int = 8_192
    max_bytes: int = 16 * 1024 * 1024


class SendQueue:
    """A bounded queue of encoded Raft messages, which are combined into gRPC messages of about ``MESSAGE_BYTES``.

    Invariant: ``part_count`` and ``bytes`` are what all lanes hold together. A frame that finds the queue empty always
    fits, so that any frame can be sent eventually.
    """

    def __init__(self, limits: SendQueueLimits) -> None:
        self._limits = limits
        self._newest_by_priority: dict[SendPriority, bytes] = {}
        self._control_parts: deque[bytes] = deque()
        self._data_parts: deque[bytes] = deque()
        self._control_bytes = 0
        self.bytes = 0

    @property
    def part_count(self) -> int:
        return len(self._newest_by_priority) + len(self._control_parts) + len(self._data_parts)

    def has_room(self, channel: Channel, more: int) -> bool:
        """Return whether the queue has capacity for entries. See ``io_interfaces.Transport.has_room``."""
        held = self.bytes + more
        limits = self._limits
        return held == 0 or (held < limits.max_bytes // ROOM[channel] and self.part_count < limits.max_pieces // 2)

    def offer(self, pieces: Sequence[EncodedFramePart]) -> bool:
        """Queue all encoded parts (`pieces`) of one batch of Raft messages, or none of them and return False.

        A frame without data is checked against the control lane only. It overtakes the data anyway, and otherwise a
        response would reset the stream, with its whole backlog, whenever one large frame had been admitted. Heartbeats
        always fit.
        """
        queued = [piece for piece in pieces if piece.lane >= SendPriority.CONTROL]
        size = sum(len(piece.data) for piece in queued)
        has_data = any(piece.lane is SendPriority.DATA for piece in queued)
        held = (self.part_count, self.bytes) if has_data else (len(self._control_parts), self._control_bytes)
        over_pieces = held[0] + len(queued) > self._limits.max_pieces
        over_bytes = held[1] + size > self._limits.max_bytes
        if held[0] and (over_pieces or over_bytes):
            return False
        for piece in pieces:
            self._add(piece)
        return True

    def _add(self, piece: EncodedFramePart) -> None:
        self.bytes += len(piece.data)
        if piece.lane is SendPriority.DATA:
            self._data_parts.append(piece.data)
        elif piece.lane is SendPriority.CONTROL:
            self._control_parts.append(piece.data)
            self._control_bytes += len(piece.data)
        else:
            self.bytes -= len(self._newest_by_priority.get(piece.lane, b""))
            self._newest_by_priority[piece.lane] = piece.data

    def take(self) -> bytes | None:
        """Remove and return the next gRPC message, made of as many queued parts as fit, or None if the queue
        is empty.
        """
        taken = [self._newest_by_priority[lane] for lane in sorted(self._newest_by_priority)]
        self._newest_by_priority.clear()
        size = sum(map(len, taken))
        for lane in (self._control_parts, self._data_parts):
            while lane and (not taken or size + len(lane[0]) <= MESSAGE_BYTES):
                piece = lane.popleft()
                if lane is self._control_parts:
                    self._control_bytes -= len(piece)
                taken.append(piece)
                size += len(piece)
            if lane:
                break
        self.bytes -= size
        if not taken:
            return None
        return taken[0] if len(taken) == 1 else b"".join(taken)

    def clear(self) -> None:
        """Drop all queued data, because the stream has ended."""
        self._newest_by_priority.clear()
        self._control_parts.clear()
        self._data_parts.clear()
        self._control_bytes = self.bytes = 0
