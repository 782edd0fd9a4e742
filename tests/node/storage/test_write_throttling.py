"""While RocksDB throttles writes, the store keeps writing at the allowed rate."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import pytest

from raftmq.node.io_interfaces import StorageStalled
from raftmq.node.storage.keys import Family
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_wrapper import Database
from raftmq.node.storage.write_throttling import WritePacer

pytestmark = pytest.mark.extended

RATE = 1_000_000
SIZE = 250_000


class Controller:
    """A model of RocksDB 10.4's WriteController, including its penalty for a write that is retried too early."""

    def __init__(self) -> None:
        self.now = 100.0
        self.rate = RATE
        self.written = 0
        self._credit = 0.0
        self._refill = 0.0
        self._last = 0

    def takes(self, size: int) -> bool:
        charged = self._last
        self._last = size
        if self.rate and self._must_wait(charged):
            return False
        self.written += size
        return True

    def _must_wait(self, size: int) -> bool:
        self._refill = self._refill or self.now
        if self._credit < size and self._refill <= self.now:
            self._credit += (self.now - self._refill + 0.001) * self.rate
            self._refill = self.now + 0.001
        if self._credit >= size:
            self._credit -= size
            return False
        self._refill += (size - self._credit) / self.rate
        self._credit = 0
        return True


def run(controller: Controller, seconds: float, sizes: Iterator[int]) -> int:
    """Write as fast as the pacer allows, and return the number of refused writes."""
    pace = WritePacer(lambda: controller.rate, lambda: controller.now)
    end = controller.now + seconds
    refused = 0
    size = next(sizes)
    while controller.now < end:
        if wait := pace.wait_s():
            controller.now += wait
        elif controller.takes(size):
            pace.note_accepted(size)
            controller.now += 0.0001
            size = next(sizes)
        else:
            refused += 1
            pace.note_rejected(size)
    return refused


def test_rocksdb_throttling_starves_a_writer_that_retries_too_often() -> None:
    """This is why writes are paced."""
    controller = Controller()
    for _ in range(10_000):
        controller.takes(SIZE)
        controller.now += 0.005
    assert controller.written == SIZE


@pytest.mark.parametrize("sizes", [(100,), (SIZE,), (4_000_000,), (300, 4_000_000), (4_000_000, 300, 300)])
def test_writer_paced_under_rocksdb_throttling_reaches_80_percent_of_the_allowed_rate(sizes: tuple[int, ...]) -> None:
    controller = Controller()
    refused = run(controller, 100.0, cycle(sizes))
    assert controller.written + 2 * max(sizes) >= 0.8 * 100 * RATE
    assert refused <= 2


def test_write_pacer_follows_a_lower_rate_and_stops_when_throttling_ends() -> None:
    controller = Controller()
    pace = WritePacer(lambda: controller.rate, lambda: controller.now)
    pace.note_accepted(SIZE)
    pace.note_rejected(SIZE)
    at_first = pace.wait_s()
    controller.rate //= 2
    assert pace.wait_s() > 1.9 * at_first
    controller.rate = 0
    assert pace.wait_s() == 0


def test_throttled_rocksdb_accepts_every_batch_after_the_advised_pause(tmp_path: Path) -> None:
    database = Database(tmp_path / "db", Tuning(), create=True)
    table = database._tables[Family.STATE]
    table.set_options({"level0_file_num_compaction_trigger": "1000", "level0_slowdown_writes_trigger": "1"})
    written = refused = 0
    while written < 8:
        try:
            batch = database.batch()
            batch.put(Family.STATE, bytes([written]), bytes(4 * SIZE if written else 1))
            database.write(batch)
            written += 1
        except StorageStalled as stall:
            refused += 1
            assert refused < 100, "asked too early, again and again"
            time.sleep(stall.pause_s)
        if written == 1:
            database.flush(Family.STATE)
    assert refused, "RocksDB held nothing back"
    database.close()
