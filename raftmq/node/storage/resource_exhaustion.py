"""Distinguishes exhausted resources (disk space, inodes, descriptors, memory) and missing permissions from damage.

RocksDB passes on the system's error text but not its number, so errors are recognised by their text.
"""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageStalled

ROOM_BYTES = 1024 * 1024
"""No write is attempted with less free space than this, because a write that fails ends the process. It is far below
the watermark at which records are rejected (see replica/resource_limits.py), so that space is left for votes and
metadata."""
ROOM_FILES = 8
"""The corresponding number of inodes. Any write may create new files."""
_PAUSE_S = 0.1

_ADVICE = {
    errno.ENOSPC: "free disk space or inodes on this file system",
    errno.EDQUOT: "free disk space, or raise the disk quota",
    errno.EMFILE: "raise the limit of open files for raftmq (LimitNOFILE in systemd, or ulimit -n)",
    errno.ENFILE: "raise the system's limit of open files (fs.file-max)",
    errno.ENOMEM: "free some memory",
    errno.EACCES: "give the data directory and everything in it to the user that runs raftmq (chown -R)",
}


def is_shortage(error: BaseException) -> bool:
    """Return whether `error` means that a resource has run out and nothing is damaged."""
    return _advice(error) is not None


def is_permission_error(error: BaseException) -> bool:
    """Return whether `error` is a missing permission, which damages nothing, but which only an operator can grant."""
    return os.strerror(errno.EACCES) in str(error)


def is_io_error(error: BaseException | str) -> bool:
    """Return whether the disk has refused an operation. That may pass, and says nothing about what the disk holds."""
    return os.strerror(errno.EIO) in str(error)


def storage_error(what: str, error: Exception) -> StorageError | StorageExhausted:
    """Convert `error` to StorageExhausted or StorageError, with `what` as the start of its message."""
    advice = _advice(error)
    if advice is None:
        return StorageError(f"{what}: {error}")
    reason = re.sub(r"^\[Errno \d+\] ", "", str(error))
    return StorageExhausted(f"{what}: {reason}: {advice}")


def _advice(error: BaseException) -> str | None:
    message = str(error)
    return next((advice for number, advice in _ADVICE.items() if os.strerror(number) in message), None)


def check_free_space(path: Path, size: int) -> None:
    """Raise StorageStalled if writing `size` bytes would leave less than ``ROOM_BYTES`` free."""
    if free_bytes(path) < size + ROOM_BYTES:
        raise StorageStalled(f"there is no space left on the file system of {path}", _PAUSE_S)


def capacity(path: Path) -> int:
    """Return the size of the file system in bytes. Raises OSError."""
    system = os.statvfs(path)
    return system.f_blocks * system.f_frsize


def free_bytes(path: Path) -> int:
    """Return the bytes that an unprivileged process may use, or 0 if no inodes are left. Raises OSError."""
    system = os.statvfs(path)
    # A file system without a total number of inodes creates them on demand.
    if system.f_files and system.f_favail < ROOM_FILES:
        return 0
    return system.f_bavail * system.f_frsize
