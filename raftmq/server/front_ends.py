"""Builds the Kafka, AMQP and SQS front ends that a node's configuration enables, without opening any socket.

``server.main`` serves them on TCP ports, and the simulator on simulated connections. A protocol's code is imported only
by the nodes that need it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any

from raftmq.common.ids import NodeId
from raftmq.config import NodeConfig
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.net.listener_info import current_listener
from raftmq.node.wiring import NodeCore

if TYPE_CHECKING:
    from raftmq.protocols.amqp.server import AmqpFrontEnd
    from raftmq.protocols.kafka.server import KafkaFrontEnd
    from raftmq.protocols.listener import FrontEnd
    from raftmq.protocols.sqs.server import SqsFrontEnd


class FrontEnds:
    """The Kafka, AMQP and SQS front ends of one node, each with at most `connections_max` connections.

    If any node of the cluster has an AMQP or SQS port, every node has that front end. A node without the port still
    routes the dead letters and runs the move tasks of the queues that it leads.

    `is_reachable` returns whether a peer is connected, or answers through a relay.
    """

    def __init__(
        self,
        config: NodeConfig,
        node_core: NodeCore,
        counts: CallCounts,
        *,
        is_reachable: Callable[[NodeId], Awaitable[bool]],
        connections_max: int,
    ) -> None:
        self._config = config
        self._node_core = node_core
        self._counts = counts
        self._connections_max = connections_max
        self._background_tasks: list[Callable[[], Coroutine[Any, Any, None]]] = []
        nodes = config.cluster.nodes
        self.kafka = self._build_kafka() if config.entry.has_port("kafka_port") else None
        self.amqp = self._build_amqp(is_reachable) if any(node.has_port("amqp_port") for node in nodes) else None
        self.sqs = self._build_sqs() if any(node.has_port("sqs_port") for node in nodes) else None
        for front_end in filter(None, (self.kafka, self.amqp, self.sqs)):
            node_core.dispatcher.connections.add_listener_registry(front_end.connections)

    @property
    def by_port_setting(self) -> dict[str, FrontEnd]:
        """The front ends that accept clients on this node, keyed by the name of their port setting, such as
        "kafka_port".
        """
        pairs = (("kafka_port", self.kafka), ("amqp_port", self.amqp), ("sqs_port", self.sqs))
        return {key: front_end for key, front_end in pairs if front_end and self._config.entry.has_port(key)}

    @property
    def by_default_port(self) -> dict[int, FrontEnd]:
        """The front ends that are served on the node's default ports, excluding the ports of named listeners."""
        ports = self._config.entry.own_ports
        return {ports[key]: front_end for key, front_end in self.by_port_setting.items() if key in ports}

    async def run(self) -> None:
        """Run the background tasks of all front ends until cancelled, or until one of them fails."""
        await asyncio.gather(asyncio.get_running_loop().create_future(), *(run() for run in self._background_tasks))

    async def cancel(self) -> None:
        """Cancel the work that clients have started. Call this after their connections are closed."""
        if self.amqp is not None:
            await self.amqp.node.context.cancel()

    def _build_kafka(self) -> KafkaFrontEnd:
        from raftmq.protocols.kafka.server import KafkaFrontEnd

        return KafkaFrontEnd(
            self._config,
            self._node_core.access,
            self._counts,
            address_of=self._kafka_address,
            connections_max=self._connections_max,
        )

    def _kafka_address(self, node: NodeId) -> tuple[str, int] | None:
        """Return the Kafka address of `node` on the listener through which the current client connected."""
        if not (listener := current_listener.get().name):
            return self._node_core.peers.kafka_address(node)
        address = self._node_core.peers.listener_address(listener, "kafka_port", node)
        return None if address is None else (address.host, address.port)

    def _build_amqp(self, is_reachable: Callable[[NodeId], Awaitable[bool]]) -> AmqpFrontEnd:
        from raftmq.protocols.amqp.server import AmqpFrontEnd
        from raftmq.protocols.amqp.shared_state import AmqpContext

        node_core = self._node_core
        context = AmqpContext(self._config.cluster, node_core.access, self._counts, node_core.forward, is_reachable)
        amqp = AmqpFrontEnd(context, self._connections_max)
        node_core.view.temporary_queues = amqp.node.queues.list_transient
        node_core.activity.queues.transient.read = amqp.node.queues.sample_transient
        node_core.view.routing.transient = amqp.node.bridge
        node_core.dead_letters.carrier = amqp.node.dead_letters.dead_letter_router
        node_core.peer_methods.include(amqp.node.peer_methods)
        self._background_tasks.append(amqp.node.run)
        return amqp

    def _build_sqs(self) -> SqsFrontEnd:
        from raftmq.protocols.sqs.move_tasks import MoveTaskRunner
        from raftmq.protocols.sqs.server import SqsFrontEnd
        from raftmq.protocols.sqs.shared_state import SqsContext

        node_core = self._node_core
        context = SqsContext(self._config.cluster, node_core.access, self._counts)
        self._background_tasks.append(MoveTaskRunner(context).run)
        return SqsFrontEnd(context, self._connections_max)
