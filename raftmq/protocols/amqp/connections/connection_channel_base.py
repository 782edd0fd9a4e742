"""Base classes of AMQP connections and channels, with the methods that their channels, publishers and consumers use.

Connection ──owns──> Channel ──owns──> ChannelPublisher, ChannelSubscriber
BaseConnection <──── BaseChannel <──── both
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any

from raftmq.node.client_context import ClientActivity
from raftmq.protocols.amqp.connections.flow_control import FlowControl
from raftmq.protocols.amqp.node_services import AmqpNode
from raftmq.protocols.amqp.session import AmqpSession
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.methods import METHOD
from raftmq.protocols.listener import UNAUTHENTICATED_BYTES


class BaseConnection(FlowControl, ABC):
    """The interface of an AMQP connection that its channels use."""

    session: AmqpSession
    activity: ClientActivity

    def __init__(self, node: AmqpNode) -> None:
        super().__init__(node.context)
        self.node = node
        self.frame_bytes = UNAUTHENTICATED_BYTES
        """The largest frame that either side may send."""
        self.quota_credit = 1
        """The number of messages that the client's quota allows now, judging by the size of the latest ones."""

    @abstractmethod
    def has_client_capability(self, capability: str) -> bool:
        """Return whether the client announced this AMQP capability in the handshake."""

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task whose audit events carry the client's address."""

    @abstractmethod
    def on_frame(self, kind: int, number: int, payload: bytes) -> None:
        """Handle a frame that has arrived for the channel `number`."""

    @abstractmethod
    def write_message(self, frames: bytes, count: int = 1) -> None:
        """Send the frames of `count` messages, and charge them to the client's quota."""

    @abstractmethod
    def has(self, channel: BaseChannel) -> bool:
        """Return whether `channel` is still registered under its channel number."""

    @abstractmethod
    def remove(self, channel: BaseChannel) -> None:
        """Unregister a closed channel, so that its channel number can be reused."""

    @abstractmethod
    def add_exclusive_queue(self, queue: MemoryQueue) -> None:
        """Register an exclusive queue, so that it is deleted when this connection closes."""

    @abstractmethod
    def log_error(self, error: AmqpError) -> None:
        """Log why a channel or the connection was closed, at most once a minute for each host and reply code."""

    @abstractmethod
    def close_with(self, error: AmqpError, method: bytes = b"") -> None:
        """Close the connection with an error. `method` holds the AMQP class id and method id of the request that
        failed.
        """

    @abstractmethod
    def close_after_bug(self, error: Exception) -> None:
        """Log an unexpected exception, and close the connection with INTERNAL_ERROR."""


class BaseChannel(ABC):
    """The base class of an AMQP channel. It sends methods to the client, and holds the state that publishing and
    consuming share.
    """

    def __init__(self, connection: BaseConnection, number: int) -> None:
        self.connection = connection
        self.number = number
        self.is_open = True
        self.busy: asyncio.Task[None] | None = None
        """The task that handles a frame which is waiting for the cluster. Later frames wait for this task."""
        self.reply_queue = b""
        """The queue for direct reply-to, while the channel consumes it."""
        self._deferred_frames: list[bytes] = []

    @abstractmethod
    def close_with(self, error: AmqpError, method: bytes = b"") -> None:
        """Close the channel or the connection, as the reply code demands. `method` identifies the failed method."""

    def send(self, name: str, /, **values: Any) -> None:
        """Send a method unless the channel is closed. Some clients treat even a late confirm as an error."""
        if self.is_open:
            self.connection.write(methods.frame(METHOD, self.number, methods.encode(name, **values)))

    def reply(self, request: object, name: str, /, **values: Any) -> None:
        if not getattr(request, "no_wait", False):
            self.send(name, **values)

    def send_content(self, method: bytes, properties: bytes, body: bytes) -> None:
        if self.is_open:
            self.connection.write_message(
                methods.content_frames(self.number, method, properties, body, self.connection.frame_bytes)
            )

    def send_when_idle(self, name: str, /, **values: Any) -> None:
        self._deferred_frames.append(methods.frame(METHOD, self.number, methods.encode(name, **values)))
        if self.busy is None:
            self._send_deferred_frames()

    def _send_deferred_frames(self) -> None:
        notices = self._deferred_frames
        self._deferred_frames = []
        if notices and self.is_open:
            self.connection.write(b"".join(notices))
