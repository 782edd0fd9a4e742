"""Sends records so that the caller learns of every way in which a send can end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from raftmq.errors import RaftmqError


class Abort(Exception):
    """Raised inside a transaction's block to abort the transaction."""


async def track_send[Receipt](
    enqueue: Awaitable[asyncio.Future[Receipt]],
    on_receipt: Callable[[Receipt], None],
    on_error: Callable[[BaseException], None],
) -> asyncio.Future[Receipt]:
    """Await a call such as ``Producer.enqueue``, and return its future, whose result goes to one of the callbacks.

    An error of the call itself also goes to `on_error`, and is then raised. A cancelled future counts as an error.
    """

    def report(done: asyncio.Future[Receipt]) -> None:
        if (error := asyncio.CancelledError() if done.cancelled() else done.exception()) is not None:
            on_error(error)
        else:
            on_receipt(done.result())

    try:
        receipt = await enqueue
    except RaftmqError as error:
        on_error(error)
        raise
    receipt.add_done_callback(report)
    return receipt
