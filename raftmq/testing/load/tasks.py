"""Runs coroutines together, within a time limit, or in the background, without leaving tasks behind."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine, Iterable
from contextlib import asynccontextmanager
from typing import Any

Work = Coroutine[Any, Any, object]


@asynccontextmanager
async def run_in_background(works: Iterable[Work]) -> AsyncIterator[list[asyncio.Task[object]]]:
    """Run `works`, and those that the block adds to the list, until the block ends. Raises their first error then."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result


async def run_all(works: Iterable[Work]) -> None:
    """Wait for all `works`. The first error cancels the others, and is raised without an exception group."""
    async with run_in_background(works) as tasks:
        if tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)


async def wait_or_cancel(seconds: float, work: Awaitable[object]) -> bool:
    """Wait for `work`, or cancel it after `seconds`. Returns whether it finished."""
    try:
        async with asyncio.timeout(seconds):
            await work
    except TimeoutError:
        return False
    return True
