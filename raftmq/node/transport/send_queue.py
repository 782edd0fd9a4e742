"""What waits to be sent on one stream, in lanes. No sockets here.

heartbeat, acknowledgement of one    the newest only; goes first
control                              votes, answers, notices
data                                 appends

On a busy machine the loop has fewer turns to send something than there are heartbeats. If each of them were sent, they
would wait ever longer, with all that waits behind them: votes would come too late for any election, and appends never.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raftmq.common.frozen import frozen
from raftmq.node.interfaces import Channel
from raftmq.node.transport.codec import Lane, Piece

MESSAGE_BYTES = 256 * 1024
"""A message on the wire is filled up to this; only a piece that is larger by itself makes a larger one."""

ROOM = {Channel.RAFT: 8, Channel.BULK: 16}
"""This part of a queue's bytes, an eighth or a sixteenth, may be taken when entries are sent. Little is enough to keep
a link busy; if much waited, on a slow link every group's next append would wait behind it."""


@frozen
class OutboxLimits:
    """Bounds of one stream's queue. What does not fit is dropped, and the stream starts over."""

    max_pieces: int = 8_192
    max_bytes: int = 16 * 1024 * 1024


class SendQueue:
    """A bounded queue of pieces, taken out as messages of about ``MESSAGE_BYTES``.

    Invariant: ``pieces`` and ``bytes`` are what all lanes hold together. A frame that finds the queue empty always
    fits, so that no frame is too large for ever.
    """

    def __init__(self, limits: OutboxLimits) -> None:
        self._limits = limits
        self._newest: dict[Lane, bytes] = {}
        self._control: deque[bytes] = deque()
        self._data: deque[bytes] = deque()
        self._control_bytes = 0
        self.bytes = 0

    @property
    def pieces(self) -> int:
        return len(self._newest) + len(self._control) + len(self._data)

    def has_room(self, channel: Channel, more: int) -> bool:
        """See ``interfaces.Transport.has_room``."""
        held, limits = self.bytes + more, self._limits
        return held == 0 or (held < limits.max_bytes // ROOM[channel] and self.pieces < limits.max_pieces // 2)

    def offer(self, pieces: Sequence[Piece]) -> bool:
        """Queue the pieces of one frame: all of them, or (False) none.

        A frame without data is measured against the control lane only. It overtakes the data anyway, and an answer
        would else end the stream, with all that waits, whenever one large frame has been let in. Heartbeats always fit.
        """
        queued = [piece for piece in pieces if piece.lane >= Lane.CONTROL]
        size = sum(len(piece.data) for piece in queued)
        has_data = any(piece.lane is Lane.DATA for piece in queued)
        held = (self.pieces, self.bytes) if has_data else (len(self._control), self._control_bytes)
        over_pieces = held[0] + len(queued) > self._limits.max_pieces
        over_bytes = held[1] + size > self._limits.max_bytes
        if held[0] and (over_pieces or over_bytes):
            return False
        for piece in pieces:
            self._add(piece)
        return True

    def _add(self, piece: Piece) -> None:
        self.bytes += len(piece.data)
        if piece.lane is Lane.DATA:
            self._data.append(piece.data)
        elif piece.lane is Lane.CONTROL:
            self._control.append(piece.data)
            self._control_bytes += len(piece.data)
        else:
            self.bytes -= len(self._newest.get(piece.lane, b""))
            self._newest[piece.lane] = piece.data

    def take(self) -> bytes | None:
        """The next message, joined from as many pieces as fit; None where nothing waits."""
        taken = [self._newest[lane] for lane in sorted(self._newest)]
        self._newest.clear()
        size = sum(map(len, taken))
        for lane in (self._control, self._data):
            while lane and (not taken or size + len(lane[0]) <= MESSAGE_BYTES):
                piece = lane.popleft()
                if lane is self._control:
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
        """Forget everything: the stream it was meant for has ended."""
        self._newest.clear()
        self._control.clear()
        self._data.clear()
        self._control_bytes = self.bytes = 0
