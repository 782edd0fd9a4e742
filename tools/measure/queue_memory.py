"""Measures a node's memory for delayed messages and for ordering keys: ``python -m tools.measure.queue_memory``.

Each kind gets a new node. As in ``raftmq bench scale``, the result is the growth of the idle node's resident memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from raftmq.cli.commands.bench.bulk_data import append
from raftmq.cli.commands.bench.watched_node import watched_node
from raftmq.client import NewRecord
from raftmq.settings import QueueSettings

MESSAGES = 1_000_000
BATCH_MESSAGES = 1_000
QUIET_SECONDS = 40.0
"""An idle node has released its caches after this time."""
TIMEOUT_SECONDS = 600.0


async def measure(folder: Path, name: str, message: Callable[[int], NewRecord], *, is_ordered: bool) -> None:
    # A queue that must dead-letter expired messages on time reads its whole backlog without waiting for a worker.
    settings = QueueSettings(ordered_by_key=is_ordered, at_expiry="park")
    async with watched_node(folder, QUIET_SECONDS) as node:

        async def has_read_all() -> bool:
            _, (counts,) = await node.client.queues.describe_group("load", "work")
            return counts.ready + counts.waiting + counts.delayed == MESSAGES

        await node.client.admin.create_topic("load", partitions=1, queue_groups={"work": settings})
        empty = (await node.settle()).memory_bytes
        batches = (range(first, first + BATCH_MESSAGES) for first in range(0, MESSAGES, BATCH_MESSAGES))
        await append(node.client, "load", ([*map(message, numbers)] for numbers in batches))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not await has_read_all():  # noqa: ASYNC110
                await asyncio.sleep(1)
        running = (await node.settle()).memory_bytes - empty
        await node.stop(kill=True)
        await node.start(has_read_all)
        restarted = (await node.settle()).memory_bytes - empty
    print(f"{MESSAGES:,} {name}: {running / 1e6:.0f} MB, and {restarted / 1e6:.0f} MB after a restart")


async def main(folder: Path) -> None:
    await measure(folder, "delayed messages", lambda _: NewRecord(b"x", deliver_after_ms=3_600_000), is_ordered=False)
    await measure(folder, "ordering keys", lambda number: NewRecord(b"x", key=b"%d" % number), is_ordered=True)


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        asyncio.run(main(Path(name)))
