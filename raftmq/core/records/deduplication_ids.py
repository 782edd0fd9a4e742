"""Batches with a deduplication id for each record. A leader appends only the records whose ids are new.

The ids are stored after the batch's header in the log, so that replicas can remember them without parsing the records.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from google.protobuf.message import DecodeError

from raftmq.core.records.batch import CheckedBatch, check_message_id, merge_records, plain_records
from raftmq.errors import InvalidArgument, MessageTooLarge
from raftmq.internal.v1 import storage_pb2
from raftmq.v1 import types_pb2

RECORD_IDS_MAX = 1_000
"""The maximum number of ids per batch. Every scan of the log reads them."""


def check_record_ids(ids: Sequence[str], count: int, field: str = "record_ids") -> None:
    """Raise InvalidArgument unless `ids` has one valid deduplication id for each of `count` records."""
    if len(ids) != count:
        raise InvalidArgument(
            f"each record needs one deduplication id, but there are {len(ids)} ids for {count} records",
            field=field,
        )
    if count > RECORD_IDS_MAX:
        raise InvalidArgument(f"a batch must have at most {RECORD_IDS_MAX} deduplication ids, not {count}", field=field)
    for position, record_id in enumerate(ids):
        if not record_id:
            raise InvalidArgument("a record's deduplication id must not be empty", field=f"{field}[{position}]")
        check_message_id(record_id, f"{field}[{position}]")


def build_batch_with_ids(
    records: Sequence[types_pb2.Record], ids: Sequence[str], max_batch_bytes: int, former_ids: Sequence[str] = ()
) -> CheckedBatch:
    """Build a batch of `records` with their validated `ids`. Raises InvalidArgument or MessageTooLarge."""
    batch = merge_records([plain_records(records)])
    header_bytes = batch.header_bytes + storage_pb2.BatchRecordIds(ids=ids).SerializeToString()
    batch = replace(batch, header_bytes=header_bytes, record_ids=tuple(ids), former_ids=tuple(former_ids))
    if batch.size > max_batch_bytes:
        raise MessageTooLarge(
            f"the records and their ids have {batch.size} bytes, but the limit is {max_batch_bytes}", field="records"
        )
    return batch


def select_records(batch: CheckedBatch, positions: Sequence[int]) -> CheckedBatch:
    """Return a batch with only the records at the ascending `positions` of `batch`, and their deduplication ids.
    `batch` must have been built by ``build_batch_with_ids``.
    """
    if len(positions) == batch.count:
        return batch
    records = types_pb2.RecordSet.FromString(batch.payload).records
    ids = [batch.record_ids[position] for position in positions]
    return build_batch_with_ids([records[position] for position in positions], ids, 2 * batch.size)


def read_record_ids(stored: bytes, count: int) -> tuple[str, ...]:
    """Decode the ids after the header of a batch of `count` records. Raises ValueError if they are invalid."""
    try:
        ids = tuple(storage_pb2.BatchRecordIds.FromString(stored).ids)
    except DecodeError:
        raise ValueError("deduplication ids that cannot be decoded") from None
    if not len(ids) == len(set(ids) - {""}) == count:
        raise ValueError(
            f"{len(set(ids) - {''})} distinct deduplication ids for {count} records, but each record needs exactly one"
        )
    return ids
