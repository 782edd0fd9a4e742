"""RocksStore: the conformance suite, the time index, threads, and a process that is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.node.io_interfaces import StateKind, StorageError, StorageRefused, StorageStalled, Store, WriteOp
from raftmq.node.storage.keys import Family, generation_number_key, replica_metadata_key
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.rocksdb_wrapper import Database
from raftmq.node.storage.row_codec import encode_replica
from tests.node.storage.build import (
    EVERYTHING,
    GENERATION,
    NODE,
    LogBuilder,
    mixed_log,
    put,
    put_row,
    put_state,
    row,
    write_past_stalls,
)
from tests.node.storage.conformance import Harness, StoreConformance, read_all
from tests.support.storage.rocks_store import abandon

pytestmark = pytest.mark.extended


class _RocksHarness:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._rocks = RocksStore(path, node=NODE)
        self.store: Store = self._rocks

    def restart(self) -> Store:
        self._rocks.close()
        return self._reopen()

    def kill(self) -> Store:
        abandon(self._rocks)
        return self._reopen()

    def _reopen(self) -> Store:
        self._rocks = RocksStore(self._path, node=NODE)
        self.store = self._rocks
        return self.store


class TestRocksStore(StoreConformance):
    @pytest.fixture
    def harness(self, tmp_path: Path) -> Iterator[Harness]:
        harness = _RocksHarness(tmp_path / "data")
        yield harness
        harness.store.close()


# -- stalls and failures ---------------------------------------------------------------------------------------------


def test_stalled_rocksdb_write_can_be_retried(store: RocksStore) -> None:
    log = mixed_log(8)
    table = store._database._tables[Family.STATE]
    table.set_options({"level0_stop_writes_trigger": "1", "level0_file_num_compaction_trigger": "1000"})
    store.write([put_row(term=1), put(log.entries[:4]), put_state(b"k", b"1")])
    store._database.flush(Family.STATE)
    ops: list[WriteOp] = [put_row(term=2), put(log.entries[4:]), put_state(b"k", b"2")]
    for _ in range(3):
        with pytest.raises(StorageStalled):
            store.write(ops)
    store.sync()
    assert read_all(store) == log.entries[:4]
    assert store.replicas()[0].hard_state.term == 1
    table.set_options({"level0_stop_writes_trigger": "1000"})
    store.write(ops)
    assert read_all(store) == log.entries
    assert store.replicas()[0].hard_state.term == 2


def assert_dead(store: RocksStore) -> None:
    calls: list[Callable[[], object]] = [
        lambda: store.write([]),
        store.sync,
        store.settle,
        store.replicas,
        lambda: store.node_value("cluster"),
        lambda: store.read_entries(GENERATION, LogIndex(1), LogIndex(1), EVERYTHING),
        lambda: store.read_batches(GENERATION, Offset(0), Offset(1), EVERYTHING),
        lambda: store.scan_headers(GENERATION, LogIndex(1)),
        lambda: store.state(GENERATION, StateKind.APPLIED),
    ]
    for call in calls:
        with pytest.raises(StorageError, match="unusable after an earlier failure"):
            call()


def test_rocksdb_store_rejects_all_calls_after_a_failed_write(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = RocksStore(path, node=NODE)
    log = mixed_log(4)
    store.write([put(log.entries[:2])])
    store.sync()
    make = Database.batch

    def poisoned(database: Database) -> object:
        batch = make(database)
        batch.raw.delete_range(b"b", b"a")
        return batch

    with monkeypatch.context() as patch:
        patch.setattr(Database, "batch", poisoned)
        with pytest.raises(StorageError, match="a write failed"):
            store.write([put(log.entries[2:])])
    assert_dead(store)
    store.close()
    store = RocksStore(path, node=NODE)
    assert read_all(store)[:2] == log.entries[:2]
    assert not store.identity.suspect
    store.close()


def test_failed_write_of_the_sync_checkpoint_file_stops_the_store(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    store.write([put_row(term=1)])
    store.sync()
    os.close(store._sync_checkpoint._descriptor)
    with pytest.raises(StorageError, match=r"the sync checkpoint .* cannot be synced"):
        store.settle()
    assert_dead(store)
    with pytest.raises(OSError, match="Bad file descriptor"):
        store.close()
    again = RocksStore(path, node=NODE)
    assert not again.identity.suspect
    again.close()


def test_full_disk_stops_the_store_and_loses_no_synced_write(path: Path) -> None:
    """A file size limit stands for the full disk: the write fails in the middle of a round."""
    child = subprocess.run([sys.executable, "-c", _FULL, str(path)], capture_output=True, text=True, check=True)
    synced = int(child.stdout)
    store = RocksStore(path, node=NODE)
    assert synced > 0
    assert len(read_all(store)) >= synced
    assert not store.identity.suspect
    store.close()


_FULL = """
import resource, signal, sys
from raftmq.node.io_interfaces import StorageError
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import LogBuilder, put
store, log, synced = RocksStore(sys.argv[1], node=1), LogBuilder(), 0
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (2_000_000, resource.RLIM_INFINITY))
try:
    while True:
        store.write([put([log.data(payload=bytes(50_000))])])
        store.sync()
        synced = len(log.entries)
except StorageError:
    print(synced)
try:
    store.write([])
except StorageError:
    store.close()
