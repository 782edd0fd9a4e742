"""The gRPC call that carries a queue link, as a ``Duplex`` for either side.

The dialer's first message names it and its cluster. The response headers say that the listener has accepted the link.
"""

from __future__ import annotations

from collections.abc import Callable

from google.protobuf.message import DecodeError

from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.internal.v1.queue_links_pb2 import LinkRequests
from raftmq.node.io_interfaces import AcceptDuplex, DuplexReceiver
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.transport.wire.headers import Headers
from raftmq.node.transport.wire.inbound import InboundCall, InboundConnection
from raftmq.node.transport.wire.outbound import OutboundCall, OutboundConnection

QUEUE_LINK = "/raftmq.internal.v1.Peer/QueueLink"


class OutboundLink(OutboundCall):
    def __init__(self, connection: OutboundConnection, hello: LinkRequests) -> None:
        super().__init__(connection, QUEUE_LINK)
        self._receiver: DuplexReceiver | None = None
        self.send(hello.SerializeToString())

    async def open(self, accept: AcceptDuplex) -> None:
        """Wait until the listener has accepted the link, and pass it to `accept`. Raises ConnectionError."""
        try:
            while self.headers is None and self.status is None:
                await self.wait_for_event()
            if self.status is not None or not self.is_open:
                raise ConnectionError("the link was refused")
        except BaseException:
            self.cancel()
            raise
        self._receiver = accept(self)

    def close(self) -> None:
        self.cancel()
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.on_closed()

    def on_message(self, message: bytes) -> None:
        if self._receiver is not None:
            self._receiver.on_message(message)

    def on_end(self, trailers: Headers) -> None:
        super().on_end(trailers)
        self.close()

    def on_unreadable_data(self, error: RaftmqError) -> None:
        super().on_unreadable_data(error)
        self.close()

    def on_failure(self, reason: str) -> None:
        super().on_failure(reason)
        self.close()


class InboundLink(InboundCall):
    """`admit` checks the first message and returns the receiver of the others. `check` is called before each of those,
    because a node loses its access when it is removed. Both raise RaftmqError."""

    def __init__(
        self,
        connection: InboundConnection,
        number: int,
        counts: CallCounts,
        admit: Callable[[LinkRequests, InboundLink], DuplexReceiver],
        check: Callable[[InboundConnection], None],
    ) -> None:
        super().__init__(connection, number, QUEUE_LINK, counts)
        self._admit = admit
        self._check = check
        self._receiver: DuplexReceiver | None = None

    def close(self) -> None:
        self.finish()

    def finish(self, error: Exception | None = None) -> None:
        super().finish(error)
        self.cancel()  # The status would otherwise wait behind data that the dialer may never read.
        self._tell_receiver()

    def on_message(self, message: bytes) -> None:
        try:
            if self._receiver is None:
                self._receiver = self._admit(LinkRequests.FromString(message), self)
                self.cancel_arrival_timeout()
                self.begin()
            else:
                self._check(self.connection)
                self._receiver.on_message(message)
        except DecodeError:
            self.finish(InvalidArgument("the request cannot be parsed"))
        except Exception as error:  # noqa: BLE001  the edge of the process
            self.finish(error)

    def on_end(self, trailers: Headers) -> None:
        self.finish()

    def on_failure(self, reason: str) -> None:
        super().on_failure(reason)
        self._tell_receiver()

    def _tell_receiver(self) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.on_closed()
