"""Faults that an LD_PRELOAD library injects: failing or slow syncs, writes and reads, and wrong clocks.

Its counters are the proof.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from contextlib import suppress
from typing import ClassVar

from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.errors import RaftmqError
from raftmq.testing.chaos import shim
from raftmq.testing.chaos.fault_schema import (
    ClockJump,
    ClockRate,
    DiskFull,
    ReadError,
    SlowRead,
    SlowSync,
    SyncError,
    Timed,
)
from raftmq.testing.chaos.fault_targets import TOPIC, Capabilities, RunContext
from raftmq.testing.chaos.faults.base import NotAsPlanned, PreloadFault


class SyncErrorFault(PreloadFault[SyncError]):
    """Makes a node's syncs fail, and restarts the node when healed.

    The proof is that a sync failed. It is a violation if the node keeps running after that.
    """

    words = "fsync EIO on {where}"

    async def inject(self) -> None:
        (node,) = self.choose()
        cells = self.run_context.shims[node]
        if self.run_context.processes.pid(node) is None:
            raise NotAsPlanned(f"node {node} is not running")
        self.targets = (node,)
        before = cells[shim.FAILED]
        cells[shim.FAIL_SYNCS] = self.plan.count
        stopped = await self.wait_for_node_exit(node)
        failed = cells[shim.FAILED] - before
        self.proof.evidence |= {"syncs_failed": failed, "node_stopped": stopped}
        self.proof.fired = failed > 0
        if failed and not stopped:
            self.proof.violation = f"node {node} kept running after a failed disk sync"

    async def heal(self) -> None:
        for node in self.targets:
            self.run_context.shims[node][shim.FAIL_SYNCS] = 0
        await self.restart_exited_targets()


class _PreloadParameterFault[AdjustmentT: SlowSync | ClockJump | ClockRate](PreloadFault[AdjustmentT]):
    """A fault that sets a parameter of the LD_PRELOAD library, such as a sync delay. It took effect if the library
    applied the parameter in every target node."""

    cell: ClassVar[int]
    counter: ClassVar[int]
    """The index of the shared counter of how often the parameter was applied."""
    evidence: ClassVar[str]

    @property
    @abstractmethod
    def value(self) -> int: ...

    async def inject(self) -> None:
        self.targets = self.choose()
        self._before = {node: self.run_context.shims[node][self.counter] for node in self.targets}
        for node in self.targets:
            self.run_context.shims[node][self.cell] = self.value

    async def heal(self) -> None:
        used = {}
        for node in self.targets:
            self.run_context.shims[node][self.cell] = 0
            used[str(node)] = self.run_context.shims[node][self.counter] - self._before[node]
        self.proof.evidence[self.evidence] = used
        self.proof.fired = bool(used) and min(used.values()) > 0


class SlowSyncFault(_PreloadParameterFault[SlowSync]):
    words = "fsync takes {plan.delay_ms} ms on {where}"
    is_punctual = True
    cell = shim.SLOW_SYNC_US
    counter = shim.SLOWED
    evidence = "syncs_slowed"

    @property
    def value(self) -> int:
        return self.plan.delay_ms * 1000


class ClockJumpFault(_PreloadParameterFault[ClockJump]):
    words = "clock {plan.offset_s:+} s on {where}"
    cell = shim.CLOCK_NS
    counter = shim.CHANGED
    evidence = "readings_changed"

    @property
    def value(self) -> int:
        return self.plan.offset_s * 1_000_000_000


class ClockRateFault(_PreloadParameterFault[ClockRate]):
    words = "clock speed {plan.rate:g}x on {where}"
    cell = shim.CLOCK_RATE_PPM
    counter = shim.RATED
    evidence = "readings_at_this_rate"

    @property
    def value(self) -> int:
        return round((self.plan.rate - 1) * 1_000_000)


class NoSpaceFault(PreloadFault[DiskFull]):
    """Simulates a full disk without root access, by failing database writes with ENOSPC. The number of failed writes
    confirms that the fault took effect.
    """

    words = "disk full on node {plan.target}"

    @classmethod
    def unavailable_reason(cls, plan: DiskFull, capabilities: Capabilities) -> str:
        return capabilities.why_no_disks if plan.leave_bytes else super().unavailable_reason(plan, capabilities)

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        cells = self.run_context.shims[node]
        before = cells[shim.REFUSED]
        cells[shim.NO_SPACE] = 1
        stopped = await self.wait_for_node_exit(node)
        self.proof.evidence |= {"writes_refused": cells[shim.REFUSED] - before, "node_stopped": stopped}
        self.proof.fired = cells[shim.REFUSED] > before

    async def heal(self) -> None:
        for node in self.targets:
            self.run_context.shims[node][shim.NO_SPACE] = 0
        await self.restart_exited_targets()


# -- reads -------------------------------------------------------------------------------------------------------------

# Restart the node so that it has to read from disk, because recent writes are still in memory.


READY_SECONDS = 60.0
STARTS_SECONDS = 15.0
LEADS_SECONDS = 20.0
READ_TIMEOUT_MS = 5_000
ALL_READS = 2**62


class _ReadFault[PlanT: Timed](PreloadFault[PlanT]):
    async def _restart_cold_as_leader(self, node: NodeId) -> None:
        """Restart the node with empty caches, and make it the leader of as many partitions as possible."""
        processes = self.run_context.processes
        await self.kill_targets()
        await processes.start(node)
        await processes.wait_ready([node], timeout=READY_SECONDS)
        self.proof.evidence["partitions_led"] = await _transfer_leaderships_to(self.run_context, node)

    async def heal(self) -> None:
        for node in self.targets:
            cells = self.run_context.shims[node]
            cells[shim.FAIL_READS] = cells[shim.SLOW_READ_US] = 0
        await self.restart_exited_targets()


class ReadErrorFault(_ReadFault[ReadError]):
    words = "read EIO on {where}"

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        cells = self.run_context.shims[node]
        processes = self.run_context.processes
        before = self._failed_before = cells[shim.READS_FAILED]
        if self.plan.when == "run":
            cells[shim.FAIL_READS] = ALL_READS
        elif self.plan.when == "start":
            await self.kill_targets()
            cells[shim.FAIL_READS] = self.plan.count
            await processes.start(node)
            # Wait until the node has hit its errors and still responds, or has exited.
            await poll_until(
                lambda: (
                    processes.pid(node) is None
                    or (
                        cells[shim.READS_FAILED] >= before + self.plan.count
                        and self.run_context.observer.answering[node]
                    )
                ),
                STARTS_SECONDS,
            )
        else:
            await self._restart_cold_as_leader(node)
            cells[shim.FAIL_READS] = self.plan.count
            self.proof.evidence["readers_were_told"] = await _read_workload_topic(self.run_context)
        self._record_failed_reads(node)

    async def heal(self) -> None:
        if self.plan.when == "run":
            for node in self.targets:
                self._record_failed_reads(node)
        await super().heal()

    def _record_failed_reads(self, node: NodeId) -> None:
        failed = self.run_context.shims[node][shim.READS_FAILED] - self._failed_before
        self.proof.evidence |= {"reads_failed": failed, "node_runs": self.run_context.processes.pid(node) is not None}
        self.proof.fired = failed > 0


class SlowReadFault(_ReadFault[SlowRead]):
    words = "reads take {plan.delay_ms} ms on {where}"

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        cells = self.run_context.shims[node]
        await self._restart_cold_as_leader(node)
        before = cells[shim.READS_SLOWED]
        cells[shim.SLOW_READ_US] = self.plan.delay_ms * 1000
        self.proof.evidence["readers_were_told"] = await _read_workload_topic(self.run_context)
        self.proof.evidence["reads_slowed"] = cells[shim.READS_SLOWED] - before
        self.proof.fired = cells[shim.READS_SLOWED] > before


async def _transfer_leaderships_to(run_context: RunContext, node: NodeId) -> int:
    """Transfer the workload's partitions to a node, and return how many it leads, which is at least one."""
    deadline = asyncio.get_running_loop().time() + LEADS_SECONDS
    partitions = [partition.partition for partition in (await run_context.admin.admin.describe_topic(TOPIC)).partitions]
    while True:
        led = [partition for partition in partitions if run_context.observer.leader(TOPIC, partition) == node]
        late = asyncio.get_running_loop().time() > deadline
        if led and (late or len(led) == len(partitions)):
            return len(led)
        if late:
            raise NotAsPlanned(
                f"node {node} did not become the leader of any partition within {LEADS_SECONDS:.0f} s of its start"
            )
        for partition in partitions:
            with suppress(RaftmqError):  # the node is not in sync yet, or is already the leader
                await run_context.admin.cluster.transfer_leader(TOPIC, partition, node, timeout_ms=2_000)
        await asyncio.sleep(0.5)


async def _read_workload_topic(run_context: RunContext) -> str:
    """Read the whole workload topic once. Returns the number of records as text, or the error that ended the read."""
    try:
        bounds = await run_context.admin.list_offsets(TOPIC, timeout_ms=READ_TIMEOUT_MS)
        async with run_context.admin.consumer(
            TOPIC,
            start="earliest",
            until={b.partition: b.high_watermark for b in bounds},
            unavailable_timeout_ms=READ_TIMEOUT_MS,
        ) as consumer:
            records = 0
            async for batch in consumer.batches():
                records += len(batch.records)
    except RaftmqError as error:
        return f"{error.reason}: {error.message}"
    return f"{records} records"
