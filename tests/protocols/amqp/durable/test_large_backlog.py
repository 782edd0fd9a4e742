"""A backlog of large messages is leased in few calls, on a simulated cluster."""

from __future__ import annotations

from raftmq.protocols.amqp.durable.topic_worker import TopicWorker
from tests.support.protocols.simulated import front_end_cluster

BODIES = [b"%02d" % number * 50_000 for number in range(50)]


def test_one_call_leases_as_much_of_a_backlog_as_a_publisher_has_in_flight(monkeypatch):
    receive = TopicWorker.receive
    leased = []

    async def count_messages(*arguments):
        received = await receive(*arguments)
        leased.extend(map(len, received.leases))
        return received

    async def scenario():
        async with cluster.amqp(1) as client:
            await client.declare("images")
            await client.publish("images", *BODIES)
            await client.consume("images", prefetch=len(BODIES))
            return [(await client.delivery()).body for _ in BODIES]

    monkeypatch.setattr(TopicWorker, "receive", count_messages)
    with front_end_cluster() as cluster:
        assert cluster.run(scenario()) == BODIES
    assert max(leased) >= 30
