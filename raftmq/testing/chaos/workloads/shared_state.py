"""The state that workloads share (the run's clock, history and stop signal), and the mapping of errors to outcomes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftmq.client import Client, RetryPolicy, connect
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.experiment import WorkloadPlan
from raftmq.testing.chaos.worker_supervisor import Task, WorkerProcesses
from raftmq.testing.chaos.workloads.measured_rate import MeasuredRate
from raftmq.testing.clients.outcomes import outcome_of
from raftmq.testing.history.jsonl_recorder import Recorder

BACK_OFF_S = 0.2
TICK_S = 0.02


@dataclass
class LoadContext:
    """The addresses, history recorder and tasks that the clients of one process share.

    ``stopping`` is set when the load ends.
    """

    bootstrap: str
    topic: str
    partitions: int
    recorder: Recorder
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    endless: list[asyncio.Task[None]] = field(default_factory=list)
    working: list[asyncio.Task[None]] = field(default_factory=list)
    positions: dict[str, dict[int, int]] = field(default_factory=dict)
    """The next offset of each partition, by consumer."""
    ports: Mapping[int, int] = field(default_factory=dict)
    """Maps the advertised port of a node to the port to dial instead."""
    kafka_bootstrap: str = ""
    """The bootstrap addresses for Kafka clients, or an empty string if there are none."""
    amqp_addresses: Sequence[tuple[str, int]] = ()
    """The addresses for AMQP clients."""
    sqs_endpoints: Sequence[str] = ()
    """The endpoints for SQS clients."""
    tls: Path | None = None
    """The clients' certificate, or None for plaintext."""
    worker_processes: WorkerProcesses | None = None
    """The worker processes of the run. It is None outside the main process."""
    measured_rate: MeasuredRate | None = None
    """The pace of this process's producer, if its rate depends on the nodes' capacity."""
    backlogs: list[Callable[[Client], Awaitable[int]]] = field(default_factory=list)
    """Callbacks that count the messages which workers have yet to finish. They may raise RaftmqError."""
    last_readings: list[Callable[[Client], Awaitable[None]]] = field(default_factory=list)
    """Callbacks that record the final state once the cluster is idle. They may raise RaftmqError."""

    def client(self) -> Client:
        """Return a new client with its own connections, as a separate application would have."""
        return connect(
            self.bootstrap,
            connect_timeout_ms=120_000,
            retry=RetryPolicy(),
            tls=self.tls,
            address_map=lambda host, port: (host, self.ports.get(port, port)),
        )

    def start(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that finishes once ``stopping`` is set and all its operations have an outcome."""
        self.tasks.append(asyncio.create_task(work, name=name))

    def start_background_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that is cancelled when all other tasks have ended."""
        self.endless.append(asyncio.create_task(work, name=name))

    def start_worker_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Start a worker task that is cancelled once all queue and consumer group backlogs are empty.

        Consumers keep running afterwards, so that they read what the worker published.
        """
        self.working.append(asyncio.create_task(work, name=name))

    async def start_worker_process(self, name: str, plan: WorkloadPlan, number: int, seed: int, position: int) -> None:
        """Keep a worker running in a separate process. The arguments give its workload, random seed and index."""
        assert self.worker_processes is not None
        task = Task(
            plan=plan,
            number=number,
            position=position,
            seed=seed,
            topic=self.topic,
            partitions=self.partitions,
            began_ns=self.recorder.began_ns,
        )
        await self.worker_processes.run(name, task, self.stopping)

    @contextmanager
    def operation(self, f: str, **fields: object) -> Iterator[dict[str, Any]]:
        """Record the ``with`` block in the history as one client operation of kind `f`, with its outcome.

        The block puts the response into the yielded dictionary, where an ``error`` key means that the outcome is
        unknown.
        """
        op = self.recorder.record_invocation(f, **fields)
        answer: dict[str, Any] = {}
        try:
            yield answer
        except RaftmqError as error:
            self.recorder.settle(f, op, outcome_name(error), error=error.reason)
            raise
        except asyncio.CancelledError:
            self.recorder.settle(f, op, "info", error="CANCELLED")
            raise
        self.recorder.settle(f, op, "info" if "error" in answer else "ok", **answer)

    @contextmanager
    def attempt(self, client: str) -> Iterator[None]:
        """Record the ``with`` block as a wait of `client`. If it raises, the wait goes on until an attempt succeeds."""
        invoked = self.recorder.now_us
        has_succeeded = False
        try:
            yield
            has_succeeded = True
        finally:
            self.recorder.write("attempt", client=client, invoked=invoked, ok=has_succeeded)

    def producer_names(self, name: str, *, idempotent: bool = True, aborts: bool = False) -> Iterator[str]:
        """Yield a new client name for each restart of a producer, until the load ends.

        The checks treat each as a separate client. If the producer `aborts` sends on purpose, they do not show waits.
        """
        for life in itertools.count(1):
            if self.stopping.is_set():
                return
            client = name if life == 1 else f"{name} life {life}"
            self.recorder.write("client", client=client, idempotent=idempotent, writer=None if aborts else name)
            yield client

    async def batches_due(self, rate: float, batch: int = 1) -> AsyncIterator[int]:
        """Yield the number of batches that are due at `rate` records per second, until the load ends."""
        loop = asyncio.get_running_loop()
        last = loop.time()
        owed = 0.0
        while await self.pause(TICK_S):
            now = loop.time()
            # Do not catch up after a stall of the event loop, because a burst would hide the end of the stall.
            owed = min(owed + (now - last) * rate, max(rate, batch))
            last = now
            yield int(owed // batch)
            owed %= batch

    async def record_client_death(self, client: str, error: RaftmqError) -> None:
        """Record the error that ended a client, and wait until its replacement may start."""
        self.recorder.write("died", client=client, error=error.reason, message=error.message)
        await asyncio.sleep(BACK_OFF_S)

    def partition_of(self, key: bytes) -> int:
        return partition_for_key(key, self.partitions)

    def partition_name(self, partition: int) -> str:
        return f"{self.topic}/{partition}"

    async def pause(self, seconds: float) -> bool:
        """Sleep for `seconds`. Returns False if the load ends meanwhile."""
        try:
            async with asyncio.timeout(seconds):
                await self.stopping.wait()
        except TimeoutError:
            return True
        return False


async def lag_of(client: Client, topic: str, positions: Mapping[int, int]) -> int:
    """Return by how many offsets a reader at these positions is behind. Raises RaftmqError.

    The result is 0 if only transaction markers and aborted records are left, because the reader never receives those.
    """
    bounds = await client.list_offsets(topic)
    ends = {b.partition: b.high_watermark for b in bounds if positions.get(b.partition, 0) < b.high_watermark}
    if not ends:
        return 0
    start = {partition: positions.get(partition, 0) for partition in ends}
    async with client.consumer(topic, partitions=list(ends), start=start, until=ends, on_trimmed="earliest") as rest:
        async for _ in rest.batches():
            return sum(ends.values()) - sum(start.values())
    return 0


def outcome_name(error: BaseException) -> str:
    """Return ``fail`` or ``info``, as a history file names the outcome."""
    return outcome_of(error).name.lower()


def encode(value: int, size: int) -> bytes:
    """Encode a number as a record payload: its digits, padded with dots to `size` bytes."""
    return b"%d" % value + b"." * max(0, size - len(str(value)))


def decode(data: bytes | None) -> int:
    """Return the number in a record payload, or -1 if no workload wrote these bytes."""
    digits = (data or b"").rstrip(b".")
    return int(digits) if digits.isdigit() else -1
