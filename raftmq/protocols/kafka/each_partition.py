"""Runs the work of a request for each of its partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.session import Response

AT_ONCE = 1_000
"""The number of a request's partitions that start together."""


async def map_partitions(
    topics: Sequence[Any] | None,
    partitions: str,
    work: Callable[[str, Any], Awaitable[Response]],
    *,
    name: str = "name",
    responses: str = "partitions",
) -> list[Response]:
    """Run `work` for each partition of a request, and return the results by topic.

    Up to `AT_ONCE` start together, in order. `partitions`, `name` and `responses` are the
    field names of a topic in the request and the response.
    """
    named = [(getattr(topic, name), getattr(topic, partitions) or ()) for topic in topics or ()]
    wanted = [(topic, part) for topic, parts in named for part in parts]
    if len(wanted) == 1:  # it needs no task of its own
        results = [await work(*wanted[0])]
    else:
        results = []
        async for begin in iterate_with_pauses(range(0, len(wanted), AT_ONCE)):
            results += await asyncio.gather(*(work(topic, part) for topic, part in wanted[begin : begin + AT_ONCE]))
    done = iter(results)
    return [{name: topic, responses: [next(done) for _ in parts]} for topic, parts in named]
