"""Reads everything that clients of the four protocols can observe in a cluster.

What ``state_catalog`` names as a limit, or as an id that each cluster assigns itself, is left out here, and nothing
else is. Observing changes the cluster: it publishes to every exchange, and empties the queues.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, field
from typing import Any

from raftmq.mirror.findings import Kind
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.settings import TOPIC_SETTINGS
from tests.support.kafka.batches import MemoryRecords
from tests.support.switch.sites import Site
from tests.support.switch.workload import AMQP_QUEUES, EXCHANGES, LONG_MS, ROUTING_KEYS

PROBE = b"probe "
NOT_COPIED = ("min_in_sync_replicas", "unused_ms")
DELIVERY_COUNTS = ("ApproximateReceiveCount", "ApproximateFirstReceiveTimestamp", "x-delivery-count")


@dataclass
class Log:
    """A partition, as a consumer of committed records reads it."""

    start: int
    end: int
    records: dict[str, dict[int, tuple]]
    """For gRPC and Kafka, each record by its offset. A record begins with its key."""
    is_compacted: bool
    deletes_acknowledged: bool


@dataclass
class Backlog:
    """The messages of a queue group. The counters hold their bodies."""

    deliverable: Counter[bytes] = field(default_factory=Counter)
    """Those that were delivered, or would be without their leases and delivery counts, which a mirror does not copy."""
    delayed: Counter[bytes] = field(default_factory=Counter)
    dead_letters: Counter[bytes] = field(default_factory=Counter)
    contents: defaultdict[bytes, list] = field(default_factory=lambda: defaultdict(list))
    """What the queue's own protocol delivered with each body."""
    sequences: defaultdict[str, list[bytes]] = field(default_factory=lambda: defaultdict(list))
    """The bodies whose order the protocol guarantees."""

    def add(self, body: bytes, content: object) -> None:
        self.contents[body].append(content)


@dataclass
class Observation:
    facts: dict[tuple[Kind, str, str], Any] = field(default_factory=dict)
    """Definitions and settings, by their kind, their topic if they have one, and their name."""
    offsets: dict[tuple[str, str, int], tuple[int, str]] = field(default_factory=dict)
    """Committed offsets with their metadata, by topic, consumer group and partition."""
    logs: dict[tuple[str, int], Log] = field(default_factory=dict)
    backlogs: dict[tuple[str, str], Backlog] = field(default_factory=dict)


async def observe(site: Site) -> Observation:
    seen = Observation()
    async with site.grpc() as client:
        topics = await client.admin.list_topics()
        groups = await client.queues.list_groups()
        await _read_definitions(client, seen)
        await _read_offsets(client, seen)
        for topic in topics:
            await _read_topic(site, client, topic, [one for one in groups if one.topic == topic.name], seen)
        await _publish_probes(site, client)
        # Dead-letter queues come first, because receiving from an SQS queue may add to them.
        for group in sorted(groups, key=lambda one: bool(one.settings.dead_letter_topic)):
            await _read_queue_group(site, client, group, seen)
    return seen


async def _read_definitions(client, seen: Observation) -> None:
    for vhost in await client.admin.list_virtual_hosts():
        seen.facts[Kind.VIRTUAL_HOSTS, "", vhost.name] = vhost.prefix, vhost.default_queue_type
    for policy in await client.policies.list():
        seen.facts[Kind.POLICIES, "", f"{policy.vhost} {policy.name}"] = policy
    for exchange in await client.exchanges.list():
        seen.facts[Kind.EXCHANGES, "", exchange.name] = exchange.kind, exchange.alternate, exchange.label
        for binding in exchange.bindings:
            seen.facts[Kind.BINDINGS, binding.topic, f"{exchange.name} {binding}"] = True


async def _read_offsets(client, seen: Observation) -> None:
    for group in await client.groups.list():
        for (topic, partition), commit in (await client.groups.committed(group.group)).items():
            seen.offsets[topic, group.group, partition] = commit.offset, commit.metadata


