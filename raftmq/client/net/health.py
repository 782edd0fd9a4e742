"""Checks whether the cluster is ready for this client."""

from __future__ import annotations

import asyncio
import logging

from raftmq.client.net.connection import NodeChannel
from raftmq.client.net.router import MetadataCache
from raftmq.client.retry import most_informative_error
from raftmq.common import rpc_methods
from raftmq.errors import NotReady, RaftmqError
from raftmq.v1 import broker_pb2

_log = logging.getLogger("raftmq.client")


async def is_any_node_ready(metadata: MetadataCache, timeout_ms: int) -> bool:
    """Ask all known nodes at once, so that one which hangs does not use up the time."""
    checks = [asyncio.create_task(_why_not_ready(channel, timeout_ms)) for channel in metadata.channels()]
    errors = []
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            async for check in asyncio.as_completed(checks):
                if (error := check.result()) is None:
                    return True
                errors.append(error)
    except TimeoutError:
        pass
    finally:
        for check in checks:
            check.cancel()
    _log.warning("no node is ready: %s", most_informative_error(*errors) if errors else "none has answered")
    return False


async def _why_not_ready(channel: NodeChannel, timeout_ms: int) -> RaftmqError | None:
    try:
        info = await channel.call(rpc_methods.GET_SERVER_INFO, broker_pb2.GetServerInfoRequest(), timeout_ms=timeout_ms)
    except RaftmqError as error:
        return error
    return NotReady("; ".join(info.unready)) if info.unready else None
