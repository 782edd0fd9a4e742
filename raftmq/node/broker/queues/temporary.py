"""ListTemporaryQueues: the in-memory queues of AMQP clients. Each node reports its own."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterable

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError, UnknownNode
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, NodeTarget, unary
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.v1 import queue_pb2

LISTED_MAX = 1_000
NODE_MS = 2_000
"""Timeout for another node's response."""


class TemporaryQueueMethod:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher

    def entries(self) -> list[MethodHandler]:
        return [unary(rpc_methods.LIST_TEMPORARY_QUEUES, self.list, target=self._route_by_node_id)]

    def _route_by_node_id(self, request: queue_pb2.ListTemporaryQueuesRequest) -> NodeTarget | None:
        node = NodeId(request.node_id)
        if node in (0, self._view.controller.node_id):
            return None
        if node not in self._view.image.nodes:
            raise UnknownNode(f"there is no node {node}", field="node_id")
        return NodeTarget(node)

    async def list(
        self, request: queue_pb2.ListTemporaryQueuesRequest, context: CallContext
    ) -> queue_pb2.ListTemporaryQueuesResponse:
        response = queue_pb2.ListTemporaryQueuesResponse(header=self._view.controller_header())
        sees = self._dispatcher.visibility_filter(context.caller)
        queues = [
            queue
            for topic, queue in self._view.temporary_queues()
            if request.name_contains in queue.name and sees(Resource.TOPIC, topic)
        ]
        response.total = len(queues)
        others = [] if request.node_id else sorted(self._view.image.nodes.keys() - {response.header.node_id})
        answers = await asyncio.gather(
            *(self._list_queues_on_node(node, request.name_contains, context) for node in others)
        )
        for node, answer in zip(others, answers, strict=True):
            if answer is None:
                response.silent_nodes.append(node)
            else:
                queues += answer.queues
                response.total += answer.total
        response.queues.extend(_fullest_queues(queues))
        return response

    async def _list_queues_on_node(
        self, node: int, text: str, context: CallContext
    ) -> queue_pb2.ListTemporaryQueuesResponse | None:
        request = queue_pb2.ListTemporaryQueuesRequest(node_id=node, name_contains=text)
        try:
            answer = await self._dispatcher.call(
                rpc_methods.LIST_TEMPORARY_QUEUES, request, context.with_time_limit(NODE_MS)
            )
        except RaftmqError:
            return None
        return answer


def _fullest_queues(queues: Iterable[queue_pb2.TemporaryQueue]) -> list[queue_pb2.TemporaryQueue]:
    return heapq.nsmallest(LISTED_MAX, queues, key=lambda queue: (-queue.ready, queue.name))
