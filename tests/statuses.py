"""For tests that call a node with gRPC's library itself."""

from __future__ import annotations

from grpc import aio

from raftmq.common import grpc_status
from raftmq.errors import RaftmqError


def error_of(error: aio.AioRpcError) -> RaftmqError:
    """The raftmq error in a gRPC error."""
    return grpc_status.decode(error.code().name, error.details() or "", error.trailing_metadata() or ())
