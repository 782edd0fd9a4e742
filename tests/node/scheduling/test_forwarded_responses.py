from __future__ import annotations

import asyncio

import pytest

from raftmq.common.rpc_methods import FETCH, RECEIVE, RELEASE
from raftmq.errors import NotLeader
from raftmq.node.broker.dispatch import forwarded_responses
from raftmq.node.broker.dispatch.forwarded_responses import ForwardedResponses
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose
from raftmq.v1.queue_pb2 import AckResponse, QueueMessage, ReceiveRequest, ReceiveResponse, ReleaseRequest
from raftmq.v1.types_pb2 import Record

MB = 2**20


class Leader:
    """Answers each call with a megabyte, and notes how much memory the caller had reserved by then."""

    def __init__(self):
        self.budget = MemoryBudget(16 * MB)
        self.responses = ForwardedResponses(self.budget)
        self.reserved = []

    async def answer(self, *_):
        self.reserved.append(sum(self.budget.reserved_bytes_by_client().values()))
        return bytes(MB)


@pytest.mark.parametrize("method", [FETCH, RECEIVE])
async def test_call_reserves_the_size_of_the_last_response_from_its_source(method):
    leader = Leader()
    for source in ("orders", "orders", "news"):
        await leader.responses.receive(source, leader.answer, method, b"")
    assert leader.reserved == [0, MB, 0]
    assert not leader.budget.used_bytes


async def receive_while_memory_is_short(leader, forward, method, request=b""):
    leader.budget.take(16 * MB, Purpose.RESPONSES)
    call = asyncio.create_task(leader.responses.receive("orders", forward, method, request))
    await asyncio.sleep(0)
    assert not call.done()
    leader.budget.release(16 * MB, Purpose.RESPONSES)
    return await call


async def test_read_drops_a_response_for_which_there_is_no_memory():
    leader = Leader()
    assert len(await receive_while_memory_is_short(leader, leader.answer, FETCH)) == MB
    assert leader.reserved == [0, MB]


@pytest.mark.parametrize("is_deposed", [False, True])
async def test_messages_for_which_there_is_no_memory_are_released_and_their_acks_are_not_repeated(is_deposed):
    first = ReceiveRequest(topic="orders", group="g", attempt_id="a", acks=[b"old"], max_wait={"seconds": 9})
    again = ReceiveRequest(topic="orders", group="g", attempt_id="a", reuse_attempt_id=True)
    release = ReleaseRequest(topic="orders", group="g", tokens=[b"1"], undelivered=True)
    sent = []

    async def forward(path, request):
        sent.append((path, request))
        if len(sent) == 3 and is_deposed:
            raise NotLeader("deposed")
        message = QueueMessage(token=b"%d" % len(sent), record=Record(value=bytes(MB)))
        return ReceiveResponse(messages=[message], acked=AckResponse() if len(sent) == 1 else None).SerializeToString()

    data = await receive_while_memory_is_short(Leader(), forward, RECEIVE, first.SerializeToString())
    response = ReceiveResponse.FromString(data)
    calls = (RECEIVE, first), (RELEASE, release), (RECEIVE, again)
    assert sent == [(method.path, request.SerializeToString()) for method, request in calls]
    assert [message.token for message in response.messages] == ([] if is_deposed else [b"3"])
    assert response.HasField("acked")


async def test_long_poll_does_not_keep_its_reservation(monkeypatch):
    monkeypatch.setattr(forwarded_responses, "RESERVED_S", 0)
    leader = Leader()

    async def answer_later(*_):
        await asyncio.sleep(0.001)
        return await leader.answer()

    for _ in range(2):
        await leader.responses.receive("orders", answer_later, FETCH, b"")
    assert leader.reserved == [0, 0]
