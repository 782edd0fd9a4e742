"""Helpers that simulate a crash of a RocksDB store, or remove its parity files."""

from __future__ import annotations

import shutil
from pathlib import Path

from raftmq.node.storage.data_directory import PARITY
from raftmq.node.storage.rocksdb_store import RocksStore


def abandon(store: RocksStore) -> None:
    """Leave on disk what a killed process leaves: the files as they are at this moment, before anything is flushed."""
    path = store._directory.path
    image = path.with_name(path.name + ".image")
    store._database._rocks.cancel_all_background(True)
    shutil.copytree(path, image)
    store._database.fail("killed", RuntimeError("no more of this process"))
    store.close()
    shutil.rmtree(path)
    image.rename(path)


def remove_parity(path: Path) -> None:
    """Make any damage to the database of the data directory `path` be beyond repair."""
    shutil.rmtree(path / "db" / PARITY)
