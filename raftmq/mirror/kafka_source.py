"""Reads a Kafka cluster as the source of a mirror, through confluent-kafka."""

from __future__ import annotations

import asyncio
import warnings
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import confluent_kafka
from confluent_kafka import ConsumerGroupState, IsolationLevel, KafkaError, KafkaException, TopicPartition
from confluent_kafka import admin as _admin
from confluent_kafka.admin import AdminClient

from raftmq.common.settings_schema import Value
from raftmq.errors import InvalidArgument, Unavailable
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.kafka_reader import KafkaReader, translate_kafka_error
from raftmq.mirror.positions import CommittedOffset, OffsetRange, QueuePosition
from raftmq.mirror.rpc_helpers import TIMEOUT_MS, map_concurrently
from raftmq.mirror.source import MirrorError, RecordSlice, SourceGroup, SourceTopic, Warn
from raftmq.protocols.kafka.admin import topic_configs
from raftmq.protocols.kafka.admin.config_catalog import LOG_APPEND_TIME, STORED, TIMESTAMP_TYPE

kafka_admin: Any = _admin  # its type annotations are incomplete
TIMEOUT_S = TIMEOUT_MS / 1000
CONNECT_POLL_S = 0.05
DEFAULTS = {"client.id": "raftmq-mirror", "enable.metrics.push": False, "log_level": 0}
REQUIRED = {"allow.auto.create.topics": False}
_NOT_COPIED = (
    topic_configs.TIERED,
    *topic_configs.LOCAL_RETENTION,
    topic_configs.MIN_IN_SYNC,
    "follower.replication.throttled.replicas",
    "leader.replication.throttled.replicas",
)
"""These describe the source's brokers."""
_KEPT_FOREVER = {topic_configs.CLEANUP: "delete", topic_configs.RETENTION_MS: "-1", topic_configs.RETENTION_BYTES: "-1"}
"""What an empty ``cleanup.policy`` means, whatever the retention is."""


