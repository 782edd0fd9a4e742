"""The entry cache keeps the newest log entries in memory."""

import tracemalloc
from collections.abc import Sequence

import pytest

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.replica.log import ENTRY_OVERHEAD_BYTES, EntryCache, EntryCacheBudget
from tests.node.storage.build import sealed


def entries(*counts: int, first: int = 1, walls: Sequence[int] = ()) -> list[LogEntry]:
    """Entries with the given numbers of records, where 0 makes a no-op. `walls` are their timestamps."""
    made: list[LogEntry] = []
    for position, count in enumerate(counts):
        kind = EntryKind.DATA if count else EntryKind.NOOP
        payload = b"x" * 100 * count
        wall_ms = walls[position] if walls else 0
        before = made[-1] if made else None
        index = first + position
        made.append(sealed(before, index=index, kind=kind, count=count, wall_ms=wall_ms, payload=payload))
    return made


def filled(*counts: int) -> EntryCache:
    tail = EntryCache(LogIndex(1))
    tail.append(entries(*counts))
    return tail


def test_entry_cache_range_respects_max_bytes_but_returns_at_least_one_entry() -> None:
    tail = filled(1, 1, 1, 1)
    size = entries(1)[0].size
    assert [e.index for e in tail.range(LogIndex(2), LogIndex(4), 1)] == [2]
    assert [e.index for e in tail.range(LogIndex(2), LogIndex(4), 2 * size)] == [2, 3]
    assert [e.index for e in tail.range(LogIndex(2), LogIndex(9), 1 << 20)] == [2, 3, 4]
    assert tail.range(LogIndex(5), LogIndex(9), 1 << 20) == ()


def test_log_cache_read_starts_at_the_batch_containing_the_offset_and_skips_noop_entries() -> None:
    tail = filled(0, 3, 0, 2, 4)
    found = tail.batches(Offset(2), Offset(9), 1 << 20)
    assert found is not None
    assert [(e.base_offset, e.count) for e in found] == [(0, 3), (3, 2), (5, 4)]
    found = tail.batches(Offset(3), Offset(5), 1 << 20)
    assert found is not None
    assert [e.base_offset for e in found] == [3]


@pytest.mark.parametrize("wall_ms, found", [(0, None), (100, None), (101, 3), (200, 3), (201, 3), (300, 3), (301, 5)])
def test_log_cache_finds_an_offset_by_time_only_for_times_after_its_oldest_cached_entry(
    wall_ms: int, found: int | None
) -> None:
    """Evicted entries may match the time of the first cached entry or any earlier time."""
    tail = EntryCache(LogIndex(1))
    tail.append(entries(3, 0, 2, walls=(100, 200, 300)))
    assert tail.offset_at(wall_ms) == found
    assert tail.first_offset == 0


def test_empty_entry_cache_finds_no_offset_by_time() -> None:
    tail = EntryCache(LogIndex(1))
    assert (tail.offset_at(0), tail.first_offset) == (None, None)


def test_entry_cache_returns_none_for_evicted_offsets() -> None:
    tail = filled(3, 3, 3)
    tail.evict(0, LogIndex(1))
    assert tail.first_index == 2
    assert tail.batches(Offset(2), Offset(9), 1 << 20) is None
    assert tail.batches(Offset(3), Offset(9), 1 << 20) is not None


def test_entry_cache_eviction_stops_at_the_limit_and_updates_the_size() -> None:
    tail = filled(1, 1, 1)
    tail.evict(0, LogIndex(2))
    assert tail.first_index == 3
    assert tail.bytes == SIZE


@pytest.mark.parametrize("index", [1, 2, 4])
def test_entry_cache_truncation_drops_the_suffix(index: int) -> None:
    tail = filled(1, 1, 1)
    tail.truncate_from(LogIndex(index))
    assert tail.get(LogIndex(index)) is None
    assert tail.bytes == (index - 1) * SIZE
    tail.append(entries(*[1] * 5)[index - 1 :])
    assert tail.get(LogIndex(5)) is not None


def test_entry_cache_size_covers_the_real_memory_of_small_entries() -> None:
    tracemalloc.start()
    try:
        tail = filled(*[1] * 2_000)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    # Threads of other tests may allocate meanwhile, so only the code that builds entries counts.
    ours = [tracemalloc.Filter(True, pattern) for pattern in (__file__, "*/storage/build.py", "*/core/records/*")]
    used = sum(trace.size for trace in snapshot.filter_traces(ours).traces)
    assert tail.bytes >= 0.8 * used > 0


def test_entry_cache_rejects_an_index_gap() -> None:
    tail = filled(1)
    with pytest.raises(AssertionError):
        tail.append(entries(1, first=3))


class FakeReplica:
    """A replica with an entry cache, whose last `kept` entries cannot be evicted."""

    def __init__(self, number: int, count: int, kept: int = 0) -> None:
        self.id = GroupId(number)
        self.tail = EntryCache(LogIndex(1))
        self._limit = LogIndex(count - kept)
        self.tail.append(entries(*[1] * count))

    def trim_tail(self, budget: int) -> None:
        self.tail.evict(budget, self._limit)


SIZE = entries(1)[0].size + ENTRY_OVERHEAD_BYTES


def test_single_raft_group_may_use_the_whole_memory_budget_of_the_log_cache() -> None:
    budget = EntryCacheBudget(10 * SIZE)
    group = FakeReplica(1, 10)
    budget.note_use(group)
    assert group.tail.bytes == budget.total == 10 * SIZE


def test_entry_cache_budget_evicts_from_the_least_recently_used_group_first() -> None:
    budget = EntryCacheBudget(10 * SIZE)
    idle = FakeReplica(1, 4)
    middle = FakeReplica(2, 4)
    busy = FakeReplica(3, 4)
    for group in (idle, middle, busy):
        budget.note_use(group)
    assert [group.tail.bytes // SIZE for group in (idle, middle, busy)] == [2, 4, 4]
    budget.note_use(idle)
    late = FakeReplica(4, 5)
    budget.note_use(late)
    assert [group.tail.bytes // SIZE for group in (idle, middle, busy, late)] == [2, 0, 3, 5]
    assert budget.total == 10 * SIZE


def test_log_cache_over_its_memory_limit_evicts_only_unpinned_entries() -> None:
    budget = EntryCacheBudget(4 * SIZE)
    stuck = FakeReplica(1, 3, kept=3)
    free = FakeReplica(2, 3)
    busy = FakeReplica(3, 3, kept=3)
    for group in (stuck, free, busy):
        budget.note_use(group)
    assert [group.tail.bytes // SIZE for group in (stuck, free, busy)] == [3, 0, 3]
    assert budget.total == 6 * SIZE


def test_removed_group_no_longer_counts_toward_the_entry_cache_budget() -> None:
    budget = EntryCacheBudget(4 * SIZE)
    budget.note_use(FakeReplica(1, 4))
    budget.forget(GroupId(1))
    budget.forget(GroupId(1))
    assert budget.total == 0
