"""Lets a follower apply several entries at a time, if nobody reads its state. This does no I/O.

A commit depends only on what followers have stored. Applying the same entries together takes less CPU time, because the
code and the state are then in the processor's caches. A replica that leads, or that a client or a snapshot reads, waits
for nothing. To everything else, a batch looks like a commit that the follower has not heard of yet.
"""

from __future__ import annotations

from raftmq.common.ids import Tick

ENTRIES_MAX = 32
BYTES_MAX = 64 * 1024
"""Entries stay in memory until they are applied."""
WAIT_MS = 2_000
READ_MS = 120_000
"""How long a replica applies each entry at once after a read. This is longer than any long poll."""


class ApplyBatch:
    """The committed entries that one follower has not applied yet."""

    __slots__ = ("_latest_bytes", "_read_until", "_size", "due")

    def __init__(self) -> None:
        self.due: Tick | None = None
        """When the entries must be applied, or None if none waits."""
        self._size = self._latest_bytes = 0
        self._read_until = Tick(0)

    def may_wait(self, entries: int, now: Tick) -> bool:
        """Return whether so many `entries` may wait for more. If so, `due` is set."""
        if not 0 < entries < ENTRIES_MAX or self._size >= BYTES_MAX or now < self._read_until:
            return False
        if self.due is None:
            self.due = Tick(now + WAIT_MS)
        return now < self.due

    def note_read(self, now: Tick) -> None:
        self._read_until = Tick(now + READ_MS)

    def note_append(self, size: int) -> None:
        self._size += size
        self._latest_bytes = size

    def clear(self) -> None:
        """Begin the next batch. The latest append counts towards it, because it is usually not committed yet."""
        self.due = None
        self._size = self._latest_bytes
