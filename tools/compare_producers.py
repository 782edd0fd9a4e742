"""Measures the producers of the Python, Go and TypeScript clients side by side: ``make compare-producers``.

Each sends keyed records with its default settings to a new topic of three partitions, on three local nodes. The clients
take turns, so that a change in the machine's load affects all of them. The median of the rounds is reported.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.cluster_launcher import configuration

CLIENTS = Path(__file__).parent.parent / "clients"
PROGRAMS = {
    "Go": [str(CLIENTS / "go/build/benchmark")],
    "TypeScript": ["node", str(CLIENTS / "typescript/dist/programs/benchmark.js")],
}
LOADS = {100: 300_000, 10_000: 6_000}
"""The number of records for each size of value."""
PASSES = 2
"""Each client sends its records twice. Only the second pass counts, because Node.js compiles during the first."""
ROUNDS = 9


async def seconds_of_python(bootstrap: str, topic: str, count: int, size: int) -> float:
    value = bytes(size)
    async with raftmq.connect(bootstrap) as client, client.producer(topic) as producer:
        for _ in range(PASSES):
            began = time.perf_counter()
            for number in range(count):
                await producer.enqueue(value, key=b"key-%d" % (number % 1000))
            await producer.flush()
        return time.perf_counter() - began


async def seconds_of_program(command: list[str], bootstrap: str, topic: str, count: int, size: int) -> float:
    options = f"--topic={topic}", f"--count={count}", f"--size={size}"
    environment = os.environ | {"RAFTMQ_BOOTSTRAP": bootstrap, "RAFTMQ_TLS": ""}
    process = await asyncio.create_subprocess_exec(*command, *options, env=environment, stdout=asyncio.subprocess.PIPE)
    return float((await process.communicate())[0].split()[-1])


async def rate(client: raftmq.Client, bootstrap: str, language: str, topic: str, size: int) -> float:
    """Return the records per second of one run, after checking that all of them are stored."""
    count = LOADS[size]
    await client.admin.create_topic(topic, partitions=3)
    if language == "Python":
        seconds = await seconds_of_python(bootstrap, topic, count, size)
    else:
        seconds = await seconds_of_program(PROGRAMS[language], bootstrap, topic, count, size)
    stored = sum(partition.high_watermark for partition in await client.list_offsets(topic))
    assert stored == PASSES * count, f"{language} stored {stored} of {PASSES * count} records"
    await client.admin.delete_topic(topic)
    return count / seconds


async def compare(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        for size in LOADS:
            rates: dict[str, list[float]] = {language: [] for language in ("Python", *PROGRAMS)}
            for turn in range(ROUNDS):
                for language, found in rates.items():
                    found.append(await rate(client, cluster.bootstrap, language, f"{language}-{size}-{turn}", size))
            for language, found in rates.items():
                rounds = ", ".join(f"{one:,.0f}" for one in found)
                print(f"{size:>6} bytes  {language:<10} {statistics.median(found):>9,.0f} records/s  ({rounds})")


async def main() -> None:
    with TemporaryDirectory() as directory:
        cluster = LocalCluster(configuration("producers", Path(directory), 3))
        try:
            await cluster.start_all()
            await cluster.wait_ready()
            await compare(cluster)
        finally:
            for node in cluster.nodes:
                await cluster.kill(node)


if __name__ == "__main__":
    asyncio.run(main())
