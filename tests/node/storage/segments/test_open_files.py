"""Segment files stay open only while they are in use."""

from __future__ import annotations

import weakref

import pytest

from tests.node.storage.build import EVERYTHING, GENERATION, mixed_log, put, put_row
from tests.node.storage.segments.stores import Disk


class WatchedDisk(Disk):
    """A real disk with a log in several files, which counts how often they are opened."""

    def __init__(self, path):
        super().__init__(path)
        self.entries = mixed_log(48).entries
        self.store.write([put_row(), put(self.entries)])
        self.checkpoint()
        self.segments = self.store.catalog.get(GENERATION)
        self.opens, self.open_files = 0, weakref.WeakSet()
        self._open_file = self.store.files.open
        self.store.files.open = self._open_watched

    def _open_watched(self, name):
        file = self._open_file(name)
        self.opens += 1
        self.open_files.add(file)
        return file

    def read(self, index):
        assert self.store.read_entries(GENERATION, index, index, EVERYTHING) == [self.entries[index - 1]]


@pytest.fixture
def disk(tmp_path):
    disk = WatchedDisk(tmp_path / "data")
    assert len(disk.segments) > 3
    yield disk
    disk.store.close()


def test_sequential_log_read_opens_each_segment_file_once_and_keeps_only_one_open(disk):
    for index in range(1, disk.segments[-1].next_index):
        disk.read(index)
        assert len(disk.open_files) == 1
    assert disk.opens == len(disk.segments)


def test_alternating_reads_of_two_adjacent_segment_files_do_not_keep_reopening_them(disk):
    for _ in range(10):
        disk.read(disk.segments[0].first_index)
        disk.read(disk.segments[1].first_index)
    assert disk.opens == 3


def test_idle_sweep_closes_only_segment_files_not_read_since_the_previous_sweep(disk):
    busy = disk.segments[0].first_index
    idle = disk.segments[2].first_index
    disk.read(idle)
    for still_open in (2, 1, 1):
        disk.read(busy)
        disk.store.reader.close_idle()
        assert len(disk.open_files) == still_open
    assert disk.opens == 2
    disk.store.reader.close_idle()
    assert not disk.open_files
    disk.read(idle)


def test_log_scan_returns_all_entries_if_its_segment_file_is_closed_as_idle_midway(disk):
    headers = disk.store.scan_headers(GENERATION, 1)
    first = next(headers)
    disk.store.reader.close_idle()
    disk.store.reader.close_idle()
    assert [entry.index for entry in (first, *headers)] == [entry.index for entry in disk.entries]
