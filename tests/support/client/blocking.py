"""Runs test code against the blocking client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import raftmq
from raftmq.client.blocking import BlockingClient
from tests.support.client.cluster import Cluster


async def program[T](cluster: Cluster, work: Callable[[BlockingClient], T]) -> T:
    """Run `work` with a blocking client in a thread that has no event loop."""

    def main() -> T:
        with raftmq.blocking.connect(cluster.addresses) as client:
            return work(client)

    return await asyncio.to_thread(main)
