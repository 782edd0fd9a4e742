"""Both ends of a call from one node to another: a forwarded client call, or a peer method."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import lru_cache, partial

from raftmq.common import rpc_methods
from raftmq.common.auth.audit import client_address
from raftmq.common.auth.principals import NODE, Caller, CallerKind
from raftmq.common.ids import (
    NodeId,
)
from raftmq.errors import NotReady
from raftmq.internal.v1 import peer_pb2
from raftmq.node.broker import CallDispatcher
from raftmq.node.broker.dispatch.forwarded_receives import ForwardedReceives
from raftmq.node.broker.dispatch.forwarded_responses import reserve_memory_until_sent
from raftmq.node.broker.dispatch.overload import work_class_of
from raftmq.node.peer_rpc_registry import PeerMethods
from raftmq.node.peers import Links
from raftmq.node.scheduling.scheduler import Flow, Scheduler, current_flow

REMOTE_FLOWS_MAX = 4_096
"""How many connections of other nodes are remembered with their share of this node's time."""


def remote_flows(scheduler: Scheduler) -> Callable[[str, str], Flow]:
    """Return a function that finds the flow of a user's connection to another node."""
    return lru_cache(REMOTE_FLOWS_MAX)(partial(Flow, scheduler))


async def forward_call(
    links: Links,
    cluster_id: str,
    me: NodeId,
    node: NodeId,
    method: str,
    request: bytes,
    remaining_ms: int,
    caller: Caller,
) -> bytes:
    """Send a call to `node`, with its caller and its client connection, and return the response."""
    user = peer_pb2.Caller(user=caller.name, group_ids=[group.id for group in caller.groups])
    call = peer_pb2.ForwardRequest(
        cluster_id=cluster_id,
        from_node=me,
        method=method,
        request=request,
        remaining_ms=remaining_ms,
        caller=None if caller.kind is CallerKind.NODE else user,
    )
    if (flow := current_flow()) is not None:
        call.flow_user, call.flow_connection = flow.client
    return (await links.forward(node, call, remaining_ms / 1000)).response


class ForwardedCalls:
    """Serves the calls of other nodes, each in the share of this node's time that its client connection has."""

    def __init__(
        self,
        dispatcher: CallDispatcher,
        peer_methods: PeerMethods,
        remote_flow: Callable[[str, str], Flow],
        is_started: Callable[[], bool],
    ) -> None:
        self.receives = ForwardedReceives()
        self._dispatcher = dispatcher
        self._peer_methods = peer_methods
        self._is_started = is_started
        self._remote_flow = remote_flow

    async def serve(self, call: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
        """Handle a call from another node: a forwarded client call ("/...") or a peer method. Raises RaftmqError."""
        if not self._is_started():
            raise NotReady("this node is still starting")
        flow = self._remote_flow(call.flow_user, call.flow_connection or f"node {call.from_node}")
        if call.method.startswith("/"):
            client_address.set(f"node {call.from_node}")
            groups = self._dispatcher.authenticator.groups(call.caller.group_ids)
            caller = Caller.authenticated(call.caller.user, groups) if call.HasField("caller") else NODE
            remaining_ms = call.remaining_ms or None
            serving = self._dispatcher.serve(call.method, call.request, remaining_ms, caller, forwarded=True)
            method = rpc_methods.BY_PATH.get(call.method, rpc_methods.PRODUCE)
            scheduled: Awaitable[bytes] = flow.run(serving, work_class_of(method))
            if method is rpc_methods.RECEIVE:
                scheduled = self.receives.serve(NodeId(call.from_node), scheduled)
            response = await scheduled
            reserve_memory_until_sent(self._dispatcher.budget, flow, response)
        else:
            serving = self._peer_methods.call(call.method, call.request, call.remaining_ms)
            response = await (flow.run(serving) if call.flow_connection else serving)
        return peer_pb2.ForwardResponse(response=response)
