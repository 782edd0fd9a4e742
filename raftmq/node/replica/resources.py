"""One budget for the memory of a node: what calls under way may take, so that it refuses early instead of dying.

    limit  |######## fixed ########|#### under way ####|          free          |
           interpreter, RocksDB,    requests, batches that wait, answers that
           caches, logs: measured   are not sent yet: counted as they come and go

What is *fixed* is what the process has beyond what is counted, by the last look at it, every second. The rest of the
limit is for calls. Memory that was freed may stay with the process, and then looks fixed though it is used again: so a
sixteenth of the limit is left to calls whatever the look says.

``MemoryBudget`` is pure; ``MemoryWatch`` looks.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import structlog

from raftmq.common.frozen import frozen
from raftmq.common.timers import next_turn, until_turn_s
from raftmq.core.raft.messages import AppendEntries
from raftmq.core.raft.types import Entry, EntryKind
from raftmq.core.records.entry import LogEntry
from raftmq.errors import MemoryPressure
from raftmq.node.interfaces import DiskLevel, StorageError, StorageExhausted

_log = structlog.get_logger(__name__)

LOOK_EVERY_S = 1.0
TRIM_EVERY_S = 10.0
RETRY_AFTER_MS = 500
LEAST_SHARE = 16


class MemoryBudget:
    """``limit`` in bytes; 0: none, and nothing is refused. ``others``: bytes that are counted elsewhere."""

    def __init__(self, limit: int, others: Callable[[], int] = lambda: 0) -> None:
        self.limit = limit
        self.resident = 0
        """By the last measurement; 0: there was none."""
        self.refused = 0
        self._others = others
        self._calls = 0
        self._fixed = 0
        self._is_tight = False

    @property
    def used(self) -> int:
        """Bytes of what is under way."""
        return self._calls + self._others()

    @property
    def allowed(self) -> int:
        """What may be under way now."""
        return max(self.limit - self._fixed, self.limit // LEAST_SHARE)

    def observe(self, resident: int) -> bool:
        """The process has so many bytes in memory. Whether it has become tight or ceased to be."""
        self.resident = resident
        self._fixed = max(0, resident - self.used)
        was_tight, self._is_tight = self._is_tight, self.limit > 0 and self._fixed > self.limit * 3 // 4
        return was_tight != self._is_tight

    @property
    def is_tight(self) -> bool:
        """Three quarters of the limit are taken by what calls have no part in."""
        return self._is_tight

    def check(self, size: int) -> None:
        """Raises MemoryPressure where there is no room for `size` more bytes. One thing fits always, whatever its size,
        if nothing else is under way."""
        if self.limit and (used := self.used) and used + size > self.allowed:
            self.refused += 1
            raise MemoryPressure(
                f"calls under way take {used} bytes of {self.allowed} that this node has for them",
                retry_after_ms=RETRY_AFTER_MS,
                metadata={"used": str(used), "allowed": str(self.allowed), "limit": str(self.limit)},
            )

    def take(self, size: int) -> None:
        """`size` bytes more are under way; ``give`` must follow."""
        self._calls += size

    def give(self, size: int) -> None:
        self._calls -= size
        assert self._calls >= 0, "more was given back than taken"


class Share:
    """What one request takes of a budget, from its first bytes until the ``with`` block ends. Only what is there
    counts: whoever announces much and sends little takes no room from others."""

    def __init__(self, budget: MemoryBudget, expected: int = 0) -> None:
        """`expected`: bytes that will come. Raises MemoryPressure where there is no room for them."""
        budget.check(expected)
        self._budget = budget
        self.size = 0

    def take(self, size: int) -> None:
        """`size` bytes have come. Raises MemoryPressure: then they have to go."""
        self._budget.check(size)
        self._budget.take(size)
        self.size += size

    def end(self) -> None:
        """Idempotent."""
        self._budget.give(self.size)
        self.size = 0

    def __enter__(self) -> Share:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


def resident_bytes() -> int:
    """What this process has in memory (resident set)."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


