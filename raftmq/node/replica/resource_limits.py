"""The disk watermarks of a node, which make it reject records early instead of crashing.

``DiskWatermark`` is pure, and ``DiskSpaceMonitor`` takes the measurements.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import structlog

from raftmq.common.aligned_timers import seconds_until_aligned
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.raft.messages import AppendEntries
from raftmq.core.raft.types import Entry, EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.background_tasks import start_supervised
from raftmq.node.io_interfaces import DiskSpaceLevel, StorageError, StorageExhausted

_log = structlog.get_logger(__name__)

LOOK_EVERY_MS = 1_000
RECLAIM_EVERY_S = 30.0
"""How often space is reclaimed while the disk is low. Deleted rows free their space only when RocksDB rewrites its
files."""
NEAR_BYTES = 128 * 1024 * 1024
"""How much may be written between two measurements."""
FILES_FLOOR = 64
"""Minimum number of free inodes. RocksDB needs about 30 per GB, and a few at any moment."""


@frozen
class DiskSpace:
    """The space of a file system, in bytes. ``free`` is what an unprivileged process may use."""

    free: int
    capacity: int
    free_files: int | None = None
    """Number of free inodes, or None if the file system has no such limit."""
    unflushed: int = 0
    """Bytes that the store may have to write before it can free anything (``RocksStore.required_headroom_bytes``)."""


def measure(path: Path, unflushed: int = 0) -> DiskSpace:
    """Query the file system, which may block. Raises OSError."""
    system = os.statvfs(path)
    free_files = system.f_favail if system.f_files else None
    return DiskSpace(system.f_bavail * system.f_frsize, system.f_blocks * system.f_frsize, free_files, unflushed)


class DiskWatermark:
    """Classifies free disk space by watermarks, so that a node rejects records while it still has space for everything
    else.

    A completely full disk stops a node, and RocksDB needs space even to delete. So there are two watermarks:

        free space   |#### FULL ####|####### LOW #######|        AMPLE
                     0           floor / 2            floor

    The floor is the smaller of a percentage and a number of bytes. The space that the store needs for its flushes and
    compactions counts as used, because those files reach the disk before any deletion frees space. The watermarks
    also apply to inodes if the file system limits them, because free space is useless without one.

    - LOW: as a leader the node accepts no records, and transfers leadership to an in-sync replica whose disk has space.
      Its own replicas keep running but do not count as in sync, because neither a producer nor ``min_in_sync_replicas``
      should rely on them. So one low disk costs a partition a spare replica, and a majority of low disks stops it
      before any of them is full.
    - FULL: as a follower it accepts no records or snapshots either. It falls behind instead of crashing.

    Votes, metadata, trims and deletions continue at any level, because they are small and they are what frees space. If
    other programs have left no space at all, the store releases its reserve (``storage.space_reserve``). After that it
    stalls every write, and the node behaves like one whose disk hangs. A level is left only when free space is a fifth
    above its watermark, so that it does not flap.
    """

    def __init__(self, percent: int, max_bytes: int) -> None:
        self._percent = percent
        self._max_bytes = max_bytes
        self.level = DiskSpaceLevel.AMPLE

    def min_free_bytes(self, space: DiskSpace) -> int:
        """Return the number of free bytes below which records are rejected."""
        return min(space.capacity * self._percent // 100, self._max_bytes)

    def observe(self, space: DiskSpace) -> DiskSpaceLevel:
        """Update the level from a measurement, and return it."""
        floor = self.min_free_bytes(space)
        level = self._classify_free_space(max(0, space.free - space.unflushed), floor)
        if floor and space.free_files is not None:
            level = max(level, self._classify_free_space(space.free_files, FILES_FLOOR))
        self.level = level
        return level

    def _classify_free_space(self, free: int, floor: int) -> DiskSpaceLevel:
        if free < self._level_threshold(floor // 2, DiskSpaceLevel.FULL):
            return DiskSpaceLevel.FULL
        return DiskSpaceLevel.LOW if free < self._level_threshold(floor, DiskSpaceLevel.LOW) else DiskSpaceLevel.AMPLE

    def _level_threshold(self, mark: int, level: DiskSpaceLevel) -> int:
        """Return the threshold for the disk level `level`, in free bytes or free inodes: `mark` to enter the level, and
        20 % more to leave it.
        """
        return mark + mark // 5 if self.level >= level else mark


class DiskSpaceMonitor:
    """A background task that measures free disk space on a separate thread.

    ``changed`` is called on the event loop with each new level. ``reclaim`` is called off the loop, with the number of
    bytes that it may use temporarily. ``failed`` is called if the disk fails.
    """

    def __init__(
        self,
        look: Callable[[], DiskSpace],
        watermark: DiskWatermark,
        changed: Callable[[DiskSpaceLevel], None],
        reclaim: Callable[[int], None],
        failed: Callable[[StorageError], None],
    ) -> None:
        self._read_disk_space = look
        self._watermark = watermark
        self._changed = changed
        self._reclaim = reclaim
        self._on_failure = failed
        self._reclaimed_at: float | None = None
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.space: DiskSpace | None = None
        """The last measurement."""

    @property
    def level(self) -> DiskSpaceLevel:
        return self._watermark.level

    @property
    def min_free_bytes(self) -> int:
        """Free bytes below which records are rejected, or 0 before the first measurement."""
        floor = 0 if self.space is None else self._watermark.min_free_bytes(self.space)
        return 0 if self.space is None or not floor else floor + self.space.unflushed

    async def start(self) -> None:
        """Take the first measurement and start the task."""
        await self.measure()
        self._task = start_supervised(self._run(), "disk-space")

    async def stop(self) -> None:
        """Stop the task and wait until it no longer uses the disk. This is idempotent."""
        self._stopping.set()
        if self._task is not None:
            await self._task

    async def measure(self) -> None:
        """Measure the free disk space, report any change of its level, and reclaim space if it is low."""
        try:
            space = self.space = await asyncio.to_thread(self._read_disk_space)
        except OSError as error:
            _log.warning("the file system does not say how much room it has", error=str(error))
            return
        except StorageError as error:
            self._on_failure(error)
            return
        before = self.level
        level = self._watermark.observe(space)
        if level is not before:
            log = _log.info if level is DiskSpaceLevel.AMPLE else _log.warning
            room = {"free": space.free, "floor": self.min_free_bytes, "free_files": space.free_files}
            log("disk space level", disk=level.name.lower(), **room)
            self._changed(level)
        if level is not DiskSpaceLevel.AMPLE and self._is_reclaim_due():
            await self._make_room(space)

    def _measure_interval_s(self) -> float:
        """Return the measuring interval, which is shorter when records could fill the disk within a second."""
        is_near = (
            self.space is not None
            and self.level is DiskSpaceLevel.AMPLE
            and self.space.free < self.min_free_bytes + NEAR_BYTES
        )
        return LOOK_EVERY_MS / 1000 / (10 if is_near else 1)

    def _is_reclaim_due(self) -> bool:
        return self._reclaimed_at is None or time.monotonic() - self._reclaimed_at >= RECLAIM_EVERY_S

    async def _make_room(self, space: DiskSpace) -> None:
        try:
            await asyncio.to_thread(self._reclaim, space.free // 2)
        except StorageExhausted as error:
            _log.warning("nothing deleted gives its room back yet", error=str(error))
        except StorageError as error:
            self._on_failure(error)
        self._reclaimed_at = time.monotonic()

    async def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                async with asyncio.timeout(seconds_until_aligned(self._measure_interval_s())):
                    await self._stopping.wait()
            except TimeoutError:
                await self.measure()


def carries_records(message: object) -> bool:
    """Return whether a Raft message has records. A node with a full disk drops those, even from a leader that is
    unaware that it is full. To the leader the message appears lost."""
    return isinstance(message, AppendEntries) and has_record_entries(message.entries)


def has_record_entries(entries: Iterable[Entry | LogEntry]) -> bool:
    """Return whether any of the entries has records. All other entries are small, and may free space."""
    return any(entry.kind is EntryKind.DATA for entry in entries)
