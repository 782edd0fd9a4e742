"""The directory of segment files. The simulator replaces this module, and only this one, with ``memory_files``."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from raftmq.node.storage.partial_bytes import read_fully
from raftmq.node.storage.sync_checkpoint import sync_directory

_PARTS_MAX = os.sysconf("SC_IOV_MAX")


class OpenFile(Protocol):
    """A file that stays open for as long as it is referenced, so that no thread can close it under another."""

    def read(self, position: int, size: int) -> bytes:
        """Return `size` bytes, or fewer at the end of the file."""


class FileWriter(Protocol):
    def write(self, parts: Sequence[bytes]) -> None: ...

    def sync(self) -> None:
        """Make the file's content durable. Its name needs `Files.sync_names`."""


class Files(Protocol):
    """A flat directory. Every method raises OSError."""

    def names(self) -> list[str]: ...

    def open(self, name: str) -> OpenFile: ...

    @contextmanager
    def append(self, name: str, length: int) -> Iterator[FileWriter]:
        """Open a file for writing after its first `length` bytes, and discard any others. With 0, create it."""
        raise NotImplementedError

    def link(self, name: str, other: str) -> None:
        """Give a file a second name."""

    def sync_names(self) -> None:
        """Make the creations and removals of files durable."""

    def remove(self, name: str) -> None:
        """Remove a file if it exists."""


class DirectoryFiles:
    """Implements `Files` on a directory, which is created with its first file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._is_durable = False

    def names(self) -> list[str]:
        try:
            return os.listdir(self._path)
        except FileNotFoundError:
            return []

    def open(self, name: str) -> OpenFile:
        return _Reader(os.open(self._path / name, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW))

    @contextmanager
    def append(self, name: str, length: int) -> Iterator[FileWriter]:
        if not self._is_durable:
            self._path.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self._path.parent)
            self._is_durable = True
        flags = os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW | (0 if length else os.O_CREAT | os.O_EXCL)
        descriptor = os.open(self._path / name, flags, 0o600)
        try:
            if length:
                os.ftruncate(descriptor, length)
            yield _Writer(descriptor)
        finally:
            os.close(descriptor)

    def link(self, name: str, other: str) -> None:
        os.link(self._path / name, self._path / other, follow_symlinks=False)

    def sync_names(self) -> None:
        sync_directory(self._path)

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._path / name)


class _Reader:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        weakref.finalize(self, os.close, descriptor)

    def read(self, position: int, size: int) -> bytes:
        return read_fully(self._descriptor, position, size)


class _Writer:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, parts: Sequence[bytes]) -> None:
        for first in range(0, len(parts), _PARTS_MAX):
            batch = parts[first : first + _PARTS_MAX]
            written = os.writev(self._descriptor, batch)
            if written < sum(map(len, batch)):
                rest = memoryview(b"".join(batch))[written:]
                while rest:
                    rest = rest[os.write(self._descriptor, rest) :]

    def sync(self) -> None:
        os.fdatasync(self._descriptor)
