"""Transaction markers and aborted records are part of no depth."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import Offset, QueueId
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.record_state import HeldRecords
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import BATCH_VERSION, FLAG_COMMIT, FLAG_CONTROL, FLAG_TRANSACTIONAL, TRANSACTION_VERSION
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.replica import undeliverable_offsets
from raftmq.node.replica.leader.backlog_size import Depth, measured, start_that_fits
from raftmq.node.replica.leader.depth_limits import QueueGroupDepth
from raftmq.node.replica.log import Extents
from raftmq.settings import DepthLimit, Overflow
from raftmq.v1 import types_pb2
from tests.node.storage.build import sealed


class Log:
    """Extents, and for comparison whether each offset is visible. Entries are one millisecond apart."""

    def __init__(self) -> None:
        self.extents = Extents()
        self.entries: list[LogEntry] = []
        self.visible: list[bool] = []
        self._open: dict[int, list[int]] = {}

    @property
    def end(self) -> Offset:
        return Offset(len(self.visible))

    def write(self, count: int, producer: int = 0) -> LogEntry:
        """Append a batch, in the transaction of `producer` unless that is 0."""
        self._open.setdefault(producer, []).extend(range(self.end, self.end + count))
        self.visible += [True] * count
        return self._add(count, producer, FLAG_TRANSACTIONAL if producer else 0)

    def finish(self, producer: int, *, commit: bool) -> None:
        for offset in self._open.pop(producer, []):
            self.visible[offset] = commit
        self.visible.append(False)
        self._add(1, producer, FLAG_TRANSACTIONAL | FLAG_CONTROL | (FLAG_COMMIT if commit else 0))

    def abort(self, count: int) -> None:
        self.write(count, producer=7)
        self.finish(7, commit=False)

    def _add(self, count: int, producer: int, flags: int) -> LogEntry:
        entry = sealed(
            self.entries[-1] if self.entries else None,
            kind=EntryKind.DATA,
            version=TRANSACTION_VERSION if flags else BATCH_VERSION,
            count=count,
            wall_ms=len(self.entries),
            inline=types_pb2.BatchHeader(count=count, producer_id=producer, flags=flags).SerializeToString(),
            payload=bytes(10 * count),
        )
        self.entries.append(entry)
        self.extents.add(entry)
        return entry


def test_an_aborted_transaction_adds_no_records_bytes_or_age() -> None:
    log = Log()
    log.write(99, producer=7)
    assert measured(log.extents, Offset(0), log.end, 0, wall_ms=50).records == 99, "it may still be committed"
    log.finish(7, commit=False)
    assert measured(log.extents, Offset(0), log.end, 0, wall_ms=50) == Depth(0, 0, 0)
    plain = log.write(2)
    log.abort(5)
    assert measured(log.extents, Offset(0), log.end, 0, wall_ms=50) == Depth(2, plain.stored_bytes, 48)


def test_drop_oldest_drops_no_record_for_the_sake_of_aborted_ones() -> None:
    log = Log()
    log.write(4)
    log.abort(50)
    log.write(3)
    limit = DepthLimit(max_records=5, overflow=Overflow.DROP_OLDEST)
    assert start_that_fits(limit, log.extents, Offset(0), log.end, 0, wall_ms=3) == 2


def test_a_queue_group_counts_only_the_messages_that_it_has_yet_to_see() -> None:
    log = Log()
    log.write(2)
    log.abort(50)
    group = QueueGroupDepth(
        QueueId(1), "workers", DepthLimit(max_records=2), QueueGroup(QueueSettings(), 0, HeldRecords())
    )
    assert group.depth(log.extents, log.end, 0, wall_ms=3).records == 2
    assert group.fitting(log.extents, log.end) is None


@pytest.mark.parametrize("seed", range(3))
def test_counts_stay_within_their_bound_when_runs_are_merged(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(undeliverable_offsets, "MERGE_EVERY", 16)
    monkeypatch.setattr(undeliverable_offsets, "PRECISION", 8)
    log, rng = Log(), Random(seed)
    for _ in range(2_000):
        producer = rng.randrange(4)
        if producer and rng.random() < 0.4:
            log.finish(producer, commit=rng.random() < 0.5)
        else:
            log.write(rng.randint(1, 3), producer)
    for producer in (1, 2, 3):
        log.finish(producer, commit=False)
    log.extents.drop_below(log.entries[100].index)
    assert len(log.extents.hidden) < 100
    exact = 0
    for offset in reversed(range(log.entries[100].base_offset, log.end)):
        exact += log.visible[offset]
        assert exact <= log.extents.hidden.visible(offset, log.end) <= exact + exact // 8
