"""Paces write attempts while RocksDB throttles writes because its compactions are behind.

RocksDB then admits a certain number of bytes per second. A write that comes too early is rejected and delays the next
one further, so a writer that retries every few milliseconds is never admitted (``WriteController::GetDelay`` in
db/write_controller.cc). Each attempt is charged the size of the previous batch, accepted or not
(``last_batch_group_size_`` in db/db_impl/db_impl_write.cc).

    accepted   the next attempt waits for as long as this batch takes at that rate
    rejected   it waits for as long as the previous batch and this one would take
"""

from __future__ import annotations

import time
from collections.abc import Callable

_REFILL_S = 0.001
"""The interval at which RocksDB refills its write budget."""


class WritePacer:
    """Computes the wait before the next write attempt. ``rate`` returns RocksDB's current limit in bytes per second, or
    0 if it is not throttling."""

    def __init__(self, rate: Callable[[], int], clock: Callable[[], float] = time.monotonic) -> None:
        self._rate = rate
        self._clock = clock
        self._last_batch_bytes = 0
        """The size of the last attempted batch."""
        self._owed = 0
        """The wait after `_debt_set_at` before the next attempt, in bytes at the current rate. 0 means no wait."""
        self._debt_set_at = 0.0

    def note_accepted(self, size: int) -> None:
        """Record that RocksDB accepted a batch of `size` bytes."""
        self._last_batch_bytes = size
        if self._owed:
            self._set_debt(size)

    def note_rejected(self, size: int) -> None:
        """Record that RocksDB rejected a batch of `size` bytes."""
        self._set_debt(self._last_batch_bytes + size)
        self._last_batch_bytes = size

    def wait_s(self) -> float:
        """Return the seconds to wait before the next attempt."""
        if not self._owed:
            return 0.0
        rate = self._rate()
        if not rate:
            self._owed = 0
            return 0.0
        return max(0.0, self._debt_set_at + self._owed / rate + _REFILL_S - self._clock())

    def _set_debt(self, size: int) -> None:
        self._owed, self._debt_set_at = size, self._clock()
