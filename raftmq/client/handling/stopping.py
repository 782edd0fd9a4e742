"""Decides when handlers stop getting messages: on an event, on a signal, or when nothing is left."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Literal, Protocol

from raftmq.errors import InvalidArgument, RaftmqError

type RunUntil = Literal["empty"] | None

POLL_S_MIN, POLL_S_MAX = 0.01, 0.25
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_former_handlers: dict[asyncio.Event, dict[signal.Signals, Any]] = {}
"""The signal handlers that each open `stop_on_signals` block has replaced, with the outermost block first."""
_masks_before_fork: dict[int, set[int]] = {}
"""The signal mask of each thread that is forking."""


class Drainable(Protocol):
    async def _progress_if_drained(self) -> object | None:
        """Return None while work is left, and otherwise a value that changes whenever more work is done."""


@asynccontextmanager
async def stop_event(
    stop: asyncio.Event | None, until: RunUntil, sources: Sequence[Drainable]
) -> AsyncIterator[asyncio.Event]:
    """Yield the event for the arguments `stop` and `until` of a method that runs handlers."""
    if until not in (None, "empty"):
        raise InvalidArgument(f'must be "empty" or None, not {until!r}', field="until")
    if not isinstance(stop, asyncio.Event | None):
        raise InvalidArgument(f"must be an asyncio.Event, not {stop!r}", field="stop")
    stop = stop or asyncio.Event()
    if until is None:
        yield stop
        return
    ended = asyncio.Event()
    drained = asyncio.create_task(_wait_until_drained(sources))
    waits = [drained, asyncio.create_task(stop.wait())]
    for wait in waits:
        wait.add_done_callback(lambda _: ended.set())
    try:
        yield ended
    finally:
        for wait in waits:
            wait.cancel()
    if drained.done():
        drained.result()


async def _wait_until_drained(sources: Sequence[Drainable]) -> None:
    """Wait for two equal rounds, because a handler may send to a partition that a round has already seen."""
    before = None
    pause_s = POLL_S_MIN
    while True:
        progress = [await _progress_of(source) for source in sources]
        if None in progress:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
        elif progress == before:
            return
        before = progress


async def _progress_of(source: Drainable) -> object | None:
    try:
        return await source._progress_if_drained()
    except RaftmqError as error:
        if not error.retriable:
            raise
        return None


@contextmanager
def stop_on_signals(loop: asyncio.AbstractEventLoop) -> Iterator[asyncio.Event]:
    """Yield an event of `loop` that SIGTERM and Ctrl-C set. After either, Ctrl-C has its former effect again.

    In a child of fork(), both have their former effect.
    """
    if threading.current_thread() is not threading.main_thread():
        raise InvalidArgument("is required outside the main thread, which alone gets signals", field="stop")
    stop = asyncio.Event()
    former = {number: signal.getsignal(number) or signal.SIG_DFL for number in STOP_SIGNALS}

    def on_signal(_number: int, _frame: object) -> None:
        signal.signal(signal.SIGINT, former[signal.SIGINT])
        loop.call_soon_threadsafe(stop.set)

    _former_handlers[stop] = former
    try:
        for number in STOP_SIGNALS:
            signal.signal(number, on_signal)
        yield stop
    finally:
        _set_handlers(former)
        _former_handlers.pop(stop, None)


def _set_handlers(handlers: dict[signal.Signals, Any]) -> None:
    for number, handler in handlers.items():
        signal.signal(number, handler)


def _block_signals() -> None:
    """Hold back the signals of a child until it has the former handlers. Python would discard an earlier one."""
    if _former_handlers:
        _masks_before_fork[threading.get_ident()] = set(signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS))


def _unblock_signals() -> None:
    if (mask := _masks_before_fork.pop(threading.get_ident(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _restore_signals_in_child() -> None:
    while _former_handlers:
        _set_handlers(_former_handlers.popitem()[1])
    _unblock_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_signals_in_child
    )


async def pause_unless_stopped(seconds: float, stop: asyncio.Event) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await stop.wait()
