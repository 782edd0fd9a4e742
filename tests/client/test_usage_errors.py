"""Using a consumer, group member or worker where it cannot work, such as before it is opened, raises an error."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import raftmq
from raftmq.client import Client
from raftmq.client.queues.message import Lease, QueueMessage
from raftmq.errors import UnknownTopic
from raftmq.v1 import queue_pb2
from tests.support.client.cluster import Cluster
from tests.support.client.settling import Holder

pytestmark = pytest.mark.extended

MAKERS: dict[str, Callable[[Any], Any]] = {
    "consumer": lambda client: client.consumer("t", start="earliest"),
    "member": lambda client: client.group_consumer("t", "g"),
    "worker": lambda client: client.queue("t", "g"),
}


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
async def test_reading_from_an_unopened_consumer_or_worker_raises(
    cluster: Cluster, client: Client, make: Callable[[Any], Any]
) -> None:
    cluster.create("t")
    with pytest.raises(RuntimeError, match="is not open: use it inside `async with`"):
        await anext(make(client))

    def without_loop() -> None:
        not_open = pytest.raises(RuntimeError, match="is not open: use it inside `with`")
        with raftmq.blocking.connect(cluster.addresses) as blocking, not_open:
            next(iter(make(blocking)))

    await asyncio.to_thread(without_loop)


@pytest.mark.parametrize("name", ["member", "worker"])
async def test_consumer_or_worker_stays_closed_after_a_failed_open(client: Client, name: str) -> None:
    source = MAKERS[name](client)
    with pytest.raises(UnknownTopic):
        await source.__aenter__()
    with pytest.raises(RuntimeError, match="is not open: use it inside `async with`"):
        await anext(source)


async def test_using_the_client_from_another_event_loop_raises(cluster: Cluster, client: Client) -> None:
    """Nothing would wake a call that waits on the other loop, so it would hang."""
    cluster.create("t")

    def elsewhere(call: Callable[[], Coroutine[Any, Any, object]]) -> None:
        with pytest.raises(RuntimeError, match="belongs to another event loop"):
            asyncio.run(call())

    async with client.producer("t") as producer, client.consumer("t", start=0) as consumer:
        await producer.send(b"one")
        message = QueueMessage(Holder(), queue_pb2.QueueMessage(), Lease(1_000, 0.0))
        calls: list[Callable[[], Coroutine[Any, Any, object]]] = [
            client.admin.list_topics,
            lambda: client.list_offsets("t"),
            lambda: producer.send(b"two"),
            consumer.next_batch,
            message.ack,
            message.extend,
        ]
        for call in calls:
            await asyncio.to_thread(elsewhere, call)


async def test_using_the_client_after_fork_raises(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC does not work in a child whose parent has used it. Calls hang, or a signal ends the process."""
    cluster.create("t")
    after_fork = pytest.raises(RuntimeError, match="cannot be used after fork")

    def parent_and_child() -> None:
        with raftmq.blocking.connect(cluster.addresses) as client, client.producer("t") as producer:
            with monkeypatch.context() as child:
                child.setattr(os, "getpid", lambda: -1)
                child.setattr(client._thread, "is_here", False)
                with after_fork:
                    client.list_offsets("t")
                with after_fork:
                    producer.post(b"lost")
                with after_fork, raftmq.blocking.connect(cluster.addresses):
                    pass
                client.close()  # the parent's is left alone
            producer.send(b"one")

    await asyncio.to_thread(parent_and_child)
