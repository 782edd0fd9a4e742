"""Correcting single bits in the write-ahead log and the manifest of a real database."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.io_interfaces import PutState, StateKind
from raftmq.node.storage.keys import Family
from raftmq.node.storage.parity.log_records import BLOCK_BYTES, correct_block
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import GENERATION, GROUP, NODE, put_row
from tests.node.storage.parity.damage import content, fill, flip, flipped
from tests.support.storage.rocks_store import abandon, remove_parity

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def block(tmp_path_factory) -> bytes:
    """The first block of a write-ahead log, with short records and the beginning of a long one."""
    store = RocksStore(path := tmp_path_factory.mktemp("log") / "data", node=NODE)
    for size in (0, 1, 200, 5_000, 40_000):
        store.write(
            [put_row(GROUP, GENERATION), PutState(GENERATION, StateKind.APPLIED, b"k", Random(1).randbytes(size))]
        )
    store.sync()
    found = max((path / "db").glob("*.log")).read_bytes()[:BLOCK_BYTES]
    store.close()
    assert len(found) == BLOCK_BYTES
    return found


def test_one_flipped_bit_in_the_header_or_content_of_any_wal_record_is_corrected(block):
    for bit in (*range(0, 8 * 300, 3), *range(8 * 300, 8 * BLOCK_BYTES, 20_011), 8 * BLOCK_BYTES - 1):
        assert correct_block(flipped(block, [bit])) == block, bit


def test_flipped_bits_in_two_wal_records_of_one_block_are_both_corrected(block):
    assert correct_block(flipped(block, [100, 8 * 20_000])) == block


@pytest.mark.quick
def test_truncated_wal_record_or_one_with_two_flipped_bits_is_left_unchanged(block):
    for damaged in (block[:20_000], flipped(block, [8 * 20_000, 8 * 21_000]), bytes(100)):
        assert correct_block(damaged) == damaged


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_not_corrected_as_wal_records(data):
    assert correct_block(data) == data


@pytest.mark.parametrize("pattern", ["*.log", "MANIFEST-*"])
def test_rocksdb_opens_with_all_data_after_a_bit_flip_in_a_closed_wal_or_manifest_without_parity(tmp_path, pattern):
    """RocksDB refuses to open if a column family was flushed after the damaged part of a write-ahead log."""
    store = RocksStore(path := tmp_path / "data", node=NODE)
    fill(store)
    store.flush([Family.STATE])
    expected = content(store)
    abandon(store)
    remove_parity(path)
    flip(min((path / "db").glob(pattern)), 300)
    store = RocksStore(path, node=NODE)
    assert (store.suspect_reason, content(store)) == (None, expected)
    store.close()
