"""Helpers that produce records and poll them as a member of a consumer group."""

from __future__ import annotations

from typing import Any

from raftmq.core.records.batch import make_batch
from raftmq.v1 import broker_pb2, groups_pb2, types_pb2
from tests.node.broker.cluster import Node


async def produce(node: Node, partition: int, *values: bytes, codec: types_pb2.Codec.ValueType = 0) -> None:  # type: ignore[assignment]
    batch = make_batch([types_pb2.Record(value=value) for value in values], codec=codec)
    await node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", partition=partition, batch=batch))


async def poll(node: Node, member: str = "a", epoch: int = 1, wait_s: int = 0, **values: Any) -> Any:
    request = groups_pb2.PollRequest(group="g", member_id=member, member_epoch=epoch, **values)
    request.max_wait.FromSeconds(wait_s)
    return await node.groups.Poll(request)
