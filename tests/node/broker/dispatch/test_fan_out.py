"""Calls that fan out to several leaders, and the single entry point of all requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from google.protobuf.message import Message

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.errors import Outcome, PreconditionFailed, RaftmqError, Unavailable
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, all_responses_or_raise, fan_out, is_error, partial_results
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import Node, rejection


async def double(number: int) -> int:
    if number < 0:
        raise Unavailable("down", outcome=Outcome.UNKNOWN if number == -1 else Outcome.NOT_APPLIED)
    if number == 0:
        await asyncio.get_running_loop().create_future()
    return 2 * number


def answers(given: Answers[int, int]) -> Answers[int, int]:
    return given


async def test_scatter_gather_returns_responses_in_request_order() -> None:
    assert await fan_out([3, 1, 2], double, all_responses_or_raise) == [6, 2, 4]
    assert await fan_out([], double, all_responses_or_raise) == []
    [(request, error), other] = await fan_out([-2, 1], double, partial_results)
    assert (request, type(error), other) == (-2, Unavailable, (1, 2))


async def test_scatter_gather_cancels_pending_requests_once_a_response_meets_its_stop_condition() -> None:
    assert await fan_out([0, 4, 0], double, answers, until=lambda answer: answer == 8) == [(4, 8)]
    with pytest.raises(Unavailable):
        await fan_out([0, -1], double, all_responses_or_raise, until=is_error)
    before = asyncio.all_tasks()
    call = asyncio.create_task(fan_out([0, 0], double, answers))
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.wait({call})
    assert asyncio.all_tasks() == before


@pytest.mark.parametrize(
    ("requests", "outcome"), [([-2, -3], Outcome.NOT_APPLIED), ([-1, -1], Outcome.UNKNOWN), ([-2, -1], Outcome.UNKNOWN)]
)
async def test_failed_scatter_gather_has_an_unknown_outcome_if_any_of_its_requests_has_one(
    requests: list[int], outcome: Outcome
) -> None:
    with pytest.raises(Unavailable) as caught:
        await fan_out(requests, double, partial_results)
    assert caught.value.outcome is outcome


async def test_request_check_in_the_rpc_dispatcher_rejects_unary_forwarded_and_streaming_calls_alike(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejection there applies to unary, forwarded, streamed and internal requests alike."""
    first, second = pair
    find = CallDispatcher._route_request

    def refuse(dispatcher: CallDispatcher, name: str, request: Message) -> object:
        if getattr(request, "topic", "") == "orders":
            raise PreconditionFailed("rejected on entry")
        return find(dispatcher, name, request)

    monkeypatch.setattr(CallDispatcher, "_route_request", refuse)
    produce = broker_pb2.ProduceRequest(topic="orders", partition=0, records=[types_pb2.Record(value=b"v")])
    fetch = broker_pb2.FetchRequest(topic="orders", partition=0, offset=0)
    subscription = broker_pb2.Subscription(topic="orders", partition=0, offset=0)
    subscribe = broker_pb2.SubscribeRequest(subscription=subscription, records=1)
    refused: list[RaftmqError] = [
        await rejection(first.broker.Produce(produce)),
        await rejection(second.broker.Fetch(fetch)),
        await rejection(first.broker.ListOffsets(broker_pb2.ListOffsetsRequest(topic="orders"))),
        await rejection(anext(aiter(first.broker.Subscribe(stream_of(subscribe))))),
    ]
    with pytest.raises(PreconditionFailed) as caught:
        await first.calls.serve("/raftmq.v1.Broker/Fetch", fetch.SerializeToString(), None, ANONYMOUS, forwarded=True)
    refused.append(caught.value)
    assert {error.message for error in refused} == {"rejected on entry"}
    batches = first.broker.ProduceStream(stream_of(broker_pb2.ProduceStreamRequest(correlation_id=1, produce=produce)))
    assert [result.error.message async for result in batches] == ["rejected on entry"]
    assert (first.host.produced, first.host.asked, second.hops) == ([], [], [])


async def stream_of[Request: Message](request: Request) -> AsyncIterator[Request]:
    yield request
