"""Fair dispatch between lanes, compared with a sorted list per lane."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.partition.queues.delivery_index import ReadyQueue

pytestmark = pytest.mark.extended

LANES = (3, 5, 9)
steps = st.one_of(
    st.tuples(st.just("new"), st.sampled_from(LANES)),
    st.tuples(st.just("again"), st.integers(0, 200)),
    st.tuples(st.just("gone"), st.integers(0, 200)),
    st.tuples(st.just("take"), st.integers(1, 9)),
)


@given(st.lists(steps, max_size=200))
def test_fair_queue_takes_each_tenants_lowest_offset_in_turn_under_random_operations(
    steps: list[tuple[str, int]],
) -> None:
    ready = ReadyQueue(is_fair=True)
    lane_of = list[int]()
    down = set[int]()
    waiting: dict[int, set[int]] = {lane: set() for lane in LANES}
    cursor = 0
    for what, number in steps:
        if what == "new":
            waiting[number].add(len(lane_of))
            ready.add(len(lane_of), 0, number)
            lane_of.append(number)
        elif what == "again" and number in down:
            down.remove(number)
            waiting[lane_of[number]].add(number)
            ready.add(number, 0, lane_of[number])
        elif what == "gone" and number < len(lane_of) and number not in down:
            down.add(number)
            waiting[lane_of[number]].discard(number)
            ready.discard(number, 0, lane_of[number])
        elif what == "take":
            expected: list[int] = []
            while len(expected) < number and any(waiting.values()):
                having = [lane for lane in LANES if waiting[lane]]
                cursor = next((lane for lane in having if lane > cursor), having[0])
                expected.append(min(waiting[cursor]))
                waiting[cursor].remove(expected[-1])
            down.update(expected)
            assert list(ready.take(number)) == expected
