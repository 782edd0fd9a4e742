"""Disk space that a node sets aside, so that it can still start and delete data when the file system is full.

The reserve is a directory of files. There are several so that it can be released in parts, and so that it holds inodes
too. Their blocks are allocated beyond their length of 0, so a copy of the data directory does not grow by them.
"""

from __future__ import annotations

import ctypes
import errno
import os
import threading
from contextlib import suppress
from pathlib import Path

import structlog

from raftmq.node.storage.resource_exhaustion import free_bytes, is_shortage

DIRECTORY = "reserve"
PARTS = 32
_KEEP_SIZE = 1
"""FALLOC_FL_KEEP_SIZE of fallocate(2), which ``os.posix_fallocate`` does not offer."""

_log = structlog.get_logger(__name__)


class SpaceReserve:
    """A reserve of `size` bytes in the directory `database`. Any thread may use it."""

    def __init__(self, database: Path, size: int) -> None:
        self._database = database
        self._part_bytes = size // PARTS
        self._part_paths = [database / DIRECTORY / str(number) for number in range(PARTS)]
        self._missing_parts = {part for part in self._part_paths if _allocated_bytes(part) < self._part_bytes}
        self._lock = threading.Lock()

    @property
    def missing_bytes(self) -> int:
        """The bytes that `refill` would take."""
        return len(self._missing_parts) * self._part_bytes

    def release(self, needed_bytes: int) -> bool:
        """Release as much as it takes to have `needed_bytes` free, and return whether they are. Raises OSError."""
        with self._lock:
            missing_before = self.missing_bytes
            for part in self._part_paths:
                if free_bytes(self._database) >= needed_bytes:
                    break
                with suppress(FileNotFoundError):
                    _truncate_and_remove(part)
                self._missing_parts.add(part)
            if self.missing_bytes > missing_before:
                _log.info("reserved disk space released", missing_bytes=self.missing_bytes)
            return free_bytes(self._database) >= needed_bytes

    def refill(self) -> None:
        """Allocate the missing parts, if that leaves as much free as the whole reserve. A file system that cannot
        allocate in advance, such as ZFS, gets no reserve.
        """
        with self._lock:
            try:
                if not self.missing_bytes or free_bytes(self._database) < self.missing_bytes + PARTS * self._part_bytes:
                    return
                (self._database / DIRECTORY).mkdir(mode=0o700, exist_ok=True)
                for part in sorted(self._missing_parts):
                    _allocate(part, self._part_bytes)
                    self._missing_parts.remove(part)
            except (OSError, AttributeError) as error:  # Only Linux has fallocate.
                if not is_shortage(error):  # otherwise the next call tries again
                    _log.info("no disk space can be reserved", reason=str(error))
                    self._part_bytes = 0


def _allocated_bytes(path: Path) -> int:
    try:
        return path.stat().st_blocks * 512
    except OSError:  # `refill` reports what is wrong
        return 0


def _truncate_and_remove(path: Path) -> None:
    """Remove a part. Truncating it returns its space at once, whereas XFS frees a removed file in the background."""
    with suppress(OSError):
        os.truncate(path, 0)
    path.unlink()


def _allocate(path: Path, size: int) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        if ctypes.CDLL(None, use_errno=True).fallocate(descriptor, _KEEP_SIZE, ctypes.c_long(0), ctypes.c_long(size)):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        if os.fstat(descriptor).st_blocks * 512 < size:
            raise OSError(errno.EOPNOTSUPP, "the file system accepts allocations in advance, but reserves nothing")
    finally:
        os.close(descriptor)
