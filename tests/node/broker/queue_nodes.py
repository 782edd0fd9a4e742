"""A queue on simulated nodes, accessed through its gRPC methods."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from raftmq.common.auth.principals import NODE
from raftmq.common.ids import GroupId
from raftmq.common.rpc_methods import BY_PATH
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.queues.groups import settings_to_proto
from raftmq.settings import QueueSettings
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2
from tests.node.controller.nodes import Nodes, formed

ORDERS = GroupId(1)
Messages = Sequence[queue_pb2.QueueMessage]


class Queues(Nodes):
    """A cluster whose topics have one partition and the queue group "workers".

    The first topic is "orders", and its leader receives all calls.
    """

    @property
    def lead(self) -> int:
        return self.leader(ORDERS)

    @property
    def machine(self) -> PartitionMachine:
        machine = self.group(self.lead, ORDERS).machine
        assert isinstance(machine, PartitionMachine)
        return machine

    @property
    def wall_ms(self) -> int:
        return self.node_core(self.lead).local_partitions.wall_ms()

    def calling(self, method: str, request: Any, node: int = 0) -> Coroutine[Any, Any, Any]:
        dispatcher = self.node_core(node or self.lead).dispatcher

        async def call() -> Any:
            return await dispatcher.call(
                BY_PATH[f"/raftmq.v1.{method}"], request, CallContext.for_new_call(90_000, NODE)
            )

        return call()

    def call(self, method: str, request: Any) -> Any:
        return self.do(self.lead, self.calling(method, request))

    def ask(self, method: str, topic: str = "orders", **fields: Any) -> Any:
        """Call a method of the Queue service."""
        request = getattr(queue_pb2, f"{method}Request")(topic=topic, group="workers", **fields)
        return self.call(f"Queue/{method}", request)

    def declare(self, topic: str = "orders", **settings: Any) -> None:
        if topic not in self.image(self.leader()).topics:
            self.create_topic(topic)
        self.ask("SetGroup", topic, settings=settings_to_proto(QueueSettings(**settings)))

    def send(self, *values: int, topic: str = "orders", **fields: Any) -> None:
        records = [types_pb2.Record(value=b"%d" % value, **fields) for value in values]
        self.call("Broker/Produce", broker_pb2.ProduceRequest(topic=topic, records=records))

    def take(self, most: int = 100, topic: str = "orders", **fields: Any) -> Messages:
        """Receive messages without waiting."""
        return list(self.ask("Receive", topic, max_messages=most, **fields).messages)

    def wait(self, most: int = 100, **fields: Any) -> asyncio.Task[queue_pb2.ReceiveResponse]:
        """Begin a call that waits for messages of "orders"."""
        request = queue_pb2.ReceiveRequest(
            topic="orders", group="workers", max_messages=most, max_wait=duration_from_ms(60_000), **fields
        )
        process = self.process(self.lead)
        task = process.loop.create_task(self.calling("Queue/Receive", request))
        process._schedule_turn()
        self.run(1_000)
        return task

    def settle_all(self, method: str, messages: Messages, topic: str = "orders", **fields: Any) -> Any:
        response = self.ask(method, topic, tokens=[message.token for message in messages], **fields)
        assert not response.failures
        return response

    def counts(self, topic: str = "orders") -> queue_pb2.QueueCounts:
        counts: queue_pb2.QueueCounts = self.ask("DescribeGroup", topic).partitions[0]
        return counts

    def parked(self) -> dict[int, str]:
        """Return the dead-letter reasons of "orders" by offset, without making a call."""
        (group,) = self.machine.queues.groups.values()
        return {offset: found.reason for offset in group.parked.offsets if (found := group.parked.get(offset))}


def values(messages: Messages) -> list[int]:
    return [int(message.record.value) for message in messages]


@contextmanager
def running() -> Iterator[Queues]:
    with formed(Queues()) as cluster:
        cluster.create_topic("orders")
        yield cluster
