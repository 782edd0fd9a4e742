"""The table of peer methods: the internal calls that nodes make to each other through ``Peer.Forward``.

Each part of a node declares its methods as `PeerMethod`, and lists their handlers in an attribute ``peer_methods``.
``wiring.NodeCore`` joins these tables. The names of the methods are on the wire, so a released name never
changes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol, Self

from google.protobuf.message import DecodeError

from raftmq.errors import InvalidArgument, Unimplemented

PeerHandler = Callable[[bytes, int], Awaitable[bytes]]
"""A handler takes the serialized request and the caller's timeout in milliseconds, and returns the response."""
Send = Callable[[str, bytes, int], Awaitable[bytes]]
"""Delivers a serialized call to one node: ``partial(forward, node)``, or `PeerMethods.call` for this node."""

NAME_SHOWN = 100
"""An error repeats at most this many characters of an unknown method's name."""


class Payload(Protocol):
    """A protobuf message, or another value that is serialized by methods of the same names."""

    def SerializeToString(self) -> bytes: ...
    @classmethod
    def FromString(cls, data: bytes, /) -> Self: ...


@dataclass(frozen=True)
class PeerMethod[RequestT: Payload, ResponseT: Payload]:
    name: str
    request: type[RequestT]
    response: type[ResponseT]

    async def call(self, send: Send, request: RequestT, timeout_ms: int) -> ResponseT:
        return self.response.FromString(await send(self.name, request.SerializeToString(), timeout_ms))

    def handled_by(self, handler: Callable[[RequestT, int], Awaitable[ResponseT]]) -> PeerMethods:
        """Return a table with this one method. `handler` takes the request and the caller's timeout in milliseconds."""

        async def handle(data: bytes, timeout_ms: int) -> bytes:
            return (await handler(self.request.FromString(data), timeout_ms)).SerializeToString()

        return PeerMethods({self.name: handle})


class PeerMethods:
    """Maps the names of peer methods to their handlers."""

    def __init__(self, handlers: Mapping[str, PeerHandler]) -> None:
        self._handlers = dict(handlers)

    @classmethod
    def merge(cls, *tables: PeerMethods) -> PeerMethods:
        """Return one table with the methods of all `tables`."""
        joined = cls({})
        for table in tables:
            joined.include(table)
        return joined

    def include(self, table: PeerMethods) -> None:
        """Add the methods of `table`. No method may be registered twice."""
        duplicates = self._handlers.keys() & table._handlers.keys()
        assert not duplicates, f"peer methods are registered twice: {sorted(duplicates)}"
        self._handlers.update(table._handlers)

    async def call(self, method: str, request: bytes, timeout_ms: int) -> bytes:
        """Run the handler of `method`, and return its response.

        Raises Unimplemented for an unknown method, InvalidArgument
        for a malformed request, and any RaftmqError of the handler.
        """
        handler = self._handlers.get(method)
        if handler is None:
            raise Unimplemented(f"this node does not implement the node-to-node method {method[:NAME_SHOWN]}")
        try:
            return await handler(request, timeout_ms)
        except DecodeError:
            raise InvalidArgument(f"the request for {method} cannot be parsed") from None
