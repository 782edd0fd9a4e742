"""Policies apply to the queues of every protocol, on a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from pamqp.commands import Basic, Confirm, Queue

from raftmq.errors import NotFound
from raftmq.node.controller import policy_rollout
from raftmq.settings import QueueSettings
from tests.protocols.amqp.client import rejection
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

SETTLE_S = 3
"""Virtual time in which every node applies a change and routes dead letters."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("durable", [True, False])
def test_policy_applies_to_existing_and_new_amqp_queues_until_deleted(cluster: FrontEndCluster, durable: bool) -> None:
    early, late, dead = (f"{name}@{durable}" for name in ("work.early", "work.late", "dead"))

    async def scenario() -> None:
        async with cluster.grpc() as client, cluster.amqp(1) as owner, cluster.amqp(2) as amqp:

            async def dead_letters() -> list[bytes]:
                for queue in (early, late):
                    await amqp.publish(queue, queue.encode())
                    await asyncio.sleep(SETTLE_S)
                    amqp.send(Basic.Reject((await amqp.get(queue, no_ack=False)).tag, requeue=False))
                await asyncio.sleep(SETTLE_S)
                return await amqp.drain(dead)

            await owner.declare(dead)
            await owner.declare(early, lasts=durable)
            await amqp.publish(early, b"1", b"2", b"3")
            await asyncio.sleep(SETTLE_S)
            definition = {"dead-letter-exchange": "", "dead-letter-routing-key": dead, "max-length": 1}
            await client.policies.set("work", rf"^work\..*@{durable}$", definition)
            await owner.declare(late, lasts=durable)
            await asyncio.sleep(SETTLE_S)
            assert (await amqp.drain(early), await amqp.drain(dead)) == ([b"3"], [b"1", b"2"])
            assert await dead_letters() == [early.encode(), late.encode()]
            await owner.declare(early, lasts=durable)
            await amqp.declare(late, lasts=durable)

            await client.policies.delete("work")
            assert await dead_letters() == []
            await amqp.publish(early, b"4", b"5")
            await asyncio.sleep(SETTLE_S)
            assert await amqp.drain(early) == [b"4", b"5"]

    cluster.run(scenario())


@pytest.mark.parametrize("durable", [True, False])
def test_overflow_policy_applies_to_a_publisher_on_another_node(cluster: FrontEndCluster, durable: bool) -> None:
    queue = f"full-{durable}"
    dead = f"rejected-{durable}"

    async def scenario() -> None:
        async with cluster.grpc() as client, cluster.amqp(1) as owner, cluster.amqp(3) as amqp:
            await owner.declare(dead)
            await owner.declare(queue, lasts=durable, x_dead_letter_exchange="", x_dead_letter_routing_key=dead)
            await amqp.publish(queue, b"kept")
            await client.policies.set(queue, f"^{queue}$", {"max-length": 1, "overflow": "reject-publish-dlx"})
            await asyncio.sleep(SETTLE_S)
            await amqp.call(Confirm.Select())
            amqp.begin_publish(queue, b"rejected")
            await amqp.expect(Basic.Nack)
            await asyncio.sleep(SETTLE_S)
            assert (await owner.drain(queue), await owner.drain(dead)) == ([b"kept"], [b"rejected"])

    cluster.run(scenario())


@pytest.mark.parametrize("by_policy", [True, False])
def test_full_quorum_queue_drops_its_oldest_message_even_if_overflow_is_set_to_reject_publish_dlx(
    cluster: FrontEndCluster, by_policy: bool
) -> None:
    queue = f"quorum-{by_policy}"
    limits = {"max-length": 2, "overflow": "reject-publish-dlx"}

    async def scenario() -> None:
        async with cluster.grpc() as client, cluster.amqp(1) as amqp:
            if by_policy:
                await client.policies.set(queue, f"^{queue}$", limits)
            arguments = {} if by_policy else {f"x_{key}": value for key, value in limits.items()}
            await amqp.declare(queue, x_queue_type="quorum", **arguments)
            await amqp.publish(queue, b"1", b"2", b"3")
            await asyncio.sleep(SETTLE_S)
            assert (amqp.refused, await amqp.drain(queue)) == ([], [b"2", b"3"])

    cluster.run(scenario())


