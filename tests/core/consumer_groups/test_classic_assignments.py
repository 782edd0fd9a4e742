"""Parsing the assignments that the leader of a classic Kafka group has encoded."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.consumer_groups.classic_assignments import parse_assignment

pytestmark = pytest.mark.extended

ASSIGNMENT = struct.pack(">hih6si2ih1sii", 3, 2, 6, b"orders", 2, 4, 1, 1, b"a", 0, -1)


def test_kafka_consumer_assignment_bytes_parse_to_partitions_or_to_nothing_if_truncated() -> None:
    assert parse_assignment(ASSIGNMENT) == {"orders": (1, 4), "a": ()}
    assert parse_assignment(b"") == parse_assignment(ASSIGNMENT[:20]) == {}


@given(st.integers(0, len(ASSIGNMENT)), st.binary(max_size=8))
def test_parsing_corrupt_kafka_consumer_assignment_bytes_does_not_raise(at: int, damage: bytes) -> None:
    found = parse_assignment(ASSIGNMENT[:at] + damage + ASSIGNMENT[at + len(damage) :])
    assert sum(map(len, found.values())) <= len(ASSIGNMENT) // 4
