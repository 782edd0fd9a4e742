"""Moving the messages of a dead-letter queue back, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.common import rpc_methods
from raftmq.errors import PreconditionFailed, QueueFull, Unavailable
from raftmq.v1 import groups_pb2, plans_pb2, queue_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running, values

pytestmark = pytest.mark.extended

HEADERS = [types_pb2.Header(name="tenant", value=b"7")]


@pytest.fixture
def queues() -> Iterator[Queues]:
    """Messages 0 to 2 of "orders" have been moved to "dead"."""
    with running() as cluster:
        cluster.declare("dead")
        cluster.declare(dead_letter_topic="dead", dead_letter_remove=True)
        cluster.send(0, 1, 2, key=b"k", headers=HEADERS)
        for _ in range(3):
            cluster.settle_all("Park", cluster.take(1), reason="BAD")
            cluster.until(lambda: not cluster.parked())
        yield cluster


def test_moving_dead_letters_back_returns_them_to_their_source_queue_and_skips_other_messages(queues: Queues) -> None:
    queues.send(8, topic="dead")
    queues.send(9, topic="dead", headers=[types_pb2.Header(name="x-last-death-queue", value=b"orders")])
    assert queues.ask("MoveBack", "dead", max_messages=1).moved == 1
    response = queues.ask("MoveBack", "dead")
    assert (response.moved, response.skipped, response.is_complete) == (2, 2, True)
    returned = queues.take()
    left = queues.take(topic="dead")
    assert values(returned) == [0, 1, 2]
    assert all((one.record.key, list(one.record.headers)) == (b"k", HEADERS) for one in returned)
    assert (values(left), [one.attempt for one in left]) == ([8, 9], [1, 1])


def test_moving_dead_letters_back_makes_no_duplicates_when_retried_after_a_failed_ack(
    queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatcher = queues.node_core(queues.lead).dispatcher
    call = dispatcher.call

    async def failing(method: object, *arguments: Any) -> Any:
        if method is rpc_methods.ACK:
            raise Unavailable("the leader is gone")
        return await call(method, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(dispatcher, "call", failing)
        with pytest.raises(Unavailable, match="stopped after 3 messages"):
            queues.ask("MoveBack", "dead")
    assert queues.ask("MoveBack", "dead").moved == 3
    assert (values(queues.take()), values(queues.take(topic="dead"))) == ([0, 1, 2], [])


def test_moving_dead_letters_back_to_a_full_queue_fails_and_keeps_them_in_the_dead_letter_queue(queues: Queues) -> None:
    queues.declare(dead_letter_topic="dead", dead_letter_remove=True, max_depth_records=1)
    queues.send(5)
    queues.pass_time(1)
    with pytest.raises(QueueFull):
        queues.ask("MoveBack", "dead")
    assert values(queues.take(topic="dead")) == [0, 1, 2]


def test_moving_dead_letters_back_to_a_topic_with_other_queue_groups_requires_allow_duplicates(queues: Queues) -> None:
    def plan(*, allow: bool) -> plans_pb2.Plan:
        move = queue_pb2.MoveBackRequest(topic="dead", group="workers", allow_duplicates=allow)
        return queues.call("Plans/MakePlan", plans_pb2.MakePlanRequest(move_back=move)).plan

    def apply(made: plans_pb2.Plan) -> str:
        return queues.call("Plans/ApplyPlan", plans_pb2.ApplyPlanRequest(plan_id=made.plan_id)).outcome

    earlier = plan(allow=True)
    queues.call("Queue/SetGroup", queue_pb2.SetGroupRequest(topic="orders", group="audit"))
    with pytest.raises(PreconditionFailed, match="--allow-duplicates"):
        apply(earlier)
    with pytest.raises(PreconditionFailed, match="--allow-duplicates"):
        plan(allow=False)
    warned = plan(allow=True)
    assert "Warning: other queue groups of orders" in warned.summary
    assert warned.command == "raftmq queue move-back dead workers --allow-duplicates"
    assert apply(warned) == "Moved 3 messages back."


def test_moving_dead_letters_back_to_a_topic_with_consumer_groups_requires_allow_duplicates(queues: Queues) -> None:
    def commit(topic: str) -> None:
        offsets = [{"topic": topic, "partition": 0, "offset": 1}]
        queues.call("Groups/CommitOffsets", groups_pb2.CommitOffsetsRequest(group=f"of {topic}", offsets=offsets))

    queues.do(queues.lead, queues.at(queues.lead).ensure_groups_topic(5_000))
    commit("dead")
    assert queues.ask("MoveBack", "dead", max_messages=1).moved == 1
    commit("orders")
    with pytest.raises(PreconditionFailed, match="consumer groups of orders would receive"):
        queues.ask("MoveBack", "dead")
    assert queues.ask("MoveBack", "dead", allow_duplicates=True).moved == 2


def test_moving_dead_letters_back_fails_for_an_ordinary_queue_or_if_the_source_kept_the_originals(
    queues: Queues,
) -> None:
    with pytest.raises(PreconditionFailed, match="is not a dead-letter queue"):
        queues.ask("MoveBack")
    queues.declare(dead_letter_topic="dead")
    with pytest.raises(PreconditionFailed, match="has only copies of dead letters"):
        queues.ask("MoveBack", "dead")
