"""Reads the records of many Kafka partitions through one consumer, in bounded memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from raftmq.core.records.protobuf_wire import encode_with_headers, varint
from raftmq.errors import Unavailable, UnknownTopic
from raftmq.mirror.positions import Partition
from raftmq.mirror.source import MirrorError, RecordSlice, SourceTopic
from raftmq.v1 import types_pb2

BUFFER_BYTES = 16 * 1024 * 1024
"""Polling pauses while this much has been read and not yet appended."""
RECORD_BYTES = 100
"""The memory that a buffered record takes beside its content."""
POLL_RECORDS = 10_000
POLL_S = 0.1
DEFAULTS = {"queued.max.messages.kbytes": 16 * 1024, "fetch.max.bytes": 16 * 1024 * 1024, "fetch.queue.backoff.ms": 10}
REQUIRED = {
    "isolation.level": "read_committed",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,  # tells where the log ends, after any transaction markers and aborted records
    "auto.offset.reset": "error",
    "check.crcs": True,
}
_DENIED = (
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
)


def translate_kafka_error(error: KafkaError) -> MirrorError | Unavailable:
    """Convert an error of the Kafka client. All errors are retriable, except failed authentication or authorization."""
    if error.code() in _DENIED:
        return MirrorError(
            f"the source Kafka cluster denies access: {error.str()}",
            "the mirror's Kafka user needs Read and DescribeConfigs on the topics, and Describe on the groups",
        )
    if error.code() in (KafkaError._AUTHENTICATION, KafkaError.SASL_AUTHENTICATION_FAILED):
        return MirrorError(
            f"cannot log in to the source Kafka cluster: {error.str()}",
            "check the sasl.* properties in the file of --kafka-config",
        )
    return Unavailable(f"Kafka: {error.str()}")


@dataclass(eq=False, slots=True)
class _PartitionBuffer:
    """The buffered records and error of one read of a Kafka partition. Each new read starts with an empty buffer."""

    topic: SourceTopic
    offset: int
    buffered: RecordSlice | None = None
    size: int = 0
    """The memory that this stream takes of the buffer, including the slice that is being appended."""
    error: Exception | None = None
    changed: asyncio.Event = field(default_factory=asyncio.Event)


class KafkaReader:
    """Polls one Kafka consumer in a thread, and distributes the records to one async generator per partition.

    The consumer is assigned its partitions, so it joins no group and commits nothing. `identities` returns the current
    ``SourceTopic.identity`` of topics.
    """

    def __init__(
        self, config: Mapping[str, Any], identities: Callable[[Collection[str]], Awaitable[Mapping[str, str]]]
    ) -> None:
        self._consumer = Consumer({"group.id": "raftmq-mirror", **DEFAULTS, **config, **REQUIRED})
        self._fetch_topic_identities = identities
        self._thread = ThreadPoolExecutor(1, "kafka-reader")
        self._partition_buffers: dict[Partition, _PartitionBuffer] = {}
        self._assigned_buffers: dict[Partition, _PartitionBuffer] = {}
        """The streams that the consumer reads. Only the thread uses this."""
        self._buffer_drained = asyncio.Event()
        self._poll_task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        if self._poll_task is not None:
            self._poll_task.cancel()
            await asyncio.wait([self._poll_task])
        await asyncio.wrap_future(self._thread.submit(self._consumer.close))
        self._thread.shutdown()

    async def expect_same_topic(self, topic: SourceTopic) -> None:
        """Raise UnknownTopic if `topic` has been deleted or recreated."""
        if error := _topic_replaced_error(topic, await self._fetch_topic_identities([topic.name])):
            raise error

    async def read(self, topic: SourceTopic, partition: int, offset: int) -> AsyncGenerator[RecordSlice]:
        """Yield a Kafka partition's records from `offset` on. Each item holds all records fetched since the previous
        one.
        """
        key = topic.name, partition
        stream = self._partition_buffers[key] = _PartitionBuffer(topic, offset)
        if self._poll_task is None:
            self._poll_task = asyncio.create_task(self._run(), name="kafka-reader")
        try:
            while True:
                await stream.changed.wait()
                stream.changed.clear()
                source_slice, size, stream.buffered = stream.buffered, stream.size, None
                if source_slice is not None:
                    yield source_slice
                    stream.size -= size
                    self._buffer_drained.set()
                if stream.error is not None:
                    raise stream.error
        finally:
            if self._partition_buffers.get(key) is stream:
                del self._partition_buffers[key]
            self._buffer_drained.set()

    async def _run(self) -> None:
        while True:
            while sum(stream.size for stream in self._partition_buffers.values()) >= BUFFER_BYTES:
                self._buffer_drained.clear()
                await self._buffer_drained.wait()
            streams = {key: stream for key, stream in self._partition_buffers.items() if stream.error is None}
            try:
                await self._buffer_polled_records(await asyncio.wrap_future(self._thread.submit(self._poll, streams)))
            except Exception as error:  # noqa: BLE001  the readers raise it, and start over if it is transient
                for stream in streams.values():
                    stream.error = translate_kafka_error(error.args[0]) if isinstance(error, KafkaException) else error
                    stream.changed.set()
                await asyncio.sleep(POLL_S)

    async def _buffer_polled_records(
        self, polled: Mapping[_PartitionBuffer, tuple[RecordSlice, Exception | None]]
    ) -> None:
        """Add polled records to the buffers of their partitions, unless the Kafka topic was deleted or recreated.

        The consumer follows a topic by name, so the topic id is checked after each poll.
        """
        identities = await self._fetch_topic_identities({stream.topic.name for stream in polled}) if polled else {}
        for stream, (source_slice, error) in polled.items():
            stream.error = _topic_replaced_error(stream.topic, identities)
            if stream.error is None:
                stream.error = error
                stream.size += sum(map(len, source_slice.records)) + RECORD_BYTES * len(source_slice.records)
                if stream.buffered is None:
                    stream.buffered = source_slice
                else:
                    stream.buffered.extend(source_slice)
            stream.changed.set()

    def _poll(
        self, streams: dict[Partition, _PartitionBuffer]
    ) -> dict[_PartitionBuffer, tuple[RecordSlice, Exception | None]]:
        """Assign the partitions in `streams` to the Kafka consumer, poll it once, and return the records of each.

        This runs in the polling thread.
        """
        if ended := [key for key, stream in self._assigned_buffers.items() if streams.get(key) is not stream]:
            self._consumer.incremental_unassign([TopicPartition(*key) for key in ended])
            self._assigned_buffers = {
                key: stream for key, stream in self._assigned_buffers.items() if streams.get(key) is stream
            }
        if new := [
            TopicPartition(*key, stream.offset) for key, stream in streams.items() if key not in self._assigned_buffers
        ]:
            self._consumer.incremental_assign(new)
        self._assigned_buffers = streams
        first = self._consumer.poll(POLL_S)
        if first is None:
            return {}
        by_partition: dict[Any, list[Any]] = {}
        # Without a timeout, this takes only what has been prefetched, which the configuration limits in bytes.
        for message in (first, *self._consumer.consume(POLL_RECORDS, 0)):
            by_partition.setdefault((message.topic(), message.partition()), []).append(message)
        return {
            streams[key]: _convert_messages(key, messages) for key, messages in by_partition.items() if key in streams
        }


def _topic_replaced_error(topic: SourceTopic, identities: Mapping[str, str]) -> UnknownTopic | None:
    if identities.get(topic.name) == topic.identity:
        return None
    return UnknownTopic(f"topic {topic.name} was deleted in the source")


def _convert_messages(partition: Partition, messages: list[Any]) -> tuple[RecordSlice, Exception | None]:
    """Convert the Kafka messages of one partition to raftmq records, up to the first error. Return the records and that
    error, if any.
    """
    source_slice = RecordSlice(0)
    add_offset, add_record = source_slice.offsets.append, source_slice.records.append
    failure: Exception | None = None
    for message in messages:
        if (error := message.error()) is not None:
            if error.code() == KafkaError._PARTITION_EOF:
                source_slice.end = message.offset()
                continue
            failure = translate_kafka_error(error)
            break
        try:
            headers = message.headers()
            rest = b"".join([_encode_header(name, value) for name, value in headers]) if headers else b""
        except UnicodeError, SystemError:  # confluent-kafka raises either for such a name
            where = f"offset {message.offset()} of {partition[0]}/{partition[1]}"
            failure = MirrorError(f"a header name must be valid UTF-8, but the record at {where} has one that is not")
            break
        add_offset(message.offset())
        add_record(
            encode_with_headers(message.key(), message.value(), rest + _encode_timestamp(message.timestamp()[1]))
        )
    if source_slice.offsets:
        source_slice.end = max(source_slice.end, source_slice.offsets[-1] + 1)
    return source_slice, failure


@lru_cache(64)
def _encode_timestamp(timestamp_ms: int) -> bytes:
    """Encode a Kafka timestamp as a field of ``Record``. It is cached, because many records share a millisecond."""
    if timestamp_ms > 0:
        return b"\x20" + varint(timestamp_ms)
    return types_pb2.Record(kafka_timestamp_ms=max(timestamp_ms, -1)).SerializeToString()


_NO_VALUE = types_pb2.Header(no_value=True).SerializeToString()


def _encode_header(name: str, value: bytes | None) -> bytes:
    """Encode an element of ``Record.headers``. Protobuf's own encoder takes several times as long."""
    if value:
        body = _encode_header_name(name) + b"\x12" + varint(len(value)) + value
    else:
        body = _encode_header_name(name) + (_NO_VALUE if value is None else b"")
    return b"\x1a" + varint(len(body)) + body


@lru_cache(1_000)
def _encode_header_name(name: str) -> bytes:
    return types_pb2.Header(name=name).SerializeToString()
