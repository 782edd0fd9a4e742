"""The Fetch request, which waits until `min_bytes` of records are available.

    read each partition ──> enough bytes, an error, or the response is full? ──yes──> respond
             ^                               │ no
             └── read the rest <── pause ────┘ (the first time, wait for any record)

Clients filter aborted transactions themselves. They receive every batch, including control batches, and a list of the
aborted transactions. A response is therefore never empty merely because all of its records were aborted. If log
compaction has removed all remaining records, clients get an empty batch that moves their position to the end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftmq.common import rpc_methods
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import FLAG_CONTROL, open_record_set
from raftmq.errors import RaftmqError
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX
from raftmq.node.broker.fetch import MAX_BYTES_MAX
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.protocols.client_context import CALL_MS
from raftmq.protocols.kafka.errors import reading_code
from raftmq.protocols.kafka.offset_lookups import READ_COMMITTED
from raftmq.protocols.kafka.session import Response, Session
from raftmq.protocols.kafka.topic_configs import has_time_of_append
from raftmq.v1 import broker_pb2, types_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka import request_types


WAIT_MAX_MS = 30_000
ISOLATION = {True: types_pb2.ISOLATION_LEVEL_READ_COMMITTED, False: types_pb2.ISOLATION_LEVEL_READ_UNCOMMITTED}
POLLS = 20
"""The number of times that a waiting request checks for more records within its `max_wait_ms`."""


@dataclass(slots=True)
class _Part:
    """The result of a fetch for one partition. `offset` is the next offset to read."""

    topic: str
    wanted: request_types.FetchTopicPartition
    offset: int
    by_log: bool
    is_committed: bool
    """Whether to stop at the last stable offset (read_committed)."""
    response: dict[str, Any] = field(default_factory=dict)
    records: list[bytes] = field(default_factory=list)
    aborted: set[tuple[int, int]] = field(default_factory=set)
    """The first offset and producer id of each aborted transaction. A duplicate would make clients skip later records.
    """
    size: int = 0
    is_full: bool = False
    """Whether more records exist than the response can hold."""

    def take(self, found: broker_pb2.FetchResponse, records: bytes) -> None:
        self.response = {
            "high_watermark": found.high_watermark,
            "last_stable_offset": found.last_stable_offset,
            "log_start_offset": found.log_start_offset,
        }
        if records:
            self.records.append(records)
            self.aborted.update((one.first_offset, one.producer_id) for one in found.aborted)
            self.size += len(records)
            self.offset = found.next_offset
            end = found.last_stable_offset if self.is_committed else found.high_watermark
            self.is_full = found.next_offset < end

    def drop(self) -> None:
        """Discard the records read for this partition. The client fetches them with its next request."""
        self.records, self.aborted, self.size = [], set(), 0
        self.offset = _first_offset(self.wanted)

    def to_response(self) -> Response:
        # Records are never null: librdkafka would fail to parse the response, and retry forever.
        response = {"partition_index": self.wanted.partition, **self.response, "records": b"".join(self.records)}
        if self.is_committed:
            aborted = sorted(self.aborted)
            response["aborted_transactions"] = [
                {"producer_id": producer_id, "first_offset": first} for first, producer_id in aborted
            ]
        return response


class FetchHandler:
    """Handles Fetch."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view

    async def fetch(self, request: request_types.Fetch, _version: int, session: Session) -> Response:
        topics = self._view.controller.image.topics
        by_log = {
            topic.topic
            for topic in request.topics or ()
            if (known := topics.get(topic.topic)) and has_time_of_append(known.settings.kafka_settings)
        }
        return await _fetch(request, by_log, session)


async def _fetch(request: request_types.Fetch, by_log: Collection[str], session: Session) -> Response:
    """Answer a Fetch request, waiting up to `max_wait_ms` for `min_bytes` of records. `by_log` names the topics that
    use LogAppendTime.
    """
    is_committed = request.isolation_level == READ_COMMITTED
    parts = [
        _Part(topic.topic, partition, _first_offset(partition), topic.topic in by_log, is_committed)
        for topic in request.topics or ()
        for partition in topic.partitions or ()
    ]
    max_bytes = min(max(request.max_bytes, 1), MAX_BYTES_MAX)
    least = min(max(request.min_bytes, 1), max_bytes)
    wait_s = min(max(request.max_wait_ms, 0), WAIT_MAX_MS) / 1000
    loop = asyncio.get_running_loop()
    end = loop.time() + wait_s
    await _read_all(parts, max_bytes, session)
    if not _is_due(parts, 1) and wait_s:
        await _wait_for_any(parts, max_bytes, end, session)
    while not _is_due(parts, least) and (left_s := end - loop.time()) > 0:
        await asyncio.sleep(min(wait_s / POLLS, left_s))
        await _read_all(parts, max_bytes, session)
    by_topic: dict[str, list[Response]] = {}
    for part in parts:
        by_topic.setdefault(part.topic, []).append(part.to_response())
    return {"responses": [{"topic": topic, "partitions": responses} for topic, responses in by_topic.items()]}


