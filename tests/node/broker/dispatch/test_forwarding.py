from __future__ import annotations

import asyncio
from functools import partial

import pytest

from raftmq.common import grpc_status
from raftmq.common.auth.principals import ANONYMOUS, Caller
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.topics import AlterTopic
from raftmq.core.records.batch import make_batch
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    NoLeader,
    NotEnoughReplicas,
    NotLeader,
    Outcome,
    RaftmqError,
    ShuttingDown,
    Unavailable,
    Unimplemented,
)
from raftmq.node.broker.dispatch.routing import Forwarder
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2, types_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import LEADER_WAIT_S, LEADERS, Node, rejection, running

pytestmark = pytest.mark.extended

Pair = tuple[Node, Node]
PRODUCE = "/raftmq.v1.Broker/Produce"
RECORDS = [types_pb2.Record(value=b"v")]


def produce(partition: int = 1, *, no_forward: bool = False) -> broker_pb2.ProduceRequest:
    """Build a produce request, by default for partition 1, which node 2 leads."""
    return broker_pb2.ProduceRequest(
        topic="orders", partition=partition, batch=make_batch(RECORDS), no_forward=no_forward
    )


async def test_produce_is_forwarded_unchanged_to_the_leader_in_one_hop(pair: Pair) -> None:
    first, second = pair
    request = produce()
    answer = await first.broker.Produce(request)
    assert first.hops == [(2, PRODUCE, request.SerializeToString())]
    assert second.hops == []
    assert first.host.produced == []
    assert len(second.host.produced) == 1
    assert (answer.header.node_id, answer.header.leader_node_id) == (2, 2)


async def test_forwarded_produce_carries_the_chosen_partition(pair: Pair) -> None:
    first, second = pair
    request = broker_pb2.ProduceRequest(topic="orders", records=RECORDS)
    partitions = [(await first.broker.Produce(request)).receipt.partition for _ in range(3)]
    assert partitions == [0, 1, 2]
    [(_, _, handed_on)] = first.hops
    assert broker_pb2.ProduceRequest.FromString(handed_on).partition == 1
    assert [one.group for one in second.host.produced] == [GroupId(2)]


async def test_no_forward_produce_fails_with_the_leader_id(pair: Pair) -> None:
    error = await rejection(pair[0].broker.Produce(produce(no_forward=True)))
    assert type(error) is NotLeader
    assert error.metadata == {"leader_node": "2", "leader_epoch": "7"}
    assert error.outcome is Outcome.NOT_APPLIED
    assert pair[0].hops == []


async def test_forwarding_does_not_loop_between_nodes_with_stale_leaders(pair: Pair, clock: LoopClock) -> None:
    first, second = pair
    first.host.leaders[GroupId(2)], second.host.leaders[GroupId(2)] = NodeId(2), NodeId(1)
    first.host.on_leader_asked = clock.at_call(4, LEADER_WAIT_S)
    error = await rejection(first.broker.Produce(produce()))
    assert type(error) is NoLeader  # NOT_LEADER is only for those who asked not to be forwarded
    assert error.outcome is Outcome.NOT_APPLIED
    assert {node for node, _, _ in first.hops} == {2}
    assert second.hops == []


async def test_forwarded_call_is_rerouted_when_the_leader_has_moved(pair: Pair) -> None:
    """Node 2 has lost the partition to node 1, which learns of it after the first hop."""
    first, second = pair
    del second.host.leaders[GroupId(2)]

    def learn(group: GroupId) -> None:
        if first.hops:
            first.host.leaders[GroupId(2)] = NodeId(1)

    first.host.on_leader_asked = learn
    answer = await first.broker.Produce(produce())
    assert answer.header.node_id == 1
    assert len(first.hops) == 1
    assert second.host.produced == []


async def test_produce_waits_for_a_leader_election() -> None:
    async with running(1, leaders={**LEADERS, 1: 99}) as [node]:
        del node.host.leaders[GroupId(1)]
        looks = 0

        def elect(group: GroupId) -> None:
            nonlocal looks
            looks += 1
            if looks == 4:
                node.host.leaders[GroupId(1)] = NodeId(1)

        node.host.on_leader_asked = elect
        answer = await node.broker.Produce(produce(0))
        assert answer.receipt.count == 1
        assert looks >= 4


