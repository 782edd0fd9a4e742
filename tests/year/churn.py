"""The clients of a long-lived cluster. Each visit creates something under a new name, uses it and deletes it.

Visits also use a few permanent resources, because deleting a topic would hide whatever had leaked inside it. Many
visits end untidily: they leave leases, transactions, members and connections behind for the cluster's timers.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from itertools import count
from random import Random

import pytest
from pamqp.commands import Basic, Queue

from raftmq import NewRecord
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.errors import NotFound, QueueFull
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.settings import QueueSettings
from tests.protocols.sqs.speaker import arn, redrive
from tests.support.kafka.batches import batch_of
from tests.support.protocols.simulated import NODES, FrontEndCluster

MARK = "fleeting"
"""Part of every name and value that must not outlive its visit."""
EVENTS = "events"
JOBS = "jobs"
TABLE = "table"
ORDERS = "orders"
TICKETS = "tickets.fifo"
ROUTES = "routes"
WORKERS = "workers"
READERS = "readers"
REPLIES = "replies"
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
UNUSED_MS = 3_000
KAFKA_RETRIES = {3, 5, 6, 7, 14, 15, 16, 51}
"""The error codes after which a Kafka client asks again, perhaps on another node."""


class Churn:
    """The visits of one seed. The node `steady` never restarts, and keeps two AMQP connections all the time."""

    def __init__(self, cluster: FrontEndCluster, seed: int, steady: int) -> None:
        self._cluster = cluster
        self._rng = Random(f"churn {seed}")
        self._numbers = count()
        self._steady = steady
        self._open = AsyncExitStack()
        self.visits: tuple[Callable[[str], Awaitable[None]], ...] = (
            self.topic, self.queue_group, self.permanent_queue, self.consumer_group, self.transaction, self.table,
            self.settings, self.kafka_producer, self.kafka_transaction, self.kafka_classic_group, self.kafka_group,
            self.amqp_queue, self.amqp_temporary_queue, self.amqp_permanent_queue, self.amqp_permanent_connection,
            self.amqp_without_acks, self.virtual_host, self.sqs_queue, self.sqs_permanent_queue, self.sqs_move_task,
            self.sns_topic, self.user, self.unknown_names, self.full_topic, self.full_queue_group,
            self.blocked_dead_letters,
        )  # fmt: skip

    async def create_permanent_resources(self) -> None:
        async with self._cluster.grpc() as client:
            await client.admin.create_topic(EVENTS, partitions=1, retention_ms=DAY_MS)
            await client.admin.create_topic(JOBS, partitions=1, retention_ms=DAY_MS)
            await client.admin.create_topic(
                TABLE, partitions=1, cleanup_policy="compact", max_compaction_lag_ms=HOUR_MS
            )
            await client.users.add("operator", "a password for all time")
            await client.queues.set_group(JOBS, WORKERS, QueueSettings(ordered_by_key=True, message_ttl_ms=HOUR_MS))
        async with self._cluster.amqp(1) as amqp, self._cluster.sqs(2) as sqs:
            await amqp.declare(ORDERS, x_message_ttl=HOUR_MS)
            await amqp.exchange(ROUTES, "topic")
            await sqs.create(TICKETS, MessageRetentionPeriod=3_600)
        self._amqp = await self._open.enter_async_context(self._cluster.amqp(self._steady))
        self._amqp_without_acks = await self._open.enter_async_context(self._cluster.amqp(self._steady))
        await self._amqp.declare(REPLIES, lasts=False, exclusive=True)

    async def close(self) -> None:
        await self._open.aclose()

    async def use_permanent_resources(self) -> None:
        """Use each permanent resource through each node, under names that stay.

        Much expires only with the next entry of its log, or the next request. That is no leak, because an idle cluster
        adds nothing either.
        """
        async with self._cluster.grpc() as client:
            async with client.transaction(READERS) as transaction:
                await transaction.send(EVENTS, b"")
                await transaction.commit_offsets(READERS, {(EVENTS, 0): 0})
            await client.send_once(JOBS, [NewRecord(b"")], message_id=READERS)
            async with client.producer(TABLE) as producer:
                await producer.send(b"", key=b"key")
            for message in await client.queues.receive(JOBS, WORKERS, 100, wait_ms=500):
                await client.queues.settle(JOBS, WORKERS, [message.token], "ack")
            await client.queues.drop_parked(JOBS, WORKERS)
        await self._amqp.publish(ORDERS, b"")
        await self._amqp.drain(REPLIES)
        for node in NODES:
            async with self._cluster.amqp(node) as amqp, self._cluster.sqs(node) as sqs:
                await amqp.publish(ORDERS, b"")
                await amqp.publish(ORDERS, b"", exchange=ROUTES)
                await amqp.drain(ORDERS)
                await sqs.send(TICKETS, "ticket", MessageGroupId="group", MessageDeduplicationId=str(node))
                for message in await sqs.receive(TICKETS, wait=1):
                    await sqs.delete(TICKETS, message)

    async def visit(self, visit: Callable[[str], Awaitable[None]]) -> None:
        await asyncio.sleep(self._rng.uniform(0, 0.2))
        await visit(f"{MARK}-{next(self._numbers)}")

    def _node(self) -> int:
        return self._rng.choice(NODES)

    def _is_tidy(self) -> bool:
        return self._rng.random() < 0.5

    # -- gRPC --------------------------------------------------------------------------------------------------------

    async def topic(self, name: str) -> None:
        """Write and read a topic, commit an offset of it to a permanent group, and delete it or let it expire."""
        is_tidy = self._is_tidy()
        async with self._cluster.grpc() as client:
            await client.admin.create_topic(
                name, partitions=1, unused_ms=0 if is_tidy else UNUSED_MS, max_depth_records=100
            )
            async with client.producer(name) as producer:
                await producer.send(name.encode())
            async with client.consumer(name, start="earliest") as consumer:
                await consumer.next_batch()
            await client.groups.commit_offsets(READERS, {(name, 0): 1, (EVENTS, 0): 0})
            await client.monitoring.explain_partition(name, 0)
            if is_tidy:
                await client.admin.alter_topic(name, partitions=2)
                await client.admin.delete_topic(name)

    async def queue_group(self, name: str) -> None:
        """Delete a queue group of a permanent topic while it has leased, parked and scheduled messages."""
        async with self._cluster.grpc() as client:
            settings = QueueSettings(start="latest", fair_by="key", single_active_worker=self._is_tidy())
            await client.queues.set_group(EVENTS, name, settings)
            await client.queues.receive(EVENTS, name, 1, worker=name)
            async with client.producer(EVENTS) as producer:
                await producer.send(b"later", deliver_after_ms=HOUR_MS)
                await producer.send_batch([NewRecord(b"message")] * 3)
            tokens = [one.token for one in await client.queues.receive(EVENTS, name, 3, wait_ms=1_000, worker=name)]
            if tokens:
                await client.queues.settle(EVENTS, name, tokens[:1], "park", reason=name)
            await client.queues.describe_group(EVENTS, name)
            await client.queues.delete_group(EVENTS, name)

    async def full_topic(self, name: str) -> None:
        """Delete a topic after a producer has waited for space in it."""
        async with self._cluster.grpc() as client:
            await client.admin.create_topic(name, partitions=1, max_depth_records=1, overflow="block")
            await client.queues.set_group(name, name, QueueSettings())
            await client.send_once(name, [NewRecord(b"first")], message_id="first")
            with pytest.raises(QueueFull):
                await client.send_once(name, [NewRecord(name.encode())], message_id=name, timeout_ms=1_000)
            await client.admin.delete_topic(name)

    async def full_queue_group(self, name: str) -> None:
        """Delete a queue group of a permanent topic after it has dropped messages."""
        async with self._cluster.grpc() as client:
            settings = QueueSettings(start="latest", max_depth_records=1, overflow="drop_oldest")
            await client.queues.set_group(EVENTS, name, settings)
            await client.queues.receive(EVENTS, name, 1)
            await client.send_once(EVENTS, [NewRecord(b"message")] * 3, message_id=name)
            await asyncio.sleep(1)
            await client.queues.delete_group(EVENTS, name)

    async def blocked_dead_letters(self, name: str) -> None:
        """Delete a queue while its dead letter waits for space in another topic."""
        letters = f"{name}-letters"
        async with self._cluster.grpc() as client:
            for topic, settings in ((letters, QueueSettings()), (name, QueueSettings(dead_letter_topic=letters))):
                await client.admin.create_topic(topic, partitions=1, max_depth_records=1)
                await client.queues.set_group(topic, name, settings)
                await client.send_once(topic, [NewRecord(b"message")], message_id=name)
            for message in await client.queues.receive(name, name, 1, wait_ms=1_000):
                await client.queues.settle(name, name, [message.token], "park")
            await asyncio.sleep(0.5)
            for topic in (name, letters):
                await client.admin.delete_topic(topic)

    async def permanent_queue(self, name: str) -> None:
        """Send a message with a new id and key, and let a new worker settle or abandon what it gets."""
        async with self._cluster.grpc() as client:
            await client.send_once(JOBS, [NewRecord(name.encode())], message_id=name)
            async with client.producer(JOBS) as producer:
                await producer.send(b"now", key=name.encode(), priority=self._rng.randrange(3))
                await producer.send(b"later", key=name.encode(), deliver_after_ms=60_000)
            for message in await client.queues.receive(JOBS, WORKERS, 3, wait_ms=500, worker=name):
                if verdict := self._rng.choice(["ack", "ack", "retry", "release", None]):
                    await client.queues.settle(JOBS, WORKERS, [message.token], verdict)

    async def consumer_group(self, name: str) -> None:
        async with self._cluster.grpc() as client:
            await client.send_once(EVENTS, [NewRecord(b"read me")], message_id=name)
            async with client.consumer(EVENTS, group=name, client_id=name) as consumer:
                await consumer.next_batch()
            await client.groups.describe(name)
            if self._is_tidy():
                await client.groups.delete(name)

    async def transaction(self, name: str) -> None:
        async with self._cluster.grpc() as client:
            for aborts in (self._is_tidy(), self._is_tidy()):
                with suppress(InterruptedError):
                    async with client.transaction(name) as transaction:
                        await transaction.send(EVENTS, name.encode())
                        await transaction.commit_offsets(name, {(EVENTS, 0): 0})
                        await asyncio.sleep(0.05)
                        if aborts:
                            raise InterruptedError

    async def table(self, name: str) -> None:
        async with self._cluster.grpc() as client, client.producer(TABLE) as producer:
            await producer.send(b"value", key=name.encode())
            await producer.send(None, key=name.encode())

    async def settings(self, name: str) -> None:
        async with self._cluster.grpc() as client:
            await client.admin.set_quota(name, requests_per_s=1_000)
            await client.policies.set(name, f"^{name}", {"max-length": 10})
            await client.exchanges.declare(name, "topic")
            await client.exchanges.bind(name, topic=EVENTS, routing_key=f"{name}.*")
            await client.publish(name, b"routed", routing_key=f"{name}.key")
            await client.exchanges.delete(name, force=True)
            await client.policies.delete(name)
            await client.admin.delete_quota(name)

    async def user(self, name: str) -> None:
        async with self._cluster.grpc() as client:
            await client.users.add(name, "a password for one visit")
            await client.admin.grant_role(name, "producer", topics=[name])
            await client.users.delete(name)

    async def unknown_names(self, name: str) -> None:
        """Ask for things that never existed."""
        async with self._cluster.grpc() as client:
            for request in (
                lambda: client.admin.describe_topic(name),
                lambda: client.groups.describe(name),
                lambda: client.queues.receive(name, name, 1),
                lambda: client.transactions.describe(name),
                lambda: client.publish(name, b""),
            ):
                with suppress(NotFound):
                    await request()

    # -- Kafka -------------------------------------------------------------------------------------------------------

    async def _kafka(self, key: ApiKey, version: int, code_of=lambda response: response.error_code, **fields):
        """Send a request to each node in turn, each time on a new connection, until one is responsible for it."""
        for attempt in range(60):
            async with self._cluster.kafka_requests(NODES[attempt % len(NODES)]) as kafka:
                response = await kafka.call(key, version, **fields)
            if code_of(response) not in KAFKA_RETRIES:
                break
            await asyncio.sleep(0.02 * attempt)
        assert code_of(response) == 0, f"{key.name} failed: {response}"
        return response

    async def _produce(self, batch: bytes, transactional_id: str | None = None) -> int:
        topics = [{"name": EVENTS, "partition_data": [{"index": 0, "records": batch}]}]
        response = await self._kafka(
            ApiKey.PRODUCE, 9, lambda response: response.responses[0].partition_responses[0].error_code,
            transactional_id=transactional_id, acks=-1, timeout_ms=10_000, topic_data=topics,
        )  # fmt: skip
        return response.responses[0].partition_responses[0].base_offset

    async def kafka_producer(self, name: str) -> None:
        """Write as a new idempotent producer, and fetch the record."""
        topics = [{"name": EVENTS}]
        await self._kafka(ApiKey.METADATA, 12, lambda response: response.topics[0].error_code, topics=topics)
        producer = await self._kafka(ApiKey.INIT_PRODUCER_ID, 4, transactional_id=None)
        records = [(None, name.encode(), [])]
        offset = await self._produce(batch_of(records=records, id=producer.producer_id, epoch=0, sequence=0))
        partitions = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1_000}]
        fetched = await self._kafka(
            ApiKey.FETCH, 12, lambda response: response.responses[0].partitions[0].error_code,
            replica_id=-1, max_bytes=1_000, topics=[{"topic": EVENTS, "partitions": partitions}],
        )  # fmt: skip
        assert name.encode() in bytes(fetched.responses[0].partitions[0].records)
        partitions = [{"partition_index": 0, "timestamp": 1}]
        await self._kafka(
            ApiKey.LIST_OFFSETS, 7, lambda response: response.topics[0].partitions[0].error_code,
            replica_id=-1, topics=[{"name": EVENTS, "partitions": partitions}],
        )  # fmt: skip

    async def kafka_transaction(self, name: str) -> None:
        """Commit an offset in a transaction, and end the transaction or leave it open."""
        begun = await self._kafka(ApiKey.INIT_PRODUCER_ID, 4, transactional_id=name, transaction_timeout_ms=60_000)
        producer = {"transactional_id": name, "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
        topics = [{"name": EVENTS, "partitions": [0]}]
        await self._kafka(ApiKey.ADD_PARTITIONS_TO_TXN, 3, _first_partition_code, **producer, topics=topics)
        await self._kafka(ApiKey.ADD_OFFSETS_TO_TXN, 3, **producer, group_id=name)
        await self._kafka(ApiKey.TXN_OFFSET_COMMIT, 3, _first_partition_code, **producer, group_id=name, topics=OFFSETS)
        if self._is_tidy():
            await self._kafka(ApiKey.END_TXN, 3, **producer, committed=self._is_tidy())

    def _coordinator_terms(self) -> list[int]:
        cores = [node.core for node in self._cluster.sim.nodes.values()]
        return [
            core.replicas.group(group).node.status().term
            for core in cores
            for group in core.replicas.led_groups()
            if core.lookup.partition_of(group) == (GROUPS_TOPIC, 0)
        ]

    async def kafka_classic_group(self, name: str) -> None:
        """Join a group with Kafka's classic protocol, commit, and leave or vanish.

        Members are stored with their assignments. If the coordinator changes before that, they must join again.
        """
        terms = self._coordinator_terms()

        def sync_code(response) -> int:
            is_forgotten = response.error_code == ErrorCode.UNKNOWN_MEMBER_ID and self._coordinator_terms() != terms
            return 0 if is_forgotten else response.error_code

        subscription = struct.pack(">hih", 0, 1, len(EVENTS)) + EVENTS.encode() + struct.pack(">i", -1)
        joined = await self._kafka(
            ApiKey.JOIN_GROUP, 3, group_id=name, session_timeout_ms=30_000, rebalance_timeout_ms=30_000,
            protocol_type="consumer", protocols=[{"name": "range", "metadata": subscription}],
        )  # fmt: skip
        member = {"group_id": name, "member_id": joined.member_id, "generation_id": joined.generation_id}
        assignments = [{"member_id": joined.member_id}]
        if (await self._kafka(ApiKey.SYNC_GROUP, 3, sync_code, **member, assignments=assignments)).error_code:
            await self.kafka_classic_group(name)
            return
        await self._kafka(ApiKey.OFFSET_COMMIT, 8, _first_partition_code, **member, topics=OFFSETS)
        if self._is_tidy():
            await self._kafka(ApiKey.LEAVE_GROUP, 2, group_id=name, member_id=joined.member_id)

    async def kafka_group(self, name: str) -> None:
        """Join a group with Kafka's consumer protocol, and leave or vanish."""
        member = {"group_id": name, "member_id": name}
        await self._kafka(
            ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **member, member_epoch=0, rebalance_timeout_ms=30_000,
            subscribed_topic_names=[EVENTS], subscribed_topic_regex=f"{name}.*", topic_partitions=[],
        )  # fmt: skip
        if self._is_tidy():
            await self._kafka(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **member, member_epoch=-1)

    # -- AMQP --------------------------------------------------------------------------------------------------------

    async def amqp_queue(self, name: str) -> None:
        """Dead-letter a message of a new queue, and delete the queue under its consumer or let it expire."""
        async with self._cluster.amqp(self._node()) as publisher, self._cluster.amqp(self._node()) as consumer:
            await publisher.declare(
                name, x_expires=UNUSED_MS, x_dead_letter_exchange="", x_dead_letter_routing_key=ORDERS
            )
            await publisher.bind(name, ROUTES, f"{name}.#")
            await publisher.publish(f"{name}.key", b"one", b"two", exchange=ROUTES)
            await consumer.consume(name, prefetch=5, consumer_tag=name)
            consumer.send(Basic.Reject((await consumer.delivery()).tag, requeue=False))
            await asyncio.sleep(self._rng.uniform(0, 1))
            if self._is_tidy():
                await publisher.call(Queue.Delete(queue=name))

    async def amqp_temporary_queue(self, name: str) -> None:
        """Use an exclusive queue and an auto-delete exchange from two nodes, and disconnect."""
        async with self._cluster.amqp(self._node()) as owner, self._cluster.amqp(self._node()) as publisher:
            await owner.declare(name, lasts=False, exclusive=True)
            await owner.exchange(name, "fanout", auto_delete=True)
            await owner.bind(name, name)
            await owner.bind(name, ROUTES, name)
            await owner.consume(name)
            await publisher.publish(name, b"direct")
            await publisher.publish(name, b"routed", exchange=ROUTES)
            await owner.delivery()
            if self._is_tidy():
                await owner.close()

    async def amqp_permanent_queue(self, name: str) -> None:
        async with self._cluster.amqp(self._node()) as amqp:
            await amqp.publish(ORDERS, b"one", b"two", message_id=name, headers={name: 1})
            await amqp.publish(name, b"unroutable")
            await amqp.consume(ORDERS, prefetch=2, consumer_tag=name)
            message = await amqp.delivery()
            if self._is_tidy():
                amqp.send(Basic.Ack(message.tag))
                await amqp.close()

    async def amqp_permanent_connection(self, name: str) -> None:
        """Create and delete queues, bindings and consumers on one channel that stays open."""
        amqp = self._amqp
        for queue, options in ((name, {}), (f"{name}-exclusive", {"lasts": False, "exclusive": True})):
            await amqp.declare(queue, **options)
            await amqp.publish(queue, b"message")
            await amqp.consume(queue, consumer_tag=queue)
            message = await amqp.delivery()
            amqp.send(Basic.Ack(message.tag) if self._is_tidy() else Basic.Reject(message.tag, requeue=False))
            await amqp.call(Basic.Cancel(queue))
            await amqp.call(Queue.Delete(queue=queue))
        await amqp.bind(REPLIES, ROUTES, name)
        async with self._cluster.amqp(self._node()) as other:
            await other.publish(name, b"reply", exchange=ROUTES, expiration="1000")
        await amqp.call(Queue.Unbind(queue=REPLIES, exchange=ROUTES, routing_key=name))

    async def amqp_without_acks(self, name: str) -> None:
        """Receive a reply through a new queue on a channel that stays open and never acknowledges anything."""
        amqp = self._amqp_without_acks
        await amqp.declare(name, lasts=False, exclusive=True, auto_delete=True)
        await amqp.consume(name, consumer_tag=name, no_ack=True)
        await amqp.publish(name, b"reply")
        await amqp.delivery()
        await amqp.call(Basic.Cancel(name))

    async def virtual_host(self, name: str) -> None:
        """Delete a virtual host that has queues, an exchange, a policy, a delayed message and a connection."""
        async with self._cluster.grpc() as client:
            await client.admin.create_virtual_host(name)
            await client.admin.alter_virtual_host(name, default_queue_type="classic")
            await client.policies.set("limit", "", {"max-length": 10}, vhost=name)
            async with self._cluster.amqp(self._node(), name) as amqp:
                await amqp.declare(ORDERS)
                await amqp.declare("replies", lasts=False, exclusive=True)
                await amqp.exchange("delays", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
                await amqp.bind(ORDERS, "delays")
                await amqp.publish("", b"later", exchange="delays", headers={"x-delay": HOUR_MS})
                await amqp.publish(ORDERS, b"now")
                await amqp.get(ORDERS, no_ack=False)
                await client.admin.delete_virtual_host(name, force=True)

    # -- SQS ---------------------------------------------------------------------------------------------------------

    async def sqs_queue(self, name: str) -> None:
        async with self._cluster.sqs(self._node()) as sqs, self._cluster.sqs(self._node()) as other:
            dead_letters = await sqs.create(f"{name}-dead")
            await sqs.create(name, RedrivePolicy=redrive(dead_letters, 1))
            await sqs.send(name, "one", "two")
            for message in await other.receive(name, wait=1):
                await other.hide(name, message, 0)
            await other.receive(name, wait=1)
            await other.counts(name)
            await sqs.ask("PurgeQueue", name)
            await sqs.ask("DeleteQueue", name)
            await sqs.ask("DeleteQueue", dead_letters)

    async def sqs_move_task(self, name: str) -> None:
        """Delete a dead-letter queue while its messages are being moved."""
        async with self._cluster.sqs(self._node()) as sqs:
            dead_letters = await sqs.create(f"{name}-dead")
            await sqs.create(name, RedrivePolicy=redrive(dead_letters, 1))
            await sqs.send(dead_letters, "one", "two", "three")
            move = {"SourceArn": arn(dead_letters), "DestinationArn": arn(name), "MaxNumberOfMessagesPerSecond": 1}
            await sqs.ask("StartMessageMoveTask", **move)
            await asyncio.sleep(self._rng.uniform(0, 1.5))
            for queue in self._rng.sample([name, dead_letters], 2):
                await sqs.ask("DeleteQueue", queue)

    async def sns_topic(self, name: str) -> None:
        async with self._cluster.sqs(self._node()) as sqs:
            topic = f"arn:aws:sns:us-east-1:000000000000:{name}"
            await sqs.create(name)
            await sqs.query("CreateTopic", Name=name)
            policy = {"Attributes.entry.1.key": "FilterPolicy", "Attributes.entry.1.value": f'{{"{name}": ["yes"]}}'}
            await sqs.query("Subscribe", TopicArn=topic, Protocol="sqs", Endpoint=arn(name), **policy)
            await sqs.query("Publish", TopicArn=topic, Message=name)
            await sqs.query("DeleteTopic", TopicArn=topic)
            await sqs.ask("DeleteQueue", name)

    async def sqs_permanent_queue(self, name: str) -> None:
        async with self._cluster.sqs(self._node()) as sqs:
            await sqs.send(TICKETS, name, MessageGroupId=name, MessageDeduplicationId=name)
            for message in await sqs.receive(TICKETS, wait=1, ReceiveRequestAttemptId=name):
                if self._is_tidy():
                    await sqs.delete(TICKETS, message)


OFFSETS = [{"name": EVENTS, "partitions": [{"partition_index": 0, "committed_offset": 0}]}]


def _first_partition_code(response) -> int:
    return response.topics[0].partitions[0].error_code
