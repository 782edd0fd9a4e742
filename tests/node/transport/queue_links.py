"""The two ends of a queue link between test nodes."""

from __future__ import annotations

import asyncio

from .nodes import TIMEOUT_S

CLOSED = object()


class LinkEnd:
    def __init__(self):
        self.events = asyncio.Queue()

    def accept(self, duplex):
        self.duplex = duplex
        return self

    def accept_from(self, node, duplex):
        self.caller = node
        return self.accept(duplex)

    def on_message(self, message):
        self.events.put_nowait(message)

    def on_closed(self):
        self.events.put_nowait(CLOSED)

    async def next(self):
        return await asyncio.wait_for(self.events.get(), TIMEOUT_S)


async def open_link(source, target):
    """Return the dialer's end and the listener's end of a new link."""
    dialer = LinkEnd()
    listener = LinkEnd()
    target.server.accept_queue_link = listener.accept_from
    await source.transport.open_queue_link(target.id, dialer.accept)
    return dialer, listener
