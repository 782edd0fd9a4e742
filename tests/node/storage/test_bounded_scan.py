"""Scans over long runs of deleted rows return every live row, in steps of bounded length."""

from __future__ import annotations

import random

import pytest

from raftmq.core.records.compacted_segment import KEY, RECORD, record_storage_key
from raftmq.node.storage import bounded_scan
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.rocksdb_wrapper import Cursor
from tests.node.storage.build import GENERATION, held

pytestmark = pytest.mark.extended

SKIPS_MAX = 16


@pytest.mark.parametrize("seed", range(10))
def test_scan_finds_every_live_row_between_runs_of_deleted_rows(
    store: RocksStore, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(bounded_scan, "SKIPS_MAX", SKIPS_MAX)
    rng = random.Random(seed)
    offset = 0
    live = []
    deleted = []
    for _ in range(12):
        offset += rng.choice((0, 1, 100, 2**40))
        for keys, count in ((deleted, rng.choice((1, 7, 300))), (live, rng.choice((0, 1, 20)))):
            keys += [record_storage_key(at) for at in range(offset, offset + count)]
            offset += count
    for keys in (live, deleted):  # These keys differ only after the prefix on which windows are measured.
        keys += [KEY + bytes(8) + rng.randbytes(8) for _ in range(50)]
    store.write([held(*((key, key) for key in live + deleted))])
    store.write([held(*((key, None) for key in deleted))])
    for begin, end in ((b"", b"\xff"), (RECORD, KEY), sorted(rng.sample(live + deleted, 2))):
        assert list(store.scan_compacted(GENERATION, begin, end)) == [
            (key, key) for key in sorted(live) if begin <= key < end
        ]


def test_scan_skips_a_long_run_of_deleted_rows_in_bounded_steps(
    store: RocksStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = 5 * bounded_scan.SKIPS_MAX
    store.write([held(*((record_storage_key(at), b"old") for at in range(count)))])
    store.write([held(*((record_storage_key(at), None) for at in range(count)), (record_storage_key(count), b"new"))])
    step = Cursor.next
    steps = []

    def counted(cursor: Cursor) -> tuple[bytes, bytes] | None:
        steps.append(cursor)
        return step(cursor)

    monkeypatch.setattr(Cursor, "next", counted)
    assert next(store.scan_compacted(GENERATION, RECORD, KEY)) == (record_storage_key(count), b"new")
    assert 5 <= len(steps) <= 40
