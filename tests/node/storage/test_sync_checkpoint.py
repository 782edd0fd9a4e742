"""The sync checkpoint file: which record is read back after each kind of crash."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.common.ids import BootCount, GroupId, StoreId, Term
from raftmq.node.storage.sync_checkpoint import (
    SLOT_BYTES,
    MarkerLost,
    SyncCheckpointFile,
    SyncCheckpointRecord,
    decode_checkpoint_record,
    encode_checkpoint_record,
    read_sync_checkpoint,
)

STORE = StoreId(99)
U64 = st.integers(0, 2**64 - 1)


def mark(sequence: int, boot: int = 1, term: int = 1) -> SyncCheckpointRecord:
    return SyncCheckpointRecord(BootCount(boot), sequence, Term(term), 0)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "marker"


def tear(path: Path, slot: int) -> None:
    content = bytearray(path.read_bytes())
    content[slot * SLOT_BYTES + 20] ^= 0xFF
    path.write_bytes(content)


@given(U64, U64, U64, U64, U64)
def test_sync_checkpoint_record_round_trips_through_its_encoding(
    store: int, boot: int, sequence: int, term: int, groups: int
) -> None:
    mark = SyncCheckpointRecord(BootCount(boot), sequence, Term(term), groups)
    assert decode_checkpoint_record(encode_checkpoint_record(StoreId(store), mark)) == (store, mark)


@given(st.binary(max_size=80))
def test_decoding_random_bytes_as_a_sync_checkpoint_record_raises_an_error(slot: bytes) -> None:
    with pytest.raises(MarkerLost):
        decode_checkpoint_record(slot)


@given(st.data())
def test_flipped_bit_in_a_sync_checkpoint_record_is_detected(data: st.DataObject) -> None:
    slot = bytearray(encode_checkpoint_record(STORE, mark(5)))
    bit = data.draw(st.integers(0, len(slot) * 8 - 1))
    slot[bit // 8] ^= 1 << bit % 8
    with pytest.raises(MarkerLost):
        decode_checkpoint_record(bytes(slot))


def test_reading_the_sync_checkpoint_file_returns_the_last_written_record(path: Path) -> None:
    marker = SyncCheckpointFile(path, STORE, mark(0))
    for sequence in range(1, 8):
        marker.write_record(mark(sequence))
        assert read_sync_checkpoint(path) == (STORE, mark(sequence))
        marker.settle()
        assert read_sync_checkpoint(path) == (STORE, mark(sequence))
    marker.close()


@pytest.mark.parametrize("settled", [1, 2, 3])
def test_sync_checkpoint_file_falls_back_to_the_last_fsynced_record_after_a_torn_write(
    path: Path, settled: int
) -> None:
    marker = SyncCheckpointFile(path, STORE, mark(0))
    for sequence in range(1, settled + 1):
        marker.write_record(mark(sequence))
        marker.settle()
    marker.write_record(mark(100))
    marker.write_record(mark(101))
    tear(path, marker._write_slot)
    assert read_sync_checkpoint(path)[1] == mark(settled)
    marker.close()


def test_sync_checkpoint_file_is_readable_with_one_of_its_two_copies_corrupt_but_not_both(path: Path) -> None:
    SyncCheckpointFile(path, STORE, mark(3)).close()
    tear(path, 0)
    assert read_sync_checkpoint(path)[1] == mark(3)
    tear(path, 1)
    with pytest.raises(MarkerLost, match="damaged: a record in the sync checkpoint file fails its checksum"):
        read_sync_checkpoint(path)


def test_sync_checkpoint_from_a_later_boot_is_newer_even_with_a_lower_write_sequence_number(path: Path) -> None:
    SyncCheckpointFile(path, STORE, mark(1000, boot=4)).close()
    SyncCheckpointFile(path, STORE, mark(10, boot=5)).close()
    assert read_sync_checkpoint(path)[1] == mark(10, boot=5)
    assert mark(10, boot=5) > mark(1000, boot=4)


def test_lowering_the_sync_checkpoints_write_sequence_raft_term_or_boot_count_fails_an_assertion(path: Path) -> None:
    marker = SyncCheckpointFile(path, STORE, mark(5, term=3))
    for earlier in (mark(4, term=3), mark(5, term=2), mark(9, boot=0)):
        with pytest.raises(AssertionError):
            marker.write_record(earlier)
    marker.close()


def test_sync_checkpoint_is_outdated_by_a_raft_term_or_group_id_above_those_it_recorded() -> None:
    ceiling = SyncCheckpointRecord(BootCount(1), 5, Term(7), 3)
    assert ceiling.last_group == GroupId(2)
    assert mark(5).last_group is None
    assert ceiling.covers(Term(7), 3)
    assert not ceiling.covers(Term(8), 3)
    assert not ceiling.covers(Term(7), 4)


def test_reading_a_missing_sync_checkpoint_file_raises_an_error_that_says_it_is_missing(path: Path) -> None:
    with pytest.raises(MarkerLost, match="No such file"):
        read_sync_checkpoint(path)
