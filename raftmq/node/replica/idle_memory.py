"""Gives memory back when a load is over. What a node holds for speed it holds for as long as nothing asks for more:

    tables of RocksDB that are not full, up to 64 MB for each family   ──written to files
    blocks that RocksDB has read, up to 32 MB for each family          ──can be read again
    the newest entries, for followers and consumers                    ──all but half a MB can be read from disk
    what was freed, and stayed with the allocator                      ──given to the system

It happens once after each load, when RocksDB's memory has hardly changed for ``QUIET_LOOKS`` looks. A node that takes
few records all the time keeps them in memory until they are worth a file.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
from collections.abc import Callable

import structlog

from raftmq.node.interfaces import StorageError, StorageExhausted

LOOK_EVERY_S = 5.0
QUIET_LOOKS = 3
QUIET_BYTES = 1024 * 1024
"""So little is written, or read anew, between two looks while a node is at rest."""
WORTH_BYTES = 8 * 1024 * 1024
"""Less than this stays in memory."""
KEPT_BYTES = 512 * 1024
"""Of the newest entries."""

_M_ARENA_MAX = -8  # of malloc.h

_log = structlog.get_logger(__name__)


def use_one_arena() -> None:
    """Have all threads allocate from one heap (glibc), unless the environment says otherwise. To be called before there
    are threads. Else each gets a heap of its own, whose free end `trim_allocator` cannot give back: 2 MB each after a
    load. They seldom wait for each other: most of what they allocate, they allocate with the interpreter's lock."""
    library = ctypes.CDLL(None)
    is_said = "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", "")
    if hasattr(library, "gnu_get_libc_version") and not is_said:
        library.mallopt(_M_ARENA_MAX, 1)


def trim_allocator() -> None:
    """Give freed memory to the system, where the C library can (glibc)."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


class IdleMemory:
    """`unwritten`: bytes of RocksDB's tables and caches. `flush` frees them, on a thread of its own. `cached`: bytes of
    entries in memory; `evict` brings them down to what it is given. `failed` is called if the disk is broken."""

    def __init__(
        self,
        unwritten: Callable[[], int],
        flush: Callable[[], None],
        cached: Callable[[], int],
        evict: Callable[[int], None],
        failed: Callable[[StorageError], None],
    ) -> None:
        self._unwritten = unwritten
        self._flush = flush
        self._cached = cached
        self._evict = evict
        self._failed = failed
        self._last = 0
        self._quiet = 0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="idle-memory")

    async def stop(self) -> None:
        """Return when nothing of this touches the disk any more. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    def is_due(self) -> bool:
        """Look: whether a load is over, and has left enough behind."""
        held = self._unwritten()
        self._quiet = self._quiet + 1 if abs(held - self._last) < QUIET_BYTES else 0
        self._last = held
        return self._quiet >= QUIET_LOOKS and max(held, self._cached()) > WORTH_BYTES

    async def release(self) -> None:
        """Give back what there is."""
        self._evict(KEPT_BYTES)
        work = asyncio.ensure_future(asyncio.to_thread(self._write_and_trim))
        try:
            await asyncio.shield(work)
        except asyncio.CancelledError:
            await asyncio.wait((work,))
            raise
        except StorageExhausted as error:
            _log.info("tables stay in memory", reason=str(error))
        except StorageError as error:
            self._failed(error)
        self._quiet = 0

    def _write_and_trim(self) -> None:
        self._flush()
        trim_allocator()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            if self.is_due():
                await self.release()
