from __future__ import annotations

import pytest
from google.protobuf.duration_pb2 import Duration

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, CallContext, time_budget_ms
from raftmq.node.broker.dispatch.request_validation import read_duration_ms
from raftmq.v1.broker_pb2 import ProduceRequest


@pytest.mark.parametrize(
    ("remaining_ms", "work_ms"),
    [
        (None, CALL_MAX_MS),
        (10_000, 9_000),  # 10 %
        (500, 450),  # both
        (400, 350),  # 50 ms
        (100, 50),
        (60, 30),  # half: the margin would leave next to nothing
        (1, 0),
        (0, 0),
        (-5, 0),
        (10**12, CALL_MAX_MS - CALL_MAX_MS // 10),
        (float("inf"), CALL_MAX_MS - CALL_MAX_MS // 10),
    ],
)
def test_server_side_timeout_is_the_client_deadline_minus_a_safety_margin(
    remaining_ms: float | None, work_ms: int
) -> None:
    assert time_budget_ms(remaining_ms) == work_ms


@pytest.mark.parametrize(
    ("duration", "milliseconds"),
    [
        (Duration(seconds=1), 1000),
        (Duration(nanos=1_999_999), 1),
        (Duration(seconds=2**62), 60_000),
        (Duration(seconds=59, nanos=999_999_999), 59_999),
    ],
)
def test_request_durations_are_clamped_to_the_maximum(duration: Duration, milliseconds: int) -> None:
    assert read_duration_ms(ProduceRequest(timeout=duration), "timeout", 5, low=1, high=60_000) == milliseconds


@pytest.mark.parametrize("duration", [Duration(), Duration(seconds=-1), Duration(nanos=999_999), Duration(nanos=-1)])
def test_request_durations_below_the_minimum_are_rejected(duration: Duration) -> None:
    with pytest.raises(InvalidArgument) as caught:
        read_duration_ms(ProduceRequest(timeout=duration), "timeout", 5, low=1, high=60_000)
    assert caught.value.field == "timeout"


async def test_call_deadline_can_be_shortened_but_not_extended() -> None:
    context = CallContext.for_new_call(60_000, ANONYMOUS)
    assert 1 <= context.cap_to_remaining(10) <= 10
    assert context.cap_to_remaining(10**9) <= 60_000
    assert context.with_time_limit(10**9) is context
    narrow = context.with_time_limit(1_000)
    assert narrow.remaining_ms <= 1_000
    assert narrow.deadline < context.deadline


async def test_timeout_derived_from_an_expired_request_deadline_is_one_millisecond() -> None:
    context = CallContext.for_new_call(0, ANONYMOUS, forwarded=True)
    assert context.remaining_ms == 0
    assert context.cap_to_remaining(500) == 1
    assert context.with_time_limit(5).forwarded
