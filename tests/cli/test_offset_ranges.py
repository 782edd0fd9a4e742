"""Tests how the positions of scheduled records are reported to people and to programs."""

from __future__ import annotations

from raftmq.cli.offset_options import RUNS_SHOWN, OffsetRanges


def test_consecutive_offsets_are_merged_into_ranges_in_any_order() -> None:
    places = OffsetRanges()
    for first, count in ((6, 2), (3, 1), (4, 2), (9, 1), (None, 5)):
        places.add("jobs", 1, first, count)
    places.add("jobs", 0, 7)
    places.add("mails", 0, None)
    assert places.describe("jobs", 1) == " at offsets 3 to 7, 9"
    assert places.describe("jobs", 0) == " at offset 7"
    assert places.describe("mails", 0) == ""
    assert places.partitions("jobs") == [0, 1]
    assert [(place["partition"], place["first_offset"], place["last_offset"]) for place in places.to_json()] == [
        (0, 7, 7), (1, 3, 7), (1, 9, 9)
    ]  # fmt: skip


def test_long_list_of_offset_ranges_is_truncated_except_in_json() -> None:
    places = OffsetRanges()
    for offset in range(0, 4_000, 2):
        places.add("jobs", 0, offset)
    assert (
        places.describe("jobs", 0) == " at offsets 0, 2, 4, 6, 8, 10, 12, 14, 16, 18 and 1,990 more, which --json lists"
    )
    assert len(places.to_json()) == 2_000 > RUNS_SHOWN


def test_thousands_of_consecutive_offsets_print_as_one_range() -> None:
    places = OffsetRanges()
    for offset in range(4_000):
        places.add("jobs", 0, offset)
    assert places.describe("jobs", 0) == " at offsets 0 to 3999"
