"""Receive from any partition that has messages, while some partitions have no leader."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import GroupId, Offset
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.errors import RaftmqError
from raftmq.node.broker.dispatch.deadlines import LeaderRetry
from raftmq.node.queues.request_types import Delivery, ReceiveResult
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2, types_pb2
from tests.node.broker.cluster import Node, running
from tests.node.broker.fakes import FakeQueues

ANY = queue_pb2.ReceiveRequest(topic="orders", group="workers")


@pytest.fixture(autouse=True)
def _messages_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    async def receive(*_: Any) -> ReceiveResult:
        return ReceiveResult(bytes(16), 30_000, 0, [Delivery(1, Offset(0), types_pb2.Record(value=b"v"), 1, 0, 5)])

    monkeypatch.setattr(FakeQueues, "leaders", lambda *_: SimpleNamespace(receive=receive))


def wait_for_leader(monkeypatch: pytest.MonkeyPatch, node: Node, *elected: int) -> list[RaftmqError]:
    """Return a list of the errors that calls wait on. During each wait, this node becomes the leader of the `elected`
    groups."""
    waits: list[RaftmqError] = []

    async def wait_after(_: LeaderRetry, error: RaftmqError, *__: int) -> None:
        waits.append(error)
        node.host.leaders.update((GroupId(group), node.host.leaders[GroupId(4)]) for group in elected)
        await asyncio.sleep(0)

    monkeypatch.setattr(LeaderRetry, "back_off_or_raise", wait_after)
    return waits


async def received_partition(node: Node) -> int:
    node.cluster.image = node.cluster.image.replay(QueueGroupSet(1, 1, "workers", QueueSettings()))
    answer = await node.queue.Receive(ANY)
    (message,) = answer.messages
    return message.partition


async def test_receive_skips_a_leaderless_partition_without_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a call would wait five seconds for it, although the other partitions have messages."""
    async with running(1, leaders={0: 1, 2: 1, 3: 1, 4: 1}) as (node,):
        waits = wait_for_leader(monkeypatch, node)
        assert [await received_partition(node) for _ in range(4)] == [1, 1, 2, 1]
        assert not waits


async def test_receive_waits_for_a_leader_if_no_partition_has_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(1, leaders={0: 1, 4: 1}) as (node,):
        waits = wait_for_leader(monkeypatch, node, 2)
        assert await received_partition(node) == 1
        assert waits
