"""Keeps long requests and bursts of requests from monopolising the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

T = TypeVar("T")
TURN_S = 0.01
"""How long one request may run before it yields to the event loop."""


async def in_turn(items: Iterable[T] | None) -> AsyncIterator[T]:
    """Iterate over `items`, yielding to the event loop every ``TURN_S``. Use it for loops whose body may never
    await."""
    loop = asyncio.get_running_loop()
    until = loop.time() + TURN_S
    for item in items or ():
        yield item
        if loop.time() > until:
            await asyncio.sleep(0)
            until = loop.time() + TURN_S


class Turnstile:
    """Lets at most `most` tasks proceed in each pass of the event loop, in order of arrival. Thousands at once would
    delay a leader's heartbeats until it is replaced."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._passed = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def turn(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._passed:
            loop.call_soon(self._next_pass)
        if self._passed < self._most:
            self._passed += 1
        else:
            self._waiting.append(waiter := loop.create_future())
            await waiter

    def _next_pass(self) -> None:
        self._passed = 0
        while self._waiting and self._passed < self._most:
            if not (waiter := self._waiting.popleft()).done():
                waiter.set_result(None)
                self._passed += 1
        if self._passed:
            asyncio.get_running_loop().call_soon(self._next_pass)