async def test_no_leader_error_arrives_before_the_client_deadline(node: Node, clock: LoopClock) -> None:
    del node.host.leaders[GroupId(1)]
    node.host.on_leader_asked = clock.at_call(3, 55)
    error = await rejection(node.broker.Produce(produce(0), timeout=60))
    assert type(error) is NoLeader  # a bare DEADLINE_EXCEEDED would have no trailers
    assert not grpc_status.is_transport_error(error)
    assert error.outcome is Outcome.NOT_APPLIED


async def test_no_forward_call_fails_immediately_without_a_leader(node: Node) -> None:
    del node.host.leaders[GroupId(1)]
    looks: list[GroupId] = []
    node.host.on_leader_asked = looks.append
    error = await rejection(node.broker.Produce(produce(0, no_forward=True)))
    assert type(error) is NoLeader
    assert looks == [GroupId(1)]


async def test_forwarding_to_an_offline_leader_retries_then_fails_as_unavailable(clock: LoopClock) -> None:
    async with running(1, leaders=LEADERS) as [node]:
        node.host.on_leader_asked = clock.at_call(4, LEADER_WAIT_S)
        error = await rejection(node.broker.Produce(produce()))
        assert type(error) is Unavailable
        assert error.outcome is Outcome.NOT_APPLIED
        assert len(node.hops) > 1


@pytest.mark.parametrize("error", [NoLeader("x"), NotLeader("x"), ShuttingDown("x")])
async def test_forwarded_produce_is_retried_after_a_leadership_error(pair: Pair, error: RaftmqError) -> None:
    first, second = pair
    second.host.errors = [error]
    await first.broker.Produce(produce())
    assert len(first.hops) == 2
    assert len(second.host.produced) == 1


@pytest.mark.parametrize(
    "error",
    [
        LeadershipLost("x"),
        NotEnoughReplicas("x"),
        DeadlineExceeded("x", outcome=Outcome.APPLIED, metadata={"base_offset": "5"}),
        Unavailable("x", outcome=Outcome.UNKNOWN),
    ],
)
async def test_forwarded_produce_is_not_retried_after_other_errors(pair: Pair, error: RaftmqError) -> None:
    first, second = pair
    second.host.errors = [error]
    received = await rejection(first.broker.Produce(produce()))
    assert (type(received), received.outcome, received.metadata) == (type(error), error.outcome, error.metadata)
    assert len(first.hops) == 1


async def test_forwarded_fetch_is_retried_after_an_unknown_outcome(pair: Pair) -> None:
    first, second = pair
    second.host.errors = [Unavailable("cut off", outcome=Outcome.UNKNOWN)]
    await first.broker.Fetch(broker_pb2.FetchRequest(topic="orders", partition=1, offset=0))
    assert len(first.hops) == 2


async def test_failed_forwarded_fetch_is_reported_as_not_applied_even_after_a_timeout(pair: Pair) -> None:
    first, second = pair
    second.host.errors = [DeadlineExceeded("late", outcome=Outcome.UNKNOWN)]
    error = await rejection(first.broker.Fetch(broker_pb2.FetchRequest(topic="orders", partition=1, offset=0)))
    assert (type(error), error.outcome) == (DeadlineExceeded, Outcome.NOT_APPLIED)


async def test_hanging_handler_times_out_before_the_client_deadline(pair: Pair, clock: LoopClock) -> None:
    first, second = pair
    second.host.on_stuck = partial(clock.advance, 60)
    second.host.stuck = True
    written = await rejection(first.broker.Produce(produce(), timeout=60))
    read = await rejection(
        first.broker.Fetch(broker_pb2.FetchRequest(topic="orders", partition=1, offset=0), timeout=60)
    )
    assert (type(written), written.outcome) == (DeadlineExceeded, Outcome.UNKNOWN)
    assert (type(read), read.outcome) == (DeadlineExceeded, Outcome.NOT_APPLIED)
    assert not grpc_status.is_transport_error(written)
    assert not grpc_status.is_transport_error(read)


