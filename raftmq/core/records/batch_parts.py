"""Batches that hold the records of several requests, each of which is a *part* with its own message id.

A part is remembered exactly as a batch with the same id and records would be, so a retry is recognized whether it comes
alone or with other parts. The ids, counts and CRCs are stored after the batch's header in the log, so that replicas can
remember them without parsing the records.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from google.protobuf.message import DecodeError

from raftmq.core.records.batch import BatchPart, CheckedBatch, check_message_id, merge_records, plain_records
from raftmq.core.records.deduplication_ids import RECORD_IDS_MAX
from raftmq.core.records.log_entry import crc32c
from raftmq.errors import InvalidArgument, MessageTooLarge
from raftmq.internal.v1 import storage_pb2
from raftmq.v1 import broker_pb2, types_pb2

RECORDS_MAX = 10_000
"""The maximum number of records in all parts of a batch."""
PART_BYTES = 12
"""An upper bound on what a part adds to the header, besides its id."""


def build_batch_of_parts(sent: Sequence[broker_pb2.ProducePart], max_batch_bytes: int) -> CheckedBatch:
    """Validate the parts of a request, and build their batch. Raises InvalidArgument or MessageTooLarge."""
    if len(sent) > RECORD_IDS_MAX:
        raise InvalidArgument(f"a batch must have at most {RECORD_IDS_MAX} parts, not {len(sent)}", field="parts")
    ids = [part.message_id for part in sent]
    if len(set(ids) - {""}) < len(ids):
        raise InvalidArgument("each part needs a message id of its own", field="parts")
    check_message_id(max(map(str.encode, ids), key=len).decode(), "parts")
    record_sets = [part.record_set for part in sent]
    counts = [len(record_set.records) for record_set in record_sets]
    if 0 in counts or sum(counts) > RECORDS_MAX:
        raise InvalidArgument(f"each part needs a record, and together they may have {RECORDS_MAX}", field="parts")
    payloads = [record_set.SerializeToString() for record_set in record_sets]
    batch = _merge_parts(list(map(BatchPart, ids, counts, map(crc32c, payloads), strict=True)), payloads)
    if batch.size > max_batch_bytes:
        raise MessageTooLarge(
            f"the parts and their ids have {batch.size} bytes, but the limit is {max_batch_bytes}", field="parts"
        )
    return batch


def select_parts(batch: CheckedBatch, positions: Sequence[int]) -> CheckedBatch:
    """Return a batch with only the parts at the ascending `positions` of `batch`."""
    if len(positions) == len(batch.parts):
        return batch
    return _merge_parts([batch.parts[at] for at in positions], [batch.part_payloads[at] for at in positions])


def _merge_parts(parts: Sequence[BatchPart], payloads: Sequence[bytes]) -> CheckedBatch:
    records = types_pb2.RecordSet.FromString(b"".join(payloads)).records
    batch = merge_records([plain_records(records, "parts.records")])
    ids, counts, crcs = zip(*parts, strict=True)
    stored = storage_pb2.BatchParts(message_ids=ids, counts=counts, crc32cs=crcs).SerializeToString()
    return replace(batch, header_bytes=batch.header_bytes + stored, parts=tuple(parts), part_payloads=tuple(payloads))


def read_parts(stored: bytes, count: int) -> list[BatchPart]:
    """Decode the parts after the header of a batch of `count` records. Raises ValueError if they are invalid."""
    try:
        message = storage_pb2.BatchParts.FromString(stored)
    except DecodeError:
        raise ValueError("parts that cannot be decoded") from None
    ids, counts, crcs = message.message_ids[:], message.counts[:], message.crc32cs[:]
    if not len(ids) == len(set(ids) - {""}) == len(counts) == len(crcs) or 0 in counts or sum(counts) != count:
        raise ValueError(f"parts that lack distinct message ids, or do not add up to its {count} records")
    return list(map(BatchPart, ids, counts, crcs, strict=True))
