"""Provides ``client.admin``, which manages topics, quotas and ACLs."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Unpack

from raftmq.client.admin.access_rules import RuleAdmin
from raftmq.client.admin.definitions import DefinitionAdmin
from raftmq.client.admin.queues import settings_to_proto
from raftmq.client.admin.virtual_hosts import VirtualHostAdmin
from raftmq.client.net import protobuf_conversion
from raftmq.client.net.protobuf_conversion import to_duration, unknown_option_error, validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS
from raftmq.client.retry import may_retry_read
from raftmq.client.types import ProducerDescription, QuotaDescription, TopicDescription
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.settings_schema import Value
from raftmq.errors import AlreadyExists, InvalidArgument
from raftmq.settings import TOPIC_SETTINGS, CleanupPolicy, MoreTopicSettings, OverflowPolicy, QueueSettings
from raftmq.v1 import admin_pb2, broker_pb2

PAGE = 1_000
"""The maximum number of producers to request in one call."""
TOPICS_AT_ONCE = 200
LEADERS_TIMEOUT_MS = 10_000
_OPTION_SYNONYMS = {
    "if_not_exists": "exist_ok",
    "num_partitions": "partitions",
    "replicas": "replication_factor",
    "replication": "replication_factor",
    "compact": "cleanup_policy",
}
"""Maps the option names of other clients and of the command line to this client's names."""


def _explicit_settings(parameters: Mapping[str, Any], method: Callable[..., object]) -> dict[str, Value]:
    """Return the topic settings among the arguments of `method`, without those that are None.

    Raises InvalidArgument for a keyword argument that is neither a parameter nor a setting.
    """
    names = [setting.name for setting in TOPIC_SETTINGS]
    arguments = {**parameters, **parameters["settings"]}
    for name in parameters["settings"]:
        if name not in names:
            options = dict.fromkeys(
                option for option in (*inspect.signature(method).parameters, *names) if option != "settings"
            )
            raise unknown_option_error(name, method.__name__, options, _OPTION_SYNONYMS)
    return {name: arguments[name] for name in names if arguments.get(name) is not None}


def _non_default_settings(given: Mapping[str, Value]) -> dict[str, Value]:
    """Return only the settings that differ from the defaults, since older nodes may not know them all."""
    return {
        name: value
        for name, value in given.items()
        if value != TOPIC_SETTINGS[name].default and (value or not TOPIC_SETTINGS[name].zero_is_default)
    }


@dataclass(frozen=True, slots=True)
class NewTopic:
    """Describes a topic for `Admin.create_topics`. The fields mean the same as in `Admin.create_topic`."""

    name: str
    partitions: int = 0
    replication_factor: int = 0
    settings: Mapping[str, Value] = field(default_factory=dict)
    """The topic's settings by name, such as ``{"retention_ms": 60_000}``."""
    queue_groups: Mapping[str, QueueSettings] = field(default_factory=dict)


def _create_topic_request(topic: NewTopic, validate_only: bool, timeout_ms: int) -> admin_pb2.CreateTopicRequest:
    """Build the request that creates `topic`. Raises InvalidArgument."""
    request = validating_constructor(admin_pb2.CreateTopicRequest)(
        name=topic.name,
        partitions=topic.partitions,
        replication_factor=topic.replication_factor,
        validate_only=validate_only,
        timeout=to_duration(min(timeout_ms, LEADERS_TIMEOUT_MS)),
    )
    TOPIC_SETTINGS.write(topic.settings, request)
    if not isinstance(topic.queue_groups, Mapping):
        raise InvalidArgument('must map names to settings, as in {"work": QueueSettings()}', field="queue_groups")
    for name, settings in topic.queue_groups.items():
        request.queue_groups.append(
            validating_constructor(admin_pb2.NewQueueGroup)(name=name, settings=settings_to_proto(settings))
        )
    return request


