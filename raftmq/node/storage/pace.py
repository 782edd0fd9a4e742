"""How soon RocksDB may be asked again while it slows writes down because its compactions are behind.

It lets so many bytes a second through. A write that comes too early is refused, and put off further: a writer that asks
every few milliseconds is never let in (``WriteController::GetDelay`` in db/write_controller.cc). Each question is
charged with the size of the batch before it, taken or not (``last_batch_group_size_`` in db/db_impl/db_impl_write.cc).

    taken     the next question may come when this batch has been let through
    refused   when the one before it and this one would have been
"""

from __future__ import annotations

import time
from collections.abc import Callable

_REFILL_S = 0.001
"""RocksDB counts in steps of this."""


class Pace:
    """``rate``: the bytes a second that RocksDB lets through now; 0 while it holds nothing back."""

    def __init__(self, rate: Callable[[], int], clock: Callable[[], float] = time.monotonic) -> None:
        self._rate = rate
        self._clock = clock
        self._size = 0
        """Of the last batch that RocksDB was asked to take."""
        self._owed = 0
        """Bytes that must have been let through, since then, before the next question; 0: ask at once."""
        self._since = 0.0

    def taken(self, size: int) -> None:
        """RocksDB took a batch of so many bytes."""
        self._size = size
        self._owe(size if self._owed else 0)

    def refused(self, size: int) -> None:
        """RocksDB refused one."""
        self._owe(self._size + size)
        self._size = size

    def wait_s(self) -> float:
        """How long to ask nothing; 0: no longer."""
        if not self._owed:
            return 0.0
        rate = self._rate()
        if not rate:
            self._owed = 0
            return 0.0
        return max(0.0, self._since + self._owed / rate + _REFILL_S - self._clock())

    def _owe(self, size: int) -> None:
        self._owed, self._since = size, self._clock()
