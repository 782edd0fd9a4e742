"""What a plain Python program does, written once for all brokers. Each function is given the broker's client."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from itertools import count

from tools.compare.clients import Client, Connect, QueueClient
from tools.compare.cluster import Cluster, expect, expect_each_once

MEASURED_S = 3
CALLERS = 64
QUEUE_MESSAGES = 30_000
IDLE_S = 20
LOAD_S = 20
REST_S = 60


async def _expect_stored(client: Client, sent: int) -> None:
    stored = await client.count()
    expect(stored == sent, f"{sent} records were acknowledged, but {stored} are stored")


async def _ramp_up(client: Client, *, in_batches: bool, first: int = 0) -> tuple[float, int]:
    """Send more records each time, until that takes long enough. The earlier passes warm up the client and the nodes.

    Return the rate of the last pass, and the number of the next record.
    """
    await client.send_all(range(first, first + 1))  # Connecting can take as long as a whole pass.
    numbers = range(first + 1, first + 500)
    while True:
        send_batches = client.prepare_batches(numbers) if in_batches else None
        began_s = time.perf_counter()
        await (send_batches() if send_batches else client.send_all(numbers))
        took_s = time.perf_counter() - began_s
        if took_s >= 0.6 * MEASURED_S:
            await _expect_stored(client, numbers.stop)
            return len(numbers) / took_s, numbers.stop
        growth = min(max(MEASURED_S / took_s, 1.3), 6)
        numbers = range(numbers.stop, numbers.stop + int(len(numbers) * growth))


async def produce(connect: Connect[Client], cluster: Cluster, *, in_batches: bool = False) -> tuple[float]:
    async with connect(cluster) as client:
        rate, _ = await _ramp_up(client, in_batches=in_batches)
    return (rate,)


async def _time_sends(client: Client, send: Callable[[int], Awaitable[None]], callers: int) -> list[float]:
    """Let each caller send one record after the other, and return the seconds of those after a second of warming up."""
    numbers = count()
    await send(next(numbers))
    measured_from_s = time.perf_counter() + 1
    latencies_s = []

    async def call() -> None:
        while (began_s := time.perf_counter()) < measured_from_s + MEASURED_S:
            await send(next(numbers))
            if began_s >= measured_from_s:
                latencies_s.append(time.perf_counter() - began_s)

    await asyncio.gather(*(call() for _ in range(callers)))
    await _expect_stored(client, next(numbers))
    return latencies_s


async def concurrent_callers(connect: Connect[Client], cluster: Cluster) -> tuple[float]:
    async with connect(cluster) as client:
        return (len(await _time_sends(client, client.send, CALLERS)) / MEASURED_S,)


async def single_record(connect: Connect[Client], cluster: Cluster) -> tuple[float]:
    async with connect(cluster) as client:
        return (1000 * statistics.median(await _time_sends(client, client.send_alone, 1)),)


async def read_backlog(connect: Connect[Client], cluster: Cluster) -> tuple[float]:
    async with connect(cluster) as client:
        _, records = await _ramp_up(client, in_batches=True)
        with cluster.measure() as usage:
            values = await client.read(records)
    expect_each_once(values, records)
    return (records / usage.elapsed_s,)


async def drain_queue(connect: Connect[QueueClient], cluster: Cluster) -> tuple[float]:
    async with connect(cluster) as client:
        await client.send_all(range(QUEUE_MESSAGES))
        with cluster.measure() as usage:
            values = await client.work(QUEUE_MESSAGES)
    expect_each_once(values, QUEUE_MESSAGES)
    return (QUEUE_MESSAGES / usage.elapsed_s,)


async def idle_cpu(connect: Connect[Client], cluster: Cluster) -> tuple[float]:
    """Return the per cent of a core that the nodes use with one client, and one topic with one record."""
    async with connect(cluster) as client:
        await client.send_all(range(1))
        await asyncio.sleep(IDLE_S / 2)
        with cluster.measure() as usage:
            await asyncio.sleep(IDLE_S)
        await _expect_stored(client, 1)
    return (100 * usage.nodes_cpu_s / usage.elapsed_s,)


async def memory_after_load(connect: Connect[Client], cluster: Cluster) -> tuple[float]:
    """Return the megabytes of the largest node."""
    async with connect(cluster) as client:
        records, until_s = 0, time.perf_counter() + LOAD_S
        while time.perf_counter() < until_s:
            _, records = await _ramp_up(client, in_batches=True, first=records)
    await asyncio.sleep(REST_S)
    return (cluster.memory_bytes_max() / 1e6,)
