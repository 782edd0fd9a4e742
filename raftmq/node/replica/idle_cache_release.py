"""Releases cached memory when a node becomes idle.

Otherwise the node would keep all of the following::

    RocksDB's memtables, up to 64 MB per column family     ──flushed to files
    RocksDB's block caches, up to 32 MB per column family  ──can be read again
    the newest entries, for followers and consumers        ──all but half a MB can be read from disk
    decoded batches, for queue groups                      ──the same
    blocks of tiered segments                              ──can be downloaded again
    freed memory that the allocator has kept               ──returned to the system

Memory is released once after each period of load, when RocksDB's memory use has hardly changed for ``QUIET_LOOKS``
checks. A node with a steady trickle of records keeps them in memory until they are worth a file.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
from collections.abc import Callable, Sequence

import structlog

from raftmq.node.background_tasks import start_supervised
from raftmq.node.io_interfaces import StorageError, StorageExhausted
from raftmq.node.scheduling.memory_watch import Cache

LOOK_EVERY_S = 5.0
QUIET_LOOKS = 3
QUIET_BYTES = 1024 * 1024
"""A node counts as idle if RocksDB's memory use changes by less than this between two checks."""
WORTH_BYTES = 8 * 1024 * 1024
"""Memory is not released if less than this amount is in use."""
KEPT_BYTES = 512 * 1024
"""Size of what stays in each cache."""

_M_ARENA_MAX = -8  # from malloc.h

_log = structlog.get_logger(__name__)


def use_one_malloc_arena() -> None:
    """Make all threads allocate from one glibc arena, unless the environment configures arenas. Call this before
    starting threads.

    Otherwise each thread gets its own arena, whose free end `trim_allocator` cannot release: 2 MB each after a period
    of load. Threads seldom contend for the arena, because they mostly allocate with the GIL held.
    """
    library = ctypes.CDLL(None)
    is_said = "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", "")
    if hasattr(library, "gnu_get_libc_version") and not is_said:
        library.mallopt(_M_ARENA_MAX, 1)


def trim_allocator() -> None:
    """Give freed memory to the system, where the C library can (glibc)."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


class IdleMemoryReleaser:
    """A background task that releases memory when the node is idle.

    `unwritten` returns the size of RocksDB's memtables and caches in bytes, and `flush` frees them on a separate
    thread. `caches` must include every large cache, even one that expires automatically, because what is freed after a
    release stays with the allocator. `failed` is called if the disk fails.
    """

    def __init__(
        self,
        unwritten: Callable[[], int],
        flush: Callable[[], None],
        caches: Sequence[Cache],
        failed: Callable[[StorageError], None],
    ) -> None:
        self._unflushed_bytes = unwritten
        self._flush = flush
        self._caches = caches
        self._on_failure = failed
        self._last_sample_bytes = 0
        self._idle_sample_count = 0
        self._peak_cache_bytes = 0
        """The most that the caches have held since the last release. The allocator may still have all of it."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_supervised(self._run(), "idle-memory")

    async def stop(self) -> None:
        """Stop the task and wait until it no longer uses the disk. This is idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    def is_due(self) -> bool:
        """Sample memory use, and return whether the node is idle and holds enough memory to be worth releasing."""
        held = self._unflushed_bytes()
        self._idle_sample_count = (
            self._idle_sample_count + 1 if abs(held - self._last_sample_bytes) < QUIET_BYTES else 0
        )
        self._last_sample_bytes = held
        self._peak_cache_bytes = max(self._peak_cache_bytes, sum(cache.total for cache in self._caches))
        needed = sum(cache.total for cache in self._caches if cache.is_in_use())
        return self._idle_sample_count >= QUIET_LOOKS and max(held, self._peak_cache_bytes - needed) > WORTH_BYTES

    async def release(self) -> None:
        """Shrink the caches, flush RocksDB and trim the allocator."""
        for cache in self._caches:
            if not cache.is_in_use():
                cache.shrink(KEPT_BYTES)
        self._peak_cache_bytes = 0
        work = asyncio.ensure_future(asyncio.to_thread(self._flush_and_trim_allocator))
        try:
            await asyncio.shield(work)
        except asyncio.CancelledError:
            await asyncio.wait((work,))
            raise
        except StorageExhausted as error:
            _log.info("tables stay in memory", reason=str(error))
        except StorageError as error:
            self._on_failure(error)
        self._idle_sample_count = 0

    def _flush_and_trim_allocator(self) -> None:
        self._flush()
        trim_allocator()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            if self.is_due():
                await self.release()
