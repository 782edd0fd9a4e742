"""Mounts a separate file system for a node, so that its disk can fill up or lose power without affecting the others."""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path

SMALL_BYTES = 512 * 1024 * 1024
IMAGE_BYTES = 1024 * 1024 * 1024
"""The size of the image. It is a sparse file, so unwritten blocks take no space."""
BALLAST = "ballast"

_EXT4_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2
"""The shutdown flag that flushes neither data nor journal, like a power cut. (1 would flush the journal first.)"""


def mount_small_tmpfs(directory: Path) -> str:
    """Mount a small in-memory file system at `directory`. Returns the reason if that is impossible, or ""."""
    if reason := _why_root_is_needed():
        return reason
    directory.mkdir(parents=True, exist_ok=True)
    return _run(["mount", "-t", "tmpfs", "-o", f"size={SMALL_BYTES},mode=0700", "raftmq-chaos", str(directory)])


def mount_image(directory: Path) -> str:
    """Mount an ext4 image, stored next to `directory`, at `directory`. Returns the reason if that is impossible, or
    ""."""
    if reason := _why_root_is_needed():
        return reason
    image = _image_path(directory)
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    if reason := _run(["mkfs.ext4", "-q", "-F", str(image)]):
        return reason
    directory.mkdir(parents=True, exist_ok=True)
    if reason := _run(["mount", "-o", "loop", str(image), str(directory)]):
        return reason
    # Remove lost+found, because a data directory must contain only the node's own files.
    shutil.rmtree(directory / "lost+found", ignore_errors=True)
    directory.chmod(0o700)
    return ""


def cut_power(directory: Path) -> None:
    """Stop all writes to the image immediately. Raises OSError if that fails."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
    finally:
        os.close(descriptor)


def restore_power(directory: Path) -> None:
    """Mount the image again, as after a restart. No process may have a file open. Raises OSError."""
    for command in (["umount", str(directory)], ["mount", "-o", "loop", str(_image_path(directory)), str(directory)]):
        if reason := _run(command):
            raise OSError(reason)


def unmount(directory: Path) -> None:
    """Unmount the file system, and keep its files."""
    kept = directory.with_name(directory.name + ".kept")
    shutil.copytree(directory, kept, ignore=shutil.ignore_patterns(BALLAST), dirs_exist_ok=True)
    _run(["umount", str(directory)])
    shutil.copytree(kept, directory, dirs_exist_ok=True)
    shutil.rmtree(kept)
    _image_path(directory).unlink(missing_ok=True)


def _image_path(directory: Path) -> Path:
    return directory.with_name(directory.name + ".image")


def _why_root_is_needed() -> str:
    return "" if os.geteuid() == 0 else "mounting a file system requires root privileges"


def _run(command: Sequence[str]) -> str:
    """Run a command. Returns the error text if it failed, or an empty string."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    except OSError as error:
        return f"{command[0]}: {error.strerror}"
    return f"{command[0]}: {done.stderr.strip()}" if done.returncode else ""
