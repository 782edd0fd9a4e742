"""Turns the futures of the client's event loop into futures for which any thread can wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial, wraps
from typing import Any, Concatenate


def with_thread_future[**P, R](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, asyncio.Future[R]]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, Future[R]]]:
    """Wrap a method that returns a future. The new future cannot be cancelled, because the work cannot be withdrawn."""

    @wraps(method)
    async def call(owner: Any, /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        source = await getattr(owner, method.__name__)(*args, **kwargs)  # a traced producer overrides the method
        target: Future[R] = Future()
        target.set_running_or_notify_cancel()
        source.add_done_callback(partial(_copy_outcome, target))
        return target

    return call


def _copy_outcome[R](target: Future[R], source: asyncio.Future[R]) -> None:
    if (error := source.exception()) is None:
        target.set_result(source.result())
    else:
        target.set_exception(error)
