"""Checks what release 0.8.0 added: large records that were written directly to segment files."""

from __future__ import annotations

import raftmq


async def check(client: raftmq.Client) -> None:
    async with client.consumer("scans", start="earliest", until="high_watermark") as consumer:
        records = [(record.key, record.value) async for record in consumer]
    assert records == [(b"scan-%d" % n, b"%04d" % n * (100_000 if n % 2 else 1)) for n in range(9)]
    await client.admin.delete_topic("scans")
