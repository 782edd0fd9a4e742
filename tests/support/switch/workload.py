"""Applications that fill a cluster through gRPC, Kafka, AMQP and SQS, with the features that a seed chooses.

Every message has a unique body, which begins with the protocol that sent it. Length limits, TTLs and retention are too
generous to remove a message, because a standby applies them on its own, which is a documented limit.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random
from urllib.parse import urlencode

from pamqp.commands import Basic, Exchange, Queue

from raftmq.errors import RaftmqError
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.settings import QueueSettings
from tests.protocols.amqp.client import Closed
from tests.protocols.sqs.speaker import Refused, arn, redrive
from tests.support.kafka.batches import CODECS, batch_of
from tests.support.switch.sites import Site

FEATURES = (
    "compaction", "transactions", "added partitions", "deleted records", "offsets", "queue groups", "dead letters",
    "delays", "kafka", "amqp", "virtual hosts", "exchanges", "policies", "deleted definitions", "sqs", "sns",
)  # fmt: skip
CLIENT_ERRORS = (OSError, EOFError, Closed, Refused, RaftmqError)
SHORT_MS, LONG_MS = 2_000, 3_600_000
"""Short delays, leases and timeouts end before the clusters are compared, and long ones outlast the run."""
KAFKA_NOT_READY = (3, 5, 6, 14, 15, 16)
DAY_MS = 86_400_000
STEP_S = 15
VHOST = "shop"
AMQP_QUEUES = ("orders", "urgent", "rejected")
EXCHANGES = {"by-key": "direct", "by-pattern": "topic", "by-header": "headers", "to-all": "fanout"}
ROUTING_KEYS = ("eu.paid", "us.paid", "eu.sent")
DELAYED = b" via a delayed exchange"
SNS_TOPIC = "arn:aws:sns:us-east-1:000000000000:news"


class _AbortError(Exception):
    pass


class _KafkaRetryError(Exception):
    """A leader or coordinator is not ready yet, which happens without faults too."""


class Workload:
    def __init__(self, seed: int, events: Counter[str]) -> None:
        self._rng = rng = Random(f"workload {seed}")
        self._events = events
        self._numbers = count()
        self.features = {feature for feature in FEATURES if rng.random() < 0.7}
        self._topics = ["events", *["table"] * self._has("compaction"), *["jobs"] * self._has("queue groups")]
        self._vhosts = ["/", *[VHOST] * self._has("virtual hosts")]
        self._sqs_queues = ["mail", "steps.fifo"]
        steps = [
            (self._produce, 4),
            (self._alter_topic, 1),
            (self._transact, 3, "transactions"),
            (self._add_partition, 1, "added partitions"),
            (self._delete_records, 1, "deleted records"),
            (self._commit_offsets, 2, "offsets"),
            (self._work, 4, "queue groups"),
            (self._produce_kafka, 2, "kafka"),
            (self._commit_kafka, 1, "kafka", "offsets"),
            (self._publish_amqp, 4, "amqp"),
            (self._consume_amqp, 3, "amqp"),
            (self._bind, 3, "amqp", "exchanges"),
            (self._set_policy, 1, "policies"),
            (self._delete_definition, 1, "deleted definitions"),
            (self._send_sqs, 3, "sqs"),
            (self._receive_sqs, 3, "sqs"),
            (self._publish_sns, 1, "sqs", "sns"),
        ]
        self._steps = [step for step, weight, *needs in steps if self._has(*needs) for _ in range(weight)]

    def _has(self, *features: str) -> bool:
        return self.features.issuperset(features)

    def _maybe(self, feature: str = "", odds: float = 0.5) -> bool:
        return (not feature or self._has(feature)) and self._rng.random() < odds

    def _some(self, **options):
        return {name: value for name, value in options.items() if self._maybe()}

    def _body(self, protocol: str) -> bytes:
        return f"{protocol}-{next(self._numbers)}".encode()

    def _node(self, site: Site) -> int:
        return self._rng.choice(list(site.sim.nodes))

    async def run(self, site: Site, steps: int, pause_s: float = 0) -> None:
        """Take random steps. With a pause between them, nodes may be failing, so a step may fail too."""
        async with site.grpc() as client:
            for _ in range(steps):
                step = self._rng.choice(self._steps)
                with suppress(_KafkaRetryError, *(CLIENT_ERRORS if pause_s else ())):
                    async with asyncio.timeout(STEP_S):
                        await step(site, client)
                    self._events[step.__name__.strip("_").replace("_", " ")] += 1
                await asyncio.sleep(self._rng.uniform(0, 2 * pause_s))

    # -- declarations ------------------------------------------------------------------------------------------------

    async def declare(self, site: Site) -> None:
        async with site.grpc() as client:
            for topic in self._topics:
                compaction = {"cleanup_policy": "compact", "min_dirty_percent": 0} if topic == "table" else {}
                partitions = self._rng.randint(1, 2)
                await client.admin.create_topic(topic, partitions=partitions, **self._topic_settings(), **compaction)
            if self._has("queue groups"):
                await client.queues.set_group("jobs", "workers", self._queue_settings())
            if self._has("virtual hosts"):
                await client.admin.create_virtual_host(VHOST)
                if self._maybe():
                    await client.admin.alter_virtual_host(VHOST, default_queue_type="quorum")
        if self._has("amqp"):
            for vhost in self._vhosts:
                await self._declare_amqp(site, vhost)
        if self._has("sqs"):
            await self._declare_sqs(site)

    def _topic_settings(self):
        return self._some(
            retention_ms=self._rng.randint(1, 9) * DAY_MS,
            max_batch_bytes=self._rng.randint(1, 9) * 100_000,
            message_id_window_count=self._rng.randint(1, 999),
            delete_retention_ms=self._rng.randint(1, 9) * DAY_MS,
        )

    def _queue_settings(self) -> QueueSettings:
        settings = self._some(retention="delete_on_ack", attempts_max=9, max_depth_records=10_000, redrives_max=3)
        if self._maybe("dead letters"):
            settings |= {"dead_letter_topic": "events", "dead_letter_remove": self._maybe()}
        return QueueSettings(**settings)

    async def _declare_amqp(self, site: Site, vhost: str) -> None:
        async with site.amqp(self._node(site), vhost) as amqp:
            await amqp.declare("rejected")
            target = {"x_dead_letter_exchange": "", "x_dead_letter_routing_key": "rejected"}
            arguments = self._some(x_message_ttl=DAY_MS, x_max_length=10_000)
            await amqp.declare("orders", **arguments, **(target if self._has("dead letters") else {}))
            await amqp.declare("urgent", x_max_priority=5)
            if self._has("exchanges"):
                for name, kind in reversed(EXCHANGES.items()):
                    has_alternate = kind != "fanout" and self._maybe()
                    await amqp.exchange(name, kind, arguments={"alternate-exchange": "to-all"} if has_alternate else {})
            if self._has("exchanges", "delays"):
                await amqp.exchange("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
                await amqp.bind("orders", "later")

    async def _declare_sqs(self, site: Site) -> None:
        async with site.sqs(self._node(site)) as sqs:
            attributes = self._some(MessageRetentionPeriod=100_000, MaximumMessageSize=4_096)
            if self._has("dead letters"):
                attributes["RedrivePolicy"] = redrive(await sqs.create("undelivered"), 2)
            await sqs.create("mail", VisibilityTimeout=SHORT_MS // 1000, **attributes)
            await sqs.create("steps.fifo", VisibilityTimeout=SHORT_MS // 1000, ContentBasedDeduplication="true")
            await sqs.ask("TagQueue", "mail", Tags={"team": "post"})
        if self._has("sns"):
            await self._call_sns(site, "CreateTopic", Name="news")
            raw = {"Attributes.entry.1.key": "RawMessageDelivery", "Attributes.entry.1.value": "true"}
            await self._call_sns(site, "Subscribe", TopicArn=SNS_TOPIC, Protocol="sqs", Endpoint=arn("mail"), **raw)

    async def _alter_topic(self, _site: Site, client) -> None:
        settings = self._topic_settings() | {"retention_bytes": self._rng.randint(1, 9) * 10**9}
        await client.admin.alter_topic(self._rng.choice(self._topics), **settings)

    async def _add_partition(self, _site: Site, client) -> None:
        topic = await client.admin.describe_topic(self._rng.choice(self._topics))
        await client.admin.alter_topic(topic.name, partitions=min(3, len(topic.partitions) + 1))

    async def _set_policy(self, _site: Site, client) -> None:
        definition = {"max-length": self._rng.randint(1_000, 9_999), **self._some(overflow="reject-publish")}
        number = self._rng.randint(1, 3)
        vhost = self._rng.choice(self._vhosts)
        pattern = self._rng.choice(["^orders$", "^(urgent|rejected)$"])
        await client.policies.set(f"limit-{number}", pattern, definition, vhost=vhost, priority=number)

    async def _bind(self, site: Site, _client) -> None:
        exchange = self._rng.choice(list(EXCHANGES))
        key = self._rng.choice(("eu.*", "#.paid") if exchange == "by-pattern" else ROUTING_KEYS)
        arguments = {"x-match": self._rng.choice(["all", "any"]), "route": key} if exchange == "by-header" else None
        async with site.amqp(self._node(site), self._rng.choice(self._vhosts)) as amqp:
            if exchange != "by-key" and self._maybe(odds=0.2):
                await amqp.call(Exchange.Bind(destination="by-key", source=exchange, routing_key=key))
            else:
                await amqp.bind(self._rng.choice(AMQP_QUEUES), exchange, key, arguments)

    async def _delete_definition(self, site: Site, client) -> None:
        if self._maybe() and (policies := await client.policies.list()):
            policy = self._rng.choice(policies)
            await client.policies.delete(policy.name, vhost=policy.vhost)
        elif self._has("amqp", "exchanges"):
            queue = self._rng.choice(AMQP_QUEUES)
            exchange = self._rng.choice(["by-key", "to-all"])
            async with site.amqp(self._node(site), self._rng.choice(self._vhosts)) as amqp:
                for key in ROUTING_KEYS:
                    await amqp.call(Queue.Unbind(queue=queue, exchange=exchange, routing_key=key))

    # -- gRPC --------------------------------------------------------------------------------------------------------

    def _record(self, topic: str):
        record = {"value": self._body("grpc"), "key": b"key-%d" % self._rng.randrange(4)}
        record |= self._some(
            headers=[("trace", self._rng.randbytes(4)), ("empty", b"")], timestamp_ms=1_600_000_000_123
        )
        if topic == "table" and self._maybe(odds=0.2):
            record["value"] = None
        if topic == "jobs" and self._maybe("delays", 0.25):
            record["deliver_after_ms"] = self._rng.choice([SHORT_MS, LONG_MS])
        return record

    async def _produce(self, _site: Site, client) -> None:
        topic = self._rng.choice(self._topics)
        compression = self._rng.choice(["none", "zstd", "lz4"])
        async with client.producer(topic, compression=compression, delivery_timeout_ms=10_000) as producer:
            await asyncio.gather(*(producer.send(**self._record(topic)) for _ in range(self._rng.randint(1, 6))))

    async def _transact(self, _site: Site, client) -> None:
        with suppress(_AbortError):
            async with client.transaction("till", timeout_ms=2 * SHORT_MS) as transaction:
                for topic in self._rng.choices(self._topics, k=3):
                    await (await transaction.send(topic, **self._record(topic)))
                if self._maybe():
                    self._events["abort"] += 1
                    raise _AbortError

    async def _position(self, client, topics):
        """Return a random topic, partition and offset."""
        topic = self._rng.choice(topics)
        offsets = self._rng.choice(await client.list_offsets(topic))
        return topic, offsets.partition, self._rng.randint(offsets.log_start_offset, offsets.high_watermark)

    async def _delete_records(self, _site: Site, client) -> None:
        topic, partition, offset = await self._position(client, ["events"])
        await client.admin.delete_records(topic, {partition: offset})

    async def _commit_offsets(self, _site: Site, client) -> None:
        topic, partition, offset = await self._position(client, self._topics)
        group = self._rng.choice(["billing", "audit"])
        metadata = self._rng.choice(["", "note"])
        await client.groups.reset(group, topic, offset, partitions=[partition], metadata=metadata)

    async def _work(self, site: Site, client) -> None:
        async with client.producer("jobs", delivery_timeout_ms=10_000) as producer:
            await asyncio.gather(*(producer.send(**self._record("jobs")) for _ in range(3)))
        verdicts = ["ack", "ack", "ack", "release", "keep", *["park"] * self._has("dead letters")]
        for message in await client.queues.receive("jobs", "workers", 3, wait_ms=200, lease_ms=LONG_MS):
            if (verdict := self._rng.choice(verdicts)) != "keep":
                await client.queues.settle("jobs", "workers", [message.token], verdict, reason="invalid")
            self._events[f"{verdict} by a worker"] += 1

    # -- Kafka -------------------------------------------------------------------------------------------------------

    async def _produce_kafka(self, site: Site, client) -> None:
        topic = await client.admin.describe_topic(self._rng.choice(self._topics))
        partition = self._rng.choice(topic.partitions)
        headers = self._rng.choice([[], [("Grüße", b"\0"), ("twice", b"1"), ("twice", b"2")], [("null", None)]])
        records = [(b"kafka-%d" % self._rng.randrange(3), self._body("kafka"), headers) for _ in range(3)]
        data = {"index": partition.partition, "records": batch_of(self._rng.choice(list(CODECS)), records=records)}
        async with site.kafka_requests(partition.leader or 1) as kafka:
            topics = [{"name": topic.name, "partition_data": [data]}]
            response = await kafka.call(ApiKey.PRODUCE, 7, acks=-1, timeout_ms=5_000, topic_data=topics)
        _check_kafka(response.responses[0].partition_responses[0])

    async def _commit_kafka(self, site: Site, client) -> None:
        topic, partition, offset = await self._position(client, self._topics)
        async with site.kafka_requests(self._node(site)) as kafka:
            response = await kafka.call(ApiKey.FIND_COORDINATOR, 4, coordinator_keys=["search"])
        coordinator = _check_kafka(response.coordinators[0])
        partitions = [{"partition_index": partition, "committed_offset": offset, "committed_metadata": "kafka"}]
        async with site.kafka_requests(coordinator.node_id) as kafka:
            topics = [{"name": topic, "partitions": partitions}]
            response = await kafka.call(ApiKey.OFFSET_COMMIT, 2, group_id="search", topics=topics)
        _check_kafka(response.topics[0].partitions[0])

    # -- AMQP --------------------------------------------------------------------------------------------------------

    async def _publish_amqp(self, site: Site, _client) -> None:
        async with site.amqp(self._node(site), self._rng.choice(self._vhosts)) as amqp:
            for _ in range(self._rng.randint(2, 6)):
                exchange, key = "", self._rng.choice(["orders", "urgent"])
                if self._maybe("exchanges", 0.4):
                    exchange, key = self._rng.choice(list(EXCHANGES)), self._rng.choice(ROUTING_KEYS)
                headers = {"route": key, **self._some(number=7, nested={"list": [1, "two", True]})}
                if self._has("exchanges") and self._maybe("delays", 0.15):
                    exchange, headers["x-delay"] = "later", self._rng.choice([SHORT_MS, LONG_MS])
                properties = self._some(
                    content_type="text/plain", message_id="id", priority=self._rng.randint(0, 5), expiration=str(DAY_MS)
                )
                body = self._body("amqp") + DELAYED * (exchange == "later")
                await amqp.publish(key, body, exchange=exchange, headers=headers, **properties)

    async def _consume_amqp(self, site: Site, _client) -> None:
        queue = self._rng.choice(["orders", "urgent"])
        async with site.amqp(self._node(site), self._rng.choice(self._vhosts)) as amqp:
            for _ in range(3):
                if message := await amqp.get(queue, no_ack=False):
                    verdict = self._rng.choice(["ack", "ack", "reject", "keep"])
                    if verdict != "keep":
                        amqp.send(Basic.Ack(message.tag) if verdict == "ack" else Basic.Reject(message.tag, False))
                    self._events[f"{verdict} by amqp"] += 1
            await amqp.close()

    # -- SQS and SNS -------------------------------------------------------------------------------------------------

    async def _send_sqs(self, site: Site, _client) -> None:
        queue = self._rng.choice(self._sqs_queues)
        async with site.sqs(self._node(site)) as sqs:
            for _ in range(self._rng.randint(1, 4)):
                options = self._some(MessageAttributes={"size": {"DataType": "Number", "StringValue": "42"}})
                if queue.endswith(".fifo"):
                    options["MessageGroupId"] = self._rng.choice("ab")
                elif self._maybe("delays", 0.25):
                    options["DelaySeconds"] = self._rng.choice([SHORT_MS // 1000, 900])
                await sqs.ask("SendMessage", queue, MessageBody=self._body("sqs").decode(), **options)

    async def _receive_sqs(self, site: Site, _client) -> None:
        queue = self._rng.choice(self._sqs_queues)
        async with site.sqs(self._node(site)) as sqs:
            for message in await sqs.receive(queue, most=3):
                if self._maybe(odds=0.6):
                    await sqs.delete(queue, message)
                    self._events["delete by sqs"] += 1
                elif self._maybe():
                    await sqs.hide(queue, message, 0)

    async def _publish_sns(self, site: Site, _client) -> None:
        await self._call_sns(site, "Publish", TopicArn=SNS_TOPIC, Message=self._body("sns").decode())

    async def _call_sns(self, site: Site, action: str, **parameters: str) -> None:
        form = urlencode({"Action": action, "Version": "2010-03-31", **parameters})
        head = "POST / HTTP/1.1\r\nHost: sim\r\nContent-Type: application/x-www-form-urlencoded"
        async with site.sqs(self._node(site)) as http:
            http.writer.write(f"{head}\r\nContent-Length: {len(form)}\r\n\r\n{form}".encode())
            if b" 200 " not in (status := await http.reader.readuntil(b"\r\n")):
                raise ConnectionError(f"SNS answered {action} with {status!r}")


def _check_kafka(response):
    if response.error_code in KAFKA_NOT_READY:
        raise _KafkaRetryError
    if response.error_code:
        raise ConnectionError(f"Kafka answered with the error code {response.error_code}")
    return response