"""


def test_failed_flush_on_close_is_reported(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    log = mixed_log(4)
    store.write([put(log.entries)])
    store._database._rocks.cancel_all_background(True)
    with pytest.raises(StorageError, match="a flush of column family log failed"):
        store.close()
    again = RocksStore(path, node=NODE)
    assert read_all(again) == log.entries
    again.close()


# -- rows that are not what they should be ---------------------------------------------------------------------------


def forge(store: RocksStore, family: Family, key: bytes, value: bytes) -> None:
    batch = store._database.batch()
    batch.put(family, key, value)
    store._database.write(batch)


def test_payload_of_another_batch_fails_its_checksum(store: RocksStore) -> None:
    log = mixed_log(4)
    store.write([put(log.entries)])
    forge(store, Family.PAYLOAD, generation_number_key(GENERATION, 3), log.entries[1].payload)
    with pytest.raises(StorageError, match="payload of the batch at offset 3 fails its checksum"):
        store.read_batches(GENERATION, Offset(0), Offset(9), EVERYTHING)
    assert len(store.read_batches(GENERATION, Offset(0), Offset(3), EVERYTHING)) == 1
    with pytest.raises(StorageError, match="log entry payload checksum mismatch"):
        store.read_entries(GENERATION, LogIndex(1), LogIndex(4), EVERYTHING)


def test_missing_payload_fails_both_batch_and_entry_reads(store: RocksStore) -> None:
    log = mixed_log(4)
    store.write([put(log.entries)])
    batch = store._database.batch()
    batch.delete(Family.PAYLOAD, generation_number_key(GENERATION, 3))
    store._database.write(batch)
    with pytest.raises(StorageError, match=r"the batch payload with key .* is missing"):
        store.read_batches(GENERATION, Offset(0), Offset(9), EVERYTHING)
    with pytest.raises(StorageError, match=r"the batch payload with key .* is missing"):
        store.read_entries(GENERATION, LogIndex(1), LogIndex(4), EVERYTHING)


def test_log_entry_stored_under_the_wrong_index_is_rejected(store: RocksStore) -> None:
    log = mixed_log(4)
    log.noop()
    store.write([put(log.entries[:4])])
    forge(store, Family.LOG, generation_number_key(GENERATION, 9), log.entries[4].row)
    with pytest.raises(StorageError, match="log entry 9 holds entry 5 instead"):
        list(store.scan_headers(GENERATION, LogIndex(1)))


def test_gap_in_the_offset_index_raises_storage_error(store: RocksStore) -> None:
    store.write([put(mixed_log(4).entries)])
    batch = store._database.batch()
    batch.delete(Family.OFFSETS, generation_number_key(GENERATION, 3))
    store._database.write(batch)
    for offset in (0, 3, 5):
        with pytest.raises(StorageError, match="no batch holds offset"):
            store.read_batches(GENERATION, Offset(offset), Offset(9), EVERYTHING)


def test_a_replica_row_under_the_key_of_another_group_is_refused(path: Path) -> None:
    store = RocksStore(path, node=NODE)
    forge(store, Family.RAFT, replica_metadata_key(GroupId(6)), encode_replica(row(5)))
    with pytest.raises(StorageError, match="stored for Raft group 6 belongs to Raft group 5"):
        store.replicas()
    store.close()
    with pytest.raises(StorageRefused, match="stored for Raft group 6 belongs to Raft group 5"):
        RocksStore(path, node=NODE)


# -- threads and processes -------------------------------------------------------------------------------------------


def test_reads_on_other_threads_are_safe_during_writes_and_close(path: Path) -> None:
    store = RocksStore(path, node=NODE, tuning=Tuning(data_memtable=1 << 18, small_memtable=1 << 16))
    log = LogBuilder()
    store.write([put([log.data(payload=bytes(3000))])])
    wrong: list[object] = []
    reads = threading.Semaphore(0)

    def read() -> None:
        try:
            while True:
                last = log.entries[-1].index - 1
                found = store.read_entries(GENERATION, LogIndex(1), LogIndex(max(last - 1, 1)), 100_000)
                batches = store.read_batches(GENERATION, Offset(0), Offset(3), EVERYTHING)
                scanned = next(store.scan_headers(GENERATION, LogIndex(1)))
                if found[0].index != 1 or len(batches) != 1 or scanned.index != 1:
                    wrong.append((found, batches, scanned))
                reads.release()
        except StorageError as error:
            if "closed" not in str(error):
                wrong.append(error)

    readers = [threading.Thread(target=read) for _ in range(3)]
    for reader in readers:
        reader.start()
    for _ in range(150):
        entry = log.data(payload=os.urandom(3000))
        write_past_stalls(store, [put([entry])])
        store.sync()
        reads.acquire()
    store.close()
    for reader in readers:
        reader.join()
    assert wrong == []
    again = RocksStore(path, node=NODE)
    assert read_all(again) == log.entries
    again.close()


_WRITER = """
import sys
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import LogBuilder, put, put_row
store, log = RocksStore(sys.argv[1], node=1), LogBuilder()
while True:
    entry = log.data(payload=bytes(20_000), wall_ms=100 * log.next_index)
    store.write([put_row(term=entry.index), put([entry])])
    store.sync()
    print(entry.index, flush=True)
"""


@pytest.mark.parametrize("rounds", [1, 40, 150])
def test_everything_synced_survives_kill_9(path: Path, rounds: int) -> None:
    with subprocess.Popen([sys.executable, "-c", _WRITER, str(path)], stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        for _ in range(rounds):
            synced = int(writer.stdout.readline())
        writer.send_signal(signal.SIGKILL)
        for line in writer.stdout.read().split(b"\n")[:-1]:
            synced = int(line)
    store = RocksStore(path, node=NODE)
    entries = read_all(store)
    assert len(entries) >= synced >= rounds
    assert [batch.index for batch in store.read_batches(GENERATION, Offset(0), Offset(1 << 40), EVERYTHING)] == [
        entry.index for entry in entries
    ]
    assert [replica.hard_state.term for replica in store.replicas()] == [len(entries)]
    assert (store.identity.boot_count, store.identity.suspect) == (2, False)
    store.close()
