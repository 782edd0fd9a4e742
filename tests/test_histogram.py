"""A histogram counts each value once, in its bucket."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.histogram import SECONDS, Histogram

pytestmark = pytest.mark.extended


@settings(max_examples=50)
@given(st.lists(st.floats(0, 100)))
def test_histogram_counts_each_value_in_its_bucket(values: list[float]) -> None:
    distribution = Histogram()
    for value in values:
        distribution.add(value)
    spread = distribution.snapshot()
    assert spread.bounds == SECONDS
    lower = -1.0
    for bound, count in zip((*SECONDS, float("inf")), spread.counts, strict=True):
        assert count == sum(lower < value <= bound for value in values)
        lower = bound
    assert spread.total == pytest.approx(sum(values))  # which newer Pythons round otherwise


def test_histogram_snapshot_is_unaffected_by_later_values() -> None:
    distribution = Histogram((1, 2))
    before = distribution.snapshot()
    distribution.add(1.5)
    assert (before.counts, distribution.snapshot().counts) == ((0, 0, 0), (0, 1, 0))
