"""Routing and format of the dead-letter copies that are appended to other topics.

A message that one topic accepted always fits a dead-letter topic with the same size limit. A copy that is too large is
compressed, then loses some or all of its dead-letter headers, and finally its message id.

Dead-letter cycles are broken as follows. The ``PATH`` header of a copy lists the topics in which the message has
expired or overflowed since a worker last rejected it, and such a copy is not sent to any of them. Every further hop
therefore needs a worker or a new topic.

Each copy carries a signature (a seal), and the dead-letter headers of a record without a valid seal are not trusted
(``records.header_signatures``).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import groupby

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.exchanges import Router
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.command_handlers import REJECTED, TOO_MANY_DELIVERIES, UNWORKED
from raftmq.core.records.batch import (
    HEADER_NAME_BYTES_MAX,
    PRIORITY_MAX,
    RECORD_HEADERS_MAX,
    TIMESTAMP_MAX_MS,
    build_batch,
    make_batch,
    partition_for_key,
)
from raftmq.core.records.header_signatures import DEAD_LETTER_SEAL, HeaderSigner
from raftmq.core.records.headers import (
    DEAD_LETTER_PREFIX,
    KAFKA_DEAD_LETTER_PREFIX,
    OTHER_HEADERS,
    ROUTING_KEY,
    Header,
    headers_of,
    pack_headers_as_json,
    split_long_value,
)
from raftmq.errors import InvalidArgument, PreconditionFailed, Unroutable
from raftmq.node.broker.metadata_view import positions_by_partition
from raftmq.v1 import broker_pb2, types_pb2

PATH = DEAD_LETTER_PREFIX + "path"
"""The header with the comma-separated names of the topics visited."""
PLAIN_ROOM = 1_024
"""An upper limit for how much larger a batch is than the request with its plain records."""
OTHER_HEADERS_BYTES = 1_024
"""The size limit of the list of headers that a copy cannot have. It is part of `ABOUT_BYTES`."""
ABOUT_BYTES = 2_048
"""An upper limit for the bytes that a copy adds to its message and error text."""
KAFKA_HEADERS_BYTES = 1_024
"""The same for the further headers that a share group adds."""

Headers = Sequence[tuple[str, object]]
ORIGIN_HEADERS = 4
"""Number of leading headers that identify the origin: topic, partition, offset and group."""
_KAFKA_MESSAGES = {
    REJECTED: "Offset rejected by client.",
    TOO_MANY_DELIVERIES: "Offset delivery count exceeded the threshold.",
}


@frozen
class DeadLetter:
    """A dead letter that is waiting to be copied to a dead-letter topic or exchange."""

    record: types_pb2.Record
    """The original record."""
    reason: str
    """The reason passed to Park, or EXPIRED, OVERFLOWED, TOO_MANY_DELIVERIES, TOO_MANY_FAILURES, LEASE_EXPIRED."""
    message_id: str
    """The deduplication id, which is the same on every leader. A message dead-lettered again gets a new one."""
    partition: int = 0
    offset: int = 0
    error: str = ""
    attempts: int = 0
    failures: int = 0
    parked_ms: int = 0
    """When it was dead-lettered, in milliseconds since the Unix epoch."""
    parked_tick: int = 0
    """When it was dead-lettered, on the monotonic clock of the partition's log."""
    append_time_ms: int = 0
    """When the original record was appended, in milliseconds since the Unix epoch."""


