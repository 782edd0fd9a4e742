"""Measures a tiered topic against an untiered one, with local nodes and a local SeaweedFS.

Run ``python -m tools.measure.tiering``. A proxy delays each request to the store by 50 ms, and counts the requests.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Awaitable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client, NewRecord, connect
from raftmq.config.models import Limits, TieredStorage
from raftmq.settings import QueueSettings
from raftmq.testing import seaweedfs
from raftmq.testing.cluster_launcher import HOST, PORTS, configuration, free_ports, running_cluster

MIB = 2**20
BATCHES = 1_024
RECORDS = 64
RECORD_BYTES = 4_096
DELAY_S = 0.05
ROUNDS = 3
HOT_S = 12.0
_METHOD = re.compile(rb"(GET|PUT|DELETE) /\S* HTTP")

requests = Counter[str]()


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, delays: bool) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(MIB):
            if delays and (found := _METHOD.match(data)):
                requests[found[1].decode()] += 1
                await asyncio.sleep(DELAY_S)
            writer.write(data)
            await writer.drain()
    writer.close()


async def proxy(port: int, upstream: int) -> asyncio.Server:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, onward = await asyncio.open_connection(HOST, upstream, limit=MIB)
        with suppress(asyncio.CancelledError):
            await asyncio.gather(relay(reader, onward, delays=True), relay(answers, writer, delays=False))

    return await asyncio.start_server(serve, HOST, port, limit=MIB)


async def produce(client: Client, topic: str, batches: int = BATCHES) -> None:
    batch = [NewRecord(os.urandom(RECORD_BYTES)) for _ in range(RECORDS)]
    async with client.producer(topic) as producer:
        for _ in range(batches // 4):
            await asyncio.gather(*(producer.send_batch(batch) for _ in range(4)))


async def read(client: Client, topic: str) -> None:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        assert sum([1 async for _ in consumer]) == BATCHES * RECORDS


async def drain(client: Client, topic: str) -> None:
    await client.queues.set_group(topic, "q", QueueSettings(start="earliest"))
    left = BATCHES * RECORDS
    async with client.queue(topic, "q", prefetch=1_000, max_bytes=4 * MIB) as worker:
        while left:
            messages = [await anext(worker) for _ in range(min(left, 256))]
            await asyncio.gather(*(message.ack() for message in messages))
            left -= len(messages)


async def mib_per_s(work: Awaitable[None]) -> float:
    began = time.monotonic()
    await work
    return BATCHES * RECORDS * RECORD_BYTES / MIB / (time.monotonic() - began)


def p99_ms(bootstrap: str) -> float:
    """Return the 99th percentile of the latency of small writes, which last for `HOT_S`.

    Call it in a process of its own, or it measures how long the reader and the proxy occupy this event loop.
    """

    async def latencies() -> list[float]:
        times = []
        until = time.monotonic() + HOT_S
        async with connect(bootstrap) as client, client.producer("hot") as producer:
            while (began := time.monotonic()) < until:
                await producer.send(b"x")
                times.append(time.monotonic() - began)
                await asyncio.sleep(0.005)
        return sorted(times)

    times = asyncio.run(latencies())
    return times[len(times) * 99 // 100] * 1000


async def wait_uploaded(client: Client, topic: str) -> None:
    while (size := await client.monitoring.topic_size(topic)) is None or size.local_bytes > 18 * MIB:  # noqa: ASYNC110
        await asyncio.sleep(0.2)


def resident_mib(pid: int | None) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") // MIB


async def measure_rates(folder: Path, ports: range, tiered: TieredStorage) -> None:
    config = configuration("measure", folder, 1, within=ports)
    config = config.model_copy(update={"tiered_storage": tiered, "limits": Limits(tail_cache_bytes=8 * MIB)})
    async with running_cluster(LocalCluster(config)) as cluster, connect(cluster.bootstrap) as client:
        for number in range(ROUNDS):
            for topic in (f"local-{number}", f"tiered-{number}"):
                is_tiered = topic.startswith("tiered")
                await client.admin.create_topic(topic, partitions=1, tiered=is_tiered, local_retention_bytes=MIB)
                requests.clear()
                written = await mib_per_s(produce(client, topic))
                if is_tiered:
                    await wait_uploaded(client, topic)
                puts = requests["PUT"]
                requests.clear()
                was_read, gets = await mib_per_s(read(client, topic)), requests["GET"]
                drained = await mib_per_s(drain(client, topic))
                print(
                    f"{topic}: produce {written:.0f}, read {was_read:.0f}, drain {drained:.0f} MiB/s; {puts} PUTs, "
                    f"{gets} GETs for the read; {resident_mib(cluster.pid(cluster.nodes[0]))} MiB resident"
                )
        await client.admin.create_topic("hot", partitions=1)
        await client.admin.create_topic("idle", partitions=1_000, tiered=True, timeout_ms=60_000)
        requests.clear()
        await asyncio.sleep(15)
        print(f"1,000 idle tiered partitions: {requests.total()} requests in 15 s")
        await client.admin.delete_topic("idle")
    limited = config.model_copy(update={"tiered_storage": tiered.model_copy(update={"read_bytes_per_s": 20_000_000})})
    async with running_cluster(LocalCluster(limited)) as cluster, connect(cluster.bootstrap) as client:
        with ProcessPoolExecutor(1, get_context("spawn")) as writer:
            hot = partial(asyncio.get_running_loop().run_in_executor, writer, p99_ms, cluster.bootstrap)
            await hot()  # the node is still busy with its start
            quiet, (busy, _) = await hot(), await asyncio.gather(hot(), read(client, "tiered-0"))
        print(f"p99 of writes: {quiet:.1f} ms alone, {busy:.1f} ms beside a cold read at 20 MB/s")


async def measure_history(folder: Path, ports: range, tiered: TieredStorage) -> None:
    """Time a restart and the copy of a replica to another node, with one and with ten parts of history."""
    config = configuration("history", folder, 2, within=ports).model_copy(update={"tiered_storage": tiered})
    async with running_cluster(LocalCluster(config)) as cluster, connect(cluster.bootstrap) as client:
        await client.admin.create_topic("t", partitions=1, replication_factor=1, tiered=True, local_retention_bytes=MIB)
        for parts in (1, 9):
            await produce(client, "t", parts * BATCHES // 2)
            await wait_uploaded(client, "t")
            moves = []
            restarts = []
            for _ in range(ROUNDS):
                (source,) = (await client.admin.describe_topic("t")).partitions[0].replicas
                (target,) = (node for node in cluster.nodes if node != source)
                began = time.monotonic()
                operation = await client.cluster.move_replica("t", 0, source, target)
                await client.cluster.wait(operation.operation_id, timeout_ms=60_000)
                moves.append(time.monotonic() - began)
                await cluster.kill(target)
                began = time.monotonic()
                await cluster.start(target)
                await cluster.wait_ready()
                restarts.append(time.monotonic() - began)
            (end,) = await client.list_offsets("t")
            print(
                f"{end.high_watermark * RECORD_BYTES // MIB} MiB of history: a replica moves in {median(moves):.2f} s, "
                f"and its node restarts in {median(restarts):.2f} s"
            )


async def measure(folder: Path, ports: range, store: seaweedfs.SeaweedFs) -> None:
    (port,) = free_ports(1, ports)
    tiered = TieredStorage(url=f"s3://{seaweedfs.BUCKET}/m", endpoint=f"http://{HOST}:{port}")
    with closing(await proxy(port, int(store.endpoint.rpartition(":")[2]))):
        await measure_rates(folder / "rates", ports, tiered)
        await measure_history(folder / "history", ports, tiered)


def main(ports: range = PORTS) -> None:
    weed = seaweedfs.find_weed() or sys.exit(seaweedfs.NOT_INSTALLED)
    with (
        TemporaryDirectory() as name,
        seaweedfs.running_seaweedfs(weed, Path(name, "store"), free_ports(seaweedfs.PORT_COUNT, ports)) as store,
    ):
        os.environ.update(store.environment)
        asyncio.run(measure(Path(name), ports, store))


if __name__ == "__main__":
    main()
