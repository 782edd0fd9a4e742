"""The Forward and Identify calls between nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

import pytest

from raftmq.common.ids import NodeId
from raftmq.errors import DeadlineExceeded, NotReady, OffsetOutOfRange, Outcome, Unavailable
from raftmq.internal.v1 import peer_pb2
from raftmq.node.transport import peer_rpc_client
from raftmq.node.transport.server import PeerServer

from .nodes import CLUSTER, TIMEOUT_S, Node, info
from .relay import Relay

TWO = NodeId(2)
REQUEST = peer_pb2.ForwardRequest(cluster_id=CLUSTER, from_node=1, request=b"question")


async def test_forwarded_call_returns_the_peers_response(pair: tuple[Node, Node]) -> None:
    response = await pair[0].transport.forward(TWO, REQUEST, TIMEOUT_S)
    assert response.response == b"question"


async def test_forward_to_an_unknown_node_is_unavailable_and_not_applied(pair: tuple[Node, Node]) -> None:
    with pytest.raises(Unavailable) as raised:
        await pair[0].transport.forward(NodeId(9), REQUEST, TIMEOUT_S)
    assert raised.value.outcome is Outcome.NOT_APPLIED


async def test_forward_to_a_stopped_node_is_not_applied(pair: tuple[Node, Node]) -> None:
    one, two = pair
    await two.stop()
    with pytest.raises(Unavailable) as raised:
        await one.transport.forward(TWO, REQUEST, TIMEOUT_S)
    assert raised.value.outcome is Outcome.NOT_APPLIED


async def test_forwarding_resumes_after_the_peer_restarts(pair: tuple[Node, Node]) -> None:
    """Calls in between fail as NOT_APPLIED, or as UNKNOWN if the disconnect has not been noticed yet."""
    one, two = pair
    await one.transport.forward(TWO, REQUEST, TIMEOUT_S)
    await two.stop()
    with pytest.raises(Unavailable):
        await one.transport.forward(TWO, REQUEST, TIMEOUT_S)
    await two.start()
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                response = await one.transport.forward(TWO, REQUEST, TIMEOUT_S)
                break
            except Unavailable:
                await asyncio.sleep(0)
    assert response.response == b"question"


async def test_forward_to_a_silent_address_times_out_as_not_applied(pair: tuple[Node, Node]) -> None:
    one, two = pair
    relay = await Relay(two.port).start()
    relay.backward.clear()
    one.transport.set_peers({TWO: ("127.0.0.1", relay.port)})
    with pytest.raises(Unavailable) as raised:
        await one.transport.forward(TWO, REQUEST, timeout_s=0.05)
    assert raised.value.outcome is Outcome.NOT_APPLIED
    await relay.close()


async def test_forward_to_a_silent_peer_fails_at_the_connect_timeout_before_the_call_deadline(pair, monkeypatch):
    monkeypatch.setattr(peer_rpc_client, "CONNECT_TIMEOUT_S", 0.05)
    one, two = pair
    relay = await Relay(two.port).start()
    relay.backward.clear()
    one.transport.set_peers({TWO: ("127.0.0.1", relay.port)})
    with pytest.raises(Unavailable, match=r"no answer within 0\.05 s"):
        await one.transport.forward(TWO, REQUEST, TIMEOUT_S)
    await relay.close()


async def test_forwarded_call_with_another_cluster_id_raises_not_ready_and_is_not_applied(
    pair: tuple[Node, Node],
) -> None:
    request = peer_pb2.ForwardRequest(cluster_id="cluster-b", request=b"question")
    with pytest.raises(NotReady) as raised:
        await pair[0].transport.forward(TWO, request, TIMEOUT_S)
    assert raised.value.outcome is Outcome.NOT_APPLIED


async def scripted_forward(request: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
    """Raise an error, hang or respond, depending on the request."""
    if request.request == b"refuse":
        raise OffsetOutOfRange("too far", field="offset")
    if request.request == b"hang":
        await asyncio.Event().wait()
    return peer_pb2.ForwardResponse()


async def test_forwarded_call_keeps_the_peers_error_outcome_and_is_unknown_without_a_response() -> None:
    """The response's trailers give the outcome, which is unknown without them. This layer does not infer it."""

    def ask(what: bytes, timeout_s: float) -> Awaitable[peer_pb2.ForwardResponse]:
        request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, request=what)
        return one.transport.forward(TWO, request, timeout_s)

    one = await Node(1).start()
    server = PeerServer(
        "127.0.0.1:0", info(2), CLUSTER, one.recorder, scripted_forward, one.identify, one.send_snapshot
    )
    one.transport.set_peers({TWO: ("127.0.0.1", await server.start())})
    with pytest.raises(OffsetOutOfRange) as refused:
        await ask(b"refuse", TIMEOUT_S)
    assert (refused.value.outcome, refused.value.field) == (Outcome.NOT_APPLIED, "offset")
    with pytest.raises(DeadlineExceeded) as late:
        await ask(b"hang", 0.05)
    assert late.value.outcome is Outcome.UNKNOWN
    waits = asyncio.ensure_future(ask(b"hang", TIMEOUT_S))
    await ask(b"", TIMEOUT_S)
    one.transport.set_peers({})  # the node has moved, or was removed
    with pytest.raises(Unavailable) as closed:
        await waits
    assert closed.value.outcome is Outcome.UNKNOWN
    await server.close()
    await one.stop()


async def test_peer_identify_rpc_returns_the_remote_nodes_id_and_its_initial_cluster_membership_hash(
    pair: tuple[Node, Node],
) -> None:
    one, two = pair
    request = peer_pb2.IdentifyRequest(cluster_name="any", seed_digest=b"digest")
    response = await one.transport.identify("127.0.0.1", two.port, request, TIMEOUT_S)
    assert (response.me.node, response.seed_digest) == (2, b"digest")


async def test_peer_identify_rpc_to_a_stopped_node_raises_unavailable_with_its_address(pair: tuple[Node, Node]) -> None:
    one, two = pair
    await two.stop()
    with pytest.raises(Unavailable, match=f"127.0.0.1:{two.port}"):
        await one.transport.identify("127.0.0.1", two.port, peer_pb2.IdentifyRequest(), TIMEOUT_S)
