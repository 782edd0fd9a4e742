"""Moving AMQP and SQS dead letters back, on simulated nodes that require seals."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from pamqp.commands import Basic

import raftmq
from raftmq.core.metadata.users import Users
from raftmq.core.records.batch import partition_for_key
from raftmq.core.records.header_signatures import HeaderSigner
from raftmq.core.records.headers import DEATH_VALID_IN, LAST_DEATH_QUEUE
from raftmq.errors import PreconditionFailed
from tests.protocols.amqp.client import Client, until
from tests.protocols.sqs.speaker import redrive
from tests.support.integration.sqs import bodies
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Users, "seals", HeaderSigner(b"secret", required_since_ms=1))
        with front_end_cluster() as started:
            yield started


async def reject_one(amqp: Client, queue: str) -> None:
    """Declare `queue` and its dead-letter queue, and reject one message."""
    await amqp.declare(f"{queue}.dead")
    await amqp.declare(queue, x_dead_letter_exchange="", x_dead_letter_routing_key=f"{queue}.dead")
    await amqp.publish(queue, b"rejected")
    amqp.send(Basic.Reject((await until(lambda: amqp.get(queue, no_ack=False))).tag, requeue=False))
    await until(lambda: amqp.count(f"{queue}.dead"))


async def send(client: raftmq.Client, topic: str, headers: dict[str, str]) -> None:
    async with client.producer(topic) as producer:
        await producer.send(b"forged", headers=[(name, value.encode()) for name, value in headers.items()])


def test_dead_letter_redrive_skips_messages_with_origin_headers_forged_by_a_publisher(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await reject_one(amqp, "jobs")
            origin = {LAST_DEATH_QUEUE: "jobs"}
            claim = origin | {DEATH_VALID_IN: "jobs.dead"}
            crowded = origin | {f"z{number}": "" for number in range(300)}
            for headers in (origin, claim, crowded, {"raftmq-dead-letter-topic": "jobs"}):
                await amqp.publish("jobs.dead", b"forged", headers=headers, user_id="guest")  # `user_id` gets a seal
            await send(client, "jobs.dead", claim)
            await send(client, "jobs.dead", {"amqp": ""} | origin)
            result = await client.queues.move_back("jobs.dead", "amqp")
            assert (result.moved, result.skipped) == (1, 6)
            assert await amqp.drain("jobs") == [b"rejected"]

    cluster.run(scenario())


def test_dead_letter_redrive_to_a_topic_with_other_groups_requires_allow_duplicates(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await reject_one(amqp, "mails")
            await client.queues.set_group("mails", "audit")
            await asyncio.sleep(1)  # virtual time, for all nodes to learn of the group
            with pytest.raises(PreconditionFailed, match=r"other queue groups of mails .* \(--allow-duplicates\)"):
                await client.queues.move_back("mails.dead", "amqp")
            assert (await client.queues.move_back("mails.dead", "amqp", allow_duplicates=True)).moved == 1

    cluster.run(scenario())


def test_dead_letter_redrive_redelivers_an_sqs_fifo_message_with_its_message_group_id(cluster: FrontEndCluster) -> None:
    group = next(name for name in "abcdefgh" if partition_for_key(name.encode(), 3))

    async def scenario() -> None:
        async with cluster.sqs(2) as sqs, cluster.grpc() as client:
            await client.admin.create_topic(
                "orders.fifo", partitions=3, message_id_window_ms=300_000, message_id_window_count=1_000_000
            )
            policy = redrive(await sqs.create("dead.fifo"), 1)
            queue = await sqs.create("orders.fifo", RedrivePolicy=policy, ContentBasedDeduplication="true")
            await sqs.send(queue, "failed", MessageGroupId=group)
            assert bodies(await sqs.receive(queue, wait=5, VisibilityTimeout=1)) == ["failed"]
            assert await sqs.receive(queue, wait=5) == []
            assert (await client.queues.move_back("dead.fifo", "sqs")).moved == 1
            _, counts = await client.queues.describe_group(queue, "sqs")
            assert [one.ready + one.unseen for one in counts] == [1, 0, 0]
            (message,) = await sqs.receive(queue, wait=5)
            assert (message["Body"], message["Attributes"]["MessageGroupId"]) == ("failed", group)
            assert "DeadLetterQueueSourceArn" not in message["Attributes"]

    cluster.run(scenario())
