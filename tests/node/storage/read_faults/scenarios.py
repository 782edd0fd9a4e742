"""Everything that overwrites, truncates or deletes in a data directory or a backup directory, on real files.

A scenario prepares a directory. Its `run` works on a copy, inside the context manager `faults`, and may fail. Its
`check` then asserts that all that was intact still is. `absent` names the file that seemed to be missing, if any.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

from raftmq.node.backup.file_format import DamagedBackup, NoBackup
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.offline_reader import open_data_directory
from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageRefused
from raftmq.node.storage.disk_store import DiskStore
from raftmq.node.storage.keys import Family
from raftmq.node.storage.segments.mover import TailMover
from raftmq.node.storage.segments.rewriter import Rewriter
from raftmq.node.storage.verify import verify
from tests.node.backup.cluster import back_up, running
from tests.node.storage.build import GENERATION, NODE, mixed_log, put, put_row
from tests.node.storage.conformance import read_all
from tests.node.storage.parity.damage import flip
from tests.node.storage.segments.stores import TINY, Disk, run
from tests.support.backup.backup import produce
from tests.support.backup.restoring import restore
from tests.support.storage.rocks_store import abandon

FLUSHED = 12
EXPECTED_ERRORS = (StorageError, StorageExhausted, StorageRefused, DamagedBackup, NoBackup, OSError)


def open_store(path):
    return closing(DiskStore(path, node=NODE, sizes=TINY))


def checkpoint(store):
    mover = TailMover(store)
    mover.enable()
    mover.examine_all()
    run(mover.move_tails())
    run(mover.remove_garbage())


class StartAfterCrash:
    """A node replays its write-ahead log, verifies its files, moves its tail, removes garbage, compacts and stops."""

    def __init__(self, path):
        self.log = mixed_log(16)
        disk = Disk(path)
        disk.store.write([put_row(), put(self.log.entries[:FLUSHED])])
        disk.checkpoint()
        disk.store.database.flush()
        disk.store.write([put(self.log.entries[FLUSHED:])])
        disk.store.sync()
        disk.store.settle()
        self.store_id = disk.store.identity.store_id
        self.stop(disk)

    def stop(self, disk):
        abandon(disk.store.database)

    def run(self, path, faults):
        with faults, open_store(path) as store:
            parity = store.database.parity
            run(parity.verify(parity.sizes(), updates=True))
            checkpoint(store)
            store.database._database.compact(Family.STATE)

    def check(self, path, absent):
        with open_store(path) as store:
            assert store.identity.store_id == self.store_id
            if absent.endswith(".log") and store.identity.lost is not None:
                # RocksDB has not seen the newest write-ahead log. That counts as lost writes, which must be noticed.
                assert self.read(store) == self.log.entries[:FLUSHED], "flushed entries differ"
                return
            assert self.read(store) == self.log.entries, "entries differ"
            assert store.identity.lost is None or absent == "marker", "the disk is suspect"

    def read(self, store):
        return read_all(store)


class StartWithFlippedBits(StartAfterCrash):
    """The same after a clean stop, while the parity has the only good copy of a bit of each file."""

    def stop(self, disk):
        disk.store.close()
        for pattern in ("*.sst", "MANIFEST-*", "CURRENT"):
            for file in (disk.path / "db").glob(pattern):
                flip(file, 3)


class SegmentRepair(StartAfterCrash):
    """A segment file has lost two entries of which there is no copy, and is split around them."""

    def stop(self, disk):
        disk.store.close()
        self.lost = [self.log.entries[2], self.log.entries[5]]
        for file in (disk.path / "db/segments").iterdir():
            for entry in self.lost:
                if (at := file.read_bytes().find(entry.payload)) >= 0:
                    flip(file, at)

    def run(self, path, faults):
        with open_store(path) as store, faults:
            for segment in store.catalog.get(GENERATION):
                salvaged = Rewriter(store).salvage_file(GENERATION, segment.number)
                if salvaged.entries and not salvaged.is_intact:
                    run(Rewriter(store).replace(salvaged))
            checkpoint(store)

    def read(self, store):
        checkpoint(store)
        entries = {entry.index: entry for entry in self.lost}
        for segment in store.catalog.get(GENERATION):
            salvaged = Rewriter(store).salvage_file(GENERATION, segment.number)
            assert salvaged.content.length, "the file with what is left of a lost entry is gone"
            entries |= salvaged.entries
        return [entries[index] for index in sorted(entries)]


class OfflineCommands:
    """A backup and a restore are sent to directories that are in use, and a stopped node is verified and backed up."""

    def __init__(self, path):
        source = running()
        produce(source, b"value")
        asyncio.run(back_up(source, path / "backup"))
        restore(path / "backup", path / "data")
        self.files = self.files_of(path)

    def run(self, path, faults):
        with faults:
            with suppress(*EXPECTED_ERRORS):
                verify(path / "data")
            with suppress(*EXPECTED_ERRORS), open_data_directory(path / "data") as source:
                asyncio.run(BackupJob(source, path / "backup", lambda: 1).run("old", "0" * 32))
            restore(path / "backup", path / "data")

    def check(self, path, absent):
        assert self.files_of(path) == self.files, "files differ"

    def files_of(self, path):
        return {file.relative_to(path): file.read_bytes() for file in path.rglob("*") if file.is_file()}


SCENARIOS = {each.__name__: each for each in (StartAfterCrash, StartWithFlippedBits, SegmentRepair, OfflineCommands)}
