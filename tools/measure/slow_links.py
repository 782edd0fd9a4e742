"""Measures producing over slow links between three local nodes: ``python -m tools.measure.slow_links``.

A TCP relay between each pair of nodes delays the bytes and limits their rate in each direction. It loses none.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import permutations
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client, NewRecord, connect
from raftmq.config import Address
from raftmq.testing.cluster_launcher import HOST, configuration, free_ports, running_cluster, wait_in_sync

NODES = (1, 2, 3)
SINGLE_RECORDS = 20
IN_FLIGHT = 8
SECONDS = 3.0


class Row(NamedTuple):
    round_trip_ms: int
    mbit_per_s: float
    batch_kb: int


ROWS = (Row(0, math.inf, 250), Row(20, math.inf, 250), Row(80, math.inf, 250), Row(80, 16, 250), Row(80, 2, 30))


class Network:
    """The links between the nodes. All connections between two nodes share the bandwidth of their link."""

    def __init__(self) -> None:
        self.row = ROWS[0]
        self._busy_until: dict[tuple[int, int], float] = defaultdict(float)

    async def serve(
        self, source: int, target: int, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
            responses, onward = await asyncio.open_connection(HOST, port)
            await asyncio.gather(
                self._relay((source, target), reader, onward), self._relay((target, source), responses, writer)
            )

    async def _relay(self, link: tuple[int, int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                arrival, data = await in_transit.get()
                await asyncio.sleep(arrival - time.monotonic())
                writer.write(data)

        delivery = asyncio.create_task(deliver())
        try:
            while data := await reader.read(65_536):
                sent_at = max(time.monotonic(), self._busy_until[link]) + len(data) * 8 / (self.row.mbit_per_s * 1e6)
                self._busy_until[link] = sent_at
                in_transit.put_nowait((sent_at + self.row.round_trip_ms / 2000, data))
                await asyncio.sleep(sent_at - time.monotonic())
        finally:
            delivery.cancel()
            writer.close()


async def measure(client: Client, row: Row) -> str:
    batch = [NewRecord(os.urandom(1000)) for _ in range(row.batch_kb)]
    latencies = []
    async with client.producer("load", max_batch_bytes=1_000_000) as producer:
        for _ in range(SINGLE_RECORDS):
            began = time.monotonic()
            await producer.send(bytes(100))
            latencies.append(time.monotonic() - began)
        began = time.monotonic()

        async def send_batches() -> int:
            sent = 0
            while time.monotonic() < began + SECONDS:
                sent += (await producer.send_batch(batch)).count
            return sent

        kilobytes = sum(await asyncio.gather(*(send_batches() for _ in range(IN_FLIGHT))))
        mb_per_s = kilobytes / 1000 / (time.monotonic() - began)
    (partition,) = (await client.admin.describe_topic("load")).partitions
    return f"one record {median(latencies) * 1000:.1f} ms, {mb_per_s:.2f} MB/s, {len(partition.in_sync)} in sync"


async def main(folder: Path) -> None:
    network = Network()
    relay_ports = dict(zip(permutations(NODES, 2), free_ports(6), strict=True))

    def relays_of(source: int) -> dict[int, Address]:
        return {target: Address(HOST, relay_ports[source, target]) for target in NODES if target != source}

    config = configuration("slow-links", folder, peer_overrides=relays_of)
    peer_ports = {node.id: node.peer_port for node in config.nodes}
    with ExitStack() as relays:
        for (source, target), port in relay_ports.items():
            serve = partial(network.serve, source, target, peer_ports[target])
            relays.enter_context(closing(await asyncio.start_server(serve, HOST, port)))
        async with running_cluster(LocalCluster(config)) as nodes, connect(nodes.bootstrap) as client:
            await client.admin.create_topic("load", partitions=1)
            for row in ROWS:
                await wait_in_sync(client, "load")
                network.row = row
                print(f"{row}: {await measure(client, row)}")


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        asyncio.run(main(Path(name)))
