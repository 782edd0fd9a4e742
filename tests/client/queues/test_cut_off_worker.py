"""A worker that has lost its cluster or its group neither works on alone nor hangs."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.stop_limit import STOP_S
from raftmq.v1 import queue_pb2
from tests.clock import LoopClock, pass_time
from tests.support.client.leases import LEASE_MS, Partition, until

pytestmark = pytest.mark.extended


class SilentPartition(Partition):
    is_silent = False

    async def to_partition(self, *arguments: Any, **options: object) -> Any:
        if self.is_silent:
            await asyncio.Future()
        return await super().to_partition(*arguments, **options)


async def test_handler_is_cancelled_when_its_lease_must_have_ended_and_the_worker_stops(clock: LoopClock) -> None:
    partition = SilentPartition(1)
    stop = asyncio.Event()
    events = []

    async def handle(_: QueueMessage) -> None:
        partition.is_silent = True
        try:
            await asyncio.Future()
        finally:
            events.append("cancelled")

    async with partition.worker() as worker:
        running = asyncio.create_task(worker.run(handle, stop=stop))
        await until(lambda: partition.is_silent)
        await pass_time(clock, 0.9 * LEASE_MS / 1000)
        assert not events
        await pass_time(clock, 0.2 * LEASE_MS / 1000)
        await until(lambda: events)
        stop.set()
        for _ in range(2):
            await pass_time(clock, 0.6 * STOP_S)
            await pass_time(clock, 0.1)
        await until(running.done)
        partition.is_silent = False
    running.result()


async def test_worker_does_not_recreate_a_group_that_has_delivered_messages() -> None:
    may_create = []

    class Observed(Partition):
        async def _receive(self, request: queue_pb2.ReceiveRequest) -> queue_pb2.ReceiveResponse:
            may_create.append(not request.only_existing_group)
            return await super()._receive(request)

    async with Observed(2).worker(prefetch=1) as worker:
        for _ in range(2):
            await (await anext(worker)).ack()
    assert may_create[:2] == [True, False]
