"""Writes a file so that a crash leaves either all of it under its name, or nothing."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import BufferedWriter
from pathlib import Path
from typing import Literal

from raftmq.node.storage.sync_checkpoint import sync_directory


def open_private(path: Path, mode: Literal["ab", "wb", "xb"]) -> BufferedWriter:
    """Open a file that only its owner may read, whatever the umask is."""
    return open(path, mode, opener=lambda name, flags: os.open(name, flags | os.O_CLOEXEC, 0o600))


@contextmanager
def atomic_file(path: Path) -> Iterator[BufferedWriter]:
    """Yield a private file, which is synced and renamed to `path` when the block ends. Raises OSError.

    If the block fails, what it has written stays in a file with the suffix ".new".
    """
    unfinished = path.with_name(path.name + ".new")
    with open_private(unfinished, "xb") as file:
        yield file
        file.flush()
        os.fsync(file.fileno())
    unfinished.rename(path)
    sync_directory(path.parent)
