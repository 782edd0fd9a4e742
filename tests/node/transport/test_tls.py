"""Nodes that authenticate each other by certificate, with real sockets and handshakes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
import pytest_asyncio
from grpc import aio

from raftmq.common.tls import node_dns_name
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.diagnosis import AcceptedTransports, probe_tls
from raftmq.common.tls.node_credentials import PLAIN_TEXT
from raftmq.errors import Unavailable
from raftmq.internal.v1 import peer_pb2, peer_pb2_grpc
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport.liveness_probe import ProbeResult, probe
from raftmq.node.transport.peer_rpc_client import identify
from tests.common.tls.files import node_pems, write_node
from tests.support.transport.tls import AUTHORITY, secured

from .nodes import CLUSTER, TIMEOUT_S, Node, heartbeat, hello, open_stream
from .queue_links import CLOSED, open_link

pytestmark = pytest.mark.extended


@pytest_asyncio.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[tuple[Node, Node]]:
    one = await secured(tmp_path, 1).start()
    two = await secured(tmp_path, 2).start()
    yield one, two
    await one.stop()
    await two.stop()


async def test_peer_streams_calls_and_probes_work_over_tls(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    one.transport.set_peers({two.id: ("127.0.0.1", two.port)})
    await one.recorder.until(lambda: len(one.recorder.ups) == 2)
    one.transport.send(two.id, Channel.RAFT, heartbeat(5))
    await two.recorder.until(lambda: two.recorder.beats == [5])
    answer = await one.transport.forward(
        two.id, peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=b"x"), 9
    )
    assert answer.response == b"x"
    asked = peer_pb2.IdentifyRequest(**{"from": peer_pb2.ReplicaId(node=1)})
    assert (await one.transport.identify("127.0.0.1", two.port, asked, TIMEOUT_S)).me.node == 2
    # A probe that took a living node for dead would start an election.
    assert await probe("127.0.0.1", two.port, TIMEOUT_S) is ProbeResult.ALIVE


async def test_dial_fails_if_the_certificate_names_another_node(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    one.transport.set_peers({3: ("127.0.0.1", two.port)})
    with pytest.raises(Unavailable, match=r"node-3\S+, but the certificate at that address is issued for .*node-2"):
        await one.transport.forward(3, peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1), TIMEOUT_S)
    assert two.server.counts.snapshot() == {}


async def test_dial_fails_if_the_peers_certificate_is_from_another_ca(nodes: tuple[Node, Node], tmp_path: Path) -> None:
    """The peer has the right name, and would accept the caller."""
    impostor = await secured(tmp_path, 3, Authority.create("other")).start()
    with pytest.raises(Unavailable, match="certificate verify failed"):  # OpenSSL's text
        await nodes[0].transport.identify("127.0.0.1", impostor.port, peer_pb2.IdentifyRequest(), TIMEOUT_S)
    await impostor.stop()


@pytest.mark.parametrize("accepts_both", [False, True])
async def test_peer_port_serves_plaintext_only_if_allowed(nodes: tuple[Node, Node], accepts_both: bool) -> None:
    address = f"127.0.0.1:{nodes[1].port}"
    nodes[1].security.accepts_both = accepts_both
    assert await probe_tls(address, TIMEOUT_S) == AcceptedTransports(tls=True, plain_text=accepts_both)
    asking = identify(address, peer_pb2.IdentifyRequest(), TIMEOUT_S, PLAIN_TEXT)
    (answer,) = await asyncio.gather(asking, return_exceptions=True)
    assert type(answer) is (peer_pb2.IdentifyResponse if accepts_both else Unavailable)


async def test_peer_port_rejects_a_tls_client_without_a_certificate(nodes: tuple[Node, Node]) -> None:
    """This holds even if the port also accepts plaintext."""
    two = nodes[1]
    two.security.accepts_both = True
    credentials = grpc.ssl_channel_credentials(AUTHORITY.certificate)
    name = [("grpc.ssl_target_name_override", node_dns_name(2, CLUSTER))]
    async with aio.secure_channel(f"127.0.0.1:{two.port}", credentials, name) as channel:
        with pytest.raises(aio.AioRpcError) as error:
            await channel.unary_unary("/raftmq.internal.v1.Peer/Identify", None, None)(b"", timeout=TIMEOUT_S)
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE


def _channel(node: Node, name: str, *names: str, authority: Authority = AUTHORITY) -> aio.Channel:
    """Return the channel of an unknown peer that has a certificate."""
    pems = authority.issue(name, names, CertificateUsage.NODE)
    credentials = grpc.ssl_channel_credentials(AUTHORITY.certificate, pems.key, pems.certificate)
    return aio.secure_channel(f"127.0.0.1:{node.port}", credentials)


async def test_peer_calls_require_the_certificate_of_the_calling_node(nodes: tuple[Node, Node]) -> None:
    """A client certificate gives no access to the peer port, whatever its common name."""
    two = nodes[1]
    sender = {"from": peer_pb2.ReplicaId(node=1, store=1_000)}
    calls = {
        "Identify": peer_pb2.IdentifyRequest(**sender),
        "Forward": peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1),
    }
    for names in ((), (node_dns_name(3, CLUSTER),), (node_dns_name(1, "another"),)):
        async with _channel(two, node_dns_name(1, CLUSTER), *names) as channel:
            for method, request in calls.items():
                call = channel.unary_unary(f"/raftmq.internal.v1.Peer/{method}", None, None)
                with pytest.raises(aio.AioRpcError) as error:
                    await call(request.SerializeToString(), timeout=TIMEOUT_S)
                assert error.value.code() is grpc.StatusCode.PERMISSION_DENIED
            stream = open_stream(channel)
            if names == (node_dns_name(3, CLUSTER),):  # the others are refused before they have said anything
                await stream.write(hello(1, to_node=2))
            assert await stream.code() is grpc.StatusCode.FAILED_PRECONDITION
            assert "but its certificate is issued for" in str(await stream.details())
    assert two.recorder.frames == []


async def test_removed_node_is_denied_every_peer_rpc_except_identify(nodes: tuple[Node, Node]) -> None:
    """This covers every method of the port. A shared certificate stays valid for the remaining nodes."""
    two = nodes[1]
    two.removed.add(1)
    service = peer_pb2.DESCRIPTOR.services_by_name["Peer"]
    async with _channel(two, "x", node_dns_name(1, CLUSTER)) as channel:
        for method in service.methods:
            if method.name != "Identify":
                call = channel.stream_stream(f"/{service.full_name}/{method.name}", None, None)(timeout=TIMEOUT_S)
                assert await call.code() is grpc.StatusCode.FAILED_PRECONDITION
                assert "node 1 was removed from the cluster: stop it" in str(await call.details())
        asked = peer_pb2.IdentifyRequest(**{"from": peer_pb2.ReplicaId(node=1)})
        assert (await peer_pb2_grpc.PeerStub(channel).Identify(asked, timeout=TIMEOUT_S)).me.node == 2
    async with _channel(two, "x", node_dns_name(1, CLUSTER), node_dns_name(3, CLUSTER)) as channel:
        request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=3, request=b"x")
        assert (await peer_pb2_grpc.PeerStub(channel).Forward(request, timeout=TIMEOUT_S)).response == b"x"


async def test_removed_node_loses_the_queue_link_that_it_has_open(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    one.transport.set_peers({two.id: ("127.0.0.1", two.port)})
    dialer, listener = await open_link(one, two)
    dialer.duplex.send(b"before")
    assert await listener.next() == b"before"
    two.removed.add(1)
    dialer.duplex.send(b"after")
    assert (await listener.next(), await dialer.next()) == (CLOSED, CLOSED)


async def test_peer_port_rejects_a_client_certificate_from_another_ca(nodes: tuple[Node, Node]) -> None:
    two = nodes[1]
    async with _channel(two, "x", node_dns_name(1, CLUSTER), authority=Authority.create("other")) as channel:
        with pytest.raises(aio.AioRpcError) as error:
            await channel.unary_unary("/raftmq.internal.v1.Peer/Identify", None, None)(b"", timeout=TIMEOUT_S)
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_forwarding_resumes_after_the_ca_is_replaced(nodes: tuple[Node, Node], tmp_path: Path) -> None:
    """The authority is replaced while a connection is down."""
    one, two = nodes
    one.transport.set_peers({two.id: ("127.0.0.1", two.port)})
    request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=b"x")
    assert (await one.transport.forward(two.id, request, TIMEOUT_S)).response == b"x"
    new = Authority.create("new")
    for node in nodes:
        write_node(tmp_path / str(node.id), node_pems(new, node.id), new.certificate)
        assert node.security.refresh()
    await two.stop()
    await two.start()
    for _ in range(100):
        try:
            answer = await one.transport.forward(two.id, request, TIMEOUT_S)
            break
        except Unavailable:  # the connection before is still being given up
            continue
    assert answer.response == b"x"