async def _read_topic(site: Site, client, topic, groups, seen: Observation) -> None:
    seen.facts[Kind.TOPICS, topic.name, "partitions"] = len(topic.partitions)
    seen.facts[Kind.TOPICS, topic.name, "mirror source"] = topic.mirror_source
    for setting in TOPIC_SETTINGS:
        if setting.name not in NOT_COPIED:
            seen.facts[Kind.SETTINGS, topic.name, setting.name] = getattr(topic, setting.name)
    deletes_acknowledged = any(group.settings.retention != "log" for group in groups)
    for offsets in await client.list_offsets(topic.name):
        number = offsets.partition
        options = {"partitions": [number], "start": "earliest", "until": "high_watermark", "on_trimmed": "earliest"}
        async with client.consumer(topic.name, **options) as consumer:
            grpc = {
                one.offset: (one.key, one.value, one.headers, one.timestamp_ms, _append_time(one.append_time_ms, topic))
                async for one in consumer
            }
        start, kafka = await _fetch_kafka(site, client, topic, number)
        records = {"grpc": grpc, "kafka": kafka}
        seen.logs[topic.name, number] = Log(
            start, offsets.high_watermark, records, topic.compacts, deletes_acknowledged
        )


def _append_time(time_ms: int, topic) -> int:
    """Compaction rounds append times down to seconds."""
    return time_ms // 1000 if topic.compacts else time_ms


async def _fetch_kafka(site: Site, client, topic, number: int) -> tuple[int, dict[int, tuple]]:
    """Return a partition's first offset and its records, as a Kafka consumer with read_committed sees them."""
    (offsets,) = await client.list_offsets(topic.name, [number])
    leader = (await client.admin.describe_topic(topic.name)).partitions[number].leader
    position = offsets.log_start_offset
    records = {}
    async with site.kafka_requests(leader) as kafka:
        while position < offsets.high_watermark:
            partitions = [{"partition": number, "fetch_offset": position, "partition_max_bytes": 1 << 20}]
            topics = [{"topic": topic.name, "partitions": partitions}]
            response = await kafka.call(ApiKey.FETCH, 11, max_bytes=1 << 20, isolation_level=1, topics=topics)
            (fetched,) = response.responses[0].partitions
            if fetched.error_code == 1:  # acknowledged messages were deleted meanwhile
                return await _fetch_kafka(site, client, topic, number)
            assert fetched.records, f"a Kafka consumer of {topic.name}/{number} is stuck at {position}: {fetched}"
            aborted = {(one.producer_id, one.first_offset) for one in fetched.aborted_transactions or ()}
            batches = MemoryRecords(bytes(fetched.records))
            while (batch := batches.next_batch()) is not None:
                begun = {one for one in aborted if one[0] == batch.producer_id and one[1] <= batch.last_offset}
                if batch.is_control_batch:
                    aborted -= begun
                elif not (begun and batch.is_transactional):
                    for one in batch:
                        if one.offset >= position:
                            records[one.offset] = one.key, one.value, one.headers, _append_time(one.timestamp, topic)
                position = batch.last_offset + 1
    return offsets.log_start_offset, records


# -- queues ----------------------------------------------------------------------------------------------------------


async def _publish_probes(site: Site, client) -> None:
    """Publish every routing key to every AMQP exchange, so that the queues show where messages are routed."""
    exchanges = [one.name.rpartition("~") for one in await client.exchanges.list()]
    for prefix in sorted({prefix for prefix, _, name in exchanges if name in EXCHANGES}):
        async with site.amqp(1, prefix or "/") as amqp:
            for exchange in (name for at, _, name in exchanges if at == prefix and name in EXCHANGES):
                for key in ROUTING_KEYS:
                    await amqp.publish(
                        key, PROBE + f"{exchange} {key}".encode(), exchange=exchange, headers={"route": key}
                    )
            assert not amqp.refused