class MemoryWatch:
    """Tells a budget again and again what the process takes, from ``start`` to ``stop``. ``look``: bytes resident.
    ``trim``: gives freed memory to the system, off the loop: what stays with the process leaves less room for calls."""

    def __init__(self, budget: MemoryBudget, look: Callable[[], int], trim: Callable[[], None]) -> None:
        self._budget = budget
        self._look = look
        self._trim = trim
        self._trimmed_at = -TRIM_EVERY_S
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.look()
        self._task = asyncio.create_task(self._run(), name="memory")

    def stop(self) -> None:
        """Idempotent."""
        if self._task is not None:
            self._task.cancel()

    def look(self) -> None:
        """Once. Reading /proc takes microseconds and never waits for a disk."""
        budget = self._budget
        if budget.observe(self._look()):
            log = _log.warning if budget.is_tight else _log.info
            log("memory", tight=budget.is_tight, resident=budget.resident, limit=budget.limit, used=budget.used)

    async def _run(self) -> None:
        while True:
            await next_turn(LOOK_EVERY_S)
            self.look()
            if self._budget.is_tight and time.monotonic() - self._trimmed_at >= TRIM_EVERY_S:
                await asyncio.to_thread(self._trim)
                self._trimmed_at = time.monotonic()
                self.look()


LOOK_EVERY_MS = 1_000
RECLAIM_EVERY_S = 30.0
"""While there is too little room: deleted rows give theirs back only when RocksDB rewrites its files."""
NEAR_BYTES = 128 * 1024 * 1024
"""What may be written between two looks."""
FILES_FLOOR = 64
"""Inodes. RocksDB needs some 30 for each GB, and a few at any moment."""


@frozen
class Space:
    """Of a file system, in bytes; ``free`` is what a process without privileges may use."""

    free: int
    capacity: int
    free_files: int | None = None
    """How many more files it can hold; None: as many as there is room for."""
    unflushed: int = 0
    """Bytes that the store has in memory, and has to write to files before it can free anything."""


def measure(path: Path, unflushed: int = 0) -> Space:
    """Ask the file system, which may take its time. Raises OSError."""
    system = os.statvfs(path)
    free_files = system.f_favail if system.f_files else None
    return Space(system.f_bavail * system.f_frsize, system.f_blocks * system.f_frsize, free_files, unflushed)


