"""The table of peer methods: the internal calls that nodes make to each other through ``Peer.Forward``.

Each part of a node lists its own methods in an attribute ``peer_methods``, and ``wiring.NodeCore`` joins these
tables. The names of the methods are on the wire, so a released name never changes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from google.protobuf.message import DecodeError

from raftmq.errors import InvalidArgument, Unimplemented

PeerHandler = Callable[[bytes, int], Awaitable[bytes]]
"""A handler takes the serialized request and the caller's timeout in milliseconds, and returns the response."""

NAME_SHOWN = 100
"""An error repeats at most this many characters of an unknown method's name."""


class PeerMethods:
    """Maps the names of peer methods to their handlers."""

    def __init__(self, handlers: Mapping[str, PeerHandler]) -> None:
        self._handlers = dict(handlers)

    @classmethod
    def joined(cls, *tables: PeerMethods) -> PeerMethods:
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

        Raises Unimplemented for an unknown method, which is how a newer node recognizes an older one, InvalidArgument
        for a malformed request, and any RaftmqError of the handler.
        """
        handler = self._handlers.get(method)
        if handler is None:
            raise Unimplemented(f"this node does not implement the node-to-node method {method[:NAME_SHOWN]}")
        try:
            return await handler(request, timeout_ms)
        except DecodeError:
            raise InvalidArgument(f"the request for {method} cannot be parsed") from None
