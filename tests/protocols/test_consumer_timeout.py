"""The consumer timeout, on a simulated cluster. All sleeps are in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from raftmq.client import NewRecord
from raftmq.node import services
from raftmq.node.broker.groups import GroupService
from tests.protocols.amqp.client import rejection
from tests.protocols.sqs.speaker import Refused
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

HOUR_MS = 3_600_000


@pytest.fixture
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster(nodes=1) as cluster:
        yield cluster


def advance_wall_clock(cluster: FrontEndCluster, delta_ms: int) -> None:
    cluster.sim.nodes[1].clock.jump_wall(delta_ms)


def test_hung_amqp_consumer_loses_its_message_by_default(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as hung, cluster.amqp(1) as other:
            await other.declare("jobs", lasts=False)
            await other.publish("jobs", b"resize")
            await hung.get("jobs", no_ack=False)
            await asyncio.sleep(29 * 60)
            assert await other.drain("jobs") == []
            await asyncio.sleep(2 * 60)
            assert (await rejection(hung.delivery())).code == 406
            assert await other.drain("jobs") == [b"resize"]

    cluster.run(scenario(), 2_000)


def test_hung_worker_loses_its_message_by_default(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_topic("jobs", partitions=1)
            await client.queues.set_group("jobs", "resizer")
            async with client.producer("jobs") as producer:
                await producer.send(b"resize")
            async with client.queue("jobs", "resizer") as hung, client.queue("jobs", "resizer") as other:
                held = await hung.get(10_000)
                assert await other.get(10_000) is None
                advance_wall_clock(cluster, HOUR_MS // 2)
                again = await other.get(60_000)
                assert (again.offset, again.attempt) == (held.offset, 2)
                await again.ack()

    cluster.run(scenario())


def test_sqs_visibility_timeout_is_extended_for_twelve_hours(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.sqs(1) as sqs:
            await sqs.send(await sqs.create("jobs"), "resize")
            (held,) = (await sqs.ask("ReceiveMessage", "jobs"))["Messages"]
            handle = {"ReceiptHandle": held["ReceiptHandle"]}
            advance_wall_clock(cluster, 11 * HOUR_MS)
            await sqs.ask("ChangeMessageVisibility", "jobs", VisibilityTimeout=600, **handle)
            advance_wall_clock(cluster, HOUR_MS)
            with pytest.raises(Refused, check=lambda error: error.status == 400):
                await sqs.ask("ChangeMessageVisibility", "jobs", VisibilityTimeout=600, **handle)
            await sqs.ask("ChangeMessageVisibility", "jobs", VisibilityTimeout=0, **handle)
            assert len((await sqs.ask("ReceiveMessage", "jobs", WaitTimeSeconds=5))["Messages"]) == 1

    cluster.run(scenario())


def test_hung_member_loses_its_partitions_to_others_and_rejoins(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_topic("orders", partitions=1)
            async with client.producer("orders") as producer:
                await producer.send_batch([NewRecord(b"first"), NewRecord(b"second")])
            async with client.consumer("orders", group="billing", session_timeout_ms=3_000) as hung:
                await anext(hung)
                await asyncio.sleep(20)
                assert hung.assignment, "nobody else could take the partition"
                await anext(hung)
                async with client.consumer("orders", group="billing", session_timeout_ms=3_000) as other:
                    await asyncio.sleep(8)
                    assert (hung.assignment, other.assignment) == ((("orders", 0),), ())
                    assert (await anext(other)).value == b"second"
                    assert hung.assignment == ()
                async with client.producer("orders") as producer:
                    await producer.send(b"third")
                assert (await anext(hung)).value == b"third"

    monkeypatch.setattr(services, "GroupService", lambda view, coordinator, _: GroupService(view, coordinator, 10_000))
    with front_end_cluster(nodes=1) as cluster:
        cluster.run(scenario())
