"""A consumer group member in a separate process.

It prints the records that it receives, holds them until the test releases it, then commits and prints the outcome. It
also prints the partitions that are revoked or lost.
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial

import raftmq


async def main(bootstrap: str, topic: str, group: str) -> None:
    async with raftmq.connect(bootstrap) as client:
        consumer = client.consumer(
            topic, group=group, commit="manual", session_timeout_ms=3_000, client_id="held",
            on_revoked=partial(print, "revoked", flush=True), on_lost=partial(print, "lost", flush=True),
        )  # fmt: skip
        async with consumer:
            async for record in consumer:
                print("got", record.partition, record.offset, flush=True)
                await asyncio.to_thread(sys.stdin.readline)
                try:
                    await consumer.commit()
                except raftmq.RaftmqError as error:
                    print("refused", error.reason, flush=True)
                else:
                    print("committed", flush=True)


asyncio.run(main(*sys.argv[1:]))
