"""Rolls back the unsynced writes of a dead process, to imitate a power cut without mounting a disk.

For every file that the process writes, the preloaded library records the synced length before the sync returns, and
saves synced bytes that are overwritten (see ``shim.c``). After the process dies, the files are truncated to that length
and the saved bytes are restored. What remains is exactly what fsync and fdatasync guaranteed.

This is stricter than most disks: all unsynced data is lost, and sync_file_range, which guarantees nothing, has no
effect. It is more lenient about directory entries: creations, renames and deletions persist even if the directory was
not synced. A file that was never synced is left empty, whereas a real file system might lose it entirely.
"""

from __future__ import annotations

import os
import struct
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

FILES = 8192
_ROW = struct.Struct("=qqqq")
_NOT_THE_NODES = ("LOG", "LOCK")
"""RocksDB's info log, whose writes bypass the library, and its empty lock file."""


class _FileSyncState(NamedTuple):
    length: int
    syncs: int


class _OverwrittenRange(NamedTuple):
    syncs: int
    at: int
    bytes: bytes


class SyncTable:
    """Tracks how much of each of a node's files has been synced. The table is kept in a file, so it survives a kill."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._undo_log_path = path.with_name(path.name + ".undo")
        with path.open("wb") as file:
            file.truncate(FILES * _ROW.size)

    def unsynced_bytes(self, directory: Path) -> dict[Path, int]:
        """Return the number of bytes after the last sync in each file in `directory`.

        Overwritten bytes are not counted.
        """
        return {path: size - row.length for path, size, row in self._tracked_files(directory) if size > row.length}

    def roll_back_unsynced(self, directory: Path) -> dict[Path, int]:
        """Roll back the unsynced data in `directory`, and return the bytes lost by each file that lost any.

        The process must be dead.
        """
        lost: dict[Path, int] = {}
        kept = self._read_undo_log()
        for path, size, row in list(self._tracked_files(directory)):
            bytes_lost = max(0, size - row.length)
            if bytes_lost:
                os.truncate(path, row.length)
            for inode_kept in reversed(kept[path.stat().st_ino]):
                if inode_kept.syncs == row.syncs:
                    with path.open("r+b") as file:
                        file.seek(inode_kept.at)
                        file.write(inode_kept.bytes)
                    bytes_lost += len(inode_kept.bytes)
            if bytes_lost:
                lost[path] = bytes_lost
        self._undo_log_path.unlink(missing_ok=True)
        return lost

    def _tracked_files(self, directory: Path) -> Iterator[tuple[Path, int, _FileSyncState]]:
        """Yield each existing file that the node wrote, with its size and its row in the table of synced lengths."""
        rows = {
            inode: _FileSyncState(length, syncs) for inode, length, syncs, _ in _ROW.iter_unpack(self.path.read_bytes())
        }
        for path in sorted(directory.rglob("*")):
            try:
                status = path.stat()
            except FileNotFoundError:
                continue
            row = rows.get(status.st_ino)
            if path.is_file() and row is not None and row.length >= 0 and not path.name.startswith(_NOT_THE_NODES):
                yield path, status.st_size, row

    def _read_undo_log(self) -> dict[int, list[_OverwrittenRange]]:
        """Read the undo log, and return the overwritten byte ranges by inode, in order.

        A truncated last record is ignored, because its write never happened.
        """
        kept: dict[int, list[_OverwrittenRange]] = defaultdict(list)
        content = self._undo_log_path.read_bytes() if self._undo_log_path.exists() else b""
        at = 0
        while at + _ROW.size <= len(content):
            inode, syncs, offset, count = _ROW.unpack_from(content, at)
            at += _ROW.size + count
            if at <= len(content):
                kept[inode].append(_OverwrittenRange(syncs, offset, content[at - count : at]))
        return kept
