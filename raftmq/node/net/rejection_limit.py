"""Limits the rate at which a listener rejects requests because the node is overloaded.

Rejecting a request costs over half as much as serving a small one, and lets its client send the next. So a node rejects
only enough requests to tell clients to slow down, and the others wait. That slows even a client that ignores retry
delays, because HTTP limits the requests in flight on each connection.
"""

from __future__ import annotations

import asyncio
import math


class RejectionLimit:
    def __init__(self, per_s: int) -> None:
        self._per_s = per_s
        self._rejections = 0
        self._second_ends_s = -math.inf

    def may_reject(self) -> bool:
        """Count a rejection, and return whether it is within the limit of this second."""
        if (now_s := asyncio.get_running_loop().time()) >= self._second_ends_s:
            self._rejections, self._second_ends_s = 0, now_s + 1
        self._rejections += 1
        return self._rejections <= self._per_s
