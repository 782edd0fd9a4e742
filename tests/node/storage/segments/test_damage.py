"""Damage to segment files and their catalog is an error, and never other data."""

from __future__ import annotations

import os
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.records.log_entry import CorruptEntry, crc32c
from raftmq.node.io_interfaces import LogRowKind, PutState, StorageError
from raftmq.node.storage.segments.catalog import decode_row
from raftmq.node.storage.segments.file_format import Block, decode_index, index_bytes, iterate_block_entries
from raftmq.node.storage.verify import Severity, verify
from raftmq.v1 import types_pb2
from tests.node.storage.build import EVERYTHING, GENERATION, drop, mixed_log, put, put_row, sealed
from tests.node.storage.conformance import read_all
from tests.node.storage.segments.stores import Disk
from tests.support.storage.verify import errors, flip

pytestmark = pytest.mark.extended


@pytest.fixture
def log():
    return mixed_log(24)


@pytest.fixture
def disk(log, tmp_path):
    disk = Disk(tmp_path / "data")
    disk.store.write([put_row(), put(log.entries)])
    disk.checkpoint()
    assert len(disk.files) > 2
    yield disk
    disk.store.close()


def path_of(disk, number):
    return disk.path / "db" / "segments" / disk.files[number]


def test_bit_flip_in_any_used_byte_of_a_segment_file_raises_storage_error_on_read(disk, log):
    path = path_of(disk, 0)
    segment = disk.store.catalog.get(GENERATION)[0]
    blocks = disk.store.reader.blocks(GENERATION, segment)
    content = path.read_bytes()
    used = {at for each in blocks for at in range(each.position, each.position + each.rows_bytes + each.payload_bytes)}
    used.update(range(segment.length - index_bytes(len(blocks)), segment.length))
    found = set()
    for at in range(len(content)):
        path.write_bytes(content[:at] + bytes([content[at] ^ 1 << at % 8]) + content[at + 1 :])
        disk.store.reader.forget()
        try:
            index = 1
            while index <= segment.next_index:
                read = disk.store.read_entries(GENERATION, index, segment.next_index, EVERYTHING)
                assert read == log.entries[index - 1 :][: len(read)]
                index += len(read)
        except StorageError:
            found.add(at)
    assert found == used


@pytest.mark.parametrize("fault", ["removed", "shortened", "swapped"])
def test_read_error_names_a_missing_short_or_swapped_segment_and_others_stay_readable(disk, log, fault):
    path = path_of(disk, 0)
    other = path_of(disk, 1)
    if fault == "removed":
        path.unlink()
    elif fault == "shortened":
        os.truncate(path, path.stat().st_size - 1)
    else:
        path.write_bytes(other.read_bytes())
    store = disk.restart()
    with pytest.raises(StorageError, match=path.name):
        store.read_batches(GENERATION, 0, 3, EVERYTHING)
    first = store.catalog.get(GENERATION)[1].first_index
    assert read_all(store, first) == log.entries[first - 1 :]


def test_appends_go_to_a_new_segment_file_if_the_active_segment_is_corrupt(disk, log):
    while disk.store.catalog.get(GENERATION)[-1].is_sealed:
        disk.store.write([put([log.data(wall_ms=99_000)])])
        disk.checkpoint()
    path = path_of(disk, -1)
    path.write_bytes(b"damaged")
    disk.store.write([put([entry := log.data(wall_ms=99_000)])])
    disk.checkpoint()
    assert path.read_bytes() == b"damaged"
    assert disk.store.catalog.get(GENERATION)[-1].first_index == entry.index
    assert read_all(disk.store, entry.index) == [entry]


@pytest.mark.quick
@pytest.mark.parametrize("value", [b"damaged", None])
def test_segment_files_whose_metadata_is_corrupt_are_kept_until_their_replica_is_deleted(disk, value):
    files = disk.files
    key = disk.store.catalog.get(GENERATION)[1].number.to_bytes(8)
    disk.store.write([PutState(GENERATION, LogRowKind.SEGMENT, key, value)])
    store = disk.restart()
    disk.checkpoint()
    with pytest.raises(StorageError):
        read_all(store)
    assert disk.files == files
    store.write([drop()])
    disk.checkpoint()
    assert disk.files == []


def test_segment_cleanup_does_not_delete_unrelated_files_in_the_segment_directory(disk):
    path_of(disk, 0).with_name("notes.txt").write_text("kept")
    disk.restart().write([drop()])
    disk.checkpoint()
    assert disk.files == ["notes.txt"]


@given(st.binary(max_size=300))
def test_segment_decoders_raise_only_storage_errors_on_random_bytes_with_a_valid_crc(content):
    crc = crc32c(content)
    with pytest.raises(CorruptEntry):
        decode_index(content + crc.to_bytes(4), crc)
    with suppress(CorruptEntry):
        assert len(list(iterate_block_entries(Block(0, len(content), 0, crc, 1, 1, 0), content, 0))) <= len(content)
    with suppress(StorageError):
        assert decode_row(content + crc.to_bytes(4)).length >= 0


def test_verify_checks_a_log_across_segment_files_and_rocksdb_and_names_a_corrupt_segment(path):
    disk = Disk(path)
    entries = []
    for number in range(1, 41):
        payload = b"record %d" % number
        header = types_pb2.BatchHeader(count=1, crc32c=crc32c(payload)).SerializeToString()
        entries.append(sealed(entries[-1] if entries else None, inline=header, payload=payload, wall_ms=400 * number))
    disk.store.write([put_row(), put(entries[:30])])
    disk.checkpoint()
    disk.store.write([put(entries[30:])])
    disk.store.close()
    report = verify(path)
    assert (report.findings, report.replicas[0].next_index) == ([], 41)
    assert report.replicas[0].payload_bytes == sum(len(entry.payload) for entry in entries)
    flip(path_of(disk, 1), 20)
    path_of(disk, 0).with_name("99-0000000000000001.seg").touch()
    report = verify(path)
    (error,) = errors(report)
    assert disk.files[1] in error
    assert [finding.severity for finding in report.findings] == [Severity.ERROR, Severity.NOTE]
