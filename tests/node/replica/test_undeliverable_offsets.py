"""Transaction markers and aborted records do not count toward any depth."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import Offset, QueueId
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.node.partition.leader.backlog_size import Depth, measure_depth, start_offset_within_limit
from raftmq.node.partition.leader.depth_limits import QueueGroupDepth
from raftmq.node.replica import undeliverable_offsets
from raftmq.settings import DepthLimit, Overflow
from tests.support.replica.transactional_log import Log

pytestmark = pytest.mark.extended


@pytest.mark.quick
def test_queue_depth_counts_records_of_an_open_transaction_but_not_of_an_aborted_one() -> None:
    log = Log()
    log.write(99, producer=7)
    assert measure_depth(log.extents, Offset(0), log.end, 0, wall_ms=50).records == 99, "it may still be committed"
    log.finish(7, commit=False)
    assert measure_depth(log.extents, Offset(0), log.end, 0, wall_ms=50) == Depth(0, 0, 0)
    plain = log.write(2)
    log.abort(5)
    assert measure_depth(log.extents, Offset(0), log.end, 0, wall_ms=50) == Depth(2, plain.stored_bytes, 48)


def test_drop_oldest_does_not_count_aborted_records_toward_the_limit() -> None:
    log = Log()
    log.write(4)
    log.abort(50)
    log.write(3)
    limit = DepthLimit(max_records=5, overflow=Overflow.DROP_OLDEST)
    assert start_offset_within_limit(limit, log.extents, Offset(0), log.end, 0, wall_ms=3) == 2


def test_queue_group_depth_excludes_aborted_records() -> None:
    log = Log()
    log.write(2)
    log.abort(50)
    group = QueueGroupDepth(
        QueueId(1), "workers", DepthLimit(max_records=2), QueueGroup(QueueSettings(), 0, HeldRecords())
    )
    assert group.depth(log.extents, log.end, 0, wall_ms=3).records == 2
    assert group.count_within_limits(log.extents, log.end) is None


@pytest.mark.parametrize("seed", range(3))
def test_estimate_of_non_aborted_records_never_undercounts_and_overcounts_by_at_most_an_eighth(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undeliverable_offsets, "MERGE_EVERY", 16)
    monkeypatch.setattr(undeliverable_offsets, "PRECISION", 8)
    log = Log()
    rng = Random(seed)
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
