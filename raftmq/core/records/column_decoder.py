"""Decodes a batch by column, for consumers that build their own object for each record.

Reading the fields of a parsed record takes ten times as long as parsing it, because each access is a call from Python.
So the same bytes are parsed a second time as ``RecordColumns``, a message in which protobuf concatenates each field
over all records. One call then returns a whole column.

A column lines up with the records only if all of them have the field, or none does. Otherwise the field is read from
each record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice, repeat
from operator import attrgetter
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import decode_record_set
from raftmq.errors import KeyRequired
from raftmq.internal.v1 import columns_pb2
from raftmq.v1 import types_pb2

Header = tuple[str, bytes]


class NullHeaderValue(bytes):
    """The value of a Kafka header that is null. It equals ``b""``, and becomes null again when it is produced."""

    __slots__ = ()


class Columns(NamedTuple):
    """The fields of a batch's records, as parallel columns. Some columns are infinite iterators, so use `offset_deltas`
    for the number of records.
    """

    offset_deltas: Sequence[int]
    """Distances from the offset of the batch."""
    keys: Iterable[bytes | None]
    values: Iterable[bytes | None]
    headers: Iterable[tuple[Header, ...]]
    timestamps_ms: Iterable[int | None]
    """The timestamp is None where the producer set none."""
    append_times_ms: Iterable[int]
    """The append time of the batch, or for a mirrored record the one in its source."""

    def offsets(self, base: int) -> Sequence[int]:
        """Return the offsets of the records, given the batch's base offset."""
        deltas = self.offset_deltas
        return range(base, base + len(deltas)) if isinstance(deltas, range) else [base + delta for delta in deltas]


def columns_of(record_set: types_pb2.RecordSet, raw: bytes, append_time_ms: int, *, is_sparse: bool) -> Columns:
    """Return the columns of `record_set`, whose serialised form is `raw`. Only a sparse batch has offset deltas."""
    joined = _parse_as_columns(record_set, raw)
    records = record_set.records

    def column(values: Sequence[Any], read: Callable[[types_pb2.Record], Any]) -> Any:
        if not values:
            return repeat(None)
        return values[:] if len(values) == len(records) else [read(record) for record in records]

    deltas: Sequence[int] = range(len(records))
    if is_sparse:
        deltas = [r.offset_delta if r.HasField("offset_delta") else n for n, r in enumerate(records)]
    append_times_ms: Iterable[int] = repeat(append_time_ms)
    if joined.source_append_time_ms:
        append_times_ms = [record.source_append_time_ms or append_time_ms for record in records]
    return Columns(
        offset_deltas=deltas,
        keys=column(joined.key, lambda record: record.key if record.HasField("key") else None),
        values=column(joined.value, lambda record: record.value if record.HasField("value") else None),
        headers=_split_headers_by_record(joined.headers, records) if joined.HasField("headers") else repeat(()),
        timestamps_ms=column(joined.timestamp_ms, lambda record: record.timestamp_ms or None),
        append_times_ms=append_times_ms,
    )


def _split_headers_by_record(
    joined: columns_pb2.HeaderColumns, records: Sequence[types_pb2.Record]
) -> list[tuple[Header, ...]]:
    """Return the headers of each record, by slicing the batch-wide lists of header names and values. If a name or a
    value is empty, those lists are incomplete, and the headers are read from each record instead.
    """
    counts = list(map(len, map(attrgetter("headers"), records[:])))
    if not len(joined.name) == len(joined.value) == sum(counts):
        return [tuple(map(_header_pair, record.headers[:])) for record in records]
    pairs = zip(joined.name[:], joined.value[:], strict=True)
    return list(map(tuple, map(islice, repeat(pairs), counts)))


def _header_pair(header: types_pb2.Header) -> Header:
    return header.name, header.value or (NullHeaderValue() if header.no_value else b"")


def first_without_key(header: types_pb2.BatchHeader, payload: bytes) -> int | None:
    """Return the position of the first record without a key in a batch, or None if all have one. Raises CorruptBatch,
    or Unimplemented for an unsupported codec.
    """
    if header.codec == types_pb2.CODEC_KAFKA:
        return kafka_batch.first_without_key(payload, header.count)
    record_set, raw = decode_record_set(header, payload)
    if len(_parse_as_columns(record_set, raw).key) == header.count:
        return None
    return next((position for position, record in enumerate(record_set.records) if not record.HasField("key")), None)


def check_batch_has_keys(batch: types_pb2.RecordBatch | Sequence[types_pb2.Record], field: str) -> None:
    """Raise KeyRequired if a record has no key, which a compacted topic requires. Raises CorruptBatch or Unimplemented
    if the batch cannot be decoded.
    """
    if isinstance(batch, types_pb2.RecordBatch):
        keyless_position = first_without_key(batch.header, batch.records)
    else:
        keyless_position = next((position for position, record in enumerate(batch) if not record.HasField("key")), None)
    if keyless_position is not None:
        raise KeyRequired(
            f"record {keyless_position} has no key, but a compacted topic requires one",
            field=f"{field}[{keyless_position}].key",
            metadata={"position": str(keyless_position)},
        )


def decode_keys(record_set: types_pb2.RecordSet, raw: bytes) -> Sequence[bytes | None]:
    """Return the key of each record in `record_set`, or None where it has none. `raw` is the serialised record set."""
    keys = _parse_as_columns(record_set, raw).key
    records = record_set.records
    if len(keys) == len(records):
        return keys
    return [record.key if record.HasField("key") else None for record in records]


def decode_kafka_timestamps_ms(record_set: types_pb2.RecordSet, raw: bytes, append_time_ms: int) -> Iterable[int]:
    """Return the ``kafka_batch.timestamp_of`` of each record in `record_set`, whose serialised form is `raw`."""
    joined = _parse_as_columns(record_set, raw)
    records = record_set.records
    if len(joined.timestamp_ms) == len(records):
        return joined.timestamp_ms[:]
    if not (joined.timestamp_ms or joined.kafka_timestamp_ms or joined.source_append_time_ms):
        return repeat(append_time_ms, len(records))
    return (kafka_batch.timestamp_of(record, append_time_ms) for record in records)


def decode_offset_deltas(record_set: types_pb2.RecordSet, raw: bytes) -> list[int]:
    """Return the explicit offset deltas in `record_set`, skipping records without one. `raw` is its serialised form."""
    return _parse_as_columns(record_set, raw).offset_delta[:]


def _parse_as_columns(record_set: types_pb2.RecordSet, raw: bytes) -> columns_pb2.Columns:
    """Reparse a serialised record set (`raw`) so that each field becomes one list with the values of all records."""
    if record_set.ByteSize() != len(raw):
        # A field may occur several times in a record, and the last one counts. Protobuf encoders never write that, but
        # in the joined columns each extra occurrence would be mistaken for another record's.
        raw = record_set.SerializeToString()
    try:
        return columns_pb2.RecordColumns.FromString(raw).records
    except DecodeError:  # a field that a record does not know may be one that the columns know
        known = types_pb2.RecordSet.FromString(raw)
        known.DiscardUnknownFields()
        return columns_pb2.RecordColumns.FromString(known.SerializeToString()).records