def test_policy_with_max_length_0_and_reject_publish_keeps_already_queued_messages(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client, cluster.amqp(1) as amqp:
            await amqp.declare("closed")
            await amqp.publish("closed", b"1", b"2", b"3")
            await asyncio.sleep(SETTLE_S)
            await client.policies.set("closed", "^closed$", {"max-length": 0, "overflow": "reject-publish"})
            await asyncio.sleep(SETTLE_S)
            assert await amqp.drain("closed") == [b"1", b"2", b"3"]

    cluster.run(scenario())


def test_policy_applies_to_sqs_and_grpc_queues_without_changing_settings(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client, cluster.sqs(2) as sqs:
            await sqs.create("expired")
            await sqs.create("short-sqs", MessageRetentionPeriod=600)
            definition = {"message-ttl": 1_000, "dead-letter-exchange": "", "dead-letter-routing-key": "expired"}
            await client.policies.set("short", "^short-", definition)
            await client.admin.create_topic("short-grpc", partitions=1, queue_groups={"workers": QueueSettings()})
            await sqs.create("short-sqs", MessageRetentionPeriod=600)
            await sqs.ask("SetQueueAttributes", "short-sqs", Attributes={"VisibilityTimeout": "7"})
            await client.queues.alter_group("short-grpc", "workers", lease_ms=7_000)
            await sqs.send("short-sqs", "from SQS")
            async with client.producer("short-grpc") as producer:
                await producer.send(b"from gRPC")
            await asyncio.sleep(2 * SETTLE_S)
            assert sorted(message["Body"] for message in await sqs.receive("expired")) == ["from SQS", "from gRPC"]
            (group,) = await client.queues.list_groups("short-grpc")
            assert (group.policy, group.effective_settings.message_ttl_ms) == ("short", 1_000)

            await client.policies.delete("short")
            await asyncio.sleep(SETTLE_S)
            (group,) = await client.queues.list_groups("short-grpc")
            assert (group.settings, group.effective_settings, group.policy) == (QueueSettings(lease_ms=7_000), None, "")
            (group,) = await client.queues.list_groups("short-sqs")
            assert (group.settings.message_ttl_ms, group.settings.dead_letter_topic) == (600_000, "")

    cluster.run(scenario())


def test_expires_policy_deletes_unused_queues_but_no_other_topics(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client, cluster.amqp(1) as amqp:
            await client.admin.create_topic("idle-log", partitions=1)
            await client.admin.create_topic("idle-workers", partitions=1, queue_groups={"amqp": QueueSettings()})
            for name in ("idle-queue", "idle-shared"):
                await amqp.declare(name)
            await amqp.declare("idle-transient", lasts=False)
            await client.queues.set_group("idle-shared", "audit")
            await client.policies.set("idle", "^idle-", {"expires": 1_000})
            await asyncio.sleep(2 * SETTLE_S)
            names = {topic.name for topic in await client.admin.list_topics() if topic.name.startswith("idle-")}
            assert names == {"idle-log", "idle-workers", "idle-shared"}
            assert (await rejection(amqp.call(Queue.Declare(queue="idle-transient", passive=True)))).code == 404

    cluster.run(scenario())


def test_policies_stay_in_their_virtual_host_and_are_deleted_with_it(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client:
            with pytest.raises(NotFound, match="no virtual host"):
                await client.policies.set("spare", "^shop$", {}, vhost="live")
            await client.admin.create_virtual_host("live")
            await client.policies.set("spare", "^shop$", {"alternate-exchange": "spare"}, vhost="live")
            for vhost, expected in (("live", [b"by AMQP", b"by gRPC"]), ("/", [])):
                async with cluster.amqp(2, vhost) as amqp:
                    await amqp.exchange("shop")
                    await amqp.exchange("spare", "fanout")
                    await amqp.declare("unrouted")
                    await amqp.bind("unrouted", "spare")
                    await amqp.publish("key", b"by AMQP", exchange="shop")
                    await asyncio.sleep(SETTLE_S)
                    if expected:
                        await client.publish("live~shop", b"by gRPC", routing_key="key")
                    assert await amqp.drain("unrouted") == expected
            await client.admin.delete_virtual_host("live", force=True)
            await asyncio.sleep(SETTLE_S)
            assert await client.policies.list("live") == ()

    cluster.run(scenario())


def test_new_controller_leader_completes_an_interrupted_policy_rollout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy_rollout, "BATCH_MAX", 1)
    names = [f"q{number}" for number in range(6)]

    async def create() -> None:
        async with cluster.grpc() as client:
            for name in names:
                await client.admin.create_topic(name, partitions=1, queue_groups={"workers": QueueSettings()})

    async def set_policy() -> None:
        async with cluster.grpc() as client:
            await client.policies.set("all", "", {"max-length": 5})

    def limited() -> int:
        images = (core.controller.image for core in sim.node_cores)
        return max(sum(bool(group.settings.depth) for group in image.queue_groups.values()) for image in images)

    with front_end_cluster() as cluster:
        sim = cluster.sim
        cluster.run(create())
        setting = sim.spawn(cluster.process, set_policy())
        sim.expect(10_000_000, lambda: limited() > 0, "the rollout does not begin")
        assert limited() < len(names) - 1
        cluster.process.post(setting.cancel)
        sim.nodes[sim.node_cores[0].controller.controller()[0]].kill()
        sim.expect(30_000_000, lambda: limited() == len(names), "the rollout does not complete")
