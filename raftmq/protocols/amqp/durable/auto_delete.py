"""Deletes a stored auto-delete queue when its last consumer has left.

The node of a consumer that leaves first tells the other nodes, and then deletes the queue if it knows of no other
consumer. Of two last consumers on different nodes, the one whose node checks later finds none.

A consumer that is lost with its node, or whose connection the node closes, has not left: the queue must outlast a
restart. Whenever a node is in doubt, the queue stays until the next consumer leaves.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import structlog

from raftmq.common import rpc_methods
from raftmq.core.metadata.image import TopicRecord
from raftmq.errors import RaftmqError, Unavailable, UnknownTopic
from raftmq.protocols import privileged_calls
from raftmq.protocols.amqp.declarations import GROUP
from raftmq.protocols.amqp.queue_registry import CATCH_UP_MS, Queues
from raftmq.protocols.amqp.queues.queue_interface import Queue
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, AmqpContext
from raftmq.protocols.amqp.topology import Topology
from raftmq.protocols.amqp.transient.cluster_registry import TransientQueueDirectory
from raftmq.protocols.amqp.transient.gossip import DirectoryGossip
from raftmq.v1 import admin_pb2

_log = structlog.get_logger(__name__)

WITHIN_S = 15.0
"""How long a deletion is tried, which outlasts a failover of the controller. Uses of the name on this node wait."""


class AutoDeletion:
    def __init__(
        self,
        context: AmqpContext,
        directory: TransientQueueDirectory,
        gossip: DirectoryGossip,
        queues: Queues,
        topology: Topology,
    ) -> None:
        self._context = context
        self._directory = directory
        self._gossip = gossip
        self._queues = queues
        self._topology = topology

    def on_consumer_left(self, queue: Queue) -> asyncio.Task[None] | None:
        """Return the task that deletes `queue` unless another node has a consumer, or None if it stays anyway."""
        if not queue.declared.auto_delete or queue.is_gone or queue.local_consumer_count():
            return None
        topic = self._context.cluster.image.topics.get(queue.key)
        if topic is None or topic.mirror_source:
            return None
        if queue.key not in self._queues.deletions:
            self._queues.deletions[queue.key] = self._context.spawn(self._run(queue, topic))
        return self._queues.deletions[queue.key]

    async def _run(self, queue: Queue, topic: TopicRecord) -> None:
        try:
            async with asyncio.timeout(WITHIN_S):
                await queue.flush()  # what the consumer has rejected is still dead-lettered
                if "x-dead-letter-exchange" in queue.declared.arguments:
                    await queue.wait_for_dead_letters()
                while True:
                    with suppress(RaftmqError):
                        return await self._delete_unless_consumed(topic)
                    await asyncio.sleep(PAUSE_MAX_S)
        except TimeoutError:
            _log.info("an auto-delete queue stays, because the cluster does not respond", queue=topic.name)
        finally:
            del self._queues.deletions[topic.name]

    async def _delete_unless_consumed(self, topic: TopicRecord) -> None:
        cluster = self._context.cluster
        await self._gossip.sync()
        if self._queues.consumers(topic.name):
            return
        if not await cluster.catch_up(CATCH_UP_MS):
            raise Unavailable("this node cannot reach the controller leader")
        for node, record in cluster.image.nodes.items():
            if node != cluster.node_id and not record.fenced and not self._directory.knows_node(node):
                await self._gossip.probe(node)
                if not self._directory.knows_node(node):
                    raise Unavailable(f"node {node} may have a consumer")
        if self._queues.consumers(topic.name):
            return
        broker = self._context.with_node_permissions(privileged_calls.AMQP_AUTO_DELETE)
        request = admin_pb2.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id, protocol=GROUP)
        sources = self._topology.source_exchanges(topic=topic.name)
        with suppress(UnknownTopic):
            await broker.call(rpc_methods.DELETE_TOPIC, request)
        await self._topology.wait_for_propagation()
        await self._topology.delete_unbound_exchanges(sources)
