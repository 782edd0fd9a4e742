"""The virtual host "/" on one node: its parts put together, and what other nodes ask of them.

Every node of a cluster with an `amqp_port` has one, also a node without such a port: it may lead a queue's partition,
and then sends its dead letters.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftmq.core.metadata import features
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.context import PAUSE_S, Parts
from raftmq.protocols.amqp.dead_letters import DeadLetterRoutes
from raftmq.protocols.amqp.errors import Code, Refusal
from raftmq.protocols.amqp.queues import Queues
from raftmq.protocols.amqp.routing import Routes
from raftmq.protocols.amqp.topology import Topology
from raftmq.protocols.amqp.transient.directory import Directory
from raftmq.protocols.amqp.transient.gossip import TELL, Telling
from raftmq.protocols.amqp.transient.remote_client import CALL, PUT
from raftmq.protocols.amqp.transient.remote_server import Guests

if TYPE_CHECKING:
    from raftmq.protocols.amqp.connection import Connection


class VirtualHost:
    def __init__(self, parts: Parts) -> None:
        self.parts = parts
        self.connections: set[Connection] = set()
        directory = Directory(parts.cluster.node_id)
        self.telling = Telling(parts, directory)
        self.queues = Queues(parts, directory, self.telling)
        self.routes = Routes(parts, directory, self.queues)
        self.topology = Topology(parts, directory, self.telling, self.queues)
        self.dead_letters = DeadLetterRoutes(parts, self.routes)
        self.queues.bury, self.queues.unbound = self.dead_letters.bury, self.topology.unbound
        self.telling.on_metadata = self._follow
        parts.view.temporary_queues = self.queues.listed
        self._guests = Guests(parts, self.queues)
        self._image = MetadataImage()
        self._ready = asyncio.Event()

    async def run(self) -> None:
        """Follow the cluster's metadata, until cancelled."""
        cluster = self.parts.cluster
        while not cluster.was_current():  # noqa: ASYNC110  nothing says when that is
            await asyncio.sleep(PAUSE_S)
        self._follow()
        self.parts.spawn(self._get_ready())
        while True:
            await cluster.change()
            self._follow()
            self.parts.leaders.look()

    async def _get_ready(self) -> None:
        await self.telling.told()
        self._ready.set()

    async def until_ready(self) -> None:
        """Return when this node knows the queues and exchanges that were there when it started."""
        await self._ready.wait()

    def expect_version(self) -> None:
        """Raises Refusal while nodes may be put back to a release that cannot read what clients declare."""
        version = self.parts.cluster.image.cluster_version
        if features.NEW_CLUSTER < version < features.AMQP:
            raise Refusal(
                Code.NOT_ALLOWED,
                f"AMQP needs cluster version {features.AMQP}, not {version}: 'raftmq cluster upgrade' raises it",
            )

    def _follow(self) -> None:
        before, image = self._image, self.parts.cluster.image
        if image is before or not self.parts.cluster.was_current():
            return
        self._image = image
        self.telling.set_nodes(image.nodes)
        self.queues.follow_metadata()
        if image.rules is not before.rules or image.users is not before.users:
            for connection in list(self.connections):
                connection.expect_rights()

    @staticmethod
    def answers(method: str) -> bool:
        return method in (TELL, PUT, CALL)

    async def answer(self, method: str, request: bytes) -> bytes:
        """What another node asks. Raises RaftmqError."""
        try:
            if method == TELL:
                return await self.telling.answer(request)
            if method == PUT:
                return self._guests.put(request)
            return await self._guests.answer(request)
        except (DecodeError, Refusal, ValueError):
            raise InvalidArgument(f"the bytes are no request of {method}") from None
