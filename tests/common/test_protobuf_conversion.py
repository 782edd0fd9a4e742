"""``from_message`` reads times from the well-known message types."""

from __future__ import annotations

from typing import NamedTuple

from raftmq.common.protobuf_conversion import from_message
from raftmq.v1.queue_pb2 import PeekedMessage


class Times(NamedTuple):
    append_time_ms: int
    remaining_ms: int
    parked_at_ms: int | None


def test_protobuf_numbers_durations_and_timestamps_convert_to_milliseconds() -> None:
    message = PeekedMessage(append_time_ms=7, remaining={"seconds": 1, "nanos": 500_000_000}, parked_at={"seconds": 2})
    assert from_message(Times, message) == (7, 1_500, 2_000)


def test_unset_protobuf_time_is_none_only_for_an_optional_field() -> None:
    assert from_message(Times, PeekedMessage()) == (0, 0, None)
