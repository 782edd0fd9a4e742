"""Provides ``client.monitoring``, which diagnoses problems, and traces and searches records."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import AdminApiBase
from raftmq.client.types import ConsumedRecord
from raftmq.common import rpc_methods
from raftmq.errors import RaftmqError
from raftmq.v1 import monitoring_pb2

TIMEOUT_MS = 20_000
_OTHER_NODES_MS = 8_000


@dataclass(frozen=True, slots=True)
class NextStep:
    """An action that an `Explanation` suggests."""

    text: str
    command: str
    """A shell command that performs the step, or an empty string."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """A diagnosis, with its evidence and the suggested next steps."""

    level: str
    """The health level: healthy, degraded or unavailable."""
    cause: str
    evidence: tuple[str, ...]
    steps: tuple[NextStep, ...]
    """The suggested actions, in order."""


@dataclass(frozen=True, slots=True)
class RecordEvent:
    """One event in the history of a record, such as its append, a delivery or an acknowledgement."""

    kind: str
    """One of appended, read, delivered, acknowledged, released, failed, parked, redriven, cancelled and dropped. The
    kind "state" is not an event, but the record's current state in a queue group."""
    time_ms: int
    """The event's time on the partition leader's clock, in milliseconds since the Unix epoch."""
    group: str
    """The consumer group or queue group, or an empty string for an event of the record itself."""
    worker: str
    detail: str
    time_is_unknown: bool = False
    """If set, `time_ms` is only a lower bound."""


@dataclass(frozen=True, slots=True)
class RecordTrace:
    """The events in the life of one record, from its append to its deliveries and acknowledgements."""

    events: tuple[RecordEvent, ...]
    incomplete_after_ms: int | None
    """Deliveries after this time are missing, because there was too much log to scan. None if the trace is complete."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of `Monitoring.search_records`."""

    records: tuple[ConsumedRecord, ...]
    """The matching records, newest first."""
    searched: int
    is_partial: bool
    """Whether more records match, or the search ran out of time."""


@dataclass(frozen=True, slots=True)
class TopicSize:
    """The bytes that one replica of each partition takes on disk, and the bytes in the object store."""

    local_bytes: int
    remote_bytes: int


