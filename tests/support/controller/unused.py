"""Helpers that call a gRPC method on a simulated node."""

from __future__ import annotations

from typing import Any

from raftmq.common.auth.principals import NODE
from raftmq.common.rpc_methods import BY_PATH
from raftmq.node.broker.dispatch.deadlines import CallContext
from tests.node.controller.nodes import Nodes


async def ask(cluster: Nodes, node: int, method: str, request: Any) -> Any:
    context = CallContext.for_new_call(50_000, NODE)
    return await cluster.node_core(node).dispatcher.call(BY_PATH[f"/raftmq.v1.{method}"], request, context)


def call(cluster: Nodes, node: int, method: str, request: Any) -> Any:
    return cluster.do(node, ask(cluster, node, method, request))
