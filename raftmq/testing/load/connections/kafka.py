"""Speaks Kafka's protocol, using the listener's own message schemas."""

from __future__ import annotations

import asyncio
import secrets
import struct
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from itertools import count
from typing import Any

from raftmq.core.records import kafka_batch
from raftmq.core.records.compression import compress as compressed
from raftmq.core.records.log_entry import crc32c
from raftmq.core.records.protobuf_wire import varint
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Read, Write, reader, skip_tags, writer
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.testing.load.connections.base import (
    WORKER_GROUP,
    Address,
    Closed,
    LoadConnection,
    Queue,
    Rejected,
    TrafficCounts,
    User,
)
from raftmq.v1.types_pb2 import CODEC_ZSTD

_VERSIONS = {
    ApiKey.API_VERSIONS: 2,
    ApiKey.METADATA: 12,
    ApiKey.PRODUCE: 8,
    ApiKey.FETCH: 11,
    ApiKey.CREATE_TOPICS: 4,
    ApiKey.DELETE_TOPICS: 3,
    ApiKey.SHARE_FETCH: 1,
}
_TIMEOUT_MS = 120_000
_REQUEST_BYTES = 1024 * 1024
_FETCH_BYTES = 50 * 1024 * 1024
_PARTITION_FETCH_BYTES = 1024 * 1024
"""These three sizes are the defaults of Kafka's clients."""
_ZSTD = 4
_NOT_LEADER = 6
_BATCH_HEAD = struct.Struct(">qi9xhi")
"""The base offset, length, attributes and last offset delta of a batch."""
_LENGTH_FROM = 12


class NotLeader(Rejected):
    """The node does not lead a partition of the request."""


