"""Sends a request to every node, for methods whose response is merged from each node's own data."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from copy import deepcopy
from typing import Any

from google.protobuf.message import Message

from raftmq.common.auth.principals import NODE, Caller
from raftmq.common.ids import NodeId
from raftmq.common.rpc import Method
from raftmq.errors import RaftmqError
from raftmq.node.broker.cluster_service import OtherNodes
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.metadata_view import MetadataView

PART_MS = 2_000
"""Timeout for another node's part of a response. A late part is omitted."""


class AllNodes:
    """Calls a method on all nodes, by setting the `node_id` of its request."""

    def __init__(self, view: MetadataView, nodes: OtherNodes, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._nodes = nodes
        self._dispatcher = dispatcher

    def caller(self, context: CallContext) -> Caller:
        """Return the identity for sub-requests: the caller if ACLs are enforced, and otherwise this node."""
        return NODE if self._dispatcher.authorizer is None else context.caller

    async def call[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT, context: CallContext, caller: Caller | None = None
    ) -> list[ResponseT]:
        """Call `method` on every node and return the responses that arrive in time."""
        caller = caller or self.caller(context)

        async def ask(node: NodeId) -> ResponseT | None:
            part: Any = deepcopy(request)
            part.node_id = node
            part_context = CallContext.for_new_call(context.cap_to_remaining(PART_MS), caller, wait_for_leader=False)
            try:
                return await self._dispatcher.call(method, part, part_context)
            except RaftmqError:
                return None

        responses = await asyncio.gather(*map(ask, self._nodes.with_me()))
        return [response for response in responses if response is not None]

    def nodes_without_response(self, parts: Iterable[Any]) -> list[NodeId]:
        """Return the cluster nodes for which `parts` contains no response."""
        responded = {part.header.node_id for part in parts}
        nodes = self._view.image.nodes
        return [node for node in self._nodes.with_me() if node not in responded and node in nodes]
