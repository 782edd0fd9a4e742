"""``raftmq verify`` on a replica whose partition is compacted."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import HardState
from raftmq.core.records.compacted_segment import (
    KEY,
    RECORD,
    ROW,
    SegmentSummary,
    record_storage_key,
    tombstone_storage_key,
)
from raftmq.node.io_interfaces import PutCompacted, PutReplica, ReplicaRow
from raftmq.node.partition.compaction.segment import CompactionStep, make_slice
from raftmq.node.replica.stored_metadata import trimmed_row
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.verify import Severity, verify
from tests.node.storage.build import GENERATION, MEMBERS, NODE, put
from tests.support.replica.base import random_log

pytestmark = pytest.mark.extended

GROUP = GroupId(1)


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """A data directory in which half of the log has been compacted."""
    log = random_log(Random(4), 60)
    path = tmp_path / "data"
    store = RocksStore(path, node=NODE)
    machine = PartitionMachine()
    machine.next_offset = Offset(log.next_offset)
    row = ReplicaRow(GROUP, GENERATION, HardState(log.entries[-1].term), ((LogIndex(0), MEMBERS),))
    store.write([PutReplica(row), put(log.entries)])
    order = CompactionStep(GENERATION, SegmentSummary(), LogIndex(1), LogIndex(31), Offset(1 << 40), tuple(log.aborted))
    made = make_slice(store, order)
    assert made.last is not None
    assert made.last.index == 30
    _, ops = trimmed_row(row, made.last, Offset(0))
    store.write([PutCompacted(GENERATION, made.rows), *ops])
    store.close()
    return path


def errors(path: Path) -> list[str]:
    return [finding.text for finding in verify(path).findings if finding.severity is Severity.ERROR]


def test_verify_passes_an_intact_compacted_segment(disk: Path) -> None:
    report = verify(disk)
    assert report.has_no_errors, report.findings
    assert any("compacted: " in finding.text for finding in report.findings)


def test_verify_reports_each_kind_of_compacted_segment_damage(disk: Path) -> None:
    store = RocksStore(disk, node=NODE)
    records = list(store.scan_compacted(GENERATION, RECORD, KEY))
    keys = list(store.scan_compacted(GENERATION, KEY, b"\3"))
    (row,) = store.compacted_values(GENERATION, [ROW])
    store.close()
    assert row is not None
    cases = {
        "digest": [(records[0][0], None)],
        "fails its checksum": [(records[0][0], records[0][1][:-1] + b"?")],
        "outside its offset range": [(record_storage_key(1 << 30), records[0][1])],
        "as the latest of its key": [(keys[0][0], keys[1][1])],
        "index has": [(KEY + bytes(16), keys[0][1])],
        "tombstone index is wrong": [(tombstone_storage_key(offset), b"x") for offset in range(100)],
        "its summary is missing": [(ROW, None)],
        "cannot be decoded": [(ROW, b"\xff")],
        "the log begins at": [(ROW, SegmentSummary().encode())],
    }
    for words, changes in cases.items():
        store = RocksStore(disk, node=NODE)
        before = store.compacted_values(GENERATION, [key for key, _ in changes])
        store.write([PutCompacted(GENERATION, tuple(changes))])
        store.close()
        assert any(words in error for error in errors(disk)), (words, errors(disk))
        store = RocksStore(disk, node=NODE)
        store.write([PutCompacted(GENERATION, tuple(zip([key for key, _ in changes], before, strict=True)))])
        store.close()
    assert not errors(disk)
