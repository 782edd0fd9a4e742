"""Measures the workers and group members of the three clients side by side: ``make compare-readers``.

For throughput, each reads a backlog from three partitions on three local nodes, with a handler that does nothing. Only
the second half counts, and the median of the rounds is reported. For the nodes' CPU time, readers wait on 48
partitions, first without messages and then with ten per second. Arguments select some of the `PARTS`.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.cluster_launcher import configuration
from tools import compare_producers

PROGRAMS = {"Python": [sys.executable, "-m", __spec__.name], **compare_producers.PROGRAMS}
LOADS = {"work": {100: 30_000, 10_000: 8_000}, "consume": {100: 300_000, 10_000: 12_000}}
"""The number of records for each role and size of value."""
ROUNDS = 3
CONCURRENCY = 64
WATCHED_PARTITIONS = 48
IDLE_S = 20
"""As long as the Python worker's long poll."""


async def read_in_python(role: str, topic: str, count: int) -> None:
    handled, began, stop = 0, 0.0, asyncio.Event()

    async def handle(_: object) -> None:
        nonlocal handled, began
        handled += 1
        if handled == count // 2:
            began = time.perf_counter()
        elif handled == count:
            print(time.perf_counter() - began)
            stop.set()

    async with raftmq.connect(os.environ["RAFTMQ_BOOTSTRAP"]) as client:
        if role == "work":
            async with client.queue(topic, "python") as worker:
                await worker.run(handle, concurrency=CONCURRENCY, stop=stop)
            return
        async with client.consumer(topic, group=f"{topic}-python") as consumer:
            async for record in consumer:
                await handle(record)
                if stop.is_set():
                    return


async def start(cluster: LocalCluster, language: str, role: str, topic: str, count: int) -> asyncio.subprocess.Process:
    options = f"--role={role}", f"--topic={topic}", f"--count={count}"
    environment = os.environ | {"RAFTMQ_BOOTSTRAP": cluster.bootstrap, "RAFTMQ_TLS": ""}
    return await asyncio.create_subprocess_exec(
        *PROGRAMS[language], *options, env=environment, stdout=asyncio.subprocess.PIPE
    )


async def compare_throughput(cluster: LocalCluster, client: raftmq.Client, role: str) -> None:
    for size, count in LOADS[role].items():
        rates: dict[str, list[float]] = {language: [] for language in PROGRAMS}
        for turn in range(ROUNDS):
            topic = f"{role}-{size}-{turn}"
            value = bytes(size)
            await client.admin.create_topic(topic, partitions=3)
            async with client.producer(topic) as producer:
                for _ in range(count):
                    await producer.enqueue(value)
            for language, found in rates.items():
                output, _ = await (await start(cluster, language, role, topic, count)).communicate()
                found.append(count / 2 / float(output))
            await client.admin.delete_topic(topic)
        for language, found in rates.items():
            rounds = ", ".join(f"{one:,.0f}" for one in found)
            print(f"{role:<7} {size:>6} bytes  {language:<10} {statistics.median(found):>9,.0f} records/s  ({rounds})")


def cpu_seconds(pids: Sequence[int]) -> float:
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


async def cpu_share(cluster: LocalCluster, client: raftmq.Client, topic: str, per_s: int) -> float:
    """Return the share of a core that the nodes use while `topic` gets `per_s` messages per second."""
    pids = [pid for node in cluster.nodes if (pid := cluster.pid(node))]
    count = 2 * WATCHED_PARTITIONS if per_s else 0
    seconds = count / per_s if per_s else IDLE_S
    async with client.producer(topic) as producer:
        await asyncio.sleep(3)
        for partition in range(WATCHED_PARTITIONS):  # a partition's first message costs more
            await producer.send(b"x", partition=partition)
        await asyncio.sleep(2)
        before = cpu_seconds(pids)
        began = time.monotonic()
        for number in range(count):
            await producer.send(b"x", partition=number * 7 % WATCHED_PARTITIONS)
            await asyncio.sleep(began + (number + 1) / per_s - time.monotonic())
        await asyncio.sleep(began + seconds - time.monotonic())
        return (cpu_seconds(pids) - before) / (time.monotonic() - began)


async def compare_cpu_time(cluster: LocalCluster, client: raftmq.Client, role: str, readers: int, per_s: int) -> None:
    topic = f"{role}-{per_s}-per-s"
    await client.admin.create_topic(topic, partitions=WATCHED_PARTITIONS)
    print(f"no reader, {per_s} messages/s: {await cpu_share(cluster, client, topic, per_s):.1%} of a core")
    for language in PROGRAMS:
        processes = [await start(cluster, language, role, topic, 10**9) for _ in range(readers)]
        try:
            share = await cpu_share(cluster, client, topic, per_s)
        finally:
            for process in processes:
                process.kill()
                await process.wait()
        print(f"{readers} x {role} in {language}, {per_s} messages/s: {share:.1%} of a core")
        if role == "work":
            await client.queues.delete_group(topic, language.lower())
    await client.admin.delete_topic(topic)


PARTS = {
    "worker-throughput": partial(compare_throughput, role="work"),
    "member-throughput": partial(compare_throughput, role="consume"),
    "idle-cpu": partial(compare_cpu_time, role="work", readers=6, per_s=0),
    "worker-cpu": partial(compare_cpu_time, role="work", readers=1, per_s=10),
    "member-cpu": partial(compare_cpu_time, role="consume", readers=1, per_s=10),
}


async def main(parts: Sequence[str]) -> None:
    with TemporaryDirectory() as directory:
        cluster = LocalCluster(configuration("readers", Path(directory), 3))
        try:
            await cluster.start_all()
            await cluster.wait_ready()
            async with raftmq.connect(cluster.bootstrap) as client:
                for part in parts:
                    await PARTS[part](cluster, client)
        finally:
            for node in cluster.nodes:
                await cluster.kill(node)


if __name__ == "__main__":
    if given := dict(word[2:].split("=") for word in sys.argv[1:] if word.startswith("--")):
        asyncio.run(read_in_python(given["role"], given["topic"], int(given["count"])))
    else:
        asyncio.run(main(sys.argv[1:] or list(PARTS)))
