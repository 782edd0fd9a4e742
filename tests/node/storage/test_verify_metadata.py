"""``raftmq verify`` checks the stored metadata, and older releases are kept away from a truncated metadata log."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, Generation, LogIndex, Offset, Term
from raftmq.core.metadata.snapshot_codec import Table
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.raft.types import EntryKind, HardState
from raftmq.core.records.log_entry import CHAIN_START, LogEntry
from raftmq.internal.v1 import storage_pb2
from raftmq.node.io_interfaces import PutEntries, PutReplica, PutState, ReplicaRow, StateKind
from raftmq.node.replica.stored_metadata import trimmed_row
from raftmq.node.storage import row_codec
from raftmq.node.storage.verify import verify
from tests.node.storage.whole_disk import MEMBERS
from tests.support.metadata.metadata_machine import entry
from tests.support.metadata.rows import HISTORY
from tests.support.storage.verify import errors, write

pytestmark = pytest.mark.extended

GENERATION = Generation(1)
ROW = ReplicaRow(CONTROLLER_GROUP, GENERATION, HardState(Term(4)), ((LogIndex(0), MEMBERS),), LogIndex(len(HISTORY)))


def make_disk(path: Path, *, is_truncated: bool) -> list[bytes]:
    """Write a metadata log, and rows that are three entries behind its end. Returns the keys of the rows."""
    log: list[LogEntry] = []
    for index, event in enumerate(HISTORY, 1):
        log.append(entry(index, EntryKind.COMMAND, [event], previous_chain=log[-1].chain if log else CHAIN_START))
    machine = MetadataMachine()
    for applied in log[:-3]:
        machine.apply(applied)
    stored = machine.take_changed_rows()
    write(path, PutReplica(ROW), PutEntries(GENERATION, tuple(log)), *(PutState(GENERATION, *row) for row in stored))
    if is_truncated:
        write(path, *trimmed_row(ROW, log[20], Offset(0))[1])
    return [key for _, key, _ in stored]


@pytest.mark.parametrize(
    ("is_truncated", "lost", "problem"),
    [
        (False, Table.QUOTA.key(""), "derived state differs from a replay of the log"),
        (True, Table.TOPIC.key(1), "derived state cannot be read"),
        (True, b"", "there is no derived state, and the log begins at entry 22"),
    ],
)
def test_verify_detects_lost_metadata_rows(tmp_path: Path, is_truncated: bool, lost: bytes, problem: str) -> None:
    path = tmp_path / "data"
    keys = make_disk(path, is_truncated=is_truncated)
    assert errors(verify(path)) == []
    write(path, *(PutState(GENERATION, StateKind.METADATA, key, None) for key in keys if key.startswith(lost)))
    assert any(problem in error for error in errors(verify(path)))


def test_stored_replica_state_keeps_the_old_format_until_the_metadata_log_is_first_truncated() -> None:
    truncated, _ = trimmed_row(ROW, entry(5, EntryKind.NOOP), Offset(0))
    formats = [storage_pb2.ReplicaRow.FromString(row_codec.encode_replica(row)).format for row in (ROW, truncated)]
    assert formats == [1, 2]
    assert row_codec.decode_replica(row_codec.encode_replica(truncated)) == truncated
