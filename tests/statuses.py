"""For tests that call a node with gRPC's library itself."""

from __future__ import annotations

from grpc import aio

from raftmq import status
from raftmq.errors import RaftmqError


def error_of(error: aio.AioRpcError) -> RaftmqError:
    """The raftmq error in a gRPC error."""
    return status.decode(error.code().name, error.details() or "", error.trailing_metadata() or ())
