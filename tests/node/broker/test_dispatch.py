"""The table of methods covers the descriptors exactly."""

from __future__ import annotations

import re

import pytest

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyRpc
from raftmq.errors import InvalidArgument, Outcome
from raftmq.node.broker.dispatch.method_table import build_table
from tests.node.broker.cluster import Node, rejection


@pytest.mark.parametrize("method", [rpc_methods.FETCH, rpc_methods.SUBSCRIBE], ids=repr)
@pytest.mark.parametrize("count", [0, 2])
async def test_a_missing_or_second_handler_stops_the_node(node: Node, method: AnyRpc, count: int) -> None:
    entries = {**node.calls.methods, **node.calls.streams}
    assert build_table(entries.values()) == (node.calls.methods, node.calls.streams)
    entry = entries.pop(method.path)
    with pytest.raises(ValueError, match=re.escape(method.path)):
        build_table([*entries.values(), *[entry] * count])


async def test_every_method_goes_through_the_one_interceptor(node: Node) -> None:
    """Of whatever kind: what is sent is no message, and the answer has the trailers that only the interceptor sets."""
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