@asynccontextmanager
async def connect_kafka(addresses: str, config: Mapping[str, str], warn: Warn) -> AsyncIterator[KafkaSource]:
    """Connect to a Kafka cluster. `config` has librdkafka properties, such as those for SASL and TLS.

    Raises MirrorError if a property is invalid, the login is rejected, or no broker accepts the connection.
    """
    common: dict[str, Any] = {**DEFAULTS, **config, **REQUIRED, "bootstrap.servers": addresses}
    failures: deque[KafkaError] = deque(maxlen=1)

    def note(error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            failures.append(error)

    try:
        admin = kafka_admin.AdminClient({**common, "error_cb": note})
    except KafkaException as error:
        raise MirrorError(f"the Kafka client configuration is invalid: {error.args[0].str()}") from None

    def cannot_connect(error: KafkaError) -> MirrorError:
        return MirrorError(
            f"cannot connect to Kafka at {addresses}: {error.str()}",
            "check the address, and the SASL and TLS properties in the file of --kafka-config",
        )

    # The client retries a failed login or TLS handshake until the request times out, and only calls `note` meanwhile.
    described = admin.describe_cluster(request_timeout=TIMEOUT_S)
    while not described.done():
        await asyncio.sleep(CONNECT_POLL_S)
        admin.poll(0)
        for failure in failures:
            if failure.code() == KafkaError._AUTHENTICATION:
                raise translate_kafka_error(failure)
            if "certificate verify failed" in failure.str():
                raise cannot_connect(failure)
    if (timeout := described.exception()) is not None:
        raise cannot_connect(failures[0] if failures else timeout.args[0])
    source = KafkaSource(admin, common, warn)
    try:
        yield source
    finally:
        await source.close()


class KafkaSource:
    """Reads the topics, records and consumer group offsets of a source Kafka cluster, with an admin client and one
    consumer.
    """

    cluster = None

    def __init__(self, admin: AdminClient, config: Mapping[str, Any], warn: Warn) -> None:
        self._admin = admin
        self._warn = warn
        self._cluster_id = ""
        self._reader = KafkaReader(config, self._fetch_topic_identities)

    async def close(self) -> None:
        await self._reader.close()

    async def topics(self, is_selected: Callable[[str], bool]) -> list[SourceTopic]:
        self._admin.poll(0)  # discards connection errors, which would pile up
        try:
            metadata = await asyncio.to_thread(self._admin.list_topics, timeout=TIMEOUT_S)
        except KafkaException as error:
            raise translate_kafka_error(error.args[0]) from None
        self._cluster_id = metadata.cluster_id or ""
        names = sorted(filter(is_selected, metadata.topics))
        if not names:
            return []
        identities = await self._fetch_topic_identities(names)
        resources = [kafka_admin.ConfigResource("topic", name) for name in names if name in identities]
        futures = self._admin.describe_configs(resources, request_timeout=TIMEOUT_S) if resources else {}
        topics = []
        for key, future in futures.items():
            topic = SourceTopic(key.name, identities[key.name], len(metadata.topics[key.name].partitions), {})
            try:
                settings, findings = translate_topic_configs(key.name, (await _await_admin_results({key: future}))[key])
                topics.append(replace(topic, settings=settings, findings=findings))
                for finding in findings:
                    self._warn(finding.text)
            except MirrorError as error:
                topics.append(replace(topic, failure=error))
        return topics

    async def _fetch_topic_identities(self, names: Collection[str]) -> dict[str, str]:
        """Return a string with the cluster id and topic id for each existing topic in `names`, to detect recreation.

        Before Kafka 2.8, all topic ids are zero.
        """
        futures = self._admin.describe_topics(confluent_kafka.TopicCollection(list(names)), request_timeout=TIMEOUT_S)
        described = await _await_admin_results(futures, missing=KafkaError.UNKNOWN_TOPIC_OR_PART)
        return {
            name: f"Kafka cluster {self._cluster_id}, topic id {description.topic_id}"
            for name, description in described.items()
        }

    async def bounds(self, topic: SourceTopic, partitions: Collection[int]) -> Mapping[int, OffsetRange]:
        async def offsets(spec: Any) -> dict[int, int]:
            wanted = {TopicPartition(topic.name, number): spec for number in partitions}
            futures = self._admin.list_offsets(
                wanted, isolation_level=IsolationLevel.READ_UNCOMMITTED, request_timeout=TIMEOUT_S
            )
            return {key.partition: result.offset for key, result in (await _await_admin_results(futures)).items()}

        starts = await offsets(kafka_admin.OffsetSpec.earliest())
        ends = await offsets(kafka_admin.OffsetSpec.latest())
        await self._reader.expect_same_topic(topic)
        return {number: OffsetRange(starts[number], max(starts[number], ends[number])) for number in partitions}

    def read(self, topic: SourceTopic, partition: int, offset: int) -> AsyncGenerator[RecordSlice]:
        return self._reader.read(topic, partition, offset)

    async def retained_queue_messages(self, topic: SourceTopic, partition: int, first: int, end: int) -> RecordSlice:
        return RecordSlice(end)

    async def consumer_groups(self, topics: Collection[str]) -> list[SourceGroup]:
        """Return Kafka's consumer groups with their committed offsets in `topics`.

        Offset metadata is omitted, because confluent-kafka can return it with stray bytes at its end.
        """

        async def describe(group: str) -> SourceGroup:
            request = [confluent_kafka.ConsumerGroupTopicPartitions(group)]
            futures = self._admin.list_consumer_group_offsets(request, request_timeout=TIMEOUT_S)
            try:
                results = await _await_admin_results(futures, missing=KafkaError.GROUP_ID_NOT_FOUND)
            except MirrorError as error:  # Kafka lists all groups to a user who may describe the cluster.
                return SourceGroup(group, False, {}, str(error), is_forbidden=True)
            except Unavailable as error:
                return SourceGroup(group, False, {}, error.message)
            committed = [
                partition
                for result in results.values()
                for partition in result.topic_partitions
                if partition.topic in topics
            ]
            errors = "; ".join(
                sorted({partition.error.str() for partition in committed if partition.error is not None})
            )
            commits = {
                (partition.topic, partition.partition): CommittedOffset(partition.offset, "")
                for partition in committed
                if partition.error is None and partition.offset >= 0
            }
            return SourceGroup(group, states.get(group) is ConsumerGroupState.STABLE, commits, errors)

        listed = (await _await_admin_results({"": self._admin.list_consumer_groups(request_timeout=TIMEOUT_S)}))[""]
        if listed.errors:  # with a partial list, a promotion would conclude that all offsets are copied
            raise translate_kafka_error(listed.errors[0])
        states = {group.group_id: group.state for group in listed.valid}
        return await map_concurrently(sorted(states.keys() | await asyncio.to_thread(self._all_group_names)), describe)

    def _all_group_names(self) -> set[str]:
        """List the groups of every type. Only this deprecated call of librdkafka includes those of Kafka Streams."""
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                return {str(group.id) for group in self._admin.list_groups(timeout=TIMEOUT_S)}
        except KafkaException as error:
            raise translate_kafka_error(error.args[0]) from None

    def queue(self, topic: SourceTopic, partition: int, group: str) -> None:
        return None

    async def queue_positions(self, topic: SourceTopic) -> Mapping[int, Mapping[str, QueuePosition]]:
        return {}


def translate_topic_configs(topic: str, entries: Mapping[str, Any]) -> tuple[dict[str, Value], list[Finding]]:
    """Translate a Kafka topic's configs to raftmq's topic settings, and report those that are not copied.

    Configs that take effect in raftmq are copied even if they are broker defaults.
    """
    configs: dict[str, str] = {}
    findings: list[Finding] = []
    values = {name: entry.value for name, entry in entries.items()}
    if values.get(topic_configs.CLEANUP) == "":
        values |= _KEPT_FOREVER
    for name, entry in entries.items():
        is_own = kafka_admin.ConfigSource(entry.source) is kafka_admin.ConfigSource.DYNAMIC_TOPIC_CONFIG
        value = values[name]
        reason = ""
        is_limit = True
        if name in _NOT_COPIED or value is None:
            continue
        if (name, value) == (TIMESTAMP_TYPE, LOG_APPEND_TIME):
            reason = f"{LOG_APPEND_TIME} would replace the copied timestamps"
        elif name in topic_configs.NAMES or (is_own and name in STORED):
            try:
                topic_configs.read([(name, value)], replicas=1)
                configs[name] = value
            except InvalidArgument as error:
                reason, is_limit = error.message, name not in topic_configs.NAMES or name == topic_configs.BATCH_BYTES
        elif is_own:
            reason = "raftmq does not have it"
        if reason:
            text = f"the config {name} of topic {topic} is not copied: {reason}"
            findings.append(Finding(Kind.SETTINGS, text, topic, is_limit=is_limit))
    return {"kafka_settings": "", **topic_configs.read(configs.items(), replicas=1)}, findings


async def _await_admin_results(futures: Mapping[Any, Future[Any]], missing: int | None = None) -> dict[Any, Any]:
    """Wait for the futures of an admin request. Those that fail with the error code `missing` are left out."""
    results = {}
    for key, future in futures.items():
        try:
            results[key] = await asyncio.wrap_future(future)
        except KafkaException as error:
            if error.args[0].code() != missing:
                raise translate_kafka_error(error.args[0]) from None
    return results
