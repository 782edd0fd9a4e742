"""The AMQP queues, routing and topology of one node, which all virtual hosts share.

If any node of the cluster has an `amqp_port`, every node has them. A node without the port may still lead a queue's
partition, and then routes its dead letters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from google.protobuf.message import DecodeError

from raftmq.core.metadata import incarnations
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument
from raftmq.node.client_context import PeerMethods
from raftmq.protocols.amqp.durable.auto_delete import AutoDeletion
from raftmq.protocols.amqp.durable.delayed_messages import DelayedMessages
from raftmq.protocols.amqp.queue_registry import Queues
from raftmq.protocols.amqp.queues.dead_letters import DeadLetterRoutes
from raftmq.protocols.amqp.routing import Routes
from raftmq.protocols.amqp.shared_state import PAUSE_S, AmqpContext
from raftmq.protocols.amqp.topology import Topology
from raftmq.protocols.amqp.transient.broker_adapter import TransientQueueBridge
from raftmq.protocols.amqp.transient.cluster_registry import TransientQueueDirectory
from raftmq.protocols.amqp.transient.gossip import TELL, DirectoryGossip
from raftmq.protocols.amqp.transient.remote_client import CALL, PUT
from raftmq.protocols.amqp.transient.remote_server import RemoteQueueServer
from raftmq.protocols.amqp.wire.errors import AmqpError


class AmqpNode:
    """Wires together a node's queues, routing, topology and gossip, and serves their peer methods.

    `on_access_change` is called when users, ACLs or virtual hosts have changed.
    """

    def __init__(self, context: AmqpContext, on_access_change: Callable[[], None]) -> None:
        self.context = context
        self._on_access_change = on_access_change
        # The parts call each other in cycles, so a hook of a part that is built later is looked up when it is called.
        self.directory = directory = TransientQueueDirectory(
            context.cluster.node_id,
            on_own=lambda fact: self.gossip.announce(fact),
            on_others=lambda queue: self.queues.on_remote_change(queue),
            vhost_incarnation=lambda queue: incarnations.virtual_host_incarnation(context.cluster.image, queue),
        )
        self.gossip: DirectoryGossip = DirectoryGossip(
            context,
            directory,
            on_full_update=lambda: self.queues.resolve_name_conflicts(),
            on_metadata=self._on_metadata_changed,
        )
        self.queues: Queues = Queues(
            context,
            directory,
            self.gossip,
            route_dead_letter=lambda *letter: self.dead_letters.route_dead_letter(*letter),
            on_unbound=lambda exchanges: self.topology.delete_unbound_exchanges(exchanges),
        )
        self.routes = Routes(context, directory, self.queues)
        self.topology: Topology = Topology(context, directory, self.gossip, self.queues)
        self.auto_deletion = AutoDeletion(context, directory, self.gossip, self.queues, self.topology)
        self.delayed = DelayedMessages(context, self.queues, self.routes)
        self.dead_letters: DeadLetterRoutes = DeadLetterRoutes(context, self.routes, self.delayed, self.topology)
        self.bridge = TransientQueueBridge(context, self.queues, self.routes, self.topology)
        self._remote_server = RemoteQueueServer(context, self.queues, self.topology.store_local_queue)
        self._image = MetadataImage()
        self._ready = asyncio.Event()

    async def run(self) -> None:
        """Apply changes of the cluster's metadata to this node's queues, until cancelled."""
        cluster = self.context.cluster
        while not cluster.was_current():  # noqa: ASYNC110  there is no event for this
            await asyncio.sleep(PAUSE_S)
        self._on_metadata_changed()
        self.context.spawn(self._sync_and_mark_ready())
        while True:
            await cluster.change()
            self._on_metadata_changed()
            self.context.leaders.fail_calls_to_old_leaders()

    async def _sync_and_mark_ready(self) -> None:
        await self.gossip.sync()
        self._ready.set()

    async def wait_until_ready(self) -> None:
        """Wait until this node knows the queues and exchanges that existed when it started."""
        await self._ready.wait()

    def _on_metadata_changed(self) -> None:
        before = self._image
        image = self.context.cluster.image
        if image is before or not self.context.cluster.was_current():
            return
        self._image = image
        self.gossip.set_nodes(image.nodes)
        self.queues.follow_metadata()
        if image.topics is not before.topics:
            self.delayed.consume_holding_queues()
        if (
            image.rules is not before.rules
            or image.users is not before.users
            or image.virtual_hosts is not before.virtual_hosts
        ):
            self._on_access_change()

    @property
    def peer_methods(self) -> PeerMethods:
        """The calls that other nodes make to this one for transient queues."""
        return PeerMethods({method: partial(self._handle_peer_call, method) for method in (TELL, PUT, CALL)})

    async def _handle_peer_call(self, method: str, request: bytes, _timeout_ms: int) -> bytes:
        try:
            if method == TELL:
                return await self.gossip.answer(request)
            if method == PUT:
                return self._remote_server.put(request)
            return await self._remote_server.answer(request)
        except DecodeError, AmqpError, ValueError:
            raise InvalidArgument(f"the payload is not a valid {method} request") from None
