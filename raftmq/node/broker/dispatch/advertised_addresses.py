"""Replaces the node addresses in gRPC responses with those of the listener through which the client connected.

This happens at the listener, because a response may come from another node, which does not know the client's listener.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.common.rpc import AnyMethod
from raftmq.config import Address
from raftmq.node.net.interceptor import Context
from raftmq.v1 import broker_pb2, cluster_pb2

AddressOf = Callable[[NodeId], Address | None]
"""Returns a node's address on one listener, or None if the node does not have that listener."""
Serve = Callable[[bytes, Context], Awaitable[bytes]]


def with_listener_addresses(method: AnyMethod, serve: Serve, address_of: AddressOf) -> Serve:
    """Wrap the handler `serve` so that its responses give each node's address on the listener that the client used. A
    node without that listener keeps its default address. Methods that list no nodes are not wrapped.
    """
    if method not in (rpc_methods.GET_METADATA, rpc_methods.DESCRIBE_CLUSTER):
        return serve

    async def call(request: bytes, context: Context) -> bytes:
        data = await serve(request, context)
        response: broker_pb2.GetMetadataResponse | cluster_pb2.DescribeClusterResponse
        if method is rpc_methods.GET_METADATA:
            response = broker_pb2.GetMetadataResponse.FromString(data)
            nodes = list(response.nodes)
        else:
            response = cluster_pb2.DescribeClusterResponse.FromString(data)
            nodes = [node.info for node in response.nodes]
        for node in nodes:
            if (address := address_of(NodeId(node.node_id))) is not None:
                node.host = address.host
                node.port = address.port
        return response.SerializeToString()

    return call
