"""A data directory, and the store on it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import NODE


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def store(path: Path) -> Iterator[RocksStore]:
    store = RocksStore(path, node=NODE)
    yield store
    store.close()
