"""When a leader compacts its partition and up to which offset, tested as a pure function."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import LogIndex, Offset
from raftmq.node.partition.compaction.policy import LITTLE_BYTES, LITTLE_MS, CompactionSettings, plan_compaction
from raftmq.node.replica.log import Extents
from tests.node.storage.build import LogBuilder

EAGER = CompactionSettings(min_dirty_percent=0)


def extents(*sizes: int) -> Extents:
    """Return extents with one single-record entry per size, one second apart and starting at 1,000 ms."""
    log = LogBuilder()
    found = Extents()
    for number, size in enumerate(sizes, 1):
        found.add(log.data(1, payload=bytes(size), wall_ms=1_000 * number))
    return found


def plan(found: Extents, wanted: CompactionSettings = EAGER, **changes: int) -> tuple[int, int] | None:
    """Return the first offset and the first log index that stay uncompacted."""
    given = {
        "folded": 0, "base_bytes": 0, "most": 1 << 40, "wall_ms": 100_000, "needed_from": 1 << 40,
        "held_bytes_max": 1 << 40, "little_ms": 0,
    } | changes  # fmt: skip
    return plan_compaction(found, wanted, **given)  # type: ignore[arg-type]


def test_newest_batch_is_compacted_once_the_partition_is_idle() -> None:
    found = extents(*[10] * 5)
    wanted = CompactionSettings(max_lag_ms=1)
    assert plan(found, wanted, little_ms=LITTLE_MS, wall_ms=5_000 + LITTLE_MS - 1) == (4, 5)
    assert plan(found, wanted, little_ms=LITTLE_MS, wall_ms=5_000 + LITTLE_MS) == (5, 6)
    assert plan(found, wanted, most=4) == (4, 5)
    assert plan(found, wanted, folded=5) is None
    assert plan(Extents(), wanted) is None


def test_compaction_spares_the_newest_data_batch_even_if_raft_noop_entries_follow_it() -> None:
    log = LogBuilder()
    found = Extents()
    for entry in (log.data(1), log.data(1), log.noop(), log.noop()):
        found.add(entry)
    busy = {"wanted": CompactionSettings(max_lag_ms=1), "little_ms": 1 << 50, "wall_ms": 1 << 45}
    assert plan(found, **busy) == (1, 2)
    for entry in (log.data(1), log.noop()):
        found.add(entry)
    assert plan(found, **busy) == (2, 5)


def test_compaction_skips_records_not_yet_consumed_or_younger_than_the_minimum_lag() -> None:
    found = extents(*[10] * 5)
    assert plan(found, most=2) == (2, 3)
    assert plan(found, most=0) is None
    assert plan(found, CompactionSettings(min_lag_ms=97_000, min_dirty_percent=0)) == (3, 4)


def test_compaction_keeps_entries_for_a_lagging_replica_up_to_a_byte_limit() -> None:
    found = extents(*[1_000] * 5)
    assert plan(found, needed_from=3) == (2, 3)
    assert plan(found, needed_from=1) is None
    assert plan(found, needed_from=1, held_bytes_max=2_500) == (3, 4)
    assert plan(found, needed_from=1, held_bytes_max=0) == (5, 6)


@pytest.mark.parametrize(
    ("base_bytes", "percent", "is_worth_it"), [(0, 100, True), (5_200, 50, True), (6_000, 50, False)]
)
def test_compaction_waits_for_the_min_dirty_percent_or_the_maximum_lag(
    base_bytes: int, percent: int, is_worth_it: bool
) -> None:
    found = extents(*[1_000] * 5)
    wanted = replace(EAGER, min_dirty_percent=percent)
    assert (plan(found, wanted, base_bytes=base_bytes) is not None) is is_worth_it
    assert plan(found, replace(wanted, max_lag_ms=99_000), base_bytes=base_bytes) == (5, 6)


def test_compaction_of_less_than_1_mib_of_new_records_waits_until_they_are_15_seconds_old() -> None:
    found = extents(*[10] * 5)
    assert plan(found, little_ms=LITTLE_MS, wall_ms=1_000 + LITTLE_MS - 1) is None
    assert plan(found, little_ms=LITTLE_MS, wall_ms=1_000 + LITTLE_MS) == (4, 5)
    assert plan(extents(LITTLE_BYTES, 10), little_ms=LITTLE_MS, wall_ms=2_000) == (1, 2)


def test_compaction_lag_of_restored_records_counts_from_the_restore() -> None:
    found = extents(*[10] * 5)
    found.restored_ms = 90_000
    assert plan(found, CompactionSettings(min_lag_ms=20_000, min_dirty_percent=0)) is None
    assert plan(found, replace(EAGER, min_lag_ms=10_000)) == (Offset(5), LogIndex(6))
