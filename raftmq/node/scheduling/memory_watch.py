"""Measures the memory of the process and of the system for the memory budget, and frees what it can when it is low."""

from __future__ import annotations

import asyncio
import gc
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from math import inf
from pathlib import Path
from typing import Protocol

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.node.background_tasks import start_supervised
from raftmq.node.scheduling.memory_budget import MemoryBudget

_log = structlog.get_logger(__name__)

LOOK_EVERY_S = 1.0
LOOKS_PER_UPDATE = 5
TRIM_EVERY_S = 2.0
CALM_S = 10.0
"""The log reports the end of a shortage only after this long, because shrinking the caches ends it for a moment."""
CACHE_SHARE = 32
"""While memory is low, each cache is cut down to the capacity divided by this."""


class Cache(Protocol):
    """A cache whose content can be read again from a disk or a bucket."""

    @property
    def total(self) -> int:
        """Its size in bytes."""

    def is_in_use(self) -> bool:
        """Return whether it holds downloads for a reader, which even an idle node keeps."""

    def shrink(self, size: int, /) -> None:
        """Evict items until about `size` bytes are left."""


def resident_bytes() -> int:
    """Return the resident set size of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def system_memory_limit(root: Path = Path("/")) -> int:
    """Return the memory that this process can get: the machine's, or the lowest limit of its cgroups."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for file in _cgroup_limit_files(root):
        with suppress(OSError, ValueError):  # it does not exist, or says "max"
            limits.append(int(file.read_text()))
    return min(limits)


def _cgroup_limit_files(root: Path) -> Iterator[Path]:
    """Yield the files that may hold the limits of this process's cgroup and its ancestors, in version 2 or 1."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                mount = root / "sys/fs/cgroup" / ("memory" if controllers else "")
                # Above memory.high, the kernel throttles the whole process, including its heartbeats.
                names = ["memory.limit_in_bytes"] if controllers else ["memory.max", "memory.high"]
                group = Path(path.lstrip("/"))
                yield from (mount / ancestor / name for ancestor in (group, *group.parents) for name in names)


class MemoryWatch:
    """A background task that reports the process's memory use to a budget.

    ``look`` returns the resident bytes. ``trim`` returns freed memory to the system and runs off the event loop; memory
    that stays with the process leaves less for calls. ``update_capacity`` applies the present limits of the system.
    """

    def __init__(
        self,
        budget: MemoryBudget,
        look: Callable[[], int],
        trim: Callable[[], None],
        caches: Sequence[Cache] = (),
        update_capacity: Callable[[], None] = lambda: None,
    ) -> None:
        self._budget = budget
        self._read_resident_bytes = look
        self._trim_allocator = trim
        self._caches = caches
        self._update_capacity = update_capacity
        self._trimmed_at = -TRIM_EVERY_S
        self._task: asyncio.Task[None] | None = None
        self._is_measurement_scheduled = False
        self._last_memory_pressure_at = -inf
        self._is_pressure_logged = False

    def start(self) -> None:
        self._update_capacity()
        self.measure()
        self._budget.measure = self._measure_soon
        self._task = start_supervised(self._run(), "memory")

    def stop(self) -> None:
        """Stop measuring. This is idempotent."""
        if self._task is not None:
            self._task.cancel()

    def _measure_soon(self) -> None:
        """Measure in the next pass, because the caller may be in the middle of using a cache."""
        if not self._is_measurement_scheduled:
            self._is_measurement_scheduled = True
            asyncio.get_running_loop().call_soon(self.measure)

    def measure(self) -> None:
        """Take one measurement. Reading /proc takes microseconds and never waits for a disk."""
        budget = self._budget
        self._is_measurement_scheduled = False
        with suppress(OSError):  # the process has run out of file descriptors
            budget.observe(self._read_resident_bytes())
            if budget.is_tight:
                self._last_memory_pressure_at = time.monotonic()
            if (time.monotonic() - self._last_memory_pressure_at < CALM_S) != self._is_pressure_logged:
                self._is_pressure_logged = not self._is_pressure_logged
                log = _log.warning if budget.is_tight else _log.info
                log(
                    "memory",
                    tight=budget.is_tight,
                    resident=budget.resident,
                    limit=budget.capacity,
                    used=budget.used_bytes,
                )
        for cache in self._caches if budget.is_tight else ():
            cache.shrink(budget.capacity // CACHE_SHARE)

    async def _run(self) -> None:
        for looks in count(1):
            await sleep_until_aligned(LOOK_EVERY_S)
            if not looks % LOOKS_PER_UPDATE:
                self._update_capacity()
            self.measure()
            if self._budget.is_tight and time.monotonic() - self._trimmed_at >= TRIM_EVERY_S:
                gc.collect(1)  # the tracebacks of recent errors can hold whole requests in reference cycles
                await asyncio.to_thread(self._trim_allocator)
                self._trimmed_at = time.monotonic()
                self.measure()
