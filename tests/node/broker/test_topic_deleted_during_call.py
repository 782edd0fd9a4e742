"""A call that waits on a topic fails promptly with UnknownTopic, not NoLeader, when the topic is deleted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any, cast

import pytest
from google.protobuf.duration_pb2 import Duration

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.queue_groups import QueueGroupRecord, QueueGroupSet
from raftmq.errors import NotLeader, RaftmqError, UnknownTopic
from raftmq.node.queues.request_types import ReceiveRequest, ReceiveResult
from raftmq.settings import QueueSettings
from raftmq.v1 import broker_pb2, queue_pb2
from tests.node.broker.cluster import SINGLE, Node, rejection
from tests.node.broker.fakes import FakeQueues, image_of, topic_record

pytestmark = pytest.mark.extended

LONG = Duration(seconds=50)
NOTHING = ReceiveResult(b"", 0, 0, [])
NEXT = GroupId(9)
"""Replicates a later topic of the same name; there is nothing in it, and nobody waits."""


class BlockedRead:
    """Blocks a fetch or receive, on any node, until the partition's leader steps down."""

    def __init__(self) -> None:
        self.has_begun = asyncio.Event()
        self.is_over = asyncio.Event()

    async def __call__(self) -> NotLeader:
        self.has_begun.set()
        await self.is_over.wait()
        return NotLeader("this node does not lead the partition any more")


@pytest.fixture
async def waiting(pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch) -> BlockedRead:
    """Give the nodes a queue group that has no messages."""
    waiting = BlockedRead()

    def leader(partition: GroupId, _: QueueGroupRecord) -> object:
        async def receive(request: ReceiveRequest, acks: object = None) -> ReceiveResult:
            if partition == NEXT or not request.wait_ms:
                return NOTHING
            raise await waiting()

        return SimpleNamespace(receive=receive)

    async def fetch(*_: object, **__: object) -> None:
        raise await waiting()

    monkeypatch.setattr(FakeQueues, "leaders", leader)
    for node in pair:
        monkeypatch.setattr(node.host, "fetch", fetch)
        node.cluster.image = node.cluster.image.replay(QueueGroupSet(1, 1, "billing", QueueSettings()))
    return waiting


def receive(**values: Any) -> queue_pb2.ReceiveRequest:
    return queue_pb2.ReceiveRequest(topic="orders", group="billing", **values)


async def poll_one(node: Node) -> RaftmqError:
    return await rejection(node.queue.Receive(receive(partition=0, max_wait=LONG)))


async def poll_all(node: Node) -> RaftmqError:
    return await rejection(node.queue.Receive(receive(max_wait=LONG)))


async def fetch(node: Node) -> RaftmqError:
    request = broker_pb2.FetchRequest(topic="orders", partition=0, offset=0, max_wait=LONG)
    return await rejection(node.broker.Fetch(request))


async def work(node: Node) -> RaftmqError:
    call = cast(Any, node.queue.Work)()
    await call.write(queue_pb2.WorkRequest(subscription=receive(partition=0)))
    await call.write(queue_pb2.WorkRequest(credit=queue_pb2.WorkCredit(messages=1, bytes=1)))
    return await rejection(call.read())


def subscribe(no_forward: bool) -> Callable[[Node], Coroutine[Any, Any, RaftmqError]]:
    async def subscribe(node: Node) -> RaftmqError:
        call = cast(Any, node.broker.Subscribe)()
        wanted = broker_pb2.Subscription(topic="orders", partition=0, offset=0, no_forward=no_forward)
        await call.write(broker_pb2.SubscribeRequest(subscription=wanted, records=1, bytes=1))
        return await rejection(call.read())

    return subscribe


def delete(node: Node) -> None:
    node.cluster.image = image_of(SINGLE)


@pytest.mark.parametrize(
    ("asked", "call", "field"),
    [
        (0, poll_one, "topic"),
        (1, poll_one, "topic"),
        (0, poll_all, "topic"),
        (0, fetch, "topic"),
        (1, fetch, "topic"),
        (0, work, "subscription.topic"),
        (1, work, "subscription.topic"),
        (0, subscribe(no_forward=False), "subscription.topic"),
        (0, subscribe(no_forward=True), "subscription.topic"),
    ],
)
async def test_waiting_call_fails_with_unknown_topic_when_the_topic_is_deleted(
    pair: tuple[Node, Node],
    waiting: BlockedRead,
    asked: int,
    call: Callable[[Node], Coroutine[Any, Any, RaftmqError]],
    field: str,
) -> None:
    """This also holds if the called node learns of the deletion later than the leader."""
    refused = asyncio.create_task(call(pair[asked]))
    await waiting.has_begun.wait()
    looks = 0

    def hear(_: GroupId) -> None:
        nonlocal looks
        looks += 1
        if looks == 3:
            delete(pair[1])

    pair[1].host.on_leader_asked = hear
    for node in pair:
        for group in (1, 2, 3):
            node.host.leaders.pop(GroupId(group))
    delete(pair[0])
    waiting.is_over.set()
    error = await refused
    assert (type(error), error.field) == (UnknownTopic, field)


async def test_waiting_receive_continues_on_a_recreated_topic(pair: tuple[Node, Node], waiting: BlockedRead) -> None:
    node = pair[0]
    answer = asyncio.ensure_future(node.queue.Receive(receive(partition=0, max_wait=LONG)))
    await waiting.has_begun.wait()
    image = image_of(topic_record("orders", [NEXT], topic_id=7))
    node.cluster.image = image.replay(QueueGroupSet(1, 7, "billing", QueueSettings()))
    node.host.leaders = {NEXT: NodeId(1)}
    waiting.is_over.set()
    assert (await answer).header.leader_node_id == 1
