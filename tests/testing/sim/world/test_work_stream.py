"""Simulated workers use both modes of the Work stream, and those streams suffer the faults of the network."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftmq.client.net.receive_streams import IDLE_S
from raftmq.client.types import NewRecord
from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.errors import DeadlineExceeded, InvalidArgument, Unavailable
from raftmq.testing.sim.scenarios.scenario_generator import draw
from raftmq.testing.sim.simulation import run_plan
from raftmq.testing.sim.world.client import SimChannel
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.v1 import queue_pb2
from tests.testing.sim import expect_clean
from tests.testing.sim.exhaustive_scenarios import small_plan
from tests.testing.sim.queue_plans import dense

pytestmark = pytest.mark.extended

ANSWERED = "stream receives answered"
SECOND = 1_000_000


def test_simulated_queue_workers_on_grpc_streams_replay_identically_under_faults() -> None:
    plan = replace(dense(1, ordered_by_key=False), receive_streams=True)
    first = run_plan(plan)
    second = run_plan(plan)
    expect_clean([first], ANSWERED, "stream receives answered on a reused stream")
    assert (first.digest, first.states) == (second.digest, second.states)


@pytest.mark.quick
def test_simulated_queue_workers_on_push_streams_ack_release_and_retry_without_violations() -> None:
    result = run_plan(replace(dense(2, ordered_by_key=False), receive_streams=True))
    states = ("messages", "ack", "release", "retry", "extend", "settlements refused")
    expect_clean([result], *(f"push streams: {state}" for state in states))


def test_about_half_of_the_simulation_seeds_with_queues_receive_over_grpc_streams() -> None:
    uses = [plan.receive_streams for seed in range(300) if (plan := draw(seed)).queues]
    assert 0.3 < sum(uses) / len(uses) < 0.7


class Backlog:
    """A single node with a backlog of messages, and a channel that receives them one at a time."""

    def __init__(self) -> None:
        self.cluster = SimCluster(replace(small_plan(0), nodes=1, replication_factor=1))
        self.node = self.cluster.nodes[1]
        self.process, self._client = self.cluster.client()
        self._channel = SimChannel(self.cluster.network, self.process, NodeId(1), receive_streams=True)

    async def fill(self) -> None:
        async with self._client as client:
            await client.admin.create_topic("t0", partitions=1, replication_factor=1)
            async with client.producer("t0") as producer:
                await producer.send_batch([NewRecord(b"message")] * 20, partition=0)

    def receive(self, max_messages: int = 1) -> list[int]:
        """Send one Receive call, and return the offsets of its messages."""
        request = queue_pb2.ReceiveRequest(topic="t0", group="g", partition=0, worker="w", max_messages=max_messages)
        call = self._channel.call(rpc_methods.RECEIVE, request, timeout_ms=1_000)
        return [message.offset for message in self.cluster.finish(self.process, call).messages]

    @property
    def open_streams(self) -> int:
        return self.node.core.dispatcher.open_streams


@pytest.fixture
def backlog() -> Iterator[Backlog]:
    """Yield a backlog whose channel has made one unary call, and then two calls on one stream."""
    made = Backlog()
    try:
        made.cluster.start()
        made.cluster.finish(made.process, made.fill())
        assert [made.receive() for _ in range(3)] == [[0], [1], [2]]
        assert (made.cluster.network.stream_receives[ANSWERED], made.open_streams) == (2, 1)
        yield made
    finally:
        made.cluster.close()


def test_idle_queue_receive_stream_is_closed_and_its_server_handler_ends(backlog: Backlog) -> None:
    backlog.cluster.run(int(3 * IDLE_S * SECOND))
    assert backlog.open_streams == 0


def test_invalid_request_on_a_queue_receive_stream_raises_and_closes_the_stream(backlog: Backlog) -> None:
    with pytest.raises(InvalidArgument):
        backlog.receive(max_messages=1_000_000)
    assert backlog.open_streams == 0
    assert backlog.receive() == [3]


def test_lost_request_on_a_queue_receive_stream_times_out_and_falls_back_to_unary_calls(backlog: Backlog) -> None:
    network = backlog.cluster.network
    network.conditions.call_loss = 1.0
    with pytest.raises(DeadlineExceeded, match="timed out waiting for a response"):
        backlog.receive()
    network.conditions.disable_faults()
    assert [backlog.receive() for _ in range(2)] == [[3], [4]]
    assert (network.stream_receives[ANSWERED], backlog.open_streams) == (2, 0)


def test_queue_receive_stream_fails_with_unavailable_after_its_node_restarts(backlog: Backlog) -> None:
    backlog.node.kill()
    backlog.node.store.kill()
    backlog.node.boot()
    with pytest.raises(Unavailable, match="the stream was reset"):
        backlog.receive()
