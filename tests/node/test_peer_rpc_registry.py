"""The table that routes the calls of other nodes to their handlers."""

import pytest
from google.protobuf.wrappers_pb2 import StringValue, UInt64Value

from raftmq.errors import InvalidArgument, Unimplemented
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.controller import IMAGE_VERSION
from raftmq.node.peer_rpc_registry import PeerMethod, PeerMethods


async def echo(request: bytes, timeout_ms: int) -> bytes:
    return b"%b within %d" % (request, timeout_ms)


async def parse(request: bytes, _timeout_ms: int) -> bytes:
    return peer_pb2.InspectGroupRequest.FromString(request).SerializeToString()


async def test_merging_two_peer_rpc_method_tables_makes_the_methods_of_both_callable() -> None:
    table = PeerMethods.merge(PeerMethods({"echo": echo}), PeerMethods({"parse": parse}))
    assert await table.call("echo", b"hello", 7) == b"hello within 7"
    assert await table.call("parse", b"", 7) == b""


def test_peer_rpc_method_cannot_be_registered_twice() -> None:
    with pytest.raises(AssertionError, match="echo"):
        PeerMethods.merge(PeerMethods({"echo": echo}), PeerMethods({"echo": parse}))


async def test_unknown_peer_rpc_method_raises_unimplemented() -> None:
    with pytest.raises(Unimplemented) as raised:
        await PeerMethods({}).call("x" * 10_000, b"", 7)
    assert len(raised.value.message) < 200


async def test_malformed_peer_rpc_request_raises_invalid_argument() -> None:
    with pytest.raises(InvalidArgument, match="parse"):
        await PeerMethods({"parse": parse}).call("parse", b"\xff", 7)


async def test_declared_peer_rpc_method_uses_its_request_and_response_types() -> None:
    method = PeerMethod("length", StringValue, UInt64Value)

    async def length(request: StringValue, timeout_ms: int) -> UInt64Value:
        return UInt64Value(value=len(request.value) + timeout_ms)

    table = method.handled_by(length)
    assert await method.call(table.call, StringValue(value="abc"), 7) == UInt64Value(value=10)
    with pytest.raises(InvalidArgument):
        await table.call("length", b"\xff", 7)


def test_metadata_version_response_keeps_its_released_wire_format() -> None:
    data = b"\0\0\0\0\0\0\1\2"
    assert IMAGE_VERSION.response.FromString(data) == 258
    assert IMAGE_VERSION.response(258).SerializeToString() == data
