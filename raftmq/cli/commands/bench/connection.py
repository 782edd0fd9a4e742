"""Connects a benchmark and its load generator processes to the cluster, with credentials from environment variables."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import grpc.aio

import raftmq
from raftmq.cli.command_runner import TLS_VARIABLE
from raftmq.cli.commands.bench.load_processes import client_certificate
from raftmq.cli.commands.bench.machine_baseline import OPTIONS
from raftmq.client import Client
from raftmq.client.net.connection import NodeChannel, parse_addresses
from raftmq.client.net.login import Metadata, create_session
from raftmq.common import rpc_methods
from raftmq.common.tls.client import Credentials, open_channel
from raftmq.v1 import broker_pb2

SIGN_IN_MS = 30_000


def connect(addresses: str) -> Client:
    return raftmq.connect(addresses, tls=client_certificate())


@asynccontextmanager
async def open_channels(addresses: Iterable[str]) -> AsyncIterator[Mapping[str, grpc.aio.Channel]]:
    """Open an authenticated gRPC channel to each address, for benchmarks that bypass the Python client. Raises
    RaftmqError.
    """
    channels = {address: open_channel(address, client_certificate(), OPTIONS) for address in addresses}
    await asyncio.gather(*(channel.channel_ready() for channel in channels.values()))
    shown = await _auth_metadata(next(iter(channels)))
    yield {
        address: cast(grpc.aio.Channel, _AuthenticatedChannel(channel, shown)) for address, channel in channels.items()
    }
    for channel in channels.values():
        await channel.close(grace=None)


async def _auth_metadata(address: str) -> Metadata | None:
    """Return the metadata that authenticates each call, or None if none is needed. Raises RaftmqError."""
    if (file := client_certificate()) is None:
        return None
    credentials = Credentials(file)
    session = create_session("", None, None, None, credentials)
    node = NodeChannel(parse_addresses(address)[0], session, credentials)
    try:
        # The client logs in if the node requires it.
        await node.call(rpc_methods.GET_METADATA, broker_pb2.GetMetadataRequest(), timeout_ms=SIGN_IN_MS)
        return session.metadata
    finally:
        await node.close()
        await session.close()


class _AuthenticatedChannel:
    """A gRPC channel that adds credentials to each call. It avoids interceptors, which cost more than some calls."""

    def __init__(self, channel: grpc.aio.Channel, metadata: Metadata | None) -> None:
        self._channel = channel
        self._metadata = metadata

    def __getattr__(self, kind: str) -> Any:
        """Return the channel's factory `kind`, such as ``unary_unary``, with the credentials added to each call."""
        make = getattr(self._channel, kind)
        return lambda *path, **options: partial(make(*path, **options), metadata=self._metadata)


@contextmanager
def use_tls(tls: Path | raftmq.Tls | None) -> Iterator[None]:
    """Use the certificate file `tls` for the benchmark's connections in this block, and in workers that it starts."""
    before = os.environ.pop(TLS_VARIABLE, None)
    file = tls.ca if isinstance(tls, raftmq.Tls) else tls
    if file is not None:
        os.environ[TLS_VARIABLE] = str(file)
    try:
        yield
    finally:
        os.environ.pop(TLS_VARIABLE, None)
        if before is not None:
            os.environ[TLS_VARIABLE] = before
