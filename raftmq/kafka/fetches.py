"""Fetch: records for Kafka's consumers, once there are as many as they ask for.

read each partition ──> enough, or an error, or no room for more? ──yes──> answer
         ^                               │ no
         └── what came since <── a pause ┴ the first time until there is any record at all

Clients leave out by themselves what was aborted: they get every batch, the ends of transactions among them, and a list
of those that were aborted. So an answer is never empty because nothing in it counts. Where log compaction has removed
all remaining records, clients get an empty batch that moves their position to the end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from raftmq.broker.fetch import MAX_BYTES_MAX
from raftmq.broker.view import MetadataView
from raftmq.errors import RaftmqError
from raftmq.kafka.errors import reading_code
from raftmq.kafka.records import READ_COMMITTED
from raftmq.kafka.session import CALL_MS, Answer, Session
from raftmq.kafka.topic_configs import has_time_of_append
from raftmq.records import kafka
from raftmq.records.batch import open_record_set
from raftmq.v1 import broker_pb2, types_pb2

WAIT_MAX_MS = 30_000
ISOLATION = {True: types_pb2.ISOLATION_LEVEL_READ_COMMITTED, False: types_pb2.ISOLATION_LEVEL_READ_UNCOMMITTED}
LOOKS = 20
"""So often within the time that a request waits it is looked whether there is enough."""


@dataclass(slots=True)
class _Part:
    """What a request gets of one partition. `offset`: where the next records begin."""

    topic: str
    wanted: SimpleNamespace
    offset: int
    by_log: bool
    is_committed: bool
    """Nothing is wanted from the first open transaction on."""
    answer: dict[str, Any] = field(default_factory=dict)
    records: list[bytes] = field(default_factory=list)
    aborted: set[tuple[int, int]] = field(default_factory=set)
    """Transactions, by their first offset and producer: each once, or clients leave out what comes behind it, too."""
    size: int = 0
    is_full: bool = False
    """There are more records than the answer may have."""

    def take(self, found: broker_pb2.FetchResponse, records: bytes) -> None:
        self.answer = {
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
        """What was taken is for the next request."""
        self.records, self.aborted, self.size = [], set(), 0
        self.offset = max(self.wanted.fetch_offset, 0)

    def answered(self) -> Answer:
        # Records are never null: librdkafka would not read the answer, and ask again without an end.
        answer = {"partition_index": self.wanted.partition, **self.answer, "records": b"".join(self.records)}
        if self.is_committed:
            aborted = sorted(self.aborted)
            answer["aborted_transactions"] = [{"producer_id": who, "first_offset": first} for first, who in aborted]
        return answer


class FetchHandler:
    """`view`: what this node knows of topics."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view

    async def fetch(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        topics = self._view.cluster.image.topics
        by_log = {
            topic.topic
            for topic in request.topics or ()
            if (known := topics.get(topic.topic)) and has_time_of_append(known.settings.kafka_settings)
        }
        return await _fetch(request, by_log, session)


async def _fetch(request: SimpleNamespace, by_log: Collection[str], session: Session) -> Answer:
    """`by_log`: topics whose records have the time of their append."""
    is_committed = request.isolation_level == READ_COMMITTED
    parts = [
        _Part(topic.topic, partition, max(partition.fetch_offset, 0), topic.topic in by_log, is_committed)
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
        await asyncio.sleep(min(wait_s / LOOKS, left_s))
        await _read_all(parts, max_bytes, session)
    by_topic: dict[str, list[Answer]] = {}
    for part in parts:
        by_topic.setdefault(part.topic, []).append(part.answered())
    return {"responses": [{"topic": topic, "partitions": answers} for topic, answers in by_topic.items()]}


def _is_due(parts: Sequence[_Part], least: int) -> bool:
    """Whether waiting on would bring nothing that is wanted. `least`: bytes of records."""
    return sum(part.size for part in parts) >= least or any(
        part.is_full or part.answer.get("error_code") for part in parts
    )


async def _read_all(parts: Sequence[_Part], max_bytes: int, session: Session) -> None:
    """One after the other: a client that asks for hundreds gets no more at once."""
    left = max_bytes - sum(part.size for part in parts)
    for part in parts:
        before = part.size
        await _read(part, left, session)
        left -= part.size - before


async def _read(part: _Part, max_bytes: int, session: Session, wait_ms: int = 0) -> None:
    """Add to `part` what there is by now. `max_bytes`: room for records in the answer; without any, only the bounds of
    the partition are read."""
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
        found = await session.call("Broker.Fetch", fetch, wait_ms + CALL_MS)
        if max_bytes <= 0:
            part.take(found, b"")
        elif not found.batches and found.next_offset > part.offset:
            part.take(found, kafka.write_gap(found.next_offset, found.header.leader_epoch))
        else:
            part.take(found, await _written(found.batches, part.by_log))
    except RaftmqError as error:
        if not part.size:  # else the next request hears of it
            part.answer = {"error_code": reading_code(error)}


async def _wait_for_any(parts: Sequence[_Part], max_bytes: int, end: float, session: Session) -> None:
    """Until the first of `parts`, which are all empty, gets records or an error, or the time is `end`."""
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
    """The batches as Kafka's clients read them."""
    written = []
    for stored in batches:
        if stored.header.codec == types_pb2.CODEC_KAFKA:
            written.append(kafka.write_batch(stored, None, by_log=by_log))
            continue
        record_set, _ = open_record_set(stored.header, stored.records)
        written.append(kafka.write_batch(stored, record_set, by_log=by_log))
        await asyncio.sleep(0)  # each takes milliseconds, and others have their turn between them
    return b"".join(written)
