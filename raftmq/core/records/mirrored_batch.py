"""Mirrored batches, which keep the offsets that their records have in another cluster.

The log has no holes: each entry begins where the previous one ends. So the entry of a mirrored batch counts *offsets*,
while its batch header counts records. It has one of three forms::

    dense     a record at every offset
    sparse    FLAG_SPARSE: each record has an offset delta, and the last record is at the last offset
    gap       FLAG_SPARSE and FLAG_CONTROL: no records (``batch.gap_batch``)

Readers already know all three. Log compaction gives them sparse batches, and they skip a gap like a transaction marker.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import ProducerId
from raftmq.core.records.batch import (
    FLAG_CONTROL,
    FLAG_SPARSE,
    GAP_MAX,
    MIRRORED_VERSION,
    CheckedBatch,
    check_batch,
    decode_record_set,
    gap_batch,
)
from raftmq.core.records.column_decoder import decode_offset_deltas
from raftmq.errors import InvalidArgument
from raftmq.v1 import types_pb2


@frozen
class MirroredBatch(CheckedBatch):
    """A validated batch that was copied from another cluster. `span`, the number of offsets that it covers including
    gaps, is never 0.
    """

    @property
    def version(self) -> int:
        return MIRRORED_VERSION


def check_mirrored(
    batch: types_pb2.RecordBatch | None, span: int, source_end_offset: int, max_batch_bytes: int
) -> MirroredBatch:
    """Validate a batch that is mirrored from another cluster and covers `span` offsets, and return the form that is
    appended to the log. A `batch` of None stands for offsets without records.

    Raises the errors of ``check_batch``. A sparse batch is decompressed and checked, because log compaction stores each
    record under the offset that the batch claims for it.
    """
    if not 1 <= span <= GAP_MAX:
        raise InvalidArgument(
            f"end_offset minus base_offset must be between 1 and {GAP_MAX}, not {span}", field="end_offset"
        )
    if batch is None:
        gap = gap_batch(span)
        header = gap.header
        payload = gap.records
    else:
        header = _checked_header(batch, span, max_batch_bytes)
        payload = batch.records
    header.source_end_offset = source_end_offset
    return MirroredBatch(
        header.SerializeToString(), payload, header.count, header.crc32c, ProducerId(0), 0, 0,
        priority=header.priority, span=span, is_opaque=bool(header.codec),
    )  # fmt: skip


def _checked_header(batch: types_pb2.RecordBatch, span: int, max_batch_bytes: int) -> types_pb2.BatchHeader:
    if batch.header.producer_id or batch.header.message_id or batch.header.codec == types_pb2.CODEC_KAFKA:
        raise InvalidArgument(
            "a mirrored batch must use raftmq's RecordSet format, not Kafka's, and must not have a producer id or "
            "a message id",
            field="batch.header",
        )
    is_sparse = batch.header.count != span
    if batch.header.flags != (FLAG_SPARSE if is_sparse else 0):
        raise InvalidArgument(
            "a mirrored batch must set the sparse flag exactly if it has offset gaps, and no other flag: it has "
            f"{batch.header.count} records for {span} offsets",
            field="batch.header.flags",
        )
    plain = types_pb2.RecordBatch(header=batch.header, records=batch.records)
    plain.header.flags = 0
    header = types_pb2.BatchHeader.FromString(check_batch(plain, max_batch_bytes=max_batch_bytes).header_bytes)
    if is_sparse:
        header.flags = FLAG_SPARSE
        deltas = decode_offset_deltas(*decode_record_set(header, batch.records))
        if len(deltas) != header.count or deltas[-1] != span - 1 or deltas != sorted(set(deltas)):
            raise InvalidArgument(
                f"in a batch with offset gaps, every record needs an offset delta, and they must ascend to {span - 1}",
                field="batch.records",
            )
    return header


def header_matches_entry(header: types_pb2.BatchHeader, version: int, count: int) -> bool:
    """Return whether a stored batch header agrees with the version and the offset count of its log entry."""
    if version != MIRRORED_VERSION:
        return header.count == count
    if header.flags == FLAG_SPARSE | FLAG_CONTROL:
        return header.count == 1
    return 0 < header.count < count if header.flags == FLAG_SPARSE else not header.flags and header.count == count


def record_offsets(header: types_pb2.BatchHeader, records: Sequence[types_pb2.Record], base: int) -> Sequence[int]:
    """Return the offset of each record of a stored batch that begins at offset `base`."""
    if header.flags & FLAG_SPARSE:
        return [base + record.offset_delta for record in records]
    return range(base, base + len(records))
