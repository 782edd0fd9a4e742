"""Counts what was appended to the tails of the logs, so that the mover need not read them to find the long ones."""

from __future__ import annotations

import math
import threading

from raftmq.common.ids import Generation


class TailSizes:
    """The database adds to these counts as it writes. Whoever changes `of` must hold the store's `write_lock`."""

    def __init__(self) -> None:
        self.of: dict[Generation, int] = {}
        """The bytes appended to each log since it was last moved. Some may have been removed since."""
        self.written_bytes = 0
        """The size of all entries that this process has written."""
        self.checkpoint_at = math.inf
        self.checkpoint_due = threading.Event()
        """This is set when `written_bytes` has reached `checkpoint_at`."""

    def note_appended(self, generation: Generation, size: int) -> None:
        self.of[generation] = self.of.get(generation, 0) + size
        self.written_bytes += size
        if self.written_bytes >= self.checkpoint_at:
            self.checkpoint_due.set()

    def note_emptied(self, generation: Generation, size: int) -> None:
        """Note that a direct write has taken a log's tail, and count `size` bytes towards the next checkpoint."""
        self.note_appended(generation, size)
        del self.of[generation]
