"""Reports the activity of a Kafka, AMQP or SQS connection to the ``raftmq.v1.Connections`` service."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftmq.node.client_context import ClientActivity
from raftmq.node.net.tcp_progress import progress_of
from raftmq.node.net.tls_sniffing import address_of, original_peer, port_of


class TransportActivity(ClientActivity):
    """The activity record of a client that is connected through the asyncio transport `transport`.

    `identity` returns its user and name, if the connection keeps them itself.
    """

    def __init__(
        self,
        protocol: str,
        transport: asyncio.BaseTransport,
        disconnect: Callable[[str], None],
        identity: Callable[[], tuple[str, str]] | None = None,
    ) -> None:
        host, port, *_ = transport.get_extra_info("peername") or ("?", 0)
        peer = original_peer(f"ipv4:{host}:{port}")
        super().__init__(protocol, address_of(peer), port_of(peer), disconnect)
        self._identity = identity
        self._transport = transport

    def identity(self) -> tuple[str, str]:
        return super().identity() if self._identity is None else self._identity()

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def sent_bytes(self) -> int | None:
        return progress_of(self._transport.get_extra_info("socket")).sent_bytes

    def received_bytes(self) -> int | None:
        return progress_of(self._transport.get_extra_info("socket")).received_bytes
