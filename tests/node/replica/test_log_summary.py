"""A start reads a log's stored summary, and only the entries after it."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftmq.common.ids import StoreId
from raftmq.node.io_interfaces import LogRowKind, PutState
from raftmq.node.replica.log_summary import SUMMARY_EVERY_ENTRIES, put_summary, read_log
from raftmq.node.replica.stored_metadata import trimmed_row
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.node.controller.nodes import formed
from tests.node.storage.build import GENERATION, NODE, LogBuilder, put, row
from tests.support.replica.host import GROUP, Partition
from tests.support.replica.transactional_log import Log


def store_with(entries):
    store = MemoryStore(node=NODE, store_id=StoreId(1))
    store.write([put(entries)])
    return store


def summarize(store, applied):
    log = read_log(store, row(), applied)
    store.write([put_summary(GENERATION, log.terms, log.extents)])


def terms_log():
    log = LogBuilder()
    for term in (1, 1, 1, 3, 3, 4, 4, 4, 9, 9):
        log.data(term=term)
    return log.entries


@pytest.mark.parametrize("seed", range(10))
def test_stored_log_summary_gives_the_same_sizes_and_offsets_as_a_full_log_scan(seed):
    rng = Random(seed)
    log = Log()
    for _ in range(600):
        producer = rng.randint(0, 3)
        if producer and rng.random() < 0.3:
            log.finish(producer, commit=rng.random() < 0.5)
        else:
            log.write(rng.randint(1, 5), producer)
    store = store_with(log.entries)
    summarized = rng.randint(1, 600)
    summarize(store, summarized)
    found = read_log(store, row(), 600)
    assert (found.stored_index, found.last) == (summarized, replace(log.entries[-1], payload=b""))
    assert list(found.extents) == list(log.extents)
    assert (found.extents.size, found.extents.record_bytes) == (log.extents.size, log.extents.record_bytes)
    for offset in range(0, log.end, 7):
        assert found.extents.hidden.between(offset, log.end) == log.extents.hidden.between(offset, log.end)


@pytest.mark.parametrize("trimmed", range(1, 10))
def test_log_summary_stays_correct_after_a_trim(trimmed):
    entries = terms_log()
    store = store_with(entries)
    summarize(store, 7)
    after, ops = trimmed_row(row(), entries[trimmed - 1], entries[trimmed - 1].next_offset)
    store.write(ops)
    found = read_log(store, after, 9)
    store.write([PutState(GENERATION, LogRowKind.SUMMARY, b"", None)])
    whole = read_log(store, after, 9)
    assert found.stored_index == (7 if trimmed < 7 else 0)
    assert (found.terms, list(found.extents), found.last) == (whole.terms, list(whole.extents), whole.last)


@pytest.mark.parametrize("fault", ["ahead of the state", "another log", "garbage", "empty"])
def test_mismatched_or_corrupt_log_summary_is_ignored(fault):
    entries = terms_log()
    store = store_with(entries)
    applied = 5 if fault == "ahead of the state" else 10
    whole = read_log(store, row(), applied)
    summarize(store, 7)
    if fault == "another log":
        store.write([put_summary(GENERATION, [(2, 1)], whole.extents)])
    elif fault != "ahead of the state":
        store.write([PutState(GENERATION, LogRowKind.SUMMARY, b"", b"\xff\xff" if fault == "garbage" else b"")])
    found = read_log(store, row(), applied)
    assert (found.stored_index, found.terms, list(found.extents)) == (0, whole.terms, list(whole.extents))


def entries_read_by_a_start(cluster, monkeypatch):
    node = cluster.nodes[1]
    scan_headers = MemoryStore.scan_headers
    read = []
    generation = cluster.group(1, GROUP).generation
    node.kill()
    node.store.kill()
    node.boot()

    def counted(store, scanned, first):
        for entry in scan_headers(store, scanned, first):
            read.extend([entry] if scanned == generation and node.node_core is None else [])
            yield entry

    with monkeypatch.context() as patch:
        patch.setattr(MemoryStore, "scan_headers", counted)
        cluster.until(lambda: node.node_core is not None)
    return len(read)


def test_startup_scans_a_long_log_only_until_a_summary_is_stored(monkeypatch):
    with formed(Partition(nodes=1)) as cluster:
        cluster.create_topic("orders", replicas=1)
        cluster.node_core(1).replicas.summary_every = 1 << 30  # as an earlier release does
        for _ in range(3 * SUMMARY_EVERY_ENTRIES):
            cluster.produce(cluster.lead, b"order", min_in_sync=1)
        cluster.node_core(1).replicas.flush_state()
        cluster.pass_time(1)
        size = cluster.group(1, GROUP).extents.record_bytes
        assert entries_read_by_a_start(cluster, monkeypatch) > 3 * SUMMARY_EVERY_ENTRIES
        cluster.pass_time(2)
        assert entries_read_by_a_start(cluster, monkeypatch) < 5
        assert cluster.group(cluster.lead, GROUP).extents.record_bytes == size
