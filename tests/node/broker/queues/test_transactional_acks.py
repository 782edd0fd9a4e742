"""Transactional acknowledgements over gRPC, on nodes with fake partitions."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from raftmq.common.ids import GroupId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.partition.queues.commands import Status
from raftmq.errors import FencedProducer
from raftmq.node.broker.queues.receive import pack_token
from raftmq.node.queues.request_types import TransactionalAckRequest
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2, types_pb2
from tests.node.broker.cluster import Node, rejection, running
from tests.node.broker.fakes import FakeQueues, FakeTransactions
from tests.support.broker.work import Request, opened, result

pytestmark = pytest.mark.extended

PRODUCER = 1001
TRANSACTION = types_pb2.Transaction(id="till", producer_id=PRODUCER, producer_epoch=3)


class Queues:
    """Fake queue partitions, in which the lease of offset 9 has expired."""

    def __init__(self) -> None:
        self.reserved: list[TransactionalAckRequest] = []

    async def reserve(self, request: TransactionalAckRequest) -> list[Status]:
        self.reserved.append(request)
        return [Status.LEASE_EXPIRED if token.offset == 9 else Status.OK for token in request.tokens]


@pytest.fixture
def queues(monkeypatch: pytest.MonkeyPatch) -> Queues:
    queues = Queues()
    monkeypatch.setattr(FakeQueues, "leaders", lambda *_: queues)
    return queues


@pytest.fixture
async def nodes(queues: Queues) -> AsyncIterator[list[Node]]:
    async with running(1, 2) as nodes:
        for node in nodes:
            node.cluster.image = node.cluster.image.replay(QueueGroupSet(1, 1, "billing", QueueSettings()))
            node.view.transactions = FakeTransactions()
        yield nodes


def ack(*messages: tuple[int, int]) -> queue_pb2.AckRequest:
    """Build a transactional Ack request for messages given as (partition, offset)."""
    tokens = [pack_token(partition, 1, offset, bytes(16)) for partition, offset in messages]
    return queue_pb2.AckRequest(topic="orders", group="billing", tokens=tokens, transaction=TRANSACTION)


def enlisted(node: Node) -> list[list[TopicPartition]]:
    assert isinstance(node.view.transactions, FakeTransactions)
    return [partitions for _, partitions, _ in node.view.transactions.enlisted]


async def test_transactional_ack_adds_each_partition_to_the_transaction_through_that_partitions_leader(
    nodes: list[Node], queues: Queues
) -> None:
    answer = await nodes[0].queue.Ack(ack((0, 7), (1, 8), (2, 9), (0, 10)))
    assert [(failure.position, failure.error.reason) for failure in answer.failures] == [(2, "LEASE_EXPIRED")]
    assert [enlisted(node) for node in nodes] == [
        [[TopicPartition(1, 0)], [TopicPartition(1, 2)]],
        [[TopicPartition(1, 1)]],
    ]
    assert sorted([token.offset for token in request.tokens] for request in queues.reserved) == [[7, 10], [8], [9]]
    assert all(request.enlistment is not None and request.producer_id == PRODUCER for request in queues.reserved)


async def test_transactional_ack_does_not_add_a_partition_to_the_transaction_twice(
    nodes: list[Node], queues: Queues
) -> None:
    nodes[0].host.open.add((GroupId(1), PRODUCER, 3))
    assert not (await nodes[0].queue.Ack(ack((0, 7)))).failures
    assert enlisted(nodes[0]) == []
    assert [request.enlistment for request in queues.reserved] == [None]


async def test_transactional_ack_after_the_transaction_ended_is_fenced_and_locks_no_message(
    nodes: list[Node], queues: Queues
) -> None:
    assert isinstance(nodes[0].view.transactions, FakeTransactions)
    nodes[0].view.transactions.errors = [FencedProducer("it is over")]
    assert isinstance(await rejection(nodes[0].queue.Ack(ack((0, 7)))), FencedProducer)
    assert not queues.reserved


@pytest.mark.usefixtures("queues")
async def test_queue_consumer_stream_accepts_transactional_acks_and_reports_each_failed_one(nodes: list[Node]) -> None:
    call = await opened(nodes[0])
    await call.write(Request(correlation_id=5, ack=ack((0, 7), (0, 9))))
    response = await result(call)
    assert (response.correlation_id, [failure.position for failure in response.failures]) == (5, [1])
    await call.done_writing()
