"""``client.admin``: topics, quotas and rules."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypedDict, Unpack

from raftmq.client._net import convert
from raftmq.client._net.convert import checked, to_duration, unknown_option
from raftmq.client._net.router import DEFAULT_TIMEOUT_MS
from raftmq.client.access_rules import RuleAdmin
from raftmq.client.queue_admin import settings_to_proto
from raftmq.client.retry import may_retry_read
from raftmq.client.types import ProducerDescription, QuotaDescription, TopicDescription
from raftmq.common import grpc_status
from raftmq.common.schema import Value
from raftmq.errors import AlreadyExists, ClusterTooOld, InvalidArgument, Outcome
from raftmq.settings import TOPIC_SETTINGS, CleanupPolicy, OverflowPolicy, QueueSettings
from raftmq.v1 import admin_pb2, broker_pb2

PAGE = 1_000
"""Most producers that are requested in a call."""
TOPICS_AT_ONCE = 200
LEADERS_TIMEOUT_MS = 10_000
_ELSEWHERE = {
    "if_not_exists": "exist_ok",
    "num_partitions": "partitions",
    "replicas": "replication_factor",
    "replication": "replication_factor",
    "compact": "cleanup_policy",
}
"""Options of other clients, and of commands, and what they are called here."""


class NoSettings(TypedDict):
    """Every setting of a topic has a parameter of its own: type checkers find misspelt ones."""


def _refuse(settings: NoSettings, method: Callable[..., object]) -> None:
    """Raises InvalidArgument for a name that is no parameter of `method`."""
    for name in settings:
        known = [known for known in inspect.signature(method).parameters if known != "settings"]
        raise unknown_option(name, method.__name__, known, _ELSEWHERE)


def _chosen(parameters: Mapping[str, Any]) -> dict[str, Value]:
    """The settings among `parameters` that are not what a topic has anyway. Nodes of earlier versions need not know the
    others."""
    given = {setting: parameters[setting.name] for setting in TOPIC_SETTINGS}
    return {
        setting.name: value
        for setting, value in given.items()
        if value not in (None, setting.default) and (value or not setting.zero_is_default)
    }


@dataclass(frozen=True, slots=True)
class NewTopic:
    """One of the topics of `Admin.create_topics`, with what `Admin.create_topic` takes."""

    name: str
    partitions: int = 0
    replication_factor: int = 0
    settings: Mapping[str, Value] = field(default_factory=dict)
    """By their names: ``{"retention_ms": 60_000}``."""
    queue_groups: Mapping[str, QueueSettings] = field(default_factory=dict)


def _creation(topic: NewTopic, validate_only: bool, timeout_ms: int) -> admin_pb2.CreateTopicRequest:
    """Raises InvalidArgument."""
    request = checked(admin_pb2.CreateTopicRequest)(
        name=topic.name,
        partitions=topic.partitions,
        replication_factor=topic.replication_factor,
        validate_only=validate_only,
        timeout=to_duration(min(timeout_ms, LEADERS_TIMEOUT_MS)),
    )
    TOPIC_SETTINGS.write(topic.settings, request)
    if not isinstance(topic.queue_groups, Mapping):
        raise InvalidArgument('has settings by name, as in {"work": QueueSettings()}', field="queue_groups")
    for name, settings in topic.queue_groups.items():
        request.queue_groups.append(checked(admin_pb2.NewQueueGroup)(name=name, settings=settings_to_proto(settings)))
    return request


class Admin(RuleAdmin):
    """``client.admin``. Reads are retried while their error allows it; changes only if they were surely not applied."""

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int = 0,
        replication_factor: int = 0,
        min_in_sync_replicas: int = 0,
        max_batch_bytes: int = 0,
        retention_ms: int = 0,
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
        **settings: Unpack[NoSettings],
    ) -> TopicDescription:
        """Create a topic and wait until every partition has a leader. 0: the cluster's default. `raftmq topic settings`
        and the manual explain the settings.

        queue_groups: created with the topic, all or nothing: ``{"work": QueueSettings(lease_ms=5_000)}``.

        exist_ok: if there is a topic of this name, return it as it is, whatever its settings: a program that creates
        its topics may then run again. Otherwise AlreadyExists is raised.

        Raises InvalidArgument naming the field, and Unavailable or DeadlineExceeded with the outcome.
        """
        parameters = locals()  # with every setting under its name
        _refuse(settings, self.create_topic)
        topic = NewTopic(name, partitions, replication_factor, _chosen(parameters), queue_groups or {})
        request = _creation(topic, validate_only, timeout_ms)
        try:
            answer = await self._write(lambda node: node.admin.CreateTopic, request, timeout_ms)
        except AlreadyExists:
            if not exist_ok:
                raise
            await self._router.refresh_quietly()
            return await self._router.metadata.topic(name)
        if not answer.metadata_version and (queue_groups or unused_ms or amqp_settings):
            raise ClusterTooOld(
                f"a node of an earlier release has answered, which creates topic {name} without queue_groups, "
                "unused_ms and amqp_settings: upgrade the cluster first",
                outcome=Outcome.NOT_APPLIED if validate_only else Outcome.APPLIED,
            )
        if not validate_only and not self._router.metadata.learn(name, answer.topic, answer.metadata_version):
            await self._router.refresh_quietly()
        return convert.topic(answer.topic)

    async def create_topics(
        self,
        topics: Iterable[str | NewTopic],
        *,
        exist_ok: bool = False,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[TopicDescription, ...]:
        """Create several topics, in much less time than one after the other, and return them in the order given. A name
        stands for a topic with the cluster's defaults. `timeout_ms` applies to each 200 of them.

        Not all or nothing: all are tried, and then the error of the first that has failed is raised, as by
        `create_topic`, with the topic's name in ``error.metadata["topic"]``. With `exist_ok` the call may be repeated.
        """
        if isinstance(topics, str):
            raise InvalidArgument("is a list of names or of NewTopic; create_topic takes one name", field="topics")
        wanted = [NewTopic(topic) if isinstance(topic, str) else topic for topic in topics]
        requests = [_creation(topic, validate_only, timeout_ms) for topic in wanted]
        results: list[admin_pb2.CreateTopicResult] = []
        for first in range(0, len(requests), TOPICS_AT_ONCE):
            some = admin_pb2.CreateTopicsRequest(topics=requests[first : first + TOPICS_AT_ONCE])
            results += (await self._write(lambda node: node.admin.CreateTopics, some, timeout_ms)).results
        await self._router.refresh_quietly()
        found: list[TopicDescription] = []
        for topic, result in zip(wanted, results, strict=True):
            error = grpc_status.from_message(result.error) if result.HasField("error") else None
            if error is not None and not (exist_ok and isinstance(error, AlreadyExists)):
                error.metadata["topic"] = topic.name
                raise error
            found.append(await self._router.metadata.topic(topic.name) if error else convert.topic(result.topic))
        return tuple(found)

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
        **settings: Unpack[NoSettings],
    ) -> TopicDescription:
        """Change settings of a topic, or give it more partitions, and return the topic as it is then. None: the setting
        stays as it is; 0: as in `create_topic`.

        The settings apply when this returns, or a moment later on nodes whose metadata is behind; nothing is restarted.
        An open producer learns of another `max_batch_bytes` with its next metadata, or when a batch is too large.

        partitions: how many the topic is to have; refused if it has more. Records stay where they are, and keys are
        spread over all partitions from then on: most keys' new records go to another partition than those before, and
        are in order only among themselves. Open producers, consumers, groups and queue workers use the new partitions
        within a moment, without a restart; consumers read them from their first record on. For hundreds of partitions
        give the call more time: it returns when all have a leader.

        replication_factor: cannot be altered; refused unless it equals the topic's present value.

        expected_version: change the settings only at this `version` of the topic; 0: at any. Then the call may be
        repeated.

        Raises UnknownTopic, InvalidArgument naming the field, UnexpectedVersion; and the errors of `create_topic`.
        """
        parameters = locals()  # with every setting under its name
        _refuse(settings, self.alter_topic)
        request = checked(admin_pb2.AlterTopicRequest)(
            name=name,
            partitions=partitions,
            replication_factor=replication_factor,
            expected_version=expected_version,
            validate_only=validate_only,
        )
        changes = {setting.name: parameters[setting.name] for setting in TOPIC_SETTINGS}
        TOPIC_SETTINGS.write({name: value for name, value in changes.items() if value is not None}, request)
        answer = await self._write(lambda node: node.admin.AlterTopic, request, timeout_ms)
        if not validate_only:
            await self._router.refresh_quietly()
        return convert.topic(answer.topic)

    async def delete_topic(self, name: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a topic with all its records. Raises UnknownTopic, and the errors of `create_topic`."""
        request = checked(admin_pb2.DeleteTopicRequest)(name=name)
        answer = await self._write(lambda node: node.admin.DeleteTopic, request, timeout_ms)
        if not self._router.metadata.learn(name, None, answer.metadata_version):
            await self._router.refresh_quietly()

    async def delete_records(
        self, topic: str, before: Mapping[int, int], *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> dict[int, int]:
        """Delete the oldest records of partitions, and return the first offset that each of them has then. `before`: by
        partition, the first offset that is to stay; `list_offsets` returns the bounds.

        Consumers and queue groups go on as after a topic's retention. Raises OffsetOutOfRange for an offset above a
        partition's high watermark, PreconditionFailed where a queue group keeps the records until they are
        acknowledged, UnknownTopic, UnknownPartition. If a partition fails, those before it are done. May be repeated.
        """
        starts: dict[int, int] = {}
        for partition, offset in sorted(before.items()):
            request = checked(admin_pb2.DeleteRecordsRequest)(topic=topic, partition=partition, before_offset=offset)
            request.timeout.CopyFrom(to_duration(min(timeout_ms, LEADERS_TIMEOUT_MS)))
            answer = await self._router.to_any(
                lambda node: node.admin.DeleteRecords, request, timeout_ms=timeout_ms, judge=may_retry_read
            )
            starts[partition] = answer.log_start_offset
        return starts

    async def list_topics(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[TopicDescription, ...]:
        """All topics, by name."""
        answer = await self._read(lambda node: node.admin.ListTopics, admin_pb2.ListTopicsRequest(), timeout_ms)
        return tuple(convert.topic(t) for t in sorted(answer.topics, key=lambda t: t.name))

    async def describe_topic(
        self, name: str, *, touch: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> TopicDescription:
        """`touch`: this counts as reading the topic, so that the time of its `unused_ms` begins anew. Raises
        UnknownTopic."""
        request = checked(admin_pb2.DescribeTopicRequest)(name=name, touch=touch)
        answer = await self._read(lambda node: node.admin.DescribeTopic, request, timeout_ms)
        return convert.topic(answer.topic)

    async def describe_producers(
        self,
        topic: str,
        partitions: Sequence[int] = (),
        *,
        producer_id: int = 0,
        limit: int | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[ProducerDescription, ...]:
        """What the partitions (empty: all) store about idempotent producers, sorted by partition and producer id.

        The partitions' leaders answer: every batch acknowledged before the call is covered. producer_id: only this
        producer; 0: all. limit: at most this many producers; None: all. `timeout_ms` applies to each 1,000 of them.
        Raises UnknownTopic, UnknownPartition, InvalidArgument.
        """
        found: list[ProducerDescription] = []
        request = checked(broker_pb2.DescribeProducersRequest)(
            topic=topic, partitions=partitions, producer_id=producer_id
        )
        while limit is None or len(found) < limit:
            request.page_size = PAGE if limit is None else min(PAGE, limit - len(found))
            answer = await self._read(lambda node: node.broker.DescribeProducers, request, timeout_ms)
            found += [
                convert.producer(partition.partition, info)
                for partition in answer.partitions
                for info in partition.producers
            ]
            if not answer.HasField("next"):
                break
            request.after.CopyFrom(answer.next)
        return tuple(found)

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
        """Limit what a client may do in a second, over all nodes; each node allows its share. 0: no limit.

        client_id: as in `connect`; "": each client that has no quota of its own; "@ipv4:10.0.0.7": clients at that
        address that set no client id, whatever protocol they speak.

        The quota applies when this returns, or a moment later on nodes whose metadata is behind. A request beyond the
        quota fails with QuotaExceeded, which says when to try again; this client's producers and consumers wait.

        Raises InvalidArgument naming the field.
        """
        quota = checked(admin_pb2.Quota)(
            client_id=client_id,
            produce_bytes_per_s=produce_bytes_per_s,
            fetch_bytes_per_s=fetch_bytes_per_s,
            requests_per_s=requests_per_s,
        )
        await self._write(lambda node: node.admin.SetQuota, checked(admin_pb2.SetQuotaRequest)(quota=quota), timeout_ms)

    async def delete_quota(self, client_id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a client's quota: then the default quota ("") applies to it, if there is one. Raises NotFound."""
        request = checked(admin_pb2.DeleteQuotaRequest)(client_id=client_id)
        await self._write(lambda node: node.admin.DeleteQuota, request, timeout_ms)

    async def list_quotas(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[QuotaDescription, ...]:
        """All quotas, sorted by client id; the default quota, if there is one, comes first."""
        answer = await self._read(lambda node: node.admin.ListQuotas, admin_pb2.ListQuotasRequest(), timeout_ms)
        return tuple(
            QuotaDescription(quota.client_id, quota.produce_bytes_per_s, quota.fetch_bytes_per_s, quota.requests_per_s)
            for quota in answer.quotas
        )