class CopyBuilder:
    """Builds the copies of one queue group's dead letters, and routes them to its dead-letter topic or exchange."""

    def __init__(self, topic: TopicRecord, group: QueueGroupRecord, router: Router, seals: HeaderSigner) -> None:
        self._topic = topic.name
        self._queue_group_name = group.name
        self._settings = group.settings
        self._header_overhead_bytes = ABOUT_BYTES + KAFKA_HEADERS_BYTES * group.settings.is_share
        self._router = router
        self._header_signer = seals

    def targets(self, letter: DeadLetter) -> tuple[str, ...]:
        """Return the topics to which a dead letter must be copied. There is always at least one.

        Raises UnknownExchange, Unroutable, InvalidArgument if the routing key is not text, or PreconditionFailed if the
        route is a cycle or reaches an SNS filter.
        """
        settings = self._settings
        topics = tuple[str, ...]((self._settings.dead_letter_topic,))
        if exchange := settings.dead_letter_exchange:
            headers = [(header.name, header.value) for header in letter.record.headers]
            try:
                key = settings.dead_letter_routing_key or dict(headers).get(ROUTING_KEY, b"").decode()
            except UnicodeDecodeError:
                raise InvalidArgument(f"the header {ROUTING_KEY} of a message is not valid UTF-8") from None
            topics = self._router.route(exchange, key, headers).raise_if_refused().topics
            if not topics:
                raise Unroutable(f"no binding of exchange {exchange} matches the routing key {key[:255]!r}")
        path = self._visited_topics(letter)
        if not (further := tuple([topic for topic in topics if topic not in path])):
            raise PreconditionFailed(f"the message would be dead-lettered in a cycle through {', '.join(path)[:500]}")
        return further

    def _visited_topics(self, letter: DeadLetter) -> list[str]:
        if letter.reason not in UNWORKED:
            return []
        before = next((header.value for header in letter.record.headers if header.name == PATH), b"")
        if not before or not self._has_trusted_headers(letter):
            return [self._topic]
        return [*filter(None, before.decode(errors="replace").split(",")), self._topic]

    def _has_trusted_headers(self, letter: DeadLetter) -> bool:
        """Return whether the dead-letter headers already on a message were signed by a node, rather than set by a
        client.
        """
        return self._header_signer.is_trusted(DEAD_LETTER_SEAL, letter.record, letter.append_time_ms)

    def can_share_request(self, letter: DeadLetter) -> bool:
        """Return whether a dead letter's copy may be sent in the same produce request as other copies.

        A message that a worker failed to process is sent to a dead-letter topic in its own request, so that its own
        message id deduplicates it regardless of what happens to other messages.
        """
        return bool(self._settings.dead_letter_exchange) or letter.reason in UNWORKED

    def split_into_batches(self, letters: Sequence[DeadLetter], batch_bytes: int) -> Iterator[list[DeadLetter]]:
        """Split dead letters that go to the same topics into batches (runs), each of which is sent in one produce
        request.

        A run holds messages dead-lettered at the same moment, up to `batch_bytes`. A retry produces the same runs with
        the same ids, unless some messages were redriven or dropped since, or more were dead-lettered in the same
        millisecond.
        """
        for (_, shares), together in groupby(
            letters, lambda letter: (letter.parked_tick, self.can_share_request(letter))
        ):
            run = list[DeadLetter]()
            size = PLAIN_ROOM
            for letter in together:
                more = letter.record.ByteSize() + len(letter.error.encode()) + self._header_overhead_bytes
                if run and (not shares or size + more > batch_bytes):
                    yield run
                    run = []
                    size = PLAIN_ROOM
                run.append(letter)
                size += more
            yield run

    def requests(
        self, name: str, topic: TopicRecord | None, run: Sequence[DeadLetter]
    ) -> list[broker_pb2.ProduceRequest]:
        """Return the produce requests that append copies of a list of dead letters (`run`) to the topic `name`.

        Several copies are sent as batches.
        """
        if len(run) == 1:
            return [self._single_copy_request(name, topic, run[0])]
        digest = blake2b(repr([letter.offset for letter in run]).encode(), digest_size=8).hexdigest()
        message_id = f"{run[0].message_id}+{digest}"
        count = 1 if topic is None else len(topic.partitions)
        records = [self._build_record(letter, self._origin_headers(letter)) for letter in run]
        anywhere = {partition_for_key(message_id.encode(), count): range(len(records))}
        return [
            broker_pb2.ProduceRequest(
                topic=name, partition=partition, batch=_build_batch([records[at] for at in positions], message_id)
            )
            for partition, positions in (positions_by_partition(records, count) or anywhere).items()
        ]

    def _single_copy_request(
        self, name: str, topic: TopicRecord | None, letter: DeadLetter
    ) -> broker_pb2.ProduceRequest:
        """Build the produce request that copies one dead letter to the topic `name`. Dead-letter headers are dropped as
        needed to fit the topic's batch size limit.
        """
        message_id = letter.message_id
        plain = broker_pb2.ProduceRequest(
            topic=name, records=[self._build_record(letter, self._origin_headers(letter))], message_id=message_id
        )
        if topic is None or plain.ByteSize() + PLAIN_ROOM <= topic.settings.max_batch_bytes:
            return plain
        about = self._origin_headers(letter)
        key = letter.record.key if letter.record.HasField("key") else message_id.encode()
        partition = partition_for_key(key, len(topic.partitions))
        for headers, known_by in (
            (about, message_id),
            (about[:ORIGIN_HEADERS], message_id),
            ((), message_id),
            ((), ""),
        ):
            batch = make_batch([self._build_record(letter, headers)], message_id=known_by, codec=types_pb2.CODEC_ZSTD)
            if batch.header.ByteSize() + len(batch.records) <= topic.settings.max_batch_bytes:
                return broker_pb2.ProduceRequest(topic=name, partition=partition, batch=batch)
        return plain  # it will be refused, and that is logged

    def _origin_headers(self, letter: DeadLetter) -> Headers:
        return (
            ("topic", self._topic),
            ("partition", letter.partition),
            ("offset", letter.offset),
            ("group", self._queue_group_name),
            ("reason", letter.reason),
            ("error", letter.error),
            ("attempts", letter.attempts),
            ("failures", letter.failures),
        )

    def _kafka_headers(self, letter: DeadLetter) -> list[tuple[str, str]]:
        about = (
            *self._origin_headers(letter)[:ORIGIN_HEADERS],
            ("delivery.count", letter.attempts),
            ("message", _KAFKA_MESSAGES.get(letter.reason, letter.reason)),
        )
        return [(KAFKA_DEAD_LETTER_PREFIX + name, str(value)) for name, value in about]

    def _build_record(self, letter: DeadLetter, about: Headers) -> types_pb2.Record:
        """Build the record that is sent to a dead-letter topic: the original message with the dead-letter headers in
        `about`, and without its delivery schedule and expiry.

        A message can pass through an exchange any number of times, so it keeps only the headers from the last time that
        it was dead-lettered.
        """
        original = letter.record
        settings = self._settings
        # The content of batches is not checked when they are appended: values out of range must not prevent the copy.
        timestamp_ms = original.timestamp_ms if 0 <= original.timestamp_ms <= TIMESTAMP_MAX_MS else 0
        record = types_pb2.Record(timestamp_ms=timestamp_ms, priority=min(PRIORITY_MAX, original.priority))
        if original.HasField("key"):
            record.key = original.key
        if original.HasField("value"):
            record.value = original.value
        added = [(DEAD_LETTER_PREFIX + name, str(value)) for name, value in about]
        if settings.is_share and len(about) > ORIGIN_HEADERS:
            added += self._kafka_headers(letter)
        if path := self._visited_topics(letter):
            added.append((PATH, ",".join(path)))
        if settings.dead_letter_routing_key:
            added.append((ROUTING_KEY, settings.dead_letter_routing_key))
        for name, value in self._kept_headers(
            letter, RECORD_HEADERS_MAX - len(added) - bool(self._header_signer.secret)
        ):
            record.headers.add(name=name, value=value)
        for name, text in added:
            record.headers.add(name=name, value=text.encode())
        if about:  # otherwise the seal would make the origin of an earlier parking look like this one's
            self._header_signer.add(DEAD_LETTER_SEAL, record)
        return record

    def _kept_headers(self, letter: DeadLetter, count_max: int) -> list[Header]:
        """Return the headers of the original message that its dead-letter copy keeps, at most `count_max`.

        Long values are split. Headers that a record cannot have, and forged ones, are listed in `OTHER_HEADERS`.
        """
        settings = self._settings
        is_authentic = self._has_trusted_headers(letter)
        replaced = [DEAD_LETTER_PREFIX] if settings.dead_letter_exchange else [PATH, DEAD_LETTER_SEAL]
        prefixes = (*replaced, KAFKA_DEAD_LETTER_PREFIX) if settings.is_share else tuple(replaced)
        kept = list[Header]()
        other = list[Header]()
        for name, value in headers_of(letter.record):
            pieces = split_long_value(value)
            if name.startswith(DEAD_LETTER_PREFIX) and not is_authentic:
                other.append((name, value))
            elif name.startswith(prefixes) or (settings.dead_letter_routing_key and name == ROUTING_KEY):
                continue
            elif 1 <= len(name.encode()) <= HEADER_NAME_BYTES_MAX and len(kept) + len(pieces) < count_max:
                kept += [(name, piece) for piece in pieces]
            else:
                other.append((name, value))
        return [*kept, (OTHER_HEADERS, pack_headers_as_json(other, OTHER_HEADERS_BYTES))] if other else kept


def _build_batch(copies: Sequence[types_pb2.Record], message_id: str) -> types_pb2.RecordBatch:
    """Build a record batch from dead-letter copies, without validating them: they are known to be within all limits."""
    header = types_pb2.BatchHeader(
        count=len(copies),
        first_timestamp_ms=copies[0].timestamp_ms,
        last_timestamp_ms=copies[-1].timestamp_ms,
        message_id=message_id,
        priority=max(record.priority for record in copies),
    )
    return build_batch(header, types_pb2.RecordSet(records=copies).SerializeToString())
