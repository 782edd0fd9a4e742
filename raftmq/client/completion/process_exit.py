"""Closes what a program has left open when the interpreter exits, and makes the process fail if a record is lost.

Nothing can run if the process is killed, or ends with ``os._exit``.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from traceback import format_exception_only
from typing import Protocol

from raftmq.errors import RaftmqError


class Unclosed(Protocol):
    async def close(self) -> None: ...
    def unfinished_error(self) -> RaftmqError | None: ...


_unclosed: dict[Unclosed, asyncio.AbstractEventLoop] = {}
_hidden_failures: deque[Callable[[], RaftmqError | None]] = deque(maxlen=100)
"""Each returns the error of a closed producer's failure, unless the program has taken it by now."""
_registered_in = 0
"""The id of the process that has registered the handler. A forked child inherits objects that are not its own."""


class _ExitHandler:
    """Runs once more when ``atexit`` drops it, which is after all exit handlers. They may have left something open too,
    and ``atexit`` does not call a handler that one of them has registered by importing raftmq.
    """

    def __call__(self) -> None:
        _close_all()

    __del__ = __call__


def _register() -> None:
    global _registered_in
    if _registered_in != os.getpid():
        _registered_in = os.getpid()
        _unclosed.clear()
        _hidden_failures.clear()
        atexit.register(_ExitHandler())


def watch(objects: Unclosed, loop: asyncio.AbstractEventLoop) -> None:
    _register()
    _unclosed[objects] = loop


def remember(find_error: Callable[[], RaftmqError | None]) -> None:
    if find_error() is not None:
        _hidden_failures.append(find_error)


def forget(objects: Unclosed) -> None:
    _unclosed.pop(objects, None)


def _close_all() -> None:
    if _registered_in != os.getpid():
        return
    errors = [error for objects, loop in list(_unclosed.items()) if (error := _close(objects, loop)) is not None]
    errors += filter(None, (find_error() for find_error in _hidden_failures))
    _unclosed.clear()
    _hidden_failures.clear()
    for error in errors:
        print("raftmq: the program has ended with unfinished work:", *format_exception_only(error), file=sys.stderr)
    if errors:
        _fail_process()


def _close(objects: Unclosed, loop: asyncio.AbstractEventLoop) -> RaftmqError | None:
    """Close `objects` if their event loop can still run, and return the error of what could not be finished."""
    try:
        with suppress(KeyboardInterrupt):  # the user will not wait for the cluster
            if loop.is_running():
                asyncio.run_coroutine_threadsafe(objects.close(), loop).result()
            elif not loop.is_closed():
                loop.run_until_complete(objects.close())
    except RaftmqError as error:
        return error
    return objects.unfinished_error()


class _FailedExit:
    """Ends the process with status 1 when it is destroyed."""

    def __del__(self, exit_now: object = os._exit) -> None:
        exit_now(1)  # type: ignore[operator]


def _fail_process() -> None:
    """Make the exit status 1, which only ``os._exit`` can do by now.

    That must wait until the program's other exit handlers have run and its files are flushed. The interpreter clears
    the module ``sys`` last. A child of ``multiprocessing`` clears nothing, and is at its end already.
    """
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        sys.stdout.flush()
        os._exit(1)
    if "_raftmq_failed_exit" not in vars(sys):
        vars(sys)["_raftmq_failed_exit"] = _FailedExit()


_register()  # as early as possible, so that it runs after the program's own exit handlers
