"""Peer connections through other nodes, with real sockets and handshakes."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import AsyncExitStack
from itertools import permutations
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio
from structlog.testing import capture_logs

from raftmq.common.tls.node_credentials import PLAIN_TEXT
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel, SnapshotEnd
from raftmq.node.transport import path_finder, peer_rpc_client, peer_stream, tunnel
from raftmq.node.transport.peer_rpc_client import BULK_PINGS
from raftmq.node.transport.wire.http2_connection import CALL_WINDOW, KeepaliveSettings
from raftmq.node.transport.wire.outbound import OutboundCall, open_connection
from tests.support.transport.tls import secured

from .nodes import CLUSTER, TIMEOUT_S, Node, append
from .relay import Relay as Proxy

pytestmark = pytest.mark.extended


async def until(condition):
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


class Mesh(AsyncExitStack):
    """Nodes with a proxy on each directed link."""

    async def start(self, *nodes, cut=()):
        self.nodes = {node.id: await node.start() for node in nodes or map(Node, (1, 2, 3))}
        self.links = {(a, b): await Proxy(self.nodes[b].port).start() for a, b in permutations(self.nodes, 2)}
        for link, proxy in self.links.items():
            self.push_async_callback(proxy.close)
            if link in cut:
                await proxy.refuse()
        for node in self.nodes.values():
            self.push_async_callback(node.stop)
            node.transport.set_peers(
                {b: ("127.0.0.1", proxy.port) for (a, b), proxy in self.links.items() if a == node.id}
            )

    async def wait_for_path(self, target, path):
        transport = self.nodes[1].transport
        expected = [(True, bool(path))] * len(Channel)
        await until(
            lambda: (
                transport.path_to(target) == path
                and [(link.is_up, link.is_relayed) for link in transport.stats if link.node == target] == expected
            )
        )

    async def forward(self, target, data):
        request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=data)
        return (await self.nodes[1].transport.forward(target, request, TIMEOUT_S)).response

    async def dial(self, node):
        return await self.enter_async_context(
            open_connection(f"127.0.0.1:{node.port}", node.id, PLAIN_TEXT, BULK_PINGS)
        )

    async def open_tunnel(self, relay, target, cluster_id=CLUSTER):
        return self.enter_context(await tunnel.open_tunnel(await self.dial(relay), cluster_id, target))

    async def start_relay_to_frozen_node(self, tunnels_max=128):
        """Return a node whose peer 2 accepts connections, but reads nothing."""
        frozen = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        relay = Node(3)
        relay.tunnels_max = tunnels_max
        await self.start(relay)
        relay.transport.set_peers({2: frozen.getsockname()})
        return relay


@pytest_asyncio.fixture
async def mesh(monkeypatch):
    monkeypatch.setattr(path_finder, "RECHECK_S", 0.02)
    async with Mesh() as mesh:
        yield mesh


async def test_streams_calls_and_snapshots_bypass_a_broken_link_until_it_heals(mesh):
    await mesh.start(cut=[(1, 2)])
    one, two, three = mesh.nodes.values()
    await mesh.wait_for_path(2, (3,))
    one.transport.send(2, Channel.BULK, append(7))
    await two.recorder.until(lambda: two.recorder.appended == [7])
    large = os.urandom(3 * CALL_WINDOW)
    assert await mesh.forward(2, large) == large
    two.snapshot = [SnapshotEnd(bytes(32))]
    assert [part async for part in one.transport.fetch_snapshot(2, 1, 0)] == two.snapshot
    assert three.recorder.frames == []

    await mesh.links[1, 2].start()
    await mesh.wait_for_path(2, ())
    await until(lambda: not three.server.relay.tunnels)
    assert await mesh.forward(2, b"direct") == b"direct"
    assert one.recorder.losses == []


async def test_link_that_goes_silent_is_bypassed(mesh, monkeypatch):
    monkeypatch.setattr(peer_stream, "PINGS", KeepaliveSettings(0.02, 20))
    await mesh.start()
    await mesh.wait_for_path(2, ())
    mesh.links[1, 2].forward.clear()
    await mesh.wait_for_path(2, (3,))
    assert await mesh.forward(2, b"x") == b"x"


async def test_link_that_drops_only_large_packets_is_bypassed(mesh, monkeypatch):
    """Keepalives and handshakes pass, so only the call's own connection notices."""
    monkeypatch.setattr(peer_rpc_client, "PINGS", KeepaliveSettings(0.02, 20))
    await mesh.start()
    await mesh.wait_for_path(2, ())
    mesh.links[1, 2].chunk_bytes_max = 1_400
    await asyncio.gather(mesh.forward(2, bytes(2_000)), return_exceptions=True)
    await mesh.wait_for_path(2, (3,))
    assert await mesh.forward(2, bytes(2_000)) == bytes(2_000)


async def test_only_link_stays_down_while_it_drops_large_packets(mesh, monkeypatch):
    monkeypatch.setattr(peer_stream, "PINGS", KeepaliveSettings(0.02, 20))
    monkeypatch.setattr(peer_stream, "HANDSHAKE_TIMEOUT_S", 0.2)
    await mesh.start(Node(1), Node(2))
    await mesh.wait_for_path(2, ())
    link = mesh.links[1, 2]
    link.chunk_bytes_max = 1_400
    link.connections = 0
    mesh.nodes[1].transport.send(2, Channel.RAFT, append(1, bytes(2_000)))
    await until(lambda: link.connections > 3)
    assert mesh.nodes[1].recorder.ups.count((2, Channel.RAFT)) == 1
    link.chunk_bytes_max = 65_536
    await mesh.wait_for_path(2, ())


