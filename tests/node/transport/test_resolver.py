"""Nodes reach each other by name while name servers are slow or failing."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftmq.common.ids import NodeId
from raftmq.errors import Unavailable
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport import resolver
from raftmq.node.transport.liveness_probe import ProbeResult, probe
from raftmq.node.transport.peer_rpc_client import accepts_connections
from raftmq.node.transport.resolver import Resolver
from tests.support.transport.shared_port import _nodes

from .nodes import CLUSTER, TIMEOUT_S, Node

pytestmark = pytest.mark.extended

NAME = "node-2.test"
TWO = NodeId(2)


class NameServer:
    """Replaces ``getaddrinfo`` for NAME. Each lookup waits for one release of ``answers``."""

    def __init__(self) -> None:
        self.result: str | OSError = "127.0.0.1"
        self.answers = threading.Semaphore(0)
        self.lookups = 0
        self._getaddrinfo = socket.getaddrinfo

    def getaddrinfo(self, host: str, *args: Any, **options: Any) -> Any:
        if host != NAME:
            return self._getaddrinfo(host, *args, **options)
        self.lookups += 1
        self.answers.acquire(timeout=2 * TIMEOUT_S)
        if isinstance(self.result, OSError):
            raise self.result
        return self._getaddrinfo(self.result, *args, **options)


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(resolver, "FIRST_WAIT_S", 0.01)
    monkeypatch.setattr(resolver, "REFRESH_WAIT_S", 0.01)
    yield server
    server.answers.release(100)


@pytest.fixture
def prompt_dns(dns: NameServer, monkeypatch: pytest.MonkeyPatch) -> NameServer:
    """Return a name server whose answers always come in time."""
    monkeypatch.setattr(resolver, "FIRST_WAIT_S", TIMEOUT_S)
    monkeypatch.setattr(resolver, "REFRESH_WAIT_S", TIMEOUT_S)
    dns.answers.release(100)
    return dns


async def address(names: Resolver) -> str:
    return str((await names.resolve(NAME, 1))[0][4][0])


@pytest.mark.parametrize("security", ["plain", "both"])
async def test_slow_dns_answer_is_cached_and_reused_by_peer_streams_rpcs_and_liveness_probes(
    dns: NameServer, tmp_path: Path, security: str
) -> None:
    """With "both", the dial must also discover that the other node accepts only plaintext."""
    request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=b"question")
    async with _nodes(tmp_path, security, "plain") as (one, two):
        one.transport.set_peers({TWO: (NAME, two.port)})
        with pytest.raises(Unavailable, match=f"cannot resolve {NAME}: the name server has not answered yet"):
            await one.transport.forward(TWO, request, TIMEOUT_S)
        dns.answers.release()  # Every later lookup hangs.
        await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
        assert (await one.transport.forward(TWO, request, TIMEOUT_S)).response == b"question"
        assert (await one.transport.identify(NAME, two.port, peer_pb2.IdentifyRequest(), TIMEOUT_S)).me.node == 2
        assert await probe(NAME, two.port, TIMEOUT_S) is ProbeResult.ALIVE
        assert await accepts_connections(NAME, two.port)
    assert dns.lookups <= 2


async def test_cancelled_caller_does_not_cancel_a_shared_dns_lookup(
    dns: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "FIRST_WAIT_S", TIMEOUT_S)
    names = Resolver()
    first = asyncio.create_task(address(names))
    second = asyncio.create_task(address(names))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait((first,))
    dns.answers.release()
    assert (await second, dns.lookups) == ("127.0.0.1", 1)


async def test_resolver_returns_a_changed_address_on_the_next_lookup(prompt_dns: NameServer) -> None:
    names = Resolver()
    assert await address(names) == "127.0.0.1"
    prompt_dns.result = "127.0.0.2"
    assert await address(names) == "127.0.0.2"


@pytest.mark.quick
async def test_cached_address_survives_a_dns_failure_but_not_name_removal(prompt_dns: NameServer) -> None:
    names = Resolver()
    await address(names)
    prompt_dns.result = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    assert await address(names) == "127.0.0.1"
    prompt_dns.result = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    with pytest.raises(socket.gaierror, match="Name or service not known"):
        await address(names)


async def test_invalid_host_name_raises_unavailable(pair: tuple[Node, Node]) -> None:
    with pytest.raises(Unavailable, match="cannot resolve"):
        await pair[0].transport.identify("a..b", 1, peer_pb2.IdentifyRequest(), TIMEOUT_S)
