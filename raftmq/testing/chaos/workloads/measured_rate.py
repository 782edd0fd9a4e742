"""Paces a producer whose rate is a multiple of what the nodes can carry."""

from __future__ import annotations

import math
from dataclasses import dataclass

WINDOW_BATCHES, WINDOW_RECORDS = 16, 1024
"""The atomic batches, or else the single records, in flight per partition that keep the nodes busy."""
OPEN_WINDOW_FACTOR = 4


@dataclass
class MeasuredRate:
    """The producer sends in a closed loop until its capacity is known, and at `multiple` times that afterwards.

    It omits the records for a partition whose window is full. They would only wait in its own buffer until they time
    out, and take the CPU time that the load needs.
    """

    multiple: float
    capacity: float | None = None
    """The measured records per second, or None during a measurement."""

    @property
    def offered_rate(self) -> float:
        """The records per second to send. It is infinite for a closed loop."""
        return math.inf if self.capacity is None or self.multiple == 1 else self.multiple * self.capacity

    @property
    def expected_rate(self) -> float:
        """The records per second that the nodes should acknowledge, or 0 during a measurement."""
        return min(1.0, self.multiple) * (self.capacity or 0.0)

    @property
    def waits_for_slowest_partition(self) -> bool:
        """Whether a full partition holds up the others, which it does while measuring for a load below the capacity.

        That load is spread by key. A fraction of what all partitions carry at their own pace can overload the slowest.
        """
        return self.capacity is None and self.multiple < 1

    def window(self, batch: int) -> int:
        """Return how many sends of `batch` records may be in flight to one partition."""
        closed = WINDOW_BATCHES if batch > 1 else WINDOW_RECORDS
        return closed if self.offered_rate == math.inf else round(closed * max(OPEN_WINDOW_FACTOR, self.multiple))