async def test_call_with_an_expired_deadline_is_not_started(node: Node) -> None:
    with pytest.raises(DeadlineExceeded) as caught:
        await node.calls.serve(PRODUCE, produce(0).SerializeToString(), 1, ANONYMOUS)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert node.host.produced == []


async def test_forwarded_call_to_an_unknown_method_is_unimplemented(node: Node) -> None:
    with pytest.raises(Unimplemented):
        await node.calls.serve("/raftmq.v1.Broker/Nothing", b"", None, ANONYMOUS, forwarded=True)


async def test_produce_waits_briefly_for_a_newly_created_topic(pair: Pair) -> None:
    """Node 2 does not lead the controller, and learns of the topic slightly later than its clients."""
    _, second = pair
    image = second.cluster.image
    looks = 0
    second.cluster.image = type(image)()
    second.host.leaders[GroupId(1)] = NodeId(2)

    def hear(group: GroupId) -> None:
        nonlocal looks
        looks += 1
        if looks == 2:
            second.cluster.image = image

    second.host.on_leader_asked = hear
    answer = await second.broker.Produce(produce(0))
    assert answer.receipt.topic == "orders"


async def test_topic_changes_are_forwarded_to_the_controller_leader(pair: Pair) -> None:
    first, second = pair
    made = await second.admin.CreateTopic(admin_pb2.CreateTopicRequest(name="new", partitions=2))
    assert (made.topic.name, len(made.topic.partitions), made.header.node_id) == ("new", 2, 1)
    assert [spec.name for spec, _, _ in first.cluster.created] == ["new"]
    wish = admin_pb2.AlterTopicRequest(name="new", retention_bytes=0, message_id_window_count=7, expected_version=3)
    wish.retention.FromSeconds(60)
    altered = await second.admin.AlterTopic(wish)
    assert (altered.topic.name, altered.header.node_id) == ("new", 1)
    meant = AlterTopic(
        "new", {"retention_ms": 60_000, "retention_bytes": 0, "message_id_window_count": 7}, expected_version=3
    )
    assert first.cluster.altered == [(meant, False)]
    await second.admin.DeleteTopic(admin_pb2.DeleteTopicRequest(name="new"))
    assert first.cluster.deleted == ["new"]
    assert second.cluster.created == []
    assert [method for _, method, _ in second.hops] == [
        "/raftmq.v1.Admin/CreateTopic",
        "/raftmq.v1.Admin/AlterTopic",
        "/raftmq.v1.Admin/DeleteTopic",
    ]


async def test_transfer_leader_is_forwarded_to_the_current_leader(pair: Pair) -> None:
    first, second = pair
    await first.operators.TransferLeader(cluster_pb2.TransferLeaderRequest(topic="orders", partition=1, to_node_id=3))
    await second.operators.TransferLeader(cluster_pb2.TransferLeaderRequest())
    assert second.host.transfers == [(GroupId(2), NodeId(3))]
    assert first.host.transfers == [(GroupId(0), None)]


# -- what the way itself may do --------------------------------------------------------------------------------------


async def forwarding_error(error: BaseException) -> RaftmqError:
    async def forward(node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        raise error

    with pytest.raises(RaftmqError) as caught:
        await Forwarder(forward)(NodeId(2), PRODUCE, b"", 1000, ANONYMOUS)
    return caught.value


async def test_forwarded_call_whose_connection_is_refused_fails_as_unavailable_and_not_applied() -> None:
    error = await forwarding_error(ConnectionRefusedError("refused"))
    assert (type(error), error.outcome) == (Unavailable, Outcome.NOT_APPLIED)


async def test_forwarded_call_can_be_cancelled_while_it_waits() -> None:
    waits = asyncio.Event()

    async def forward(node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        waits.set()
        await asyncio.Event().wait()
        raise AssertionError("nobody answers")

    call = asyncio.ensure_future(Forwarder(forward)(NodeId(2), PRODUCE, b"", 1000, ANONYMOUS))
    await waits.wait()
    call.cancel()
    await asyncio.wait({call})
    assert call.cancelled()
