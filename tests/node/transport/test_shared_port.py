"""Ports that accept both TLS and plaintext while a cluster migrates, with real sockets and handshakes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from raftmq.common.tls.diagnosis import AcceptedTransports, probe_tls
from raftmq.config import NodeConfig, parse
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel
from raftmq.node.net.tls_sniffing import CLIENTS_KEPT_S, PlainTextClients, SharedPort, original_peer
from raftmq.node.transport.liveness_probe import ProbeResult, probe
from raftmq.node.transport.tls_compatibility_check import CutOff, check_encryption
from tests.support.transport.shared_port import _nodes

from .nodes import CLUSTER, TIMEOUT_S, Node, append

pytestmark = pytest.mark.extended

LARGE = bytes(3_000_000)


@pytest.mark.parametrize("kinds", [("plain", "both"), ("both", "both"), ("both", "tls")], ids="-".join)
async def test_nodes_at_adjacent_tls_migration_steps_can_communicate(tmp_path: Path, kinds: tuple[str, str]) -> None:
    async with _nodes(tmp_path, *kinds) as (one, two):
        for here, there in ((one, two), (two, one)):
            here.transport.set_peers({there.id: ("127.0.0.1", there.port)})
            await here.recorder.until(lambda here=here: len(here.recorder.ups) == 2)
            here.transport.send(there.id, Channel.BULK, append(7, LARGE, here.id, there.id))
            await there.recorder.until(lambda there=there: there.recorder.appended == [7])
            request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=here.id, request=LARGE)
            assert (await here.transport.forward(there.id, request, TIMEOUT_S)).response == LARGE
            # A probe that took a living node for dead would start an election.
            assert await probe("127.0.0.1", there.port, TIMEOUT_S) is ProbeResult.ALIVE


async def test_port_check_detects_tls_plaintext_or_both(tmp_path: Path) -> None:
    async with _nodes(tmp_path, "plain", "both", "tls") as nodes:
        found = [await probe_tls(f"127.0.0.1:{node.port}", TIMEOUT_S) for node in nodes]
    assert found == [
        AcceptedTransports(plain_text=True),
        AcceptedTransports(tls=True, plain_text=True),
        AcceptedTransports(tls=True),
    ]
    assert await probe_tls(f"127.0.0.1:{nodes[0].port}") == AcceptedTransports()


def _config(nodes: list[Node], tls: str) -> NodeConfig:
    """Return the configuration of node 3, which is about to start while the other nodes run."""
    lines = [f"- {{id: {n.id}, client_port: 1, peer_port: {n.port}, http_port: 2, data: d{n.id}}}" for n in nodes]
    lines.append("- {id: 3, client_port: 3, peer_port: 4, http_port: 5, data: d3}")
    text = "\n".join([f"cluster: {CLUSTER}", "nodes:", *lines, tls])
    return parse(text.replace("client_port: 1", "client_port: 7", 1).replace("http_port: 2", "http_port: 8", 1)).node(3)


@pytest.mark.parametrize(
    ("kinds", "tls", "refused"),
    [
        (("plain", "plain"), "tls:", True),
        (("plain", "plain"), "tls: {allow_plain_text: true}", False),
        (("both", "both"), "tls:", False),
        (("tls", "tls"), "", True),
        (("tls", "tls"), "tls:", False),
        (("plain", "tls"), "tls:", False),  # a majority with node 2: without this node there would be none
    ],
)
async def test_node_refuses_to_start_with_tls_settings_that_would_isolate_it(
    tmp_path: Path, kinds: tuple[str, str], tls: str, refused: bool
) -> None:
    async with _nodes(tmp_path, *kinds) as nodes:
        config = _config(nodes, tls)
        if refused:
            with pytest.raises(CutOff, match=r"but running nodes \(1, 2\) accept only"):
                await check_encryption(config)
        else:
            await check_encryption(config)


def test_tls_migration_lists_a_plaintext_client_while_connected_and_for_an_hour_after() -> None:
    now = 0.0
    clients = PlainTextClients(lambda: now)
    for host in ("10.0.0.7", "10.0.0.7", "10.0.0.8"):
        clients.note_connect(host)
    clients.note_disconnect("10.0.0.7")
    clients.note_disconnect("10.0.0.8")
    now += CLIENTS_KEPT_S + 1
    assert clients.hosts() == ["10.0.0.7"], "it has another connection, which may last for months"
    clients.note_disconnect("10.0.0.7")
    assert clients.hosts() == ["10.0.0.7"]
    now += CLIENTS_KEPT_S + 1
    assert clients.hosts() == []


async def test_dual_tls_and_plaintext_port_records_only_clients_that_send_plaintext() -> None:
    clients = PlainTextClients()
    named = list[str]()
    came_from = list[str]()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        question = await reader.readline()
        named.append(original_peer("ipv4:{}:{}".format(*writer.get_extra_info("peername"))))
        writer.write(question)
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    shared = SharedPort(port, port, 1, clients)
    at = await shared.listen("127.0.0.1", 0)
    for question, hosts in ((b"", []), (b"\x16\n", []), (b"GET\n", ["127.0.0.1"])):
        reader, writer = await asyncio.open_connection("127.0.0.1", at)
        writer.write(question)
        if question:
            came_from.append("ipv4:{}:{}".format(*writer.get_extra_info("sockname")))
            assert await reader.read() == question
        writer.close()
        await writer.wait_closed()
        assert clients.hosts() == hosts
    assert named == came_from
    _, first = await asyncio.open_connection("127.0.0.1", at)
    reader, second = await asyncio.open_connection("127.0.0.1", at)
    with suppress(ConnectionResetError):
        assert await reader.read() == b"", "one connection is the limit"
    first.close()
    second.close()
    shared.close()
    server.close()
    await server.wait_closed()