class Monitoring(AdminApiBase):
    """Diagnoses problems, and traces and searches records, as ``client.monitoring``.

    All methods only read, and are retried on other nodes after retriable errors.
    """

    async def explain_cluster(self) -> Explanation:
        """Diagnose the cluster as a whole."""
        return await self._explain(monitoring_pb2.ExplainRequest())

    async def explain_partition(self, topic: str, partition: int) -> Explanation:
        """Diagnose a partition. Raises UnknownTopic and UnknownPartition."""
        subject = validating_constructor(monitoring_pb2.PartitionSubject)(topic=topic, partition=partition)
        return await self._explain(monitoring_pb2.ExplainRequest(partition=subject))

    async def explain_group(self, group: str) -> Explanation:
        """Diagnose a consumer group. Raises UnknownGroup."""
        return await self._explain(monitoring_pb2.ExplainRequest(group=group))

    async def explain_queue(self, topic: str, group: str) -> Explanation:
        """Diagnose a work queue (queue group). Raises UnknownQueueGroup."""
        subject = monitoring_pb2.QueueSubject(topic=topic, group=group)
        return await self._explain(monitoring_pb2.ExplainRequest(queue=subject))

    async def explain_node(self, node_id: int) -> Explanation:
        """Diagnose a node. Raises UnknownNode."""
        return await self._explain(validating_constructor(monitoring_pb2.ExplainRequest)(node_id=node_id))

    async def explain_operation(self, operation_id: int) -> Explanation:
        """Explain what a cluster operation, such as a node drain, is waiting for. Raises UnknownOperation."""
        return await self._explain(validating_constructor(monitoring_pb2.ExplainRequest)(operation_id=operation_id))

    async def _explain(self, request: monitoring_pb2.ExplainRequest) -> Explanation:
        response: monitoring_pb2.ExplainResponse = await self._read(rpc_methods.EXPLAIN, request, TIMEOUT_MS)
        if response.is_cut_off:
            response = await self._explain_from_majority_side(request) or response
        level = monitoring_pb2.HealthLevel.Name(response.level).removeprefix("HEALTH_LEVEL_").lower()
        steps = tuple(NextStep(step.text, step.command) for step in response.steps)
        return Explanation(level, response.cause, tuple(response.evidence), steps)

    async def _explain_from_majority_side(
        self, request: monitoring_pb2.ExplainRequest
    ) -> monitoring_pb2.ExplainResponse | None:
        """Return the explanation of a node that is not cut off, if one responds."""
        calls = [
            asyncio.create_task(channel.call(rpc_methods.EXPLAIN, request, timeout_ms=_OTHER_NODES_MS))
            for channel in self._router.metadata.channels()
        ]
        try:
            for call in asyncio.as_completed(calls):
                with suppress(RaftmqError):
                    response: monitoring_pb2.ExplainResponse = await call
                    if not response.is_cut_off:
                        return response
            return None
        finally:
            for task in calls:
                task.cancel()
            await asyncio.gather(*calls, return_exceptions=True)

    async def topic_size(self, topic: str) -> TopicSize | None:
        """Return the size of a topic, or None if it is unknown because a partition's leader did not respond."""
        request = monitoring_pb2.ListTopicActivityRequest(topics=[topic])
        response = await self._read(rpc_methods.LIST_TOPIC_ACTIVITY, request, TIMEOUT_MS)
        whole = (topic_size for topic_size in response.topics if topic_size.counted_partitions == topic_size.partitions)
        return next((TopicSize(topic_size.stored_bytes, topic_size.remote_bytes) for topic_size in whole), None)

    async def trace_record(self, topic: str, partition: int, offset: int) -> RecordTrace:
        """Return a record's delivery history in all queues and consumer groups. Raises UnknownTopic, UnknownPartition
        and OffsetOutOfRange.
        """
        request = validating_constructor(monitoring_pb2.TraceRecordRequest)(
            topic=topic, partition=partition, offset=offset
        )
        response: monitoring_pb2.TraceRecordResponse = await self._read(rpc_methods.TRACE_RECORD, request, TIMEOUT_MS)
        events = tuple(
            RecordEvent(
                "dropped"
                if event.dropped
                else monitoring_pb2.RecordEventKind.Name(event.kind).removeprefix("RECORD_EVENT_KIND_").lower(),
                event.time.ToMilliseconds(),
                event.group,
                event.worker,
                event.detail,
                event.time_is_unknown,
            )
            for event in response.events
        )
        is_partial = response.HasField("incomplete_after")
        return RecordTrace(events, response.incomplete_after.ToMilliseconds() if is_partial else None)

    async def search_records(
        self,
        topic: str,
        text: str = "",
        *,
        key: bytes | None = None,
        partitions: Sequence[int] = (),
        newest: int = 10_000,
        limit: int = 100,
        since: datetime | None = None,
        until: datetime | None = None,
        oldest_first: bool = False,
    ) -> SearchResult:
        """Search the `newest` records of each partition for `text` in the key, the value or a header.

        If `key` is given, only records with exactly that key match. `since` and the exclusive `until` limit the append
        time. With `oldest_first`, the oldest records are searched instead. Raises UnknownTopic and UnknownPartition.
        """
        request = validating_constructor(monitoring_pb2.SearchRecordsRequest)(
            topic=topic,
            partitions=partitions,
            text=text,
            key=key,
            newest=newest,
            limit=limit,
            oldest_first=oldest_first,
        )
        for field, time in ((request.since, since), (request.until, until)):
            if time is not None:
                field.FromDatetime(time)
        response: monitoring_pb2.SearchRecordsResponse = await self._read(
            rpc_methods.SEARCH_RECORDS, request, TIMEOUT_MS
        )
        records = tuple(_to_consumed_record(topic, match) for match in response.records)
        return SearchResult(records, response.searched, response.is_partial)


def _to_consumed_record(topic: str, match: monitoring_pb2.FoundRecord) -> ConsumedRecord:
    stored = match.record
    record = match.record.record
    return ConsumedRecord(
        topic=topic,
        partition=match.partition,
        offset=stored.offset,
        key=record.key if record.HasField("key") else None,
        value=record.value if record.HasField("value") else None,
        headers=tuple((header.name, header.value) for header in record.headers),
        timestamp_ms=record.timestamp_ms or None,
        append_time_ms=stored.append_time_ms,
        leader_epoch=0,
    )