class KafkaConnection(LoadConnection):
    is_log = True

    def __init__(self, address: Address, user: User, tally: TrafficCounts) -> None:
        super().__init__(address, user, tally)
        self._correlation_id = 0
        self._batches: dict[Queue, bytes] = {}
        """The batches for the next Produce request."""
        self._batch_bytes = 0
        self._next_produce_future: asyncio.Future[asyncio.Future[Any]] | None = None

    async def handshake(self) -> None:
        await self._call(ApiKey.API_VERSIONS)

    async def create(self, name: str, partitions: int, replicas: int) -> None:
        """Create a topic that syncs each write to disk, as raftmq does."""
        configs = [{"name": "flush.messages", "value": "1"}]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": replicas, "configs": configs}
        _raise_for_error_code(
            (await self._call(ApiKey.CREATE_TOPICS, topics=[topic], timeout_ms=_TIMEOUT_MS)).topics[0]
        )

    async def delete(self, name: str) -> None:
        await self._call(ApiKey.DELETE_TOPICS, topic_names=[name], timeout_ms=_TIMEOUT_MS)

    async def leaders(self, name: str) -> dict[int, Address]:
        """Return the leader of each of a topic's partitions that has one."""
        response = await self._call(ApiKey.METADATA, topics=[{"name": name}], allow_auto_topic_creation=False)
        nodes = {node.node_id: Address(node.host, node.port) for node in response.brokers}
        partitions = response.topics[0].partitions
        return {
            partition.partition_index: nodes[partition.leader_id]
            for partition in partitions
            if partition.leader_id in nodes
        }

    async def can_fetch_partitions(self, queues: Sequence[Queue]) -> bool:
        response = await self._fetch(queues, {})
        return not any(partition.error_code for topic in response.responses for partition in topic.partitions)

    async def send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> None:
        """Send a batch. As in Kafka's clients, concurrent batches for different partitions share a request."""
        if queue in self._batches or self._batch_bytes >= _REQUEST_BYTES:
            self._produce()
        if self._next_produce_future is None:
            self._next_produce_future = asyncio.get_running_loop().create_future()
            asyncio.get_running_loop().call_soon(self._produce)
        self._batches[queue] = _encode_record_batch(values, compress=compress)
        self._batch_bytes += len(self._batches[queue])
        results = await asyncio.shield(await asyncio.shield(self._next_produce_future))
        _raise_for_error_code(results[queue.name, queue.partition])

    def _produce(self) -> None:
        if self._next_produce_future is None:
            return
        topics = defaultdict(list)
        for queue, batch in self._batches.items():
            topics[queue.name].append({"index": queue.partition, "records": batch})
        data = [{"name": name, "partition_data": partitions} for name, partitions in topics.items()]
        try:
            self._next_produce_future.set_result(
                self._call(ApiKey.PRODUCE, acks=-1, timeout_ms=_TIMEOUT_MS, topic_data=data)
            )
        except Closed as error:
            self._next_produce_future.set_exception(error)
            self._next_produce_future.exception()  # its senders may have been cancelled
        self._next_produce_future = None
        self._batches = {}
        self._batch_bytes = 0

    async def consume(self, queues: Sequence[Queue], offsets: dict[Queue, int], *, decode: bool) -> None:
        by_place = {(queue.name, queue.partition): queue for queue in queues}
        while True:
            response = await self._fetch(queues, offsets)
            _raise_for_error_code(response)
            for topic in response.responses:
                for partition in topic.partitions:
                    _raise_for_error_code(partition)
                    queue = by_place[topic.topic, partition.partition_index]
                    offsets[queue] = self._read(partition.records or b"", offsets.get(queue, 0), decode=decode)

    async def request_backlog(self, queues: Sequence[Queue]) -> None:
        self._fetch(queues, {})

    async def hold(self, queue: Queue, until: float) -> None:
        """Acquire records in a session of a share group, whose settings say how long their locks last."""
        metadata = await self._call(ApiKey.METADATA, topics=[{"name": queue.name}], allow_auto_topic_creation=False)
        topics = [{"topic_id": metadata.topics[0].topic_id, "partitions": [{"partition_index": queue.partition}]}]
        member = {"group_id": WORKER_GROUP, "member_id": secrets.token_hex(8)}
        limits = {"max_wait_ms": 500, "min_bytes": 1, "max_records": 2000, "batch_size": 2000}
        for epoch in count():
            response = await self._call(
                ApiKey.SHARE_FETCH, share_session_epoch=epoch, topics=topics, **member, **limits
            )
            _raise_for_error_code(response)
            partitions = [partition for topic in response.responses for partition in topic.partitions]
            for partition in partitions:
                _raise_for_error_code(partition)
                self._read(partition.records, 0, decode=True)
            if not any(partition.records for partition in partitions):
                await asyncio.sleep(0.1)

    def _fetch(self, queues: Sequence[Queue], offsets: dict[Queue, int]) -> asyncio.Future[Any]:
        topics = defaultdict(list)
        for queue in queues:
            place = {"partition": queue.partition, "fetch_offset": offsets.get(queue, 0)}
            topics[queue.name].append({**place, "partition_max_bytes": _PARTITION_FETCH_BYTES})
        wanted = [{"topic": name, "partitions": partitions} for name, partitions in topics.items()]
        return self._call(
            ApiKey.FETCH, replica_id=-1, max_wait_ms=500, min_bytes=1, max_bytes=_FETCH_BYTES, topics=wanted
        )

    def _read(self, data: bytes, offset: int, *, decode: bool) -> int:
        """Count the records of a partition's batches, of which the last may be cut off, and return the next offset."""
        at = 0
        while len(data) - at >= _BATCH_HEAD.size:
            base_offset, length, _, last_delta = _BATCH_HEAD.unpack_from(data, at)
            if (end := at + _LENGTH_FROM + length) > len(data):
                break
            if decode:
                for record in kafka_batch.decode_record_set(
                    data[at + kafka_batch.PREFIX_BYTES : end], last_delta + 1
                ).records:
                    self._tally.note_delivery(record.value)
            else:
                self._tally.deliveries += last_delta + 1
            offset = base_offset + last_delta + 1
            at = end
        return offset

    def _call(self, key: ApiKey, **fields: Any) -> asyncio.Future[Any]:
        self._correlation_id += 1
        # The response repeats the correlation id, so its low byte can say how to decode the response.
        tagged_id = self._correlation_id % 2**23 << 8 | key
        client_id = self._user.client_id.encode()
        parts = [struct.pack(">hhih", key, _VERSIONS[key], tagged_id, len(client_id)), client_id]
        if _is_flexible(key):
            parts.append(b"\0")
        _codec(key)[0](fields, parts)
        self._write(b"".join([sum(map(len, parts)).to_bytes(4), *parts]))
        return self._expect_response(tagged_id)

    def _parse_frames(self, data: bytearray) -> int:
        at = 0
        while len(data) - at >= 8:
            size, tagged_id = struct.unpack_from(">ii", data, at)
            if (end := at + 4 + size) > len(data):
                break
            key = ApiKey(tagged_id & 0xFF)
            body = bytes(data[at + 8 : end])
            response = _codec(key)[1](body, skip_tags(body, 0) if _is_flexible(key) else 0)[0]
            if key is ApiKey.PRODUCE:
                topics = response.responses
                response = {
                    (topic.name, partition.index): partition
                    for topic in topics
                    for partition in topic.partition_responses
                }
            self._resolve_response(tagged_id, response)
            at = end
        return at


@cache
def _codec(key: ApiKey) -> tuple[Write, Read]:
    request, response = APIS[key].fields
    flexible = _is_flexible(key)
    return writer(request, _VERSIONS[key], flexible=flexible), reader(response, _VERSIONS[key], flexible=flexible)


def _is_flexible(key: ApiKey) -> bool:
    return APIS[key].is_flexible(_VERSIONS[key])


def _raise_for_error_code(result: Any) -> None:
    if result.error_code:
        text = f"Kafka error {result.error_code} {getattr(result, 'error_message', None) or ''}".rstrip()
        raise NotLeader(text) if result.error_code == _NOT_LEADER else Rejected(text)


def _encode_record_batch(values: Sequence[bytes], *, compress: bool) -> bytes:
    """Encode a batch of records that have no keys and no headers."""
    parts: list[bytes] = []
    for delta, value in enumerate(values):
        head = b"\0\0%b\1%b" % (varint(2 * delta), varint(2 * len(value)))
        parts += (varint(2 * (len(head) + len(value) + 1)), head, value, b"\0")
    records = compressed(CODEC_ZSTD, b"".join(parts)) if compress else b"".join(parts)
    now_ms = int(time.time() * 1000)
    fixed = struct.pack(">hiqqqhii", _ZSTD * compress, len(values) - 1, now_ms, now_ms, -1, -1, -1, len(values))
    payload = fixed + records
    return kafka_batch.encode_batch_prefix(0, -1, payload, crc32c(payload)) + payload
