"""A Receive that waits for any partition asks only those that may have messages, and misses none."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from raftmq.errors import QueuePaused, Unavailable
from raftmq.node.broker.partition_watches import PartitionWatches
from raftmq.node.broker.queues.queue_watches import QueueWatches
from raftmq.node.queues.group_leader import GroupLeader
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running, values

pytestmark = pytest.mark.extended

PARTITIONS = 6
Waiting = asyncio.Task[queue_pb2.ReceiveResponse]


@pytest.fixture
def cluster() -> Iterator[Queues]:
    with running() as queues:
        queues.create_topic("jobs", partitions=PARTITIONS)
        queues.declare("jobs", lease_ms=5_000)
        queues.pass_time(3)
        yield queues


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The workers of the calls that have reached a partition's leader."""
    workers = []
    receive = GroupLeader.receive

    def counted(self: GroupLeader, request: Any, respond: Any) -> Any:
        workers.append(request.worker)
        return receive(self, request, respond)

    monkeypatch.setattr(GroupLeader, "receive", counted)
    return workers


def wait(cluster: Queues, seconds: int = 60, node: int = 1, **fields: Any) -> Waiting:
    request = queue_pb2.ReceiveRequest(topic="jobs", group="workers", max_wait={"seconds": seconds}, **fields)
    task = cluster.process(node).start_task(cluster.calling("Queue/Receive", request, node))
    cluster.pass_time(0.5)
    return task


def send(cluster: Queues, partition: int, *numbers: int) -> None:
    records = [types_pb2.Record(value=b"%d" % number) for number in numbers]
    request = broker_pb2.ProduceRequest(topic="jobs", partition=partition, records=records)
    cluster.do(1, cluster.calling("Broker/Produce", request, 1))


def received(cluster: Queues, waiting: Waiting) -> list[int]:
    cluster.until(waiting.done)
    return values(waiting.result().messages)


def test_idle_workers_ask_no_partition_and_a_message_is_asked_for_once(cluster: Queues, asked: list[str]) -> None:
    assert received(cluster, wait(cluster, 2)) == []
    asked.clear()
    for _ in range(30):
        assert received(cluster, wait(cluster, 2)) == []
    workers = [wait(cluster) for _ in range(4)]
    assert not asked
    for partition in range(4):
        send(cluster, partition, partition)
        cluster.pass_time(0.2)
        assert sum(worker.done() for worker in workers) == len(asked) == partition + 1


def test_message_costs_the_same_however_many_workers_wait(cluster: Queues, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.declare("jobs", lease_ms=600_000)
    find = Mock(wraps=PartitionWatches.find)
    monkeypatch.setattr(PartitionWatches, "find", lambda *arguments: find(*arguments))
    workers = []
    costs = []
    for more in (3, 30):
        workers += [wait(cluster) for _ in range(more)]
        find.reset_mock()
        send(cluster, 2, more)
        cluster.pass_time(2)
        costs.append(find.call_count)
    assert [worker.done() for worker in workers] == [True] * 2 + [False] * 31
    assert costs[1] <= 1.5 * costs[0]


def test_next_worker_gets_the_message_when_those_before_it_have_left(cluster: Queues) -> None:
    first, second, brief, last = wait(cluster), wait(cluster), wait(cluster, 1), wait(cluster)
    first.cancel()
    second.cancel()
    assert received(cluster, brief) == []
    send(cluster, 2, 1)
    cluster.pass_time(0.2)
    assert values(last.result().messages) == [1]


def test_waiting_workers_share_a_batch_and_get_the_messages_of_expired_leases(cluster: Queues) -> None:
    workers = [wait(cluster) for _ in range(4)]
    send(cluster, 3, 1, 2)
    assert sorted(value for worker in workers for value in received(cluster, worker)) == [1, 1, 2, 2]


def test_waiting_worker_gets_messages_that_a_rate_limit_holds_back(cluster: Queues, asked: list[str]) -> None:
    cluster.declare("jobs", drain_per_s=2, lease_ms=60_000)
    send(cluster, 2, 1, 2, 3)
    assert [received(cluster, wait(cluster)) for _ in range(3)] == [[1], [2], [3]]
    assert len(asked) < 4 * PARTITIONS


def test_waiting_worker_follows_a_partition_to_its_new_leader(cluster: Queues) -> None:
    partition = cluster.image(1).topics["jobs"].partitions[0]
    old = cluster.leader(partition.group)
    node = cluster.others(old)[0]
    waiting = wait(cluster, node=node)
    cluster.cut_off(old)
    cluster.pass_time(5)
    request = broker_pb2.ProduceRequest(topic="jobs", partition=0, records=[types_pb2.Record(value=b"7")])
    cluster.do(node, cluster.calling("Broker/Produce", request, node))
    cluster.pass_time(2)
    assert values(waiting.result().messages) == [7]


def test_wait_fails_when_the_group_is_paused(cluster: Queues) -> None:
    workers = [wait(cluster) for _ in range(3)]
    cluster.declare("jobs", paused=True)
    for waiting in workers:
        with pytest.raises(QueuePaused):
            received(cluster, waiting)


def test_wait_fails_when_its_node_is_cut_off(cluster: Queues) -> None:
    workers = [wait(cluster) for _ in range(3)]
    cluster.cut_off(1)
    for waiting in workers:
        with pytest.raises(Unavailable):
            received(cluster, waiting)


def test_worker_with_a_negative_priority_leaves_a_message_to_the_others(cluster: Queues) -> None:
    standby = wait(cluster, worker_priority=-1)
    usual = wait(cluster, node=2)
    send(cluster, 0, 1)
    cluster.pass_time(1)
    assert (standby.done(), usual.done()) == (False, True)


def test_partitions_whose_leader_cannot_be_watched_are_polled(
    cluster: Queues, asked: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> bool:
        raise Unavailable("the link is down")

    monkeypatch.setattr(QueueWatches, "_has_messages", fail)
    waiting = wait(cluster)
    cluster.pass_time(10)
    assert len(asked) == 3 * PARTITIONS
    send(cluster, 4, 1)
    assert received(cluster, waiting) == [1]
