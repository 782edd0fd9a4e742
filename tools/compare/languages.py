"""raftmq's Python, Go and TypeScript clients with their default settings. Each has a benchmark program for this."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

import raftmq
from tools.compare.clients.raftmq_client import count_records, create_topic
from tools.compare.cluster import Cluster, expect
from tools.compare.install import ROOT

PROGRAMS = {
    "Python": (sys.executable, "-m", "tools.compare.python_benchmark"),
    "Go": (f"{ROOT}/clients/go/build/benchmark",),
    "TypeScript": ("node", f"{ROOT}/clients/typescript/dist/programs/benchmark.js"),
}
NO_READER = "No reader"
WATCHED_PARTITIONS = 48
TRICKLE_PER_S = 10


@asynccontextmanager
async def _running(cluster: Cluster, language: str, **options: object) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *PROGRAMS[language],
        *(f"--{name}={value}" for name, value in options.items()),
        env=os.environ | {"RAFTMQ_BOOTSTRAP": cluster.bootstrap("grpc"), "RAFTMQ_TLS": ""},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _last_seconds(cluster: Cluster, language: str, **options: object) -> float:
    async with _running(cluster, language, **options) as process:
        output, _ = await process.communicate()
    expect(process.returncode == 0, f"the {language} program has ended with {process.returncode}")
    return float(output.split()[-1])


@asynccontextmanager
async def _temporary_topic(cluster: Cluster, partitions: int) -> AsyncIterator[tuple[raftmq.Client, str]]:
    async with raftmq.connect(cluster.bootstrap("grpc")) as client:
        topic = await create_topic(client, partitions)
        yield client, topic
        await client.admin.delete_topic(topic)


async def produce(language: str, cluster: Cluster, size: int, count: int) -> tuple[float]:
    """Only the second pass counts, because Node.js compiles during the first."""
    async with _temporary_topic(cluster, partitions=3) as (client, topic):
        seconds = await _last_seconds(cluster, language, topic=topic, count=count, size=size)
        stored = await count_records(client, topic)
    expect(stored == 2 * count, f"{stored} of {2 * count} records are stored")
    return (count / seconds,)


async def read(language: str, cluster: Cluster, role: str, size: int, count: int) -> tuple[float]:
    """Read a backlog with a handler that does nothing. The program ends only when it has got all records."""
    async with _temporary_topic(cluster, partitions=3) as (client, topic):
        async with client.producer(topic) as producer:
            for _ in range(count):
                await producer.enqueue(bytes(size))
        return (count / 2 / await _last_seconds(cluster, language, role=role, topic=topic, count=count),)


async def waiting_reader(language: str, cluster: Cluster, role: str) -> tuple[float]:
    """Return the per cent of a core that the nodes use while a reader waits on many partitions for a few messages."""
    async with (
        _temporary_topic(cluster, WATCHED_PARTITIONS) as (client, topic),
        client.producer(topic) as producer,
        nullcontext()
        if language == NO_READER
        else _running(cluster, language, role=role, topic=topic, count=10**9) as reader,
    ):
        await asyncio.sleep(3)
        for partition in range(WATCHED_PARTITIONS):  # A partition's first message costs more.
            await producer.send(b"x", partition=partition)
        await asyncio.sleep(2)
        with cluster.measure() as usage:
            began_s = time.monotonic()
            for number in range(1, 2 * WATCHED_PARTITIONS + 1):
                await producer.send(b"x", partition=number * 7 % WATCHED_PARTITIONS)
                await asyncio.sleep(began_s + number / TRICKLE_PER_S - time.monotonic())
        expect(reader is None or reader.returncode is None, f"the {language} program has ended")
    return (100 * usage.nodes_cpu_s / usage.elapsed_s,)
