"""``client.monitoring``: why something is as it is, and what became of a record."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftmq.client._net.convert import checked
from raftmq.client._net.router import ClientPart
from raftmq.client.types import ConsumedRecord
from raftmq.v1 import monitoring_pb2

TIMEOUT_MS = 20_000


@dataclass(frozen=True, slots=True)
class NextStep:
    text: str
    command: str
    """For a shell; empty: there is none."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a thing is as it is."""

    level: str
    """healthy, degraded or unavailable."""
    cause: str
    evidence: tuple[str, ...]
    steps: tuple[NextStep, ...]
    """What to do, the first one first."""


@dataclass(frozen=True, slots=True)
class RecordEvent:
    kind: str
    """appended, read, delivered, acknowledged, released, failed, parked, redriven, cancelled or dropped; state: how
    a queue group has the record now."""
    time_ms: int
    """In milliseconds since the Unix epoch, by the clock of the partition's leader."""
    group: str
    """The consumer group or queue group; empty: it is about the record itself."""
    worker: str
    detail: str
    time_is_unknown: bool = False
    """`time_ms` is only the earliest that it can have been."""


@dataclass(frozen=True, slots=True)
class RecordTrace:
    events: tuple[RecordEvent, ...]
    incomplete_after_ms: int | None
    """Deliveries after this time are missing, because there was too much to look through. None: all are there."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    records: tuple[ConsumedRecord, ...]
    """The newest first."""
    searched: int
    is_partial: bool
    """There are more, or there was not enough time."""


class Monitoring(ClientPart):
    """Made by `Client`. Every method is a read: it is repeated at other nodes while its error allows that."""

    async def explain_cluster(self) -> Explanation:
        """Why the cluster as a whole works as it does."""
        return await self._explain(monitoring_pb2.ExplainRequest())

    async def explain_partition(self, topic: str, partition: int) -> Explanation:
        """Raises UnknownTopic, UnknownPartition."""
        subject = checked(monitoring_pb2.PartitionSubject)(topic=topic, partition=partition)
        return await self._explain(monitoring_pb2.ExplainRequest(partition=subject))

    async def explain_group(self, group: str) -> Explanation:
        """Of a consumer group. Raises UnknownGroup."""
        return await self._explain(monitoring_pb2.ExplainRequest(group=group))

    async def explain_queue(self, topic: str, group: str) -> Explanation:
        """Of a queue group. Raises UnknownQueueGroup."""
        subject = monitoring_pb2.QueueSubject(topic=topic, group=group)
        return await self._explain(monitoring_pb2.ExplainRequest(queue=subject))

    async def explain_node(self, node_id: int) -> Explanation:
        """Raises UnknownNode."""
        return await self._explain(checked(monitoring_pb2.ExplainRequest)(node_id=node_id))

    async def explain_operation(self, operation_id: int) -> Explanation:
        """Raises UnknownOperation."""
        return await self._explain(checked(monitoring_pb2.ExplainRequest)(operation_id=operation_id))

    async def _explain(self, request: monitoring_pb2.ExplainRequest) -> Explanation:
        answer: monitoring_pb2.ExplainResponse = await self._read(
            lambda node: node.monitoring.Explain, request, TIMEOUT_MS
        )
        level = monitoring_pb2.HealthLevel.Name(answer.level).removeprefix("HEALTH_LEVEL_").lower()
        steps = tuple(NextStep(step.text, step.command) for step in answer.steps)
        return Explanation(level, answer.cause, tuple(answer.evidence), steps)

    async def trace_record(self, topic: str, partition: int, offset: int) -> RecordTrace:
        """What became of a record, with whom. Raises UnknownTopic, UnknownPartition, OffsetOutOfRange."""
        request = checked(monitoring_pb2.TraceRecordRequest)(topic=topic, partition=partition, offset=offset)
        answer: monitoring_pb2.TraceRecordResponse = await self._read(
            lambda node: node.monitoring.TraceRecord, request, TIMEOUT_MS
        )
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
            for event in answer.events
        )
        is_partial = answer.HasField("incomplete_after")
        return RecordTrace(events, answer.incomplete_after.ToMilliseconds() if is_partial else None)

    async def search_records(
        self,
        topic: str,
        text: str = "",
        *,
        key: bytes | None = None,
        partitions: Sequence[int] = (),
        newest: int = 10_000,
        limit: int = 100,
    ) -> SearchResult:
        """Records with `text` in key, value or a header, and with just this `key` if one is given, among the `newest`
        of each partition. Raises UnknownTopic, UnknownPartition."""
        request = checked(monitoring_pb2.SearchRecordsRequest)(
            topic=topic, partitions=partitions, text=text, key=key, newest=newest, limit=limit
        )
        answer: monitoring_pb2.SearchRecordsResponse = await self._read(
            lambda node: node.monitoring.SearchRecords, request, TIMEOUT_MS
        )
        records = tuple(_record(topic, found) for found in answer.records)
        return SearchResult(records, answer.searched, answer.is_partial)


def _record(topic: str, found: monitoring_pb2.FoundRecord) -> ConsumedRecord:
    stored, record = found.record, found.record.record
    return ConsumedRecord(
        topic=topic,
        partition=found.partition,
        offset=stored.offset,
        key=record.key if record.HasField("key") else None,
        value=record.value if record.HasField("value") else None,
        headers=tuple((header.name, header.value) for header in record.headers),
        timestamp_ms=record.timestamp_ms or None,
        append_time_ms=stored.append_time_ms,
        leader_epoch=0,
    )
