"""Recognizes a client that has stopped in the middle of receiving a response, or of sending a message."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftmq.node.scheduling.scheduler import Flow

STALLED_S = 5.0


class Transfer:
    """The bytes of a reservation on their way from or to a client.

    `position` returns how far they have got, or None while the node is not waiting for the client. It is called only
    while others wait for memory, so a transfer costs nothing otherwise. `close` frees the bytes, usually by ending
    the connection.
    """

    __slots__ = ("_checked_s", "_last_position", "_position", "_unchanged_since_s", "close", "closes_connection")

    def __init__(
        self, position: Callable[[], int | None], close: Callable[[], None], *, closes_connection: bool = True
    ) -> None:
        self.closes_connection = closes_connection
        self.close = close
        self._position = position
        self._last_position: int | None = None
        self._checked_s = self._unchanged_since_s = 0.0

    def is_stalled(self, flow: Flow) -> bool:
        """Return whether frequent calls of this method have seen no progress for `STALLED_S`."""
        position = self._position()
        now_s = asyncio.get_running_loop().time()
        if position is None or position != self._last_position or now_s - self._checked_s > STALLED_S:
            self._last_position = position
            self._unchanged_since_s = now_s
        self._checked_s = now_s
        return not flow.time_left_s(STALLED_S, self._unchanged_since_s)
