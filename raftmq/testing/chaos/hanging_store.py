"""An experiment in which the object store of a tiered topic hangs while clients need it.

    producer, worker, reader ──> three nodes ──> SeaweedFS, stopped with SIGSTOP

The worker and the reader start during the hang, on a backlog that has left the disks. Leases are short, and a second
delivery would make a dead letter. The other experiments' engine has no object store, so this one runs on its own.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from unittest.mock import patch

from raftmq.client import Client, connect
from raftmq.config import ClusterConfig
from raftmq.config.models import Limits, TieredStorage
from raftmq.errors import LeaseExpired, RaftmqError
from raftmq.settings import QueueSettings
from raftmq.testing import seaweedfs
from raftmq.testing.cluster_launcher import (
    PORTS,
    NodeProcesses,
    bootstrap_addresses,
    configuration,
    free_ports,
    running_cluster,
)

TOPIC = "orders"
QUEUE_GROUP = "shipping"
RECORD_BYTES = 2_000
SEGMENT_BYTES = 64_000
BACKLOG_BYTES = 1_000_000
LEASE_MS = 3_000
HANG_S = 40.0
LIMIT_S = 300.0
"""The time after which a run that has not finished fails."""
_POLL_S = 0.2


@dataclass(slots=True)
class HangingStoreHistory:
    """What the clients observed. Records are numbered from 0."""

    acknowledged: list[int] = field(default_factory=list)
    failed_produces: int = 0
    produced_in_hang: int = 0
    elections: int = 0
    was_blocked: bool = False
    """Whether the reader was still waiting at the end of the hang, which proves that it needed the store."""
    deliveries: list[tuple[int, int]] = field(default_factory=list)
    """The number and the attempt of each delivery."""
    dead_letters: int = 0
    read: list[int] = field(default_factory=list)

    def violations(self) -> list[str]:
        """Return a sentence for each property that does not hold."""
        counts = {
            "produce calls failed": self.failed_produces,
            "elections took place during the hang": self.elections,
            "messages became dead letters": self.dead_letters,
            "deliveries were not first attempts": sum(attempt > 1 for _, attempt in self.deliveries),
            "messages were never delivered": len(set(self.acknowledged) - {number for number, _ in self.deliveries}),
            "records were lost": len(set(self.acknowledged) - set(self.read)),
            "records were read twice or out of order": sum(map(int.__ge__, self.read, self.read[1:], strict=False)),
        }
        return [f"{number} {what}" for what, number in counts.items() if number]

    def summary(self) -> str:
        return (
            f"{len(self.acknowledged)} records were produced, {self.produced_in_hang} of them while the store hung. "
            f"{len(self.read)} were read back, and {len(self.deliveries)} were delivered."
        )


async def run(
    folder: Path,
    weed: str,
    launch: Callable[[ClusterConfig], NodeProcesses],
    note: Callable[[str], None],
    ports: range = PORTS,
) -> HangingStoreHistory:
    """Run the experiment in `folder`, and report each step through `note`. Raises TimeoutError."""
    history = HangingStoreHistory()
    tiered = TieredStorage(
        url=f"s3://{seaweedfs.BUCKET}/tiered", segment_bytes=SEGMENT_BYTES, request_timeout_ms=10_000
    )
    with (
        seaweedfs.running_seaweedfs(weed, folder / "store", free_ports(seaweedfs.PORT_COUNT, ports)) as store,
        patch.dict(os.environ, store.environment),
    ):
        config = configuration("tiered", folder, within=ports)
        config = config.model_copy(update={"tiered_storage": tiered, "limits": Limits(tail_cache_bytes=SEGMENT_BYTES)})
        async with (
            asyncio.timeout(LIMIT_S),
            running_cluster(launch(config)) as cluster,
            connect(bootstrap_addresses(cluster)) as client,
        ):
            await client.admin.create_topic(TOPIC, partitions=1, tiered=True, local_retention_bytes=SEGMENT_BYTES)
            await client.queues.set_group(TOPIC, QUEUE_GROUP, QueueSettings(start="earliest", deliveries_max=1))
            async with asyncio.TaskGroup() as tasks:
                stop = asyncio.Event()
                producing = tasks.create_task(_produce(client, history, stop))
                await _wait_until_uploaded(client, BACKLOG_BYTES)
                before, (bounds,) = len(history.acknowledged), await client.list_offsets(TOPIC)
                os.kill(store.pid, signal.SIGSTOP)
                note(f"the store hangs for {HANG_S:g} s")
                working = tasks.create_task(_run_queue_worker(client, history))
                reading = tasks.create_task(_read(client))
                await asyncio.sleep(HANG_S)
                history.was_blocked, history.produced_in_hang = not reading.done(), len(history.acknowledged) - before
                history.elections = (await client.list_offsets(TOPIC))[0].leader_epoch - bounds.leader_epoch
                os.kill(store.pid, signal.SIGCONT)
                note("the store is back")
                stop.set()
                await producing
                while (counts := (await client.queues.describe_group(TOPIC, QUEUE_GROUP))[1][0]).backlog:  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
                history.dead_letters = counts.parked
                working.cancel()
            await _wait_until_uploaded(client, len(history.acknowledged) * RECORD_BYTES - 4 * SEGMENT_BYTES)
            leader = (await client.admin.describe_topic(TOPIC)).partitions[0].leader
            await cluster.kill(next(node for node in cluster.nodes if node == leader))
            note("uploads have caught up: killed the leader")
            history.read = await _read(client)
    return history


async def _wait_until_uploaded(client: Client, size: int) -> None:
    while (topic_size := await client.monitoring.topic_size(TOPIC)) is None or topic_size.remote_bytes < size:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)


async def _produce(client: Client, history: HangingStoreHistory, stop: asyncio.Event) -> None:
    async with client.producer(TOPIC) as producer:
        for number in count():
            try:
                await producer.send(b"%0*d" % (RECORD_BYTES, number))
                history.acknowledged.append(number)
            except RaftmqError:
                history.failed_produces += 1
            if stop.is_set():
                return
            await asyncio.sleep(0.01)


async def _run_queue_worker(client: Client, history: HangingStoreHistory) -> None:
    async with client.queue(TOPIC, QUEUE_GROUP, lease_ms=LEASE_MS, prefetch=10) as worker:
        async for message in worker:
            history.deliveries.append((int(message.value or b""), message.attempt))
            with suppress(LeaseExpired):  # the message is then a dead letter, and is counted as one
                await message.ack()


async def _read(client: Client) -> list[int]:
    async with client.consumer(TOPIC, start="earliest", until="high_watermark") as reader:
        return [int(record.value or b"") async for record in reader]
