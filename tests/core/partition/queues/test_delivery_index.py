"""The offsets of each key in the delivery index, compared with a set per key."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.partition.queues import delivery_index
from raftmq.core.partition.queues.delivery_index import OffsetsByHash, SortedOffsetList

pytestmark = pytest.mark.extended

STEPS = st.lists(st.tuples(st.sampled_from([0, 1, 1_024, 2_048, 2**64 - 1]), st.integers(0, 60)), max_size=300)


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery_index, "COMPACT", 4)
    monkeypatch.setattr(delivery_index, "PACKED_FROM", 2)


@given(STEPS)
def test_ordered_queue_key_index_returns_each_keys_lowest_offset_under_random_changes(
    steps: list[tuple[int, int]],
) -> None:
    """Each step adds an offset to a key's hash, or removes it."""
    known = OffsetsByHash()
    there = dict[int, set[int]]()
    for number, offset in steps:
        mine = there.setdefault(number, set())
        (known.remove if offset in mine else known.add)(number, offset)
        mine ^= {offset}
        assert known.head(number) == min(mine, default=None)
        assert (number in known) == bool(mine)
    assert len(known) == sum(map(bool, there.values()))
    for number, mine in there.items():
        while mine:
            assert known.head(number) == min(mine)
            known.remove(number, min(mine))
            mine.remove(min(mine))


def test_ordered_queue_key_index_uses_under_30_bytes_per_key_and_reports_its_memory() -> None:
    count = 50_000
    rng = Random(1)
    tracemalloc.start()
    try:
        known = OffsetsByHash()
        for offset in range(count):
            known.add(rng.getrandbits(64), offset)
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size < 30 * count
    assert known.memory_bytes == pytest.approx(size, rel=0.2)


def test_ordered_queue_key_index_shrinks_when_offsets_are_removed() -> None:
    line = SortedOffsetList(0, 1)
    for offset in range(2, 1_000):
        line.add(offset)
    for offset in range(1, 999):
        line.remove(offset)
    assert (line.lowest, len(line)) == (0, 2)
    assert len(line._entries) < 10
