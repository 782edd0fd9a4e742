"""The method table has exactly one handler for each method of the protobuf descriptors."""

from __future__ import annotations

import re

import pytest

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyRpc
from raftmq.errors import InvalidArgument, Outcome
from raftmq.node.broker.dispatch.method_table import build_table
from tests.node.broker.cluster import Node, rejection

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("method", [rpc_methods.FETCH, rpc_methods.SUBSCRIBE], ids=repr)
@pytest.mark.parametrize("count", [0, 2])
async def test_grpc_dispatch_table_rejects_a_missing_or_duplicate_handler(
    node: Node, method: AnyRpc, count: int
) -> None:
    entries = {**node.calls.methods, **node.calls.streams}
    assert build_table(entries.values()) == (node.calls.methods, node.calls.streams)
    entry = entries.pop(method.path)
    with pytest.raises(ValueError, match=re.escape(method.path)):
        build_table([*entries.values(), *[entry] * count])


async def test_every_grpc_method_goes_through_the_interceptor(node: Node) -> None:
    """Each unary and streaming method gets unparsable bytes, and responds with the trailers that only the interceptor
    sets."""
    for name in [*node.calls.methods, *node.calls.streams]:
        if name in node.calls.streams:
            streaming = node.channel.stream_stream(name, request_serializer=None, response_deserializer=None)
            error = await rejection(streaming(iter([b"\xff"])).read())
        else:
            unary = node.channel.unary_unary(name, request_serializer=None, response_deserializer=None)
            error = await rejection(unary(b"\xff"))
        assert (type(error), error.outcome) == (InvalidArgument, Outcome.NOT_APPLIED), name
    assert {(name, "INVALID_ARGUMENT") for name in [*node.calls.methods, *node.calls.streams]} == set(
        node.server.counts.snapshot()
    )
