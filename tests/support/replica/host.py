"""A simulated cluster with one partition, and helpers that produce to it and fetch from it."""

from __future__ import annotations

import asyncio

from raftmq.common.ids import GroupId, Offset
from raftmq.core.records.batch import CheckedBatch, check_batch, make_batch
from raftmq.errors import (
    RaftmqError,
)
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.partition.partition_reader import FetchResult
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import Nodes
from tests.support.replica.appends import append

GROUP = GroupId(1)


def batch(*values: bytes) -> CheckedBatch:
    return check_batch(make_batch([types_pb2.Record(value=value) for value in values]), max_batch_bytes=1 << 20)


class Partition(Nodes):
    """A cluster with one partition; ``lead`` is the node that leads it."""

    @property
    def lead(self) -> int:
        return self.leader(GROUP)

    def host(self, number: int) -> LocalPartitions:
        return self.node_core(number).local_partitions

    def produce(
        self, number: int, *values: bytes, acks: Acks = Acks.ALL, timeout_ms: int = 5_000, min_in_sync: int = 2
    ) -> Ack:
        return self.do(number, append(self.host(number), GROUP, batch(*values), acks, min_in_sync, timeout_ms))

    def begin(self, number: int, *values: bytes, acks: Acks = Acks.ALL, timeout_ms: int = 30_000) -> asyncio.Task[Ack]:
        """Start a produce, and let it be proposed."""
        work = append(self.host(number), GROUP, batch(*values), acks, 2, timeout_ms)
        task = self.process(number).loop.create_task(work)
        self.process(number)._schedule_turn()
        self.run(1_000)
        return task

    def fetch(self, number: int, offset: int, max_wait_ms: int = 0, min_bytes: int = 1) -> FetchResult:
        return self.do(number, self.host(number).fetch(GROUP, Offset(offset), 1 << 20, min_bytes, max_wait_ms))

    def begin_fetch(self, number: int, offset: int, max_wait_ms: int) -> asyncio.Task[FetchResult]:
        work = self.host(number).fetch(GROUP, Offset(offset), 1 << 20, 1, max_wait_ms)
        task = self.process(number).loop.create_task(work)
        self.process(number)._schedule_turn()
        self.run(1_000)
        return task

    def hang_followers(self, hung: bool = True) -> None:
        lead = self.lead
        for other in self.others(lead):
            self.nodes[other].speed.hung = hung

    def watches(self, number: int) -> int:
        return len(self.node_core(number).replicas.barriers._offset_watches.get(GROUP, {}))

    def delete_topic(self) -> None:
        controller = self.leader()
        self.do(controller, self.at(controller).delete_topic("orders", 10_000))


def error(task: asyncio.Task[Ack] | asyncio.Task[FetchResult]) -> RaftmqError:
    found = task.exception()
    assert isinstance(found, RaftmqError), found
    return found
