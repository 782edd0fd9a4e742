"""Lets a ``threading.Event`` stop the handlers that the client's event loop runs."""

from __future__ import annotations

import asyncio
import threading
from typing import Literal

from raftmq.errors import InvalidArgument

POLL_S = 0.05


class _ThreadEvent(asyncio.Event):
    """Stands for a ``threading.Event``. It polls, because a thread that waited for it could not be ended."""

    def __init__(self, event: threading.Event) -> None:
        super().__init__()
        self._event = event

    def is_set(self) -> bool:
        return self._event.is_set()

    def set(self) -> None:
        self._event.set()

    async def wait(self) -> Literal[True]:
        while not self._event.is_set():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return True


def for_event_loop(stop: threading.Event | None) -> asyncio.Event:
    if stop is None:
        return asyncio.Event()
    if not isinstance(stop, threading.Event):
        raise InvalidArgument(f"must be a threading.Event, not {stop!r}", field="stop")
    return _ThreadEvent(stop)
