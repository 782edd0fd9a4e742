"""Collects what one end of a queue link sends in one pass of the event loop, and connects a node to itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

from google.protobuf.message import Message

from raftmq.node.io_interfaces import AcceptDuplex, Duplex, DuplexReceiver

FRAME_BYTES = 1024 * 1024
"""A frame with this many bytes of records and tokens takes no more of them."""


class FrameWriter[FrameT: Message]:
    def __init__(self, duplex: Duplex, new_frame: Callable[[], FrameT]) -> None:
        self._duplex = duplex
        self._new_frame = new_frame
        self._frame: FrameT | None = None
        self._bytes = 0
        self._context = Context()

    @property
    def has_room(self) -> bool:
        """Whether records may be added. Senders that obey this buffer about two frames, however slow the link is."""
        return self._bytes < FRAME_BYTES and self._duplex.has_room

    def frame(self, size: int = 0) -> FrameT:
        """Return the frame that is sent after this pass, to which the caller adds about `size` bytes."""
        if self._frame is None:
            self._frame = self._new_frame()
            asyncio.get_running_loop().call_soon(self._send, self._frame, context=self._context)
        self._bytes += size
        return self._frame

    def _send(self, frame: FrameT) -> None:
        self._frame = None
        self._bytes = 0
        self._duplex.send(frame.SerializeToString())


class Loopback:
    """One end of a duplex stream within this process. A message arrives within ``send``."""

    has_room = True

    def __init__(self) -> None:
        self._receiver: DuplexReceiver | None = None
        self._other_end = self

    @classmethod
    def connect(cls, dialer: AcceptDuplex, listener: AcceptDuplex) -> None:
        near = cls()
        far = cls()
        near._other_end = far
        far._other_end = near
        far._receiver = listener(far)
        near._receiver = dialer(near)

    def send(self, message: bytes) -> None:
        if (receiver := self._other_end._receiver) is not None:
            receiver.on_message(message)

    def close(self) -> None:
        for end in (self, self._other_end):
            receiver, end._receiver = end._receiver, None
            if receiver is not None:
                receiver.on_closed()
