"""Awaits several pieces of work that may fail independently, without letting an expected error hide a bug."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from typing import cast

from raftmq.errors import RaftmqError


async def gather_results[T](work: Iterable[Awaitable[T]]) -> list[T | RaftmqError]:
    """Wait until all of `work` has ended, and return the result or the RaftmqError of each piece, in order.

    Any other error is raised instead, and a failed assertion comes before all others.
    """
    results = await asyncio.gather(*work, return_exceptions=True)
    errors = [result for result in results if isinstance(result, BaseException)]
    if unexpected := [error for error in errors if not isinstance(error, RaftmqError)]:
        raise next((error for error in unexpected if isinstance(error, AssertionError)), unexpected[0])
    return cast("list[T | RaftmqError]", results)