def _first_offset(wanted: request_types.FetchTopicPartition) -> int:
    """Return the fetch offset. A negative one is mapped to the highest possible offset, so it is reported as out of
    range."""
    return wanted.fetch_offset if wanted.fetch_offset >= 0 else OFFSET_MAX


def _is_due(parts: Sequence[_Part], least: int) -> bool:
    """Return whether to answer a Fetch now: it has `least` bytes, or a partition has hit its size limit or an error."""
    return sum(part.size for part in parts) >= least or any(
        part.is_full or part.response.get("error_code") for part in parts
    )


async def _read_all(parts: Sequence[_Part], max_bytes: int, session: Session) -> None:
    """Read a Fetch request's partitions one by one, so that a request for hundreds of partitions gets no more
    concurrency than other requests.
    """
    left = max_bytes - sum(part.size for part in parts)
    for part in parts:
        before = part.size
        await _read(part, left, session)
        left -= part.size - before


async def _read(part: _Part, max_bytes: int, session: Session, wait_ms: int = 0) -> None:
    """Read up to `max_bytes` of one partition's records into `part`. If no bytes are allowed, read only its offsets."""
    fetch = broker_pb2.FetchRequest(
        topic=part.topic,
        partition=part.wanted.partition,
        offset=part.offset,
        max_bytes=max(1, min(part.wanted.partition_max_bytes - part.size, max_bytes)),
        isolation=ISOLATION[part.is_committed],
        no_forward=True,
        kafka_batches=True,
        with_aborted=True,
    )
    if wait_ms:
        fetch.max_wait.FromMilliseconds(wait_ms)
    try:
        found = await session.call(rpc_methods.FETCH, fetch, wait_ms + CALL_MS)
        if max_bytes <= 0:
            part.take(found, b"")
        elif not found.batches and found.next_offset > part.offset:
            part.take(found, kafka_batch.write_gap(found.next_offset, found.header.leader_epoch))
        else:
            part.take(found, await _written(found.batches, part.by_log))
    except RaftmqError as error:
        if not part.size:  # otherwise the next request reports it
            part.response = {"error_code": reading_code(error)}


async def _wait_for_any(parts: Sequence[_Part], max_bytes: int, end: float, session: Session) -> None:
    """Wait until one of the empty partitions in `parts` gets records or an error, or until the deadline `end`."""
    left_s = end - asyncio.get_running_loop().time()
    if not parts or left_s <= 0:
        await asyncio.sleep(max(left_s, 0))
        return
    wait_ms = max(round(left_s * 1000), 1)
    waiting = [asyncio.create_task(_read(part, max_bytes, session, wait_ms)) for part in parts]
    try:
        await asyncio.wait(waiting, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
        await asyncio.wait(waiting)
    for task in waiting:
        if not task.cancelled():
            task.result()  # a bug is reported
    left = max_bytes
    for part in parts:
        if part.size > left and left < max_bytes:
            part.drop()
        left -= part.size


async def _written(batches: Sequence[types_pb2.StoredBatch], by_log: bool) -> bytes:
    """Encode the batches in Kafka's record format."""
    written = []
    for stored in batches:
        if stored.header.codec == types_pb2.CODEC_KAFKA:
            written.append(kafka_batch.write_batch(stored, None, by_log=by_log))
            continue
        record_set, _ = open_record_set(stored.header, stored.records)
        if stored.header.flags & FLAG_CONTROL:  # a gap of a mirrored topic, since markers are in Kafka's format
            end = stored.base_offset + record_set.records[0].offset_delta + 1
            written.append(kafka_batch.write_gap(end, stored.leader_epoch))
            continue
        written.append(kafka_batch.write_batch(stored, record_set, by_log=by_log))
        await asyncio.sleep(0)  # each conversion takes milliseconds, so yield between them
    return b"".join(written)
