"""Lets one test program, written with ``await``, run on the asynchronous and on the blocking client."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from traceback import walk_stack
from typing import Any

import raftmq
from raftmq.client import RetryPolicy
from tests.support.client.cluster import Cluster

CLIENT_SOURCE = str(Path(raftmq.client.__file__).parent)


class Interrupted(Exception):
    """A call was cancelled, or Ctrl-C was pressed during it."""


async def done(result: Any) -> Any:
    """Return the result of a call to either client."""
    return await result if inspect.iscoroutine(result) else result


@asynccontextmanager
async def block(manager: Any) -> AsyncIterator[Any]:
    """Enter the ``async with`` or ``with`` block of an object of either client."""
    if hasattr(manager, "__enter__"):
        with manager as entered:
            yield entered
    else:
        async with manager as entered:
            yield entered


async def following(iterator: Any) -> Any:
    return iterator.__next__() if hasattr(iterator, "__next__") else await anext(iterator)


async def interrupted_following(iterator: Any, moment: int) -> Any:
    """Like `following`, but raise Interrupted if the call is still running at its `moment`.

    For the asynchronous client, a moment is an iteration of the event loop. For the blocking one, it is a place in the
    client where Python may run a signal handler: the start of a function, or the return from a built-in one.
    """
    if hasattr(iterator, "__next__"):
        return _with_ctrl_c(iterator.__next__, moment)
    loop = asyncio.get_running_loop()
    is_waiting = True

    def count_down(left: int) -> None:
        if is_waiting and left:
            loop.call_soon(count_down, left - 1)
        elif is_waiting:
            timeout.reschedule(loop.time())

    try:
        async with asyncio.timeout(None) as timeout:
            loop.call_soon(count_down, moment)
            return await anext(iterator)
    except TimeoutError:
        raise Interrupted from None
    finally:
        is_waiting = False


def _with_ctrl_c(call: Callable[[], Any], moment: int) -> Any:
    def count_down(frame: Any, event: str, _: object) -> None:
        nonlocal moment
        if event in ("call", "c_return") and frame.f_code.co_filename.startswith(CLIENT_SOURCE):
            moment -= 1
            # Python discards an exception in a finalizer, which the garbage collector may run at any moment.
            if moment < 0 and all(caller.f_code.co_name != "__del__" for caller, _ in walk_stack(frame)):
                raise KeyboardInterrupt

    sys.setprofile(count_down)
    try:
        return call()
    except KeyboardInterrupt:
        raise Interrupted from None
    finally:
        sys.setprofile(None)


async def on_client[T](kind: str, cluster: Cluster, program: Callable[[Any], Awaitable[T]]) -> T:
    """Run `program` with a client of this kind. With the blocking one it runs on a thread, and must never suspend."""
    retry = RetryPolicy(initial_ms=1, max_ms=2)

    async def connected(connect: Any) -> T:
        async with block(connect(cluster.addresses, retry=retry)) as client:
            return await program(client)

    def on_thread() -> T:
        try:
            connected(raftmq.blocking.connect).send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("the program has waited for the event loop")

    return await asyncio.to_thread(on_thread) if kind == "blocking" else await connected(raftmq.connect)
