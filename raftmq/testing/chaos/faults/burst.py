"""The fault in which another tenant floods the cluster, with the clients of ``raftmq bench overload``."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.polling import poll_until
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.experiment import BURST_TOPIC
from raftmq.testing.chaos.fault_schema import Burst
from raftmq.testing.chaos.faults.base import Fault, NotAsPlanned
from raftmq.testing.chaos.workload_processes import LoadProcess
from raftmq.testing.cluster_launcher import HOST
from raftmq.testing.load.client import Protocol
from raftmq.testing.load.connections.base import Address, Queue, User
from raftmq.testing.load.processes import ControlChannel
from raftmq.testing.load.tasks import run_in_background
from raftmq.testing.load.traffic import Traffic, round_robin_batches

RETENTION_BYTES = 1 << 20
BATCH_RECORDS = 10
RECORD_BYTES = 100
READ_TIMEOUT_MS = 60_000
FIRST_ANSWER_S = 10.0
"""How much longer a burst goes on if no record has been acknowledged yet."""
_TENANT = User("burst", "127.0.0.2")
"""A cluster without authentication tells tenants apart by their addresses."""


@frozen
class BurstSender:
    """Sends in a closed loop until the stop signal, and returns what its clients have seen."""

    queues: list[Queue]
    in_flight: int

    async def run(self, signals: ControlChannel) -> dict[str, int]:
        os.setsid()  # as the workloads' processes do
        traffic = Traffic(Protocol.GRPC, _TENANT)
        await signals.wait_for_start()
        async with run_in_background(
            [traffic.send(round_robin_batches(self.queues, BATCH_RECORDS, RECORD_BYTES), self.in_flight)]
        ):
            await signals.ending.wait()
            await poll_until(lambda: bool(traffic.tally.acknowledged), FIRST_ANSWER_S)
        tally = traffic.tally
        return {"acknowledged": len(tally.acknowledged), "rejected": tally.rejected, "closed": tally.closed}


class BurstFault(Fault[Burst]):
    """The proof is that the nodes acknowledged records of the burst, and that its topic grew by at least as many."""

    words = "a burst of {plan.in_flight:,} requests in flight"
    injected_by = "another tenant's clients"
    _process: LoadProcess[dict[str, int]] | None = None

    async def wait_for_target(self) -> None:
        """Start the process first, so that the burst lasts as long as planned."""
        with suppress(RaftmqError):
            await self._prepare()

    async def _prepare(self) -> None:
        self._stored_before = await self._count_stored_records()
        partitions = (await self.run_context.admin.admin.describe_topic(BURST_TOPIC)).partitions[: self.plan.partitions]
        ports = {entry.id: entry.client_port for entry in self.run_context.topology.config.nodes}
        # A node forwards the requests for a partition that it does not lead.
        queues = [
            Queue(BURST_TOPIC, partition.partition, Address(HOST, ports[partition.leader or partition.replicas[0]]))
            for partition in partitions
        ]
        self._process = await asyncio.to_thread(LoadProcess, BurstSender(queues, self.plan.in_flight))
        await self._process.ready()

    async def inject(self) -> None:
        if self._process is None:
            raise NotAsPlanned("no node answered before the burst")
        self._process.begin()

    async def heal(self) -> None:
        if self._process is None:
            return
        try:
            self._process.end()
            seen = await self._process.outcome()
        finally:
            await self._process.close()
        stored = await self._count_stored_records() - self._stored_before
        self.proof.evidence = seen | {"stored": stored}
        if not seen["acknowledged"]:
            raise NotAsPlanned("the nodes acknowledged no record of the burst")
        self.proof.fired = True
        if stored < seen["acknowledged"]:
            self.proof.violation = f"{seen['acknowledged']:,} records were acknowledged, but {stored:,} were stored"

    async def _count_stored_records(self) -> int:
        bounds = await self.run_context.admin.list_offsets(BURST_TOPIC, timeout_ms=READ_TIMEOUT_MS)
        return sum(partition.high_watermark for partition in bounds)
