"""Forwarding as in production: through a real transport and peer listener, with errors encoded as gRPC statuses."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest
from structlog.testing import capture_logs

from raftmq.common.auth.principals import ANONYMOUS, Caller
from raftmq.common.ids import BootCount, GroupId, LogIndex, NodeId, StoreId
from raftmq.config.models import MESSAGE_BYTES_MAX
from raftmq.core.records.batch import make_batch
from raftmq.errors import (
    DeadlineExceeded,
    InternalError,
    LeadershipLost,
    MessageTooLarge,
    NotEnoughReplicas,
    Outcome,
    RaftmqError,
    Unavailable,
)
from raftmq.internal.v1 import peer_pb2
from raftmq.node.broker import CallCounts, CallDispatcher, Forwarder
from raftmq.node.io_interfaces import Channel, Frame, PeerInfo, SnapshotPart
from raftmq.node.transport.server import PeerServer
from raftmq.node.transport.transport import GrpcTransport
from raftmq.v1 import broker_pb2, types_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import Node
from tests.node.broker.fakes import CLUSTER_ID

pytestmark = pytest.mark.extended

PRODUCE = "/raftmq.v1.Broker/Produce"
FORWARD = "/raftmq.internal.v1.Peer/Forward"


class NullReceiver:
    """A ``Receiver`` that ignores everything, because these tests send no frames."""

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None: ...
    def on_peer_up(self, node: NodeId, channel: Channel) -> None: ...
    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None: ...


def info(number: int) -> PeerInfo:
    return PeerInfo(NodeId(number), StoreId(100 + number), BootCount(1))


@asynccontextmanager
async def forwarder_to(dispatcher: CallDispatcher, counts: CallCounts) -> AsyncIterator[Forwarder]:
    """Yield a forwarder from node 2 to node 1, which serves calls with `dispatcher`."""

    async def serve(call: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
        response = await dispatcher.serve(
            call.method, call.request, call.remaining_ms or None, ANONYMOUS, forwarded=True
        )
        return peer_pb2.ForwardResponse(response=response)

    async def identify(_request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        return peer_pb2.IdentifyResponse()

    async def send_snapshot(_group: GroupId, _index: LogIndex) -> AsyncGenerator[SnapshotPart]:
        for part in list[SnapshotPart]():
            yield part

    peers = PeerServer("127.0.0.1:0", info(1), CLUSTER_ID, NullReceiver(), serve, identify, send_snapshot, counts)
    port = await peers.start()
    transport = GrpcTransport(info(2), CLUSTER_ID, NullReceiver(), Random(1))
    transport.set_peers({NodeId(1): ("127.0.0.1", port)})

    async def forward(node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        call = peer_pb2.ForwardRequest(
            cluster_id=CLUSTER_ID, from_node=2, method=method, request=request, remaining_ms=remaining_ms
        )
        return (await transport.forward(node, call, remaining_ms / 1000)).response

    try:
        yield Forwarder(forward)
    finally:
        await transport.close()
        await peers.close()


def produce() -> bytes:
    batch = make_batch([types_pb2.Record(value=b"v")])
    return broker_pb2.ProduceRequest(topic="orders", partition=0, batch=batch).SerializeToString()


async def test_forwarded_call_returns_the_leaders_response(node: Node) -> None:
    counts = CallCounts()
    async with forwarder_to(node.calls, counts) as forwarder:
        data = await forwarder(NodeId(1), PRODUCE, produce(), 10_000, ANONYMOUS)
    assert broker_pb2.ProduceResponse.FromString(data).receipt.count == 1
    assert counts.snapshot()[FORWARD, "OK"] == 1


@pytest.mark.parametrize(
    "error",
    [
        NotEnoughReplicas("1 of 2", metadata={"in_sync": "1"}),
        LeadershipLost("gone"),
        DeadlineExceeded("late", outcome=Outcome.APPLIED, metadata={"base_offset": "4"}),
    ],
)
async def test_forwarded_error_keeps_its_outcome_and_metadata(node: Node, error: RaftmqError) -> None:
    node.host.errors = [error]
    async with forwarder_to(node.calls, CallCounts()) as forwarder:
        with pytest.raises(type(error)) as caught:
            await forwarder(NodeId(1), PRODUCE, produce(), 10_000, ANONYMOUS)
    received = caught.value
    assert (received.outcome, received.message, received.metadata) == (error.outcome, error.message, error.metadata)


async def test_forwarded_internal_error_reveals_only_its_error_id(node: Node) -> None:
    node.host.errors = [KeyError("inside")]
    async with forwarder_to(node.calls, CallCounts()) as forwarder:
        with capture_logs() as logs, pytest.raises(InternalError) as caught:
            await forwarder(NodeId(1), PRODUCE, produce(), 10_000, ANONYMOUS)
    [logged] = [log for log in logs if "error_id" in log]
    assert logged["error_id"] in caught.value.message
    assert "inside" not in caught.value.message


async def test_call_forwarded_to_a_hung_leader_times_out_on_the_leader_before_the_forwarding_node(
    node: Node, clock: LoopClock
) -> None:
    node.host.on_stuck = partial(clock.advance, 60)
    node.host.stuck = True
    counts = CallCounts()
    async with forwarder_to(node.calls, counts) as forwarder:
        with pytest.raises(DeadlineExceeded) as caught:
            await forwarder(NodeId(1), PRODUCE, produce(), 60_000, ANONYMOUS)
    assert caught.value.outcome is Outcome.UNKNOWN
    assert counts.snapshot()[FORWARD, "DEADLINE_EXCEEDED"] == 1


async def test_call_forwarded_to_a_node_without_a_known_address_fails_as_unavailable_and_not_applied(
    node: Node,
) -> None:
    async with forwarder_to(node.calls, CallCounts()) as forwarder:
        with pytest.raises(Unavailable) as caught:
            await forwarder(NodeId(3), PRODUCE, produce(), 1_000, ANONYMOUS)
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_largest_allowed_request_can_be_forwarded(node: Node) -> None:
    """Peers accept the largest message that any configuration can allow, regardless of their own limit."""
    padding = types_pb2.Record(value=bytes(MESSAGE_BYTES_MAX - 100))
    request = broker_pb2.ProduceRequest(topic="orders", partition=0, records=[padding])
    body = request.SerializeToString()
    assert MESSAGE_BYTES_MAX - 200 < len(body) <= MESSAGE_BYTES_MAX
    async with forwarder_to(node.calls, CallCounts()) as forward:
        with pytest.raises(MessageTooLarge) as refused:
            await forward(NodeId(1), PRODUCE, body, 60_000, ANONYMOUS)
    assert (refused.value.outcome, refused.value.field) == (Outcome.NOT_APPLIED, "records"), (
        "the topic's limit, not gRPC's"
    )
