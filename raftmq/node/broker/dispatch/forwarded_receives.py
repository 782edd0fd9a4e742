"""Ends the long polls for queue messages that a node forwarded before it fell silent.

Such a poll would otherwise lease the next message, which then reaches no consumer until its lease has expired. The
connection that carries the poll takes many seconds longer to fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from raftmq.common.ids import NodeId
from raftmq.errors import Outcome, Unavailable


class ForwardedReceives:
    """The Receive calls that this node is serving for other nodes."""

    def __init__(self) -> None:
        self._in_flight: dict[NodeId, dict[asyncio.Timeout, None]] = {}

    async def serve(self, node: NodeId, response: Awaitable[bytes]) -> bytes:
        """Await the `response` to a call from `node`. Raises Unavailable if ``cancel`` comes first."""
        calls = self._in_flight.setdefault(node, {})
        try:
            async with asyncio.timeout(None) as call:
                calls[call] = None
                return await response
        except TimeoutError:
            raise Unavailable(
                f"the leader no longer hears node {node}, which forwarded the call", outcome=Outcome.UNKNOWN
            ) from None
        finally:
            del calls[call]
            if not self._in_flight.get(node):
                self._in_flight.pop(node, None)

    def cancel(self, node: NodeId) -> None:
        for call in self._in_flight.pop(node, ()):
            call.reschedule(asyncio.get_running_loop().time())
