"""What workloads share: one run's clock, history and stop signal, and how an error is judged."""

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
from raftmq.errors import Outcome, RaftmqError
from raftmq.testing.chaos.experiment import WorkloadPlan
from raftmq.testing.chaos.workers import Task, WorkerProcesses
from raftmq.testing.history.recording import Recorder

BACK_OFF_S = 0.2
TICK_S = 0.02


@dataclass
class Load:
    """What a workload needs of its run. ``stopping`` is set once, at the end of the load."""

    bootstrap: str
    topic: str
    partitions: int
    recorder: Recorder
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    endless: list[asyncio.Task[None]] = field(default_factory=list)
    working: list[asyncio.Task[None]] = field(default_factory=list)
    positions: dict[str, dict[int, int]] = field(default_factory=dict)
    """By consumer: the offset of each partition that it goes on with."""
    ports: Mapping[int, int] = field(default_factory=dict)
    """By which port a node is dialled that advertises another one."""
    kafka_bootstrap: str = ""
    """Where Kafka's clients reach the nodes; empty: nowhere."""
    amqp_addresses: Sequence[tuple[str, int]] = ()
    """Where RabbitMQ's clients do."""
    sqs_endpoints: Sequence[str] = ()
    """Where those of SQS do."""
    tls: Path | None = None
    """The clients' certificate; None: plain text."""
    worker_processes: WorkerProcesses | None = None
    """Where workers are that are processes of their own; such a one has none."""
    is_drained: list[Callable[[Client], Awaitable[bool]]] = field(default_factory=list)
    """Whether those who work have done all that there is to do. May raise RaftmqError."""
    last_readings: list[Callable[[Client], Awaitable[None]]] = field(default_factory=list)
    """Write into the history what is left when all is quiet. May raise RaftmqError."""

    def client(self) -> Client:
        """A client of its own, with connections of its own, as every process of a user has."""
        return connect(
            self.bootstrap, connect_timeout_ms=120_000, retry=RetryPolicy(), tls=self.tls,
            address_map=lambda host, port: (host, self.ports.get(port, port)),
        )  # fmt: skip

    def start(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Work that ends by itself once ``stopping`` is set and all of its operations have an outcome."""
        self.tasks.append(asyncio.create_task(work, name=name))

    def start_endless(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Work that is cancelled when all other work has ended."""
        self.endless.append(asyncio.create_task(work, name=name))

    def start_working(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Work that is cancelled once `is_drained`, before consumers are: they have to be given what it publishes."""
        self.working.append(asyncio.create_task(work, name=name))

    async def work_apart(self, name: str, plan: WorkloadPlan, number: int, seed: int, position: int) -> None:
        """Keep a worker at work that is a process of its own. The arguments are those of ``workloads.worker``."""
        assert self.worker_processes is not None
        task = Task(
            plan=plan, number=number, position=position, seed=seed, topic=self.topic,
            partitions=self.partitions, began_ns=self.recorder.began_ns,
        )  # fmt: skip
        await self.worker_processes.run(name, task, self.stopping)

    @contextmanager
    def operation(self, f: str, **fields: object) -> Iterator[dict[str, Any]]:
        """Write an operation that the block makes into the history, with its outcome. What the block puts into the
        dictionary is its answer; with an ``error`` there it is not known what became of it.
        """
        op = self.recorder.invoke(f, **fields)
        answer: dict[str, Any] = {}
        try:
            yield answer
        except RaftmqError as error:
            self.recorder.settle(f, op, outcome_of(error), error=error.reason)
            raise
        except asyncio.CancelledError:
            self.recorder.settle(f, op, "info", error="CANCELLED")
            raise
        self.recorder.settle(f, op, "info" if "error" in answer else "ok", **answer)

    def lives(self, name: str, *, idempotent: bool = True) -> Iterator[str]:
        """Names of a producer until the load ends. One that has ended for good is followed by another, which is another
        client to the checks.
        """
        for life in itertools.count(1):
            if self.stopping.is_set():
                return
            client = name if life == 1 else f"{name} life {life}"
            self.recorder.write("client", client=client, idempotent=idempotent)
            yield client

    async def batches_due(self, rate: float, batch: int = 1) -> AsyncIterator[int]:
        """Again and again until the load ends: how many batches are due by now, at `rate` records a second."""
        loop = asyncio.get_running_loop()
        last, owed = loop.time(), 0.0
        while await self.pause(TICK_S):
            now = loop.time()
            # What a stalled loop owes is not made up for: a burst would hide the stall's end.
            owed = min(owed + (now - last) * rate, rate)
            last = now
            yield int(owed // batch)
            owed %= batch

    async def client_died(self, client: str, error: RaftmqError) -> None:
        """Write what a client has died of. Returns when it is time for the next one."""
        self.recorder.write("died", client=client, error=error.reason, message=error.message)
        await asyncio.sleep(BACK_OFF_S)

    def partition_of(self, key: bytes) -> int:
        return partition_for_key(key, self.partitions)

    def partition_name(self, partition: int) -> str:
        return f"{self.topic}/{partition}"

    async def pause(self, seconds: float) -> bool:
        """Wait; False where the load ends meanwhile."""
        try:
            await asyncio.wait_for(self.stopping.wait(), seconds)
        except TimeoutError:
            return True
        return False


def outcome_of(error: BaseException) -> str:
    """``fail`` where it is sure that nothing was done, ``info`` otherwise, also where it was done nobody says where."""
    return "fail" if isinstance(error, RaftmqError) and error.outcome is Outcome.NOT_APPLIED else "info"


def reason_of(error: BaseException) -> str:
    return error.reason if isinstance(error, RaftmqError) else type(error).__name__


def encode(value: int, size: int) -> bytes:
    """The bytes of a value: its digits, filled up with dots to `size`."""
    return b"%d" % value + b"." * max(0, size - len(str(value)))


def decode(data: bytes | None) -> int:
    """The value of some bytes; -1 where no workload wrote them."""
    digits = (data or b"").rstrip(b".")
    return int(digits) if digits.isdigit() else -1
