"""Tells a directory of segment files that is absent or inaccessible from one that is damaged.

A damaged file is repaired. But if no file at all can be reached, the cause is almost always a volume that is not
mounted, an incomplete copy or a wrong owner, and often the same on every node. The files are then still somewhere, and
a node that ran without them would remove them as garbage when they return.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raftmq.node.io_interfaces import ReplicaRow, StorageError, StorageRefused
from raftmq.node.storage.segments.catalog import Catalog, file_name
from raftmq.node.storage.segments.files import DirectoryFiles

REFETCH = "REFETCH"
"""With a file of this name, an operator confirms that the segment files are gone for good."""


def check_segment_directory(path: Path, catalog: Catalog, rows: Iterable[ReplicaRow], *, has_lost_writes: bool) -> None:
    """Raise StorageRefused if the files that `catalog` lists are all absent from `path`, or may not be read.

    A database that has lost synced writes may list files that were removed on purpose.
    """
    listed: set[str] = set()
    for generation in (
        generation for row in rows for generation in (row.generation, row.damaged) if generation is not None
    ):
        with suppress(StorageError):
            listed.update(file_name(generation, segment.number) for segment in catalog.get(generation))
    if not listed:
        return
    if path.exists() and not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise _permission_error(path)
    names = set(DirectoryFiles(path).names())
    for name in sorted(listed & names):
        if not os.access(path / name, os.R_OK | os.W_OK):
            raise _permission_error(path / name)
    if listed <= names and REFETCH in names:
        (path / REFETCH).unlink()  # It must not excuse a later accident.
    if listed.isdisjoint(names) and REFETCH not in names and not (has_lost_writes and path.exists()):
        raise StorageRefused(
            f"{path} {'has none of' if path.exists() else 'does not exist, but should have'} this node's "
            f"{len(listed):,} segment files. Nothing was changed. Mount its volume or put the files back, and start "
            f"again. If they are gone for good, create the empty file {path / REFETCH}: the node then fetches their "
            "records from the other replicas"
        )


def _permission_error(path: Path) -> StorageRefused:
    return StorageRefused(
        f"this user may not read and write {path}, which belongs to user {path.lstat().st_uid}. Nothing was changed. "
        "Give the data directory and everything in it to the user that runs raftmq (chown -R)"
    )