async def _read_queue_group(site: Site, client, group, seen: Observation) -> None:
    description = asdict(group)
    del description["version"]
    for settings in (description["settings"], description["effective_settings"] or {}):
        settings.pop("start", None)  # the mirror sets the position itself
    for name, value in description.items():
        is_from_policy = name in ("policy", "effective_settings")
        seen.facts[Kind.POLICIES if is_from_policy else Kind.QUEUE_GROUPS, group.topic, f"{group.group} {name}"] = value

    backlog = seen.backlogs[group.topic, group.group] = Backlog()
    withheld = await _peek(client, group, "leased")
    if group.settings.dead_letter_on_receive and group.settings.deliveries_max:
        withheld += await _peek(client, group, "ready", attempts=group.settings.deliveries_max)
    prefix, _, queue = group.topic.rpartition("~")
    if group.group == "sqs":
        await _drain_sqs(site, group.topic, backlog, seen)
    elif group.group == "amqp" and queue in AMQP_QUEUES:
        await _drain_amqp(site, prefix or "/", queue, backlog, takes_turns=bool(group.settings.priority_turns))
    elif group.group != "amqp":  # nodes consume the queue of delayed AMQP messages themselves
        await _drain_grpc(client, group, backlog)
    backlog.deliverable = withheld | Counter({body: len(found) for body, found in backlog.contents.items()})
    backlog.delayed = await _peek(client, group, "delayed")
    backlog.dead_letters = await _peek(client, group, "parked")


async def _peek(client, group, state: str, attempts: int = 0) -> Counter[bytes]:
    bodies = Counter()
    for partition in (await client.admin.describe_topic(group.topic)).partitions:
        offset = 0
        while offset is not None:
            messages, offset = await client.queues.peek(
                group.topic, group.group, partition.partition, state, offset=offset
            )
            bodies.update(message.value for message in messages if message.attempts >= attempts)
    return bodies


async def _drain_grpc(client, group, backlog: Backlog) -> None:
    while messages := await client.queues.receive(group.topic, group.group, 100, wait_ms=1_000, lease_ms=LONG_MS):
        for one in messages:
            backlog.add(one.value, (one.partition, one.offset, one.key, one.headers))
        await client.queues.settle(group.topic, group.group, [one.token for one in messages], "ack")


async def _drain_amqp(site: Site, vhost: str, queue: str, backlog: Backlog, *, takes_turns: bool) -> None:
    """A quorum queue lets its priorities take turns, so it guarantees an order only within a priority."""
    async with site.amqp(1, vhost) as amqp:
        while message := await amqp.get(queue):
            properties = dict(message.properties)
            properties["headers"] = _without(properties["headers"] or {}, DELIVERY_COUNTS)
            backlog.add(message.body, (message.method.exchange, message.method.routing_key, properties))
            if not message.method.redelivered:
                backlog.sequences[str(properties["priority"]) if takes_turns else ""].append(message.body)
        await amqp.close()


async def _drain_sqs(site: Site, queue: str, backlog: Backlog, seen: Observation) -> None:
    async with site.sqs(1) as sqs:
        for name, value in (await sqs.attributes(queue)).items():
            if not name.startswith("ApproximateNumberOfMessages"):  # the messages themselves are compared
                seen.facts[Kind.SETTINGS, queue, name] = value
        seen.facts[Kind.SETTINGS, queue, "tags"] = await sqs.ask("ListQueueTags", queue)
        while messages := await sqs.receive(queue, wait=1):
            for message in messages:
                await sqs.delete(queue, message)
                body, attributes = message["Body"].encode(), _without(message["Attributes"], DELIVERY_COUNTS)
                backlog.add(body, _without(message, ["ReceiptHandle"]) | {"Attributes": attributes})
                if "MessageGroupId" in attributes:
                    backlog.sequences[attributes["MessageGroupId"]].append(body)


def _without(mapping, names) -> dict:
    return {name: value for name, value in mapping.items() if name not in names}
