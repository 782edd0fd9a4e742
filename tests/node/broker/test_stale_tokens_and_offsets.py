"""Tokens and offsets that a client kept from a deleted topic, another group or another cluster change nothing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.common.ids import GroupId, QueueId
from raftmq.errors import LeaseExpired, UnknownTopic
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.queues.groups import settings_to_proto
from raftmq.node.broker.queues.receive import unpack_token
from raftmq.node.queues.lease_secrets import LeaseScope
from raftmq.settings import QueueSettings
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, values
from tests.node.controller.nodes import formed

pytestmark = pytest.mark.extended


class RecreatableQueues(Queues):
    """Any node takes the calls, because "orders" gets another Raft group when it is created again."""

    @property
    def lead(self) -> int:
        return self.leader(GroupId(0))

    def recreate_topic(self, **settings: Any) -> None:
        self.call("Admin/DeleteTopic", admin_pb2.DeleteTopicRequest(name="orders"))
        self.declare(**settings)
        self.pass_time(1)


@pytest.fixture
def queues() -> Iterator[RecreatableQueues]:
    with formed(RecreatableQueues()) as cluster:
        yield cluster


@pytest.mark.quick
@pytest.mark.parametrize("origin", ["deleted topic", "deleted group", "other group"])
def test_lease_token_is_valid_only_for_its_own_queue_group(queues: RecreatableQueues, origin: str) -> None:
    queues.declare(late_acks=True)
    queues.send(0)
    if origin == "other group":
        other = {"topic": "orders", "group": "auditors"}
        settings = settings_to_proto(QueueSettings())
        queues.call("Queue/SetGroup", queue_pb2.SetGroupRequest(**other, settings=settings))
        queues.pass_time(1)
        (old,) = queues.call("Queue/Receive", queue_pb2.ReceiveRequest(**other)).messages
    else:
        queues.pass_time(1)
        (old,) = queues.take()
    if origin == "deleted topic":
        queues.recreate_topic(late_acks=True)
        queues.send(0)
    elif origin == "deleted group":
        queues.ask("DeleteGroup")
        queues.declare(late_acks=True)
        queues.pass_time(1)
    (new,) = queues.take()
    assert unpack_token(old.token)[:2] == unpack_token(new.token)[:2], "only the secret tells them apart"

    for method in ("Ack", "Release", "Retry", "Park", "Extend"):
        assert queues.ask(method, tokens=[old.token]).failures, method
    assert queues.ask("Extend", tokens=[old.token], alone=True).failures
    with pytest.raises(LeaseExpired):
        queues.ask("AckAndPublish", tokens=[old.token], records=[types_pb2.Record()])
    queues.settle_all("Retry", [new], delay=duration_from_ms(2_000))
    assert queues.ask("Ack", tokens=[old.token]).failures
    assert queues.ask("Receive", partition=0, acks=[old.token]).acked.failures
    queues.pass_time(3)
    assert values(queues.take()) == [0]


@pytest.mark.parametrize("issuer", ["older release", "cluster before a restore"])
def test_ack_after_lease_expiry_is_rejected_if_an_older_release_or_another_cluster_issued_the_lease(
    queues: RecreatableQueues, monkeypatch: pytest.MonkeyPatch, issuer: str
) -> None:
    queues.declare(late_acks=True, lease_ms=1_000)
    queues.send(0, 1, 2)
    queues.pass_time(1)
    secret = bytes(range(16)) if issuer == "older release" else LeaseScope("old", QueueId(1)).new_secret(bytes)
    with monkeypatch.context() as patch:
        patch.setattr(LeaseScope, "new_secret", lambda *_, **__: secret)
        (in_time, extended), (late,) = queues.take(2), queues.take(1)
    queues.settle_all("Ack", [in_time])
    queues.settle_all("Extend", [extended], lease=duration_from_ms(60_000), alone=True)
    queues.pass_time(3)
    queues.settle_all("Ack", [extended])
    assert queues.ask("Ack", tokens=[late.token]).failures
    assert values(queues.take()) == [2]


@pytest.mark.quick
def test_queue_requests_with_a_deleted_topics_id_change_nothing(queues: RecreatableQueues) -> None:
    def fill() -> tuple[int, int]:
        """Park offset 0 and schedule offset 1. Returns the topic id, as the receipt and as Peek tell it."""
        records = [types_pb2.Record(value=b"0"), types_pb2.Record(deliver_at_ms=queues.wall_ms + 600_000)]
        receipt = queues.call("Broker/Produce", broker_pb2.ProduceRequest(topic="orders", records=records)).receipt
        queues.settle_all("Park", queues.take())
        return receipt.topic_id, queues.ask("Peek", partition=0, state=queue_pb2.MESSAGE_STATE_PARKED).topic_id

    queues.declare()
    queues.pass_time(1)
    old, peeked = fill()
    assert old == peeked != 0
    queues.recreate_topic()
    new, _ = fill()
    letter = {"partition": 0, "filter": queue_pb2.ParkedFilter(offsets=[0])}
    requests: dict[str, dict[str, Any]] = {
        "CancelScheduled": {"partition": 0, "offset": 1},
        "Redrive": letter,
        "DropParked": letter,
        "SeekGroup": {"offset": 2},
    }
    for method, fields in requests.items():
        with pytest.raises(UnknownTopic):
            queues.ask(method, topic_id=old, **fields)
    assert (queues.counts().parked, queues.counts().delayed) == (1, 1)
    assert queues.ask("CancelScheduled", partition=0, offset=1, topic_id=new).cancelled == ["workers"]