class Admin(RuleAdmin, VirtualHostAdmin, DefinitionAdmin):
    """Manages topics, virtual hosts, quotas, ACLs and definitions, as ``client.admin``.

    Reads are retried after any retriable error. Changes are retried only if they certainly were not applied.
    """

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int = 0,
        replication_factor: int = 0,
        min_in_sync_replicas: int = 0,
        max_batch_bytes: int = 0,
        retention_ms: int | None = None,
        retention_bytes: int = 0,
        message_id_window_ms: int = 0,
        message_id_window_count: int = 0,
        max_depth_records: int = 0,
        max_depth_bytes: int = 0,
        max_depth_age_ms: int = 0,
        overflow: OverflowPolicy = "reject",
        sample_one_in: int = 0,
        kafka_settings: str = "",
        cleanup_policy: CleanupPolicy = "delete",
        delete_retention_ms: int = 86_400_000,
        min_compaction_lag_ms: int = 0,
        max_compaction_lag_ms: int = 0,
        min_dirty_percent: int = 50,
        amqp_settings: str = "",
        unused_ms: int = 0,
        sqs_settings: str = "",
        queue_groups: Mapping[str, QueueSettings] | None = None,
        exist_ok: bool = False,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        **settings: Unpack[MoreTopicSettings],
    ) -> TopicDescription:
        """Create a topic, and wait until every partition has a leader.

        A value of 0 selects the cluster's default. `raftmq topic settings` and the manual describe the settings.

        retention_ms: None uses the cluster's default retention, and 0 keeps records forever.
        queue_groups: queue groups to create atomically with the topic, as in ``{"work":
        QueueSettings(lease_ms=5_000)}``.
        exist_ok: if the topic exists, return it unchanged, whatever its settings, instead of raising AlreadyExists.
        This lets an application create its topics on every start.

        Raises InvalidArgument, naming the field, and Unavailable or DeadlineExceeded, with the outcome.
        """
        given = _explicit_settings(locals(), self.create_topic)
        chosen = _non_default_settings(given) | ({} if retention_ms is None else {"retention_ms": retention_ms})
        topic = NewTopic(name, partitions, replication_factor, chosen, queue_groups or {})
        request = _create_topic_request(topic, validate_only, timeout_ms)
        try:
            response = await self._write(rpc_methods.CREATE_TOPIC, request, timeout_ms)
        except AlreadyExists:
            if not exist_ok:
                raise
            await self._router.refresh_quietly()
            return await self._router.metadata.topic(name)
        if not validate_only and not self._router.metadata.learn(name, response.topic, response.metadata_version):
            await self._router.refresh_quietly()
        return protobuf_conversion.topic(response.topic)

    async def create_topics(
        self,
        topics: Iterable[str | NewTopic],
        *,
        exist_ok: bool = False,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[TopicDescription, ...]:
        """Create several topics, and return them in the given order. This is much faster than one call per topic.

        A plain name creates a topic with the cluster's defaults. `timeout_ms` applies to every 200 topics.

        The call is not atomic. All topics are attempted, and then the first error is raised as by `create_topic`, with
        the topic's name in ``error.metadata["topic"]``. With `exist_ok`, the call is safe to repeat.
        """
        if isinstance(topics, str):
            raise InvalidArgument(
                "must be a list of names or of NewTopic; use create_topic for a single name", field="topics"
            )
        wanted = [NewTopic(topic) if isinstance(topic, str) else topic for topic in topics]
        requests = [_create_topic_request(topic, validate_only, timeout_ms) for topic in wanted]
        results: list[admin_pb2.CreateTopicResult] = []
        for first in range(0, len(requests), TOPICS_AT_ONCE):
            request = admin_pb2.CreateTopicsRequest(topics=requests[first : first + TOPICS_AT_ONCE])
            results += (await self._write(rpc_methods.CREATE_TOPICS, request, timeout_ms)).results
        await self._router.refresh_quietly()
        descriptions: list[TopicDescription] = []
        for topic, result in zip(wanted, results, strict=True):
            error = grpc_status.from_message(result.error) if result.HasField("error") else None
            if error is not None and not (exist_ok and isinstance(error, AlreadyExists)):
                error.metadata["topic"] = topic.name
                raise error
            descriptions.append(
                await self._router.metadata.topic(topic.name) if error else protobuf_conversion.topic(result.topic)
            )
        return tuple(descriptions)

    async def alter_topic(
        self,
        name: str,
        *,
        min_in_sync_replicas: int | None = None,
        max_batch_bytes: int | None = None,
        retention_ms: int | None = None,
        retention_bytes: int | None = None,
        message_id_window_ms: int | None = None,
        message_id_window_count: int | None = None,
        max_depth_records: int | None = None,
        max_depth_bytes: int | None = None,
        max_depth_age_ms: int | None = None,
        overflow: OverflowPolicy | None = None,
        sample_one_in: int | None = None,
        kafka_settings: str | None = None,
        cleanup_policy: CleanupPolicy | None = None,
        delete_retention_ms: int | None = None,
        min_compaction_lag_ms: int | None = None,
        max_compaction_lag_ms: int | None = None,
        min_dirty_percent: int | None = None,
        amqp_settings: str | None = None,
        unused_ms: int | None = None,
        sqs_settings: str | None = None,
        partitions: int | None = None,
        replication_factor: int | None = None,
        expected_version: int = 0,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        **settings: Unpack[MoreTopicSettings],
    ) -> TopicDescription:
        """Change a topic's settings or add partitions, and return the updated topic.

        None leaves a setting unchanged, and 0 means the same as in `create_topic`. Settings apply without a restart
        when this returns, or shortly afterwards on nodes whose metadata lags. An open producer learns of a new
        `max_batch_bytes` at its next metadata refresh, or when a batch is rejected as too large.

        partitions: the new number of partitions, which cannot decrease. Existing records stay where they are, but keys
        are spread over all partitions from then on. So most keys move to another partition, and their new records are
        not ordered relative to their old ones. Open producers, consumers, groups and queue workers pick up the new
        partitions within moments, and consumers read them from the first record. The call returns when all partitions
        have a leader, so allow more time for hundreds of them.

        replication_factor: must be the current one. ``client.cluster.change_replication_factor`` changes it.

        expected_version: apply the change only if the topic has this `version`, which makes the call safe to repeat. 0
        accepts any version.

        Raises UnknownTopic, InvalidArgument naming the field, UnexpectedVersion, and the errors of `create_topic`.
        """
        changes = _explicit_settings(locals(), self.alter_topic)
        request = validating_constructor(admin_pb2.AlterTopicRequest)(
            name=name,
            partitions=partitions,
            replication_factor=replication_factor,
            expected_version=expected_version,
            validate_only=validate_only,
        )
        TOPIC_SETTINGS.write(changes, request)
        response = await self._write(rpc_methods.ALTER_TOPIC, request, timeout_ms)
        if not validate_only:
            await self._router.refresh_quietly()
        return protobuf_conversion.topic(response.topic)

    async def delete_topic(self, name: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a topic with all its records. Raises UnknownTopic, and the errors of `create_topic`."""
        request = validating_constructor(admin_pb2.DeleteTopicRequest)(name=name)
        response = await self._write(rpc_methods.DELETE_TOPIC, request, timeout_ms)
        if not self._router.metadata.learn(name, None, response.metadata_version):
            await self._router.refresh_quietly()

    async def delete_records(
        self, topic: str, before: Mapping[int, int], *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> dict[int, int]:
        """Delete the oldest records of partitions, and return the new log start offset of each.

        `before` maps each partition to the first offset to keep; `list_offsets` returns the current bounds. Consumers
        and queue groups continue as they do after retention. The call is safe to repeat. If one partition fails, the
        lower-numbered ones have already been trimmed.

        Raises OffsetOutOfRange for an offset above the high watermark, PreconditionFailed if a queue group retains the
        records until they are acknowledged, UnknownTopic and UnknownPartition.
        """
        starts: dict[int, int] = {}
        for partition, offset in sorted(before.items()):
            request = validating_constructor(admin_pb2.DeleteRecordsRequest)(
                topic=topic, partition=partition, before_offset=offset
            )
            request.timeout.CopyFrom(to_duration(min(timeout_ms, LEADERS_TIMEOUT_MS)))
            response = await self._router.send_to_any_node(
                rpc_methods.DELETE_RECORDS, request, timeout_ms=timeout_ms, judge=may_retry_read
            )
            starts[partition] = response.log_start_offset
        return starts

    async def list_topics(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[TopicDescription, ...]:
        """Return all topics, sorted by name."""
        response = await self._read(rpc_methods.LIST_TOPICS, admin_pb2.ListTopicsRequest(), timeout_ms)
        return tuple(protobuf_conversion.topic(t) for t in sorted(response.topics, key=lambda t: t.name))

    async def describe_topic(
        self, name: str, *, touch: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> TopicDescription:
        """Return a topic's settings and partitions. Raises UnknownTopic.

        With `touch`, the call counts as reading the topic, which restarts its `unused_ms` timer.
        """
        request = validating_constructor(admin_pb2.DescribeTopicRequest)(name=name, touch=touch)
        response = await self._read(rpc_methods.DESCRIBE_TOPIC, request, timeout_ms)
        return protobuf_conversion.topic(response.topic)

    async def describe_producers(
        self,
        topic: str,
        partitions: Sequence[int] = (),
        *,
        producer_id: int = 0,
        limit: int | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[ProducerDescription, ...]:
        """Return the state that partitions keep about idempotent producers, sorted by partition and producer id.

        The leaders respond, so the result covers every batch acknowledged before the call. An empty `partitions`
        selects all partitions, a `producer_id` of 0 selects all producers, and a `limit` of None returns all results.
        `timeout_ms` applies to every 1,000 results.

        Raises UnknownTopic, UnknownPartition and InvalidArgument.
        """
        producers: list[ProducerDescription] = []
        request = validating_constructor(broker_pb2.DescribeProducersRequest)(
            topic=topic, partitions=partitions, producer_id=producer_id
        )
        while limit is None or len(producers) < limit:
            request.page_size = PAGE if limit is None else min(PAGE, limit - len(producers))
            response = await self._read(rpc_methods.DESCRIBE_PRODUCERS, request, timeout_ms)
            producers += [
                protobuf_conversion.producer(partition.partition, info)
                for partition in response.partitions
                for info in partition.producers
            ]
            if not response.HasField("next"):
                break
            request.after.CopyFrom(response.next)
        return tuple(producers)

    # -- quotas

    async def set_quota(
        self,
        client_id: str,
        *,
        produce_bytes_per_s: int = 0,
        fetch_bytes_per_s: int = 0,
        requests_per_s: int = 0,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> None:
        """Set a client's cluster-wide rate limits, of which each node enforces its share. 0 means no limit.

        client_id: the id that the client passes to `connect`. "" sets the default for clients without their own quota.
        "@ipv4:10.0.0.7" applies to clients at that address that set no client id, over any protocol.

        The quota applies when this returns, or shortly afterwards on nodes whose metadata lags. A request over the
        quota fails with QuotaExceeded, which says when to retry. This library's producers and consumers wait
        automatically.

        Raises InvalidArgument, naming the field.
        """
        quota = validating_constructor(admin_pb2.Quota)(
            client_id=client_id,
            produce_bytes_per_s=produce_bytes_per_s,
            fetch_bytes_per_s=fetch_bytes_per_s,
            requests_per_s=requests_per_s,
        )
        await self._write(
            rpc_methods.SET_QUOTA, validating_constructor(admin_pb2.SetQuotaRequest)(quota=quota), timeout_ms
        )

    async def delete_quota(self, client_id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a client's quota, so that the default quota ("") applies, if there is one. Raises NotFound."""
        request = validating_constructor(admin_pb2.DeleteQuotaRequest)(client_id=client_id)
        await self._write(rpc_methods.DELETE_QUOTA, request, timeout_ms)

    async def list_quotas(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[QuotaDescription, ...]:
        """Return all quotas, sorted by client id. The default quota, if there is one, comes first."""
        response = await self._read(rpc_methods.LIST_QUOTAS, admin_pb2.ListQuotasRequest(), timeout_ms)
        return tuple(
            QuotaDescription(quota.client_id, quota.produce_bytes_per_s, quota.fetch_bytes_per_s, quota.requests_per_s)
            for quota in response.quotas
        )
