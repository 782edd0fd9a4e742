"""Storage keeps enough file descriptors, however many clients connect."""

from __future__ import annotations

import os
import resource
from pathlib import Path
from random import Random

import pytest

from raftmq.common.ids import LogIndex
from raftmq.node.storage import file_descriptors
from raftmq.node.storage.file_descriptors import (
    BESIDE,
    CLIENTS_MIN,
    ITSELF,
    client_limit,
    peer_limit,
    rocksdb_file_limit,
    segment_limit,
)
from raftmq.node.storage.keys import Family
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import EVERYTHING, GENERATION, NODE, LogBuilder, put, put_row

pytestmark = pytest.mark.extended

FILES = 150


@pytest.mark.parametrize("limit", [256, 1_024, 65_536, 1 << 20])
@pytest.mark.parametrize("peers", [0, 2, 4])
def test_file_descriptor_budgets_fit_within_the_limit(limit: int, peers: int) -> None:
    clients = client_limit(limit, peers)
    assert clients >= CLIENTS_MIN
    assert clients + rocksdb_file_limit(limit) + segment_limit(limit) + BESIDE + ITSELF + peer_limit(peers) <= limit
    assert clients > limit // 2 or limit < 1_024


def test_open_file_limit_is_raised_as_far_as_the_system_allows() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 1_024) // 2, hard))
    try:
        file_descriptors.raise_limit()
        assert file_descriptors.limit() == min(hard, file_descriptors.LIMIT_MAX)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_open_file_count_does_not_grow_with_the_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_descriptors, "limit", lambda: 200)
    before = len(os.listdir("/proc/self/fd"))
    store = RocksStore(tmp_path / "data", node=NODE, tuning=Tuning())
    log = LogBuilder()
    rng = Random(1)
    store.write([put_row()])
    never = {"level0_slowdown_writes_trigger": "1000", "level0_stop_writes_trigger": "1000"}
    store._database._tables[Family.PAYLOAD].set_options(never)
    for _ in range(FILES):
        store.write([put([log.data(payload=rng.randbytes(2_000))])])
        store._database.flush(Family.PAYLOAD)
    assert len(list(tmp_path.rglob("*.blob"))) == FILES
    assert len(store.read_entries(GENERATION, LogIndex(1), LogIndex(FILES), EVERYTHING)) == FILES
    assert len(os.listdir("/proc/self/fd")) - before <= rocksdb_file_limit(200) + BESIDE
    store.close()
