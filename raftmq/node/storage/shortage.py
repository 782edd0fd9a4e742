"""What can run out under a store, and how that differs from damage.

RocksDB passes the system's words on and not its numbers, so it is known by them.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from raftmq.node.interfaces import StorageError, StorageExhausted, StorageStalled

ROOM_BYTES = 1024 * 1024
"""RocksDB is asked to write nothing while there is less room: a write that fails for it ends the process. Far below the
mark at which records are refused (see replica/resources.py), so that this much is left for votes and metadata."""
ROOM_FILES = 8
"""The same in inodes: any write may begin new files."""
_PAUSE_S = 0.1

_ADVICE = {
    errno.ENOSPC: "free some room, or inodes, on this file system",
    errno.EDQUOT: "free some room, or raise the quota",
    errno.EMFILE: "raise the limit of open files for raftmq (LimitNOFILE of systemd, ulimit -n)",
    errno.ENFILE: "raise the system's limit of open files (fs.file-max)",
    errno.ENOMEM: "free some memory",
}


def is_shortage(error: BaseException) -> bool:
    """Something has run out, and nothing is broken."""
    return _advice(error) is not None


def storage_error(what: str, error: Exception) -> StorageError | StorageExhausted:
    """What became of `what`, as the exception that callers know."""
    advice = _advice(error)
    if advice is None:
        return StorageError(f"{what}: {error}")
    return StorageExhausted(f"{what}: {error}: {advice}")


def _advice(error: BaseException) -> str | None:
    said = str(error)
    return next((advice for number, advice in _ADVICE.items() if os.strerror(number) in said), None)


def check_room(path: Path, size: int) -> None:
    """Raise StorageStalled where `size` bytes more would not leave enough room for all else."""
    if free_bytes(path) < size + ROOM_BYTES:
        raise StorageStalled(f"there is no room left on the file system of {path}", _PAUSE_S)


def capacity(path: Path) -> int:
    """The size of the file system in bytes. Raises OSError."""
    system = os.statvfs(path)
    return system.f_blocks * system.f_frsize


def free_bytes(path: Path) -> int:
    """What a process without privileges may use; 0 where there are no inodes left for it. Raises OSError."""
    system = os.statvfs(path)
    # Without a number of inodes in all, the file system makes them as they are needed.
    if system.f_files and system.f_favail < ROOM_FILES:
        return 0
    return system.f_bavail * system.f_frsize
