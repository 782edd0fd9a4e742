"""Random writes, interleaved with the mover's steps and with faults. Every read must equal that of a store without
segment files, and after a crash the logs must be as they were after some write since the last sync."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from itertools import chain, islice
from random import Random

import pytest

from raftmq.common.ids import StoreId
from raftmq.node.io_interfaces import PutNodeValue, StorageError, StorageExhausted, StorageStalled
from raftmq.node.storage.segments.catalog import file_name
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.node.storage.build import EVERYTHING, GENERATION, NODE, LogBuilder, drop, mixed_log, put, put_row
from tests.node.storage.segments.stores import DIRECT, TINY, Disk

GENERATIONS = (1, 2)


class Run:
    def __init__(self, seed, path=None, sizes=TINY):
        self.rng = Random(seed)
        self.disk = Disk(path, seed=seed, sizes=sizes)
        self.model = MemoryStore(node=NODE, store_id=StoreId(1))
        self.logs = {generation: (LogBuilder(), 1) for generation in GENERATIONS}
        """Each log with all its entries, and its first index that is not trimmed."""
        self.history = [([], deepcopy(self.logs))]
        """Each write, and the logs after it."""
        self.synced = 0
        self.completed = 0
        """The number of the last write that has returned."""
        self.steps = None
        self.sealed = {}
        self.seen = Counter()

    def play(self, steps):
        actions = {self.write: 8, self.step: 24, self.sync: 2, self.compare: 3, self.kill: 0.5}
        if self.disk.memory is not None:
            actions |= {self.cut_power: 1.5, self.fail_sync: 0.3, self.fill: 0.3}
        for action in self.rng.choices(list(actions), list(actions.values()), k=steps):
            action()
        self.kill()
        self.disk.checkpoint()
        self.compare()
        listed = [file_name(log, each.number) for log in GENERATIONS for each in self.disk.store.catalog.get(log)]
        assert self.disk.files == sorted(listed)
        self.disk.store.close()
        return self.seen

    def write(self):
        generation = self.rng.choice(GENERATIONS)
        (log, start), ops = self.logs[generation], [put_row(generation, generation)]
        kind = self.rng.choices(("append", "truncate", "trim", "drop"), (12, 2, 3, 0.3))[0]
        if kind == "trim":
            end = self.rng.randint(start, log.next_index)
            ops.append(replace(log.trimmed(end, start), generation=generation))
            start = end
        elif kind == "drop":
            log = LogBuilder()
            start = 1
            ops = [drop(generation, generation), *ops]
        else:
            if kind == "truncate":
                ops.append(replace(log.cut(self.rng.randint(start, log.next_index)), generation=generation))
            ops.append(put([self._entry(log) for _ in range(self.rng.randint(1, 6))], generation))
        self.logs[generation] = log, start
        ops.append(PutNodeValue("writes", b"%d" % len(self.history)))
        self.history.append((ops, {number: (_copy(each), first) for number, (each, first) in self.logs.items()}))
        self.model.write(ops)
        if kind == "append" and self.disk.sizes is DIRECT and self.rng.random() < 0.15:
            self._crash_while_writing(ops)
        else:
            self._write(ops)

    def _write(self, ops):
        store = self.disk.store
        written_bytes = store.direct_writer.written_bytes
        if self.disk.memory is not None and self.rng.random() < 0.05:
            self.disk.memory.stall_next_write()
            with pytest.raises((StorageStalled, StorageError)):
                store.write(ops)
        try:
            store.write(ops)
        except StorageError:
            self.seen["failed direct sync"] += 1
            self.kill()
        else:
            self.completed = len(self.history) - 1
            self.seen["direct"] += store.direct_writer.written_bytes > written_bytes

    def _crash_while_writing(self, ops):
        steps = self.disk.store.direct_writer.write(ops)
        with suppress(StorageError):
            for step in islice(steps, self.rng.randint(1, 4)):
                self.seen[f"directly {step}"] += 1
        if self.disk.memory is not None and self.rng.random() < 0.7:
            self.cut_power()
        else:
            self.kill()

    def _entry(self, log):
        wall_ms = (log.entries[-1].wall_ms if log.entries else 0) + self.rng.choice((0, 300, 2_000))
        if self.rng.random() < 0.3:
            return log.noop(wall_ms=wall_ms)
        payload = self.rng.randbytes(self.rng.choice((0, 20, 300)))
        return log.data(self.rng.randint(1, 3), payload=payload, wall_ms=wall_ms)

    def sync(self):
        self.disk.store.sync()
        self.synced = len(self.history) - 1

    def step(self):
        self.steps = self.steps or chain(self.disk.mover.remove_garbage(), self.disk.mover.move_tails())
        try:
            self.seen[next(self.steps)] += 1
        except StopIteration, StorageExhausted, StorageStalled:
            self.steps = None
            if self.disk.memory is not None:
                self.disk.store.files.is_full = False
        except StorageError:
            self.seen["failed sync"] += 1
            self.kill()

    def fail_sync(self):
        self.disk.store.files.fails_next_sync = True

    def fill(self):
        self.disk.store.files.is_full = True
        self.seen["full"] += 1

    def kill(self):
        if self.disk.memory is not None:
            self.disk.store.files.is_full = self.disk.store.files.fails_next_sync = False
        self.steps = None
        self.disk.kill()
        self._rewind(to_at_least=self.completed)

    def cut_power(self):
        self.steps = None
        self.sealed.clear()  # The write that sealed a file may be lost.
        self.disk.memory.crash(self.rng)
        self.disk.reopen()
        self._rewind(to_at_least=self.synced)

    def _rewind(self, to_at_least):
        """Forget the writes that the disk has lost, and compare the rest."""
        self.synced = int(self.disk.store.node_value("writes") or 0)
        assert self.synced >= to_at_least
        self.completed = self.synced
        del self.history[self.synced + 1 :]
        self.logs = {number: (_copy(log), start) for number, (log, start) in self.history[-1][1].items()}
        self.model = MemoryStore(node=NODE, store_id=StoreId(1))
        for ops, _ in self.history:
            self.model.write(ops)
        self.compare()

    def compare(self):
        for generation, (log, start) in self.logs.items():
            first = log.start(start)
            last = log.next_index - 1
            store = self.disk.store
            assert store.read_entries(generation, start, last, EVERYTHING) == log.entries[start - 1 :]
            index = self.rng.randint(1, last + 1)
            offset = self.rng.randint(0, log.next_offset)
            size = self.rng.randint(0, 1_500)
            wall_ms = self.rng.randint(0, 1_000 * log.next_index)
            self._same("scan_headers", generation, max(index, start))
            self._same("read_entries", generation, index, min(last, index + 9), size)
            self._same("read_batches", generation, first.offset, log.next_offset, EVERYTHING)
            self._same("read_batches", generation, max(offset, first.offset), offset + 12, size)
            self._same("offset_at", generation, wall_ms)
            for segment in store.catalog.get(generation):
                if segment.is_sealed:
                    name = file_name(generation, segment.number)
                    content = store.files.open(name).read(0, segment.length)
                    assert self.sealed.setdefault(name, content).startswith(content), f"{name} has changed"

    def _same(self, method, *arguments):
        def outcome(store):
            try:
                found = getattr(store, method)(*arguments)
                return found if method == "offset_at" else list(found)
            except StorageError:
                return StorageError

        assert outcome(self.disk.store) == outcome(self.model), (method, arguments)


def _copy(log):
    other = LogBuilder()
    other.entries = log.entries.copy()
    return other


def test_segment_store_loses_or_changes_no_entry_under_random_crashes_and_disk_faults():
    seen = sum((Run(seed).play(300) for seed in range(1, 61)), Counter())
    assert min(seen[what] for what in ("moved", "removed", "named", "failed sync", "full")) > 20, seen


def test_direct_writes_lose_or_change_no_entry_under_crashes_at_every_step_and_disk_faults():
    seen = sum((Run(seed, sizes=DIRECT).play(300) for seed in range(1, 41)), Counter())
    events = ("direct", "directly written", "directly synced", "directly named", "failed direct sync", "moved", "full")
    assert min(seen[event] for event in events) > 10, seen


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_segment_store_passes_the_random_fault_workload_on_real_files_and_rocksdb(seed, tmp_path):
    assert Run(seed, tmp_path / "data").play(400)["moved"] > 10


@pytest.mark.parametrize("seed", [1, 2])
def test_direct_writes_pass_the_random_fault_workload_on_real_files_and_rocksdb(seed, tmp_path):
    assert Run(seed, tmp_path / "data", DIRECT).play(300)["direct"] > 10


def test_log_read_returns_all_batches_if_they_move_from_rocksdb_to_a_segment_mid_read():
    disk = Disk()
    log = mixed_log(8)
    disk.store.write([put_row(), put(log.entries)])
    read_batches = disk.memory.read_batches

    def overtaken(*arguments):
        disk.checkpoint()
        return read_batches(*arguments)

    disk.memory.read_batches = overtaken
    found = disk.store.read_batches(GENERATION, 0, log.next_offset, EVERYTHING)
    assert [batch.payload for batch in found] == [entry.payload for entry in log.entries if entry.count]
