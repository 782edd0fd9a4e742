"""Times each way in which the manual uses the Python client: ``python -m tools.measure.python_client [PATTERN ...]``.

Each row runs in a process of its own, on a new topic with three partitions. Times are for one record, and the CPU time
of the nodes is that of all three.
"""

from __future__ import annotations

import asyncio
import inspect
import resource
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatch
from itertools import batched, count, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import raftmq
from raftmq.blocking import BlockingClient, BlockingMessage
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client, NewRecord, QueueMessage
from raftmq.testing.cluster_launcher import configuration, running_cluster, wait_in_sync
from tools.compare.cluster import cpu_seconds

MANY = {100: 50_000, 10_000: 5_000, 1_000_000: 300}
"""The number of records for each size of value."""
FEW = {100: 300, 10_000: 300, 1_000_000: 50}
"""The same for a program that waits for each record."""


@dataclass
class Load:
    """The input of one row, and its result."""

    source: str
    target: str
    size: int
    records: int
    node_pids: list[int]
    figures: list[float] = field(default_factory=list)

    def values(self) -> Iterator[bytes]:
        return (bytes(self.size) for _ in range(self.records))

    @contextmanager
    def timed(self) -> Iterator[None]:
        before = time.monotonic(), time.process_time(), cpu_seconds(self.node_pids)
        yield
        after = time.monotonic(), time.process_time(), cpu_seconds(self.node_pids)
        self.figures = [(end - start) / self.records * 1e6 for start, end in zip(before, after, strict=True)]
        self.figures.append(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024)


async def send(client: Client, load: Load) -> None:
    async with client.producer(load.target) as producer:
        for value in load.values():
            await producer.send(value)


async def enqueue(client: Client, load: Load) -> None:
    async with client.producer(load.target) as producer:
        for value in load.values():
            await producer.enqueue(value)


async def send_once_from_64_tasks(client: Client, load: Load) -> None:
    values = enumerate(load.values())

    async def send_some() -> None:
        for number, value in values:
            await client.send_once(load.target, [NewRecord(value)], message_id=str(number))

    await asyncio.gather(*(send_some() for _ in range(64)))


async def consumer(client: Client, load: Load) -> None:
    async with client.consumer(load.source, start="earliest", until="high_watermark") as reader:
        async for _ in reader:
            pass


async def table(client: Client, load: Load) -> None:
    async with client.table(load.source):
        pass


async def member(client: Client, load: Load) -> None:
    async with client.consumer(load.source, group=load.source) as reader:
        for _ in range(load.records):
            await anext(reader)


async def member_that_relays(client: Client, load: Load) -> None:
    async with client.producer(load.target) as producer, client.consumer(load.source, group=load.source) as reader:
        for _ in range(load.records):
            await producer.enqueue((await anext(reader)).value)


async def transaction_for_each_batch(client: Client, load: Load) -> None:
    left = load.records
    async with client.consumer(load.source, group=load.source) as reader:
        while left and (batch := await reader.next_batch()):
            left -= len(batch.records)
            async with client.transaction(load.source, reader) as transaction:
                for record in batch.records:
                    await transaction.send(load.target, record.value)


async def message_blocks(client: Client, load: Load) -> None:
    async with client.queue(load.source, "work") as worker:
        for _ in range(load.records):
            async with await anext(worker):
                pass


async def awaited_acks(client: Client, load: Load) -> None:
    async with client.queue(load.source, "work") as worker:
        for _ in range(load.records):
            await (await anext(worker)).ack()


async def run_that_relays(client: Client, load: Load) -> None:
    stop = asyncio.Event()
    handled = count(1)

    async def handle(message: QueueMessage) -> None:
        await producer.enqueue(message.value)
        if next(handled) == load.records:
            stop.set()

    async with client.producer(load.target) as producer, client.queue(load.source, "work") as worker:
        await worker.run(handle, stop=stop)


async def run_64_that_wait(client: Client, load: Load) -> None:
    stop = asyncio.Event()
    handled = count(1)

    async def handle(_: QueueMessage) -> None:
        await asyncio.sleep(0.001)
        if next(handled) == load.records:
            stop.set()

    async with client.queue(load.source, "work") as worker:
        await worker.run(handle, concurrency=64, stop=stop)