class Watermark:
    """Room on the disk: a node refuses records while it can still afford everything else.

    A disk without any room stops a node, and RocksDB needs room even to delete. So there are two marks:

        free space   |#### FULL ####|####### LOW #######|        AMPLE
                     0           floor / 2            floor

    What the store has in memory counts as written: its files come to the disk before anything deleted gives its room
    back. The marks hold for inodes as well, where a file system has a number of them: without one left, no room is of
    any use.

    LOW     As a leader the node takes no records, and hands leadership over to a replica in sync whose disk has room.
            Its own replicas go on, but do not count as in sync: neither a producer nor ``min_in_sync_replicas`` should
            rely on them. So one low disk costs a partition a spare replica, and a majority of low disks stops it
            before any of them is full.
    FULL    As a follower it takes no records either, and no snapshots: it falls behind, instead of ending.

    Votes, metadata, trims and deletions go on at any level: they are small, and they are what makes room. Where others
    have left none at all, the store holds every write back (``storage.shortage``), and the node is one whose disk
    hangs. A level is left only when there is a fifth more than the mark, so that it does not flap.

    From measurements to a level, with hysteresis. The floor is the smaller of a share and a number of bytes.
    """

    def __init__(self, percent: int, max_bytes: int) -> None:
        self._percent = percent
        self._max_bytes = max_bytes
        self.level = DiskLevel.AMPLE

    def floor(self, space: Space) -> int:
        """Below so many free bytes records are refused."""
        return min(space.capacity * self._percent // 100, self._max_bytes)

    def observe(self, space: Space) -> DiskLevel:
        """The level now."""
        floor = self.floor(space)
        level = self._level(max(0, space.free - space.unflushed), floor)
        if floor and space.free_files is not None:
            level = max(level, self._level(space.free_files, FILES_FLOOR))
        self.level = level
        return level

    def _level(self, free: int, floor: int) -> DiskLevel:
        if free < self._mark(floor // 2, DiskLevel.FULL):
            return DiskLevel.FULL
        return DiskLevel.LOW if free < self._mark(floor, DiskLevel.LOW) else DiskLevel.AMPLE

    def _mark(self, mark: int, level: DiskLevel) -> int:
        """Where `level` begins; where it ends, if it holds now."""
        return mark + mark // 5 if self.level >= level else mark


class SpaceWatch:
    """Looks again and again, on a thread of its own, from ``start`` to ``stop``.

    ``changed`` is called on the loop with each new level; ``reclaim`` off the loop, with the bytes that it may take
    before it gives any; ``failed`` if it meets a broken disk.
    """

    def __init__(
        self,
        look: Callable[[], Space],
        watermark: Watermark,
        changed: Callable[[DiskLevel], None],
        reclaim: Callable[[int], None],
        failed: Callable[[StorageError], None],
    ) -> None:
        self._look = look
        self._watermark = watermark
        self._changed = changed
        self._reclaim = reclaim
        self._failed = failed
        self._reclaimed_at: float | None = None
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.space: Space | None = None
        """As of the last look."""

    @property
    def level(self) -> DiskLevel:
        return self._watermark.level

    @property
    def floor(self) -> int:
        """Bytes below which records are refused; 0 before the first look."""
        floor = 0 if self.space is None else self._watermark.floor(self.space)
        return 0 if self.space is None or not floor else floor + self.space.unflushed

    async def start(self) -> None:
        """Return when the level is known."""
        await self.look()
        self._task = asyncio.create_task(self._run(), name="disk-space")

    async def stop(self) -> None:
        """Return when nothing of this touches the disk any more. Idempotent."""
        self._stopping.set()
        if self._task is not None:
            await self._task

    async def look(self) -> None:
        """Measure, report a new level, and make room where there is too little."""
        try:
            space = self.space = await asyncio.to_thread(self._look)
        except OSError as error:
            _log.warning("the file system does not say how much room it has", error=str(error))
            return
        except StorageError as error:
            self._failed(error)
            return
        before = self.level
        level = self._watermark.observe(space)
        if level is not before:
            log = _log.info if level is DiskLevel.AMPLE else _log.warning
            room = {"free": space.free, "floor": self.floor, "free_files": space.free_files}
            log("disk space level", disk=level.name.lower(), **room)
            self._changed(level)
        if level is not DiskLevel.AMPLE and self._is_time():
            await self._make_room(space)

    def _pause_s(self) -> float:
        """Where records may fill the disk within a second, look more often."""
        is_near = self.space is not None and self.level is DiskLevel.AMPLE and self.space.free < self.floor + NEAR_BYTES
        return LOOK_EVERY_MS / 1000 / (10 if is_near else 1)

    def _is_time(self) -> bool:
        return self._reclaimed_at is None or time.monotonic() - self._reclaimed_at >= RECLAIM_EVERY_S

    async def _make_room(self, space: Space) -> None:
        try:
            await asyncio.to_thread(self._reclaim, space.free // 2)
        except StorageExhausted as error:
            _log.warning("nothing deleted gives its room back yet", error=str(error))
        except StorageError as error:
            self._failed(error)
        self._reclaimed_at = time.monotonic()

    async def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                async with asyncio.timeout(until_turn_s(self._pause_s())):
                    await self._stopping.wait()
            except TimeoutError:
                await self.look()


def accepts_message(level: DiskLevel, message: object) -> bool:
    """Whether there is room for what a leader sends that has not heard of it yet: a full disk takes no records. To the
    leader it is as if the message were lost."""
    return level is not DiskLevel.FULL or not isinstance(message, AppendEntries) or not needs_room(message.entries)


def needs_room(entries: Iterable[Entry | LogEntry]) -> bool:
    """There are records among them. What else there is in a log is small, and may free some."""
    return any(entry.kind is EntryKind.DATA for entry in entries)
