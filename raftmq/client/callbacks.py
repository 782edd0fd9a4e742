"""Calls application callbacks, which may be coroutine functions or plain functions."""

from __future__ import annotations

import inspect
from collections.abc import Callable


def is_async(function: Callable[..., object]) -> bool:
    """Return whether `function` is an ``async def``, a method or ``partial`` of one, or an object with an asynchronous
    ``__call__``.
    """
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


async def call(function: Callable[..., object], *args: object) -> None:
    """Call a plain or coroutine function in the event loop. A plain function must not block, and may return an
    awaitable.
    """
    result = function(*args)
    if inspect.isawaitable(result):
        await result
