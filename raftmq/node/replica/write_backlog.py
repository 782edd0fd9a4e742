"""Bounds the log entries that wait in memory for a slow or hung disk.

Each Raft group has its own replication window, so nothing else limits their sum. A node whose backlog is too large says
so in its heartbeats, and its leaders send it only small appends. It falls behind, and catches up from their logs later.
"""

from __future__ import annotations

BYTES_MAX = 256 * 1024 * 1024
CAPACITY_SHARE = 32
FULL_FACTOR = 3


class WriteBacklog:
    """Counts the bytes of the entries that were handed to the storage thread and are not durable yet."""

    def __init__(self) -> None:
        self.size = 0
        self.full_bytes = FULL_FACTOR * BYTES_MAX
        """Beyond this size, arriving records are dropped, which to their leader looks like a lost message. They were
        sent before it heard of the backlog."""
        self._limit = BYTES_MAX

    def set_limit_from_memory(self, capacity: int) -> None:
        """Set the limit for a node with `capacity` bytes of memory."""
        self._limit = min(BYTES_MAX, capacity // CAPACITY_SHARE)
        self.full_bytes = FULL_FACTOR * self._limit

    @property
    def is_long(self) -> bool:
        """Whether leaders should send only small appends."""
        return self.size > self._limit
