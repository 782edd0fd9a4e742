"""Helpers for a mirror's requests: which errors to retry, and how many requests to run concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from raftmq.common.gathering import gather_results
from raftmq.errors import DeadlineExceeded, RaftmqError, UnknownPartition, UnknownTopic

TIMEOUT_MS = 15_000
CONCURRENCY = 32


def is_transient(error: RaftmqError) -> bool:
    """Return whether a mirror should retry after this error. That includes unknown topics and partitions, because a
    node's metadata may lag. The mirror detects a deleted topic from the list of topics instead.
    """
    return error.retriable or isinstance(error, DeadlineExceeded | UnknownTopic | UnknownPartition)


async def map_concurrently[T, R](items: Iterable[T], call: Callable[[T], Awaitable[R]]) -> list[R]:
    """Return the results of `call` for all items, with a limited number in flight.

    A failure does not keep the other calls from running. Afterwards the first error is raised, or the first one that
    is not transient. An error that is not a RaftmqError comes before both.
    """
    slots = asyncio.Semaphore(CONCURRENCY)

    async def call_with_slot(item: T) -> R:
        async with slots:
            return await call(item)

    results = await gather_results(map(call_with_slot, items))
    if errors := [result for result in results if isinstance(result, RaftmqError)]:
        raise min(errors, key=is_transient)
    return [result for result in results if not isinstance(result, RaftmqError)]
