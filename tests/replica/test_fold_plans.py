"""When a leader has its partition compacted, and how far. Pure."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.ids import LogIndex, Offset
from raftmq.replica.compaction import LITTLE_BYTES, LITTLE_MS, Compaction, plan_fold
from raftmq.replica.log import Extents
from tests.storage.build import LogBuilder

EAGER = Compaction(min_dirty_percent=0)


def extents(*sizes: int) -> Extents:
    """An entry of one record for each, a second after the one before; the first at 1,000 ms."""
    log, found = LogBuilder(), Extents()
    for number, size in enumerate(sizes, 1):
        found.add(log.data(1, payload=bytes(size), wall_ms=1_000 * number))
    return found


def plan(found: Extents, wanted: Compaction = EAGER, **changes: int) -> tuple[int, int] | None:
    """(first offset, first entry) that stay."""
    given = {
        "folded": 0, "base_bytes": 0, "most": 1 << 40, "wall_ms": 100_000, "needed_from": 1 << 40,
        "held_bytes_max": 1 << 40, "little_ms": 0,
    } | changes  # fmt: skip
    return plan_fold(found, wanted, **given)  # type: ignore[arg-type]


def test_the_newest_batch_goes_once_the_partition_is_quiet() -> None:
    found, wanted = extents(*[10] * 5), Compaction(max_lag_ms=1, includes_newest=True)
    assert plan(found, wanted, little_ms=LITTLE_MS, wall_ms=5_000 + LITTLE_MS - 1) == (4, 5)
    assert plan(found, wanted, little_ms=LITTLE_MS, wall_ms=5_000 + LITTLE_MS) == (5, 6)
    assert plan(found, wanted, most=4) == (4, 5)
    assert plan(found, wanted, folded=5) is None
    assert plan(Extents(), wanted) is None


def test_the_newest_batch_stays_in_an_older_cluster() -> None:
    found = extents(*[10] * 5)
    assert plan(found) == (4, 5)
    assert plan(found, folded=3) == (4, 5)
    assert plan(found, folded=4) is None
    assert plan(extents(10)) is None
    assert plan(Extents()) is None


def test_entries_without_records_are_not_taken_for_the_newest_batch() -> None:
    log, found = LogBuilder(), Extents()
    for entry in (log.data(1), log.data(1), log.noop(), log.noop()):
        found.add(entry)
    assert plan(found) == (1, 2)
    for entry in (log.data(1), log.noop()):
        found.add(entry)
    assert plan(found) == (2, 5)


def test_readers_and_the_topic_say_how_far() -> None:
    found = extents(*[10] * 5)
    assert plan(found, most=2) == (2, 3)
    assert plan(found, most=0) is None
    assert plan(found, Compaction(min_lag_ms=97_000, min_dirty_percent=0)) == (3, 4)


def test_a_replica_that_is_behind_gets_its_entries_by_appends_up_to_a_limit() -> None:
    found = extents(*[1_000] * 5)
    assert plan(found, needed_from=3) == (2, 3)
    assert plan(found, needed_from=1) is None
    assert plan(found, needed_from=1, held_bytes_max=2_500) == (2, 3)
    assert plan(found, needed_from=1, held_bytes_max=0) == (4, 5)


@pytest.mark.parametrize(
    ("base_bytes", "percent", "is_worth_it"), [(0, 100, True), (4_200, 50, True), (5_000, 50, False)]
)
def test_much_of_it_has_to_be_new(base_bytes: int, percent: int, is_worth_it: bool) -> None:
    found = extents(*[1_000] * 5)
    wanted = replace(EAGER, min_dirty_percent=percent)
    assert (plan(found, wanted, base_bytes=base_bytes) is not None) is is_worth_it
    assert plan(found, replace(wanted, max_lag_ms=99_000), base_bytes=base_bytes) == (4, 5)


def test_little_waits_for_a_moment() -> None:
    found = extents(*[10] * 5)
    assert plan(found, little_ms=LITTLE_MS, wall_ms=1_000 + LITTLE_MS - 1) is None
    assert plan(found, little_ms=LITTLE_MS, wall_ms=1_000 + LITTLE_MS) == (4, 5)
    assert plan(extents(LITTLE_BYTES, 10), little_ms=LITTLE_MS, wall_ms=2_000) == (1, 2)


def test_the_time_between_a_backup_and_its_restore_does_not_count() -> None:
    found = extents(*[10] * 5)
    found.restored_ms = 90_000
    assert plan(found, Compaction(min_lag_ms=20_000, min_dirty_percent=0)) is None
    assert plan(found, replace(EAGER, min_lag_ms=10_000)) == (Offset(4), LogIndex(5))