def blocking_send(client: BlockingClient, load: Load) -> None:
    with client.producer(load.target) as producer:
        for value in load.values():
            producer.send(value)


def blocking_enqueue(client: BlockingClient, load: Load) -> None:
    with client.producer(load.target) as producer:
        for value in load.values():
            producer.enqueue(value)


def blocking_transaction(client: BlockingClient, load: Load) -> None:
    with client.transaction(load.source) as transaction:
        for value in load.values():
            transaction.send(load.target, value)


def blocking_consumer(client: BlockingClient, load: Load) -> None:
    with client.consumer(load.source, start="earliest", until="high_watermark") as reader:
        for _ in reader:
            pass


def blocking_member(client: BlockingClient, load: Load) -> None:
    with client.consumer(load.source, group=load.source) as reader:
        for _ in islice(reader, load.records):
            pass


def blocking_message_blocks(client: BlockingClient, load: Load) -> None:
    with client.queue(load.source, "work") as worker:
        for message in islice(worker, load.records):
            with message:
                pass


def blocking_run_8_that_relay(client: BlockingClient, load: Load) -> None:
    handled = count(1)

    def handle(message: BlockingMessage) -> None:
        producer.enqueue(message.value)
        if next(handled) == load.records:
            worker.close()

    with client.producer(load.target) as producer, client.queue(load.source, "work") as worker:
        worker.run(handle, concurrency=8)


ROWS: dict[Callable[[Any, Load], Any], dict[int, int]] = {
    send: FEW,
    enqueue: MANY,
    send_once_from_64_tasks: {**FEW, 100: 5_000},
    consumer: MANY,
    table: MANY,
    member: MANY,
    member_that_relays: MANY,
    transaction_for_each_batch: MANY,
    message_blocks: MANY,
    awaited_acks: FEW,
    run_that_relays: MANY,
    run_64_that_wait: MANY,
    blocking_send: FEW,
    blocking_enqueue: MANY,
    blocking_transaction: MANY,
    blocking_consumer: MANY,
    blocking_member: MANY,
    blocking_message_blocks: MANY,
    blocking_run_8_that_relay: MANY,
}


def measure(row: Callable[[Any, Load], Any], bootstrap: str, load: Load) -> list[float]:
    async def on_event_loop() -> None:
        async with raftmq.connect(bootstrap) as client:
            with load.timed():
                await row(client, load)

    if inspect.iscoroutinefunction(row):
        asyncio.run(on_event_loop())
    else:
        with raftmq.blocking.connect(bootstrap) as client, load.timed():
            row(client, load)
    return load.figures


async def prepare(client: Client, load: Load) -> None:
    for topic in (load.source, load.target):
        await client.admin.create_topic(topic, partitions=3)
        await wait_in_sync(client, topic)
    await client.queues.set_group(load.source, "work", raftmq.QueueSettings())
    records = (NewRecord(value, b"%d" % (number % 20)) for number, value in enumerate(load.values()))
    async with client.producer(load.source) as producer:
        for turn, batch in enumerate(batched(records, max(1, 100_000 // load.size), strict=False)):
            await producer.enqueue_batch(batch, turn % 3)


async def main(folder: Path, patterns: list[str]) -> None:
    nodes = LocalCluster(configuration("python-client", folder))
    print(f"{'':28}{'bytes':>10}{'wall µs':>11}{'client µs':>11}{'nodes µs':>11}{'peak MiB':>11}")
    async with running_cluster(nodes), raftmq.connect(nodes.bootstrap) as client:
        pids = [pid for node in nodes.nodes if (pid := nodes.pid(node)) is not None]
        for row, sizes in ROWS.items():
            for size, records in sizes.items():
                name = f"{row.__name__}-{size}"
                if not any(fnmatch(name, pattern) for pattern in patterns):
                    continue
                load = Load(name, f"{name}-out", size, records, pids)
                await prepare(client, load)
                with ProcessPoolExecutor(1) as process:
                    figures = await asyncio.wrap_future(process.submit(measure, row, nodes.bootstrap, load))
                print(f"{row.__name__:28}{size:10,}", *(f"{figure:10,.1f}" for figure in figures), flush=True)
                for topic in (load.source, load.target):
                    await client.admin.delete_topic(topic)


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        asyncio.run(main(Path(name), sys.argv[1:] or ["*"]))
