"""Decides how many stored batches a consumer returns as one.

Producers that send single records store a batch for each. A reader that pays for each batch, with a transaction or by
waking another thread, would never catch up with them. But a large batch could outlast its transaction if the
application is slow. So a batch grows only as far as the application has shown that it can process it soon.
"""

from __future__ import annotations

RECORDS_MAX = 1_000
"""Batches are joined up to this many records. A stored batch is never split."""
WORK_S = 1.0
"""How long the application should need for a joined batch."""
GROWTH = 4


class BatchPace:
    """The speed at which one consumer's application takes batches, from all its partitions."""

    def __init__(self) -> None:
        self._records = 0
        self._taken_at = 0.0

    def records_max(self, now: float) -> int:
        """Return how many records the next batch may have, judging by how long the last one has taken."""
        took_s = max(now - self._taken_at, WORK_S / GROWTH)
        return min(RECORDS_MAX, int(self._records * WORK_S / took_s))

    def note_taken(self, records: int, now: float) -> None:
        self._records = records
        self._taken_at = now
