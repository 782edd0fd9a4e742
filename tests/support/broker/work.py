"""Helpers that open a Work stream and read its results."""

from __future__ import annotations

from typing import Any, cast

from raftmq.v1 import queue_pb2
from tests.node.broker.cluster import Node

Request = queue_pb2.WorkRequest


async def opened(node: Node) -> Any:
    call = cast(Any, node.queue.Work)()
    subscription = queue_pb2.ReceiveRequest(topic="orders", group="billing", partition=0)
    await call.write(Request(subscription=subscription))
    return call


async def result(call: Any) -> queue_pb2.VerdictResult:
    answer = await call.read()
    assert isinstance(answer, queue_pb2.WorkResponse), answer
    assert answer.HasField("verdict")
    return answer.verdict
