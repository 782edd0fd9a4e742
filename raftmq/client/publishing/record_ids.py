"""Appends records that each have their own id, as the relay of an outbox does.

Each partition deduplicates separately, so the client chooses the partitions. An id is also stored in a header, because
the partition's own copy is not delivered to readers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from raftmq.client.net.protobuf_conversion import select_partition_numbers
from raftmq.client.net.router import ClusterClock, Router
from raftmq.client.producing.accumulator import BATCH_HEADER_BYTES
from raftmq.client.producing.record_encoding import RECORD_BYTES, record_to_proto
from raftmq.client.publishing.id_partitions import IdentifiedRecord, choose_partitions, describe_current_topic
from raftmq.client.publishing.retrier import IdempotentRetrier
from raftmq.client.types import MESSAGE_ID, Acks, NewRecord
from raftmq.client.values import header_pairs
from raftmq.core.records.batch import check_message_id
from raftmq.errors import InvalidArgument, MessageTooLarge, Outcome, QueueFull, RaftmqError, with_outcome
from raftmq.v1 import broker_pb2, types_pb2

RECORDS_MAX = 1_000
"""The broker's limit on the ids in one request."""


def identify(record: NewRecord, clock: ClusterClock) -> IdentifiedRecord:
    """Encode a record with its id in a header, which replaces one that was copied from another record."""
    if not isinstance(record.id, str):
        raise InvalidArgument(f"must be a str, not {type(record.id).__name__}", field="id")
    if not record.id:
        raise InvalidArgument("is required, unless every record has an id", field="message_id")
    check_message_id(record.id, "id")
    headers = [header for header in header_pairs(record.headers) if header[0] != MESSAGE_ID]
    plain = record._replace(id="", headers=[*headers, (MESSAGE_ID, record.id)])
    return IdentifiedRecord(record.id, record_to_proto(plain, clock))


def produce_request(
    topic: str, partition: int, records: Sequence[IdentifiedRecord], acks: Acks = Acks.ALL
) -> broker_pb2.ProduceRequest:
    ids, messages = zip(*records, strict=True)
    return broker_pb2.ProduceRequest(
        topic=topic, partition=partition, records=messages, record_ids=ids, acks=acks.value
    )


async def append_with_ids(
    router: Router,
    retrier: IdempotentRetrier,
    name: str,
    records: Sequence[NewRecord],
    keyless_partition: int | None,
    acks: Acks,
) -> list[types_pb2.Receipt]:
    """Append the records whose ids are new, in order within each partition. See `Client.send_once`."""
    if not records:
        return []
    topic = await describe_current_topic(router, retrier, name)
    if keyless_partition is not None:
        select_partition_numbers(topic, [keyless_partition])
    identified = []
    for new in records:
        try:
            identified.append(identify(new, router.metadata.clock))
        except InvalidArgument as invalid:
            if invalid.field not in ("id", "message_id"):
                _name_record(invalid, new.id)
            raise
    partitions = await choose_partitions(router, retrier, topic, identified, keyless_partition)
    by_partition: dict[int, list[IdentifiedRecord]] = {}
    for partition, record in zip(partitions, identified, strict=True):
        by_partition.setdefault(partition, []).append(record)
    receipts: list[types_pb2.Receipt] = []

    async def append(partition: int, batch: Sequence[IdentifiedRecord]) -> None:
        try:
            receipts.extend(
                await retrier.produce(produce_request(name, partition, batch, acks), may_wait=len(batch) == 1)
            )
        except (QueueFull, MessageTooLarge) as error:
            if len(batch) == 1:
                _name_record(error, batch[0].id)
                raise
            await append(partition, batch[: len(batch) // 2])  # the whole batch may never fit
            await append(partition, batch[len(batch) // 2 :])

    async def append_in_order(partition: int) -> None:
        for batch in _batches(by_partition[partition], topic.max_batch_bytes - BATCH_HEADER_BYTES):
            await append(partition, batch)

    for error in await asyncio.gather(*map(append_in_order, by_partition), return_exceptions=True):
        if isinstance(error, RaftmqError):
            raise with_outcome(error, Outcome.UNKNOWN if receipts else retrier.outcome) from None
        if error is not None:
            raise error
    return sorted(receipts, key=lambda receipt: receipt.partition)


def _name_record(error: RaftmqError, record_id: str) -> None:
    error.message = f"{error.message} (record {record_id!r})"
    error.args = (error.message,)
    error.metadata["record_id"] = record_id


def _batches(records: Sequence[IdentifiedRecord], bytes_max: int) -> Iterator[list[IdentifiedRecord]]:
    batch: list[IdentifiedRecord] = []
    free = bytes_max
    for identified in records:
        size = identified.record.ByteSize() + len(identified.id.encode()) + RECORD_BYTES
        if batch and (size > free or len(batch) == RECORDS_MAX):
            yield batch
            batch, free = [], bytes_max
        batch.append(identified)
        free -= size
    yield batch
