"""A simulated directory of segment files, which loses whatever POSIX allows a real one to lose."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random

from raftmq.node.storage.segments.files import FileWriter, OpenFile


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


@dataclass(slots=True)
class _File:
    content: bytes = b""
    """What a read returns."""
    durable: bytes = b""
    """What the disk holds for certain."""
    clean: int = 0
    """The kernel believes that this much of `content` is on the disk, and a sync skips it."""
    damage: dict[int, int] = field(default_factory=dict)
    """Bits that read as flipped, by position."""
    is_lost: bool = False
    """Whether it was removed behind the node's back. An observer may have opened it for the node since."""

    def flip(self, position: int, bits: int) -> None:
        self.damage[position] = self.damage.get(position, 0) | bits


class MemoryFiles:
    """Implements ``files.Files`` in memory, with fault injection. It outlives a simulated process."""

    def __init__(self, seed: int, sector_bytes: int = 16) -> None:
        self._rng = Random(seed)
        self._sector_bytes = sector_bytes
        self._files: dict[str, _File] = {}
        self._durable_names: dict[str, _File] = {}
        self._removed_files: dict[str, _File] = {}
        """Kept only for `is_intact`."""
        self.is_full = False
        """While this is true, a write stores a part of its bytes and fails."""
        self.fails_next_sync = False
        self.read_error_rate = 0.0
        """The probability that an open or a read fails, although the file is intact."""
        self.is_intact = False
        """While this is true, reads see neither flipped bits nor removals. Observers use it."""
        self.failed_reads = 0
        """The number of reads that met flipped bits, a missing file or a read error."""

    def copy(self) -> MemoryFiles:
        """Return what a copy of the disk would hold now."""
        other = MemoryFiles(self._rng.getrandbits(64), self._sector_bytes)
        other._files = {name: replace(file, damage=file.damage.copy()) for name, file in self._files.items()}
        other._durable_names = other._files.copy()
        other._removed_files = self._removed_files.copy()
        return other

    # -- faults ----------------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Cut the power. Each unsynced creation, removal, change of size and sector survives or not, in any mixture."""
        survivors = {}
        for name in sorted(self._files.keys() | self._durable_names.keys()):
            file = self._rng.choice((self._files, self._durable_names)).get(name)
            if file is not None:
                file.content = file.durable = self._torn_content(file)
                file.clean = len(file.content)
                survivors[name] = file
        self._files = survivors
        self._durable_names = survivors.copy()

    def _torn_content(self, file: _File) -> bytes:
        new = file.content
        old = file.durable
        step = self._sector_bytes
        if new == old:
            return old
        length = self._rng.randint(*sorted((len(old), len(new))))
        sectors = []
        for at in range(0, length, step):
            before, after = (content[at : at + step].ljust(step, b"\0") for content in (old, new))
            sectors.append(before if before == after else self._rng.choice((before, after, self._rng.randbytes(step))))
        return b"".join(sectors)[:length]

    def damage(self, prefix: str, content: bytes, bit: int) -> bool:
        """Permanently flip a bit of `content` in the files whose names begin with `prefix`. Return whether any of them
        holds it."""
        files = [file for name, file in self._files.items() if name.startswith(prefix) and content in file.content]
        for file in files:
            file.flip(file.content.index(content) + bit // 8 % len(content), 1 << bit % 8)
        return bool(files)

    def flip(self, name: str, position: int, bit: int) -> None:
        """Permanently flip one bit of a file."""
        self._files[name].flip(position, 1 << bit % 8)

    def erase(self, name: str, positions: range) -> None:
        """Make a part of a file read as zeros for good, as a bad sector or a truncation does."""
        file = self._files[name]
        for position in positions[: max(0, len(file.content) - positions.start)]:
            file.flip(position, file.content[position])

    def lose(self, name: str) -> None:
        """Remove a file behind the node's back."""
        self._files[name].is_lost = True
        self.remove(name)
        self._durable_names.pop(name, None)

    def put_back(self, name: str) -> None:
        """Undo `lose`."""
        file = self._files[name] = self._durable_names[name] = self._removed_files.pop(name)
        file.is_lost = False

    # -- files.Files -----------------------------------------------------------------------------------------------

    def names(self) -> list[str]:
        return sorted(self._files)

    def size(self, name: str) -> int:
        return len(self._files[name].content)

    def open(self, name: str) -> OpenFile:
        self._maybe_inject_read_error()
        file = self._files.get(name) or (self._removed_files.get(name) if self.is_intact else None)
        if file is None:
            self.failed_reads += 1
            raise _os_error(errno.ENOENT)
        return _Handle(self, file)

    @contextmanager
    def append(self, name: str, length: int) -> Iterator[FileWriter]:
        if (name in self._files) != bool(length):
            raise _os_error(errno.ENOENT if length else errno.EEXIST)
        file = self._files.setdefault(name, _File())
        file.content = file.content[:length]
        file.clean = min(file.clean, length)
        file.damage = {at: bits for at, bits in file.damage.items() if at < length}
        yield _Handle(self, file)

    def link(self, name: str, other: str) -> None:
        if name not in self._files:
            if name in self._removed_files:
                self._removed_files[other] = self._removed_files[name]
            raise _os_error(errno.ENOENT)
        self._files[other] = self._files[name]

    def sync_names(self) -> None:
        self._maybe_inject_sync_error()
        self._durable_names = self._files.copy()

    def remove(self, name: str) -> None:
        if (file := self._files.pop(name, None)) is not None:
            self._removed_files[name] = file

    def _maybe_inject_read_error(self) -> None:
        if self.read_error_rate and self._rng.random() < self.read_error_rate:
            self.failed_reads += 1
            raise _os_error(errno.EIO)

    def _maybe_inject_sync_error(self) -> None:
        if self.fails_next_sync:
            self.fails_next_sync = False
            raise _os_error(errno.EIO)


class _Handle:
    def __init__(self, directory: MemoryFiles, file: _File) -> None:
        self._directory = directory
        self._file = file

    def read(self, position: int, size: int) -> bytes:
        self._directory._maybe_inject_read_error()
        if self._file.is_lost and not self._directory.is_intact:
            self._directory.failed_reads += 1
            raise _os_error(errno.EIO)
        content = self._file.content[position : position + size]
        damage = [(at - position, bits) for at, bits in self._file.damage.items() if 0 <= at - position < len(content)]
        if not damage or self._directory.is_intact:
            return content
        self._directory.failed_reads += 1
        damaged = bytearray(content)
        for at, bits in damage:
            damaged[at] ^= bits
        return bytes(damaged)

    def write(self, parts: Sequence[bytes]) -> None:
        content = b"".join(parts)
        if self._directory.is_full:
            self._file.content += content[: len(content) // 2]
            raise _os_error(errno.ENOSPC)
        self._file.content += content

    def sync(self) -> None:
        """Like Linux, mark the pages as clean even if writing them fails. A later sync then succeeds without them."""
        file = self._file
        clean = file.clean
        file.clean = len(file.content)
        self._directory._maybe_inject_sync_error()
        file.durable = file.durable[:clean].ljust(clean, b"\0") + file.content[clean:]
