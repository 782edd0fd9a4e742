"""Takes the clients of one process through the phases of a run, and records their rate."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from raftmq.client import Client
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.workloads.shared_state import LoadContext, lag_of
from raftmq.testing.chaos.workloads.transactions import GIVEN_UP

DRAIN_SECONDS = 90.0
"""The time to wait for outstanding sends. It is longer than any delivery timeout."""
WARM_UP_S = 2.0
MEASURE_S = 5.0
REPEATS_MAX = 5
SAMPLE_EVERY_S = 0.5
_SENDS = ("send", "newest", "bulk")
"""The kinds of operation that write a workload's records."""


class WorkloadRunner:
    """The methods are the phases of a run, in their order. Each returns only what can be pickled.

    `name` and `process` identify these clients in the history. They should have `rate` records acknowledged per
    second, unless the load has a measured rate.
    """

    def __init__(self, load: LoadContext, name: str = "", process: int = 0, rate: float = 0.0) -> None:
        self._load = load
        self._identity_fields = {"workload": name, "process": process}
        self._rate = rate
        self._sampling_tasks: list[asyncio.Task[None]] = []
        self._client: Client | None = None
        self._exit_stack = AsyncExitStack()

    async def start(self, start_clients: Callable[[LoadContext], None]) -> None:
        start_clients(self._load)
        if self._rate or self._load.measured_rate:
            self._record_rate_sample(0.0)
            self._sampling_tasks = [asyncio.create_task(self._keep_sampling())]

    async def measure(self, seconds: float = MEASURE_S) -> float:
        """Measure the capacity if the rate depends on it, and return it in records per second, or else 0."""
        if (pace := self._load.measured_rate) is None:
            return 0.0
        earlier = pace.capacity or 0.0
        pace.capacity = None
        await asyncio.sleep(WARM_UP_S)
        rate, cpu_share = await self._measure_once(seconds)
        for _ in range(REPEATS_MAX):
            if rate < earlier / 2:  # the clients may still be recovering from the last fault
                rate, cpu_share = max((rate, cpu_share), await self._measure_once(seconds))
        self._record_rate_sample(0.0)
        self._load.recorder.write(
            "capacity", **self._identity_fields, rate=rate, multiple=pace.multiple, cpu_share=cpu_share
        )
        pace.capacity = rate
        return rate

    async def counts(self) -> Counter[str]:
        return self._load.recorder.counts

    async def stop_sending(self) -> list[str]:
        """End the load, wait for the outcomes of its operations, and return the tasks that did not finish in time."""
        load = self._load
        load.stopping.set()
        await _cancel_tasks(self._sampling_tasks)
        if self._sampling_tasks:
            self._record_rate_sample(self._planned_rate)
        stuck = (await asyncio.wait(load.tasks, timeout=DRAIN_SECONDS))[1] if load.tasks else ()
        if self._sampling_tasks:
            self._record_rate_sample(0.0)
        return [task.get_name() for task in stuck]

    async def backlog(self) -> float:
        """Return the messages that queues and groups have yet to finish. It is infinite if no node has answered."""
        try:
            return sum([await ask(await self._connected_client()) for ask in self._load.backlogs])
        except RaftmqError:
            return math.inf

    async def stop_workers(self) -> None:
        await _cancel_tasks(self._load.working)

    async def lag(self) -> float:
        """Return the records that consumers have yet to receive. It is infinite if no node has answered."""
        load = self._load
        try:
            return sum([await lag_of(await self._connected_client(), load.topic, at) for at in load.positions.values()])
        except RaftmqError:
            return math.inf

    async def stop_consumers(self) -> None:
        await _cancel_tasks([*self._load.tasks, *self._load.endless])

    async def read_final_state(self) -> str:
        """Record the final state of the queues, groups and compacted topics. Return why that failed, or ""."""
        try:
            for read in self._load.last_readings:
                await read(await self._connected_client())
        except RaftmqError as error:
            return f"{error.reason}: {error.message}"
        return ""

    async def close(self) -> None:
        """Cancel the clients, which have already finished unless the run was aborted."""
        load = self._load
        load.stopping.set()
        tasks = *self._sampling_tasks, *load.tasks, *load.working, *load.endless
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._exit_stack.aclose()

    async def _measure_once(self, planned_s: float) -> tuple[float, float]:
        """Return the acknowledged records per second, and the share of a core that the event loop used."""
        began = time.monotonic()
        cpu_s = time.thread_time()
        before = self._count("ok")
        await asyncio.sleep(planned_s)
        seconds = time.monotonic() - began
        return (self._count("ok") - before) / seconds, (time.thread_time() - cpu_s) / seconds

    async def _connected_client(self) -> Client:
        if self._client is None:
            self._client = await self._exit_stack.enter_async_context(self._load.client())
        return self._client

    async def _keep_sampling(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_EVERY_S)
            self._record_rate_sample(self._planned_rate)

    @property
    def _planned_rate(self) -> float:
        return self._rate if self._load.measured_rate is None else self._load.measured_rate.expected_rate

    def _record_rate_sample(self, planned: float) -> None:
        recorder = self._load.recorder
        unsuccessful = self._count("fail") + self._count("info") - recorder.errors[GIVEN_UP]
        counts = {"acknowledged": self._count("ok"), "unsuccessful": unsuccessful}
        recorder.write("rate", **self._identity_fields, planned=planned, **counts)

    def _count(self, outcome: str) -> int:
        return sum(self._load.recorder.counts[f"{kind} {outcome}"] for kind in _SENDS)


async def _cancel_tasks(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Cancel the tasks that are still running, and re-raise any exception that is not a raftmq error."""
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception) and not isinstance(result, RaftmqError):
            raise result  # a crashed workload must not look like an idle one