async def test_call_in_flight_survives_the_return_to_the_direct_path(mesh, monkeypatch):
    arrived = asyncio.Event()

    async def answer_after_return(request):
        arrived.set()
        await mesh.wait_for_path(2, ())
        return peer_pb2.ForwardResponse(response=b"late")

    monkeypatch.setattr("tests.node.transport.nodes.echo_forward", answer_after_return)
    await mesh.start(cut=[(1, 2)])
    await mesh.wait_for_path(2, (3,))
    call = asyncio.create_task(mesh.forward(2, b""))
    await arrived.wait()
    await mesh.links[1, 2].start()
    assert await call == b"late"


async def test_death_of_a_relay_is_not_taken_for_that_of_the_peer(mesh, monkeypatch):
    monkeypatch.setattr(peer_stream._StreamCall, "is_proxied", False)  # The rejection then counts as proof.
    await mesh.start(*map(Node, (1, 2, 3, 4)), cut=[(1, 2), (1, 4)])
    await until(lambda: mesh.nodes[1].transport.is_connected(2))
    await mesh.links[1, 4].start()
    await mesh.wait_for_path(4, ())
    await mesh.nodes[3].stop()
    await mesh.wait_for_path(2, (4,))
    assert (2, 1) not in mesh.nodes[1].recorder.losses


async def test_ends_of_a_line_of_five_nodes_connect_and_no_relay_can_read_their_traffic(mesh, tmp_path, monkeypatch):
    seen = bytearray()
    on_chunk = tunnel._RelayEnd.on_chunk
    monkeypatch.setattr(
        tunnel._RelayEnd, "on_chunk", lambda end, chunk: (seen.extend(chunk.data), on_chunk(end, chunk))
    )
    monkeypatch.setattr(path_finder, "RECHECK_S", TIMEOUT_S)
    numbers = range(1, 6)
    cut = [(a, b) for a, b in permutations(numbers, 2) if b != a + 1]
    await mesh.start(*(secured(tmp_path, number) for number in numbers), cut=cut)
    await mesh.wait_for_path(5, (2, 3, 4))
    assert await mesh.forward(5, b"a card number") == b"a card number"
    assert seen
    assert b"a card number" not in seen


@pytest.mark.parametrize("has_tls", [False, True])
async def test_path_that_leads_to_another_node_fails_its_check(mesh, tmp_path, has_tls):
    await mesh.start(*(secured(tmp_path, number) if has_tls else Node(number) for number in (1, 2, 3)))
    one, _, three = mesh.nodes.values()
    assert await one.transport.check_path(2, (3,))
    three.transport.set_peers({2: ("127.0.0.1", three.port)})
    assert not await one.transport.check_path(2, (3,))


@pytest.mark.parametrize("has_migrated", [False, True])
async def test_connections_are_relayed_during_a_migration_to_tls(mesh, tmp_path, has_migrated):
    one = secured(tmp_path, 1)
    one.security.accepts_both = True
    others = [secured(tmp_path, number) if has_migrated else Node(number) for number in (2, 3)]
    await mesh.start(one, *others, cut=[(1, 2)])
    await mesh.wait_for_path(2, (3,))
    assert await mesh.forward(2, b"x") == b"x"


async def test_relay_connects_only_to_its_own_peers(mesh):
    relay = await mesh.start_relay_to_frozen_node()
    with pytest.raises(ConnectionError, match="node 9"):
        await mesh.open_tunnel(relay, 9)
    with pytest.raises(ConnectionError, match="cluster"):
        await mesh.open_tunnel(relay, 2, "other")
    malformed = OutboundCall(await mesh.dial(relay), tunnel.RELAY, request=b"\xff")
    await until(lambda: malformed.status)
    assert malformed.status.code == "INVALID_ARGUMENT"
    assert not relay.server.relay.tunnels


async def test_relay_refuses_tunnels_beyond_its_limit(mesh):
    relay = await mesh.start_relay_to_frozen_node(tunnels_max=1)
    first = await mesh.open_tunnel(relay, 2)
    with pytest.raises(ConnectionError, match="relayed_connections"):
        await mesh.open_tunnel(relay, 2)
    first.close()
    await until(lambda: not relay.server.relay.tunnels)
    await mesh.open_tunnel(relay, 2)


async def test_relay_holds_bounded_memory_for_a_target_that_reads_nothing(mesh, monkeypatch):
    monkeypatch.setattr(tunnel, "BUFFERED_BYTES_MAX", CALL_WINDOW * 3 // 2)
    relay = await mesh.start_relay_to_frozen_node()
    tunnels = relay.server.relay.tunnels
    for _ in range(5):
        connected = await mesh.open_tunnel(relay, 2)
        sender, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=connected)
        mesh.push_async_callback(asyncio.sleep, 0)
        mesh.callback(sender.abort)
        sender.write(bytes(8 * CALL_WINDOW))
    await until(lambda: all(end._owed == CALL_WINDOW for end in tunnels))
    assert 0 < sum(end.buffered_bytes for end in tunnels) <= tunnel.BUFFERED_BYTES_MAX


async def test_bug_in_a_path_check_fails_only_that_check(mesh, monkeypatch):
    await mesh.start()
    transport = mesh.nodes[1].transport
    monkeypatch.setattr(transport._dialer, "check", AsyncMock(side_effect=ValueError("a bug")))
    with capture_logs() as logs:
        assert not await transport.check_path(2, (3,))
    assert "error" in [line["log_level"] for line in logs]
