"""Decoding by column gives the same records as decoding one by one, for any producer's encoding."""

from itertools import islice
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftmq.core.records.batch import build_batch, decode_record_set, decode_records
from raftmq.core.records.column_decoder import columns_of, first_without_key
from raftmq.core.records.protobuf_wire import varint
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

BYTES = st.none() | st.binary(max_size=5)
HEADERS = st.lists(st.builds(types_pb2.Header, name=st.text(max_size=3), value=st.binary(max_size=3)), max_size=2)
RECORDS = st.builds(
    types_pb2.Record,
    key=BYTES,
    value=BYTES,
    headers=HEADERS,
    timestamp_ms=st.sampled_from([0, 0, 1, 2**40]),
    offset_delta=st.none() | st.integers(0, 9),
    deliver_at_ms=st.sampled_from([0, 2**40]),
    source_append_time_ms=st.sampled_from([0, 0, 2**40]),
)


def assert_decoders_agree(payloads: list[bytes]) -> None:
    """Each of `payloads` is a serialized ``Record``."""
    raw = b"".join(b"\x0a" + varint(len(payload)) + payload for payload in payloads)
    batch = build_batch(types_pb2.BatchHeader(count=len(payloads)), raw)
    record_set, _ = decode_record_set(batch.header, raw)
    columns = columns_of(record_set, raw, 7, is_sparse=True)
    expected = [
        (
            r.offset_delta if r.HasField("offset_delta") else position,
            r.key if r.HasField("key") else None,
            r.value if r.HasField("value") else None,
            tuple((h.name, h.value) for h in r.headers),
            r.timestamp_ms or None,
            r.source_append_time_ms or 7,
        )
        for position, r in enumerate(decode_records(batch.header, batch.records))
    ]
    assert list(zip(*columns, strict=False)) == expected
    assert all(
        len(list(islice(column, len(expected)))) == len(expected)
        for column in columns_of(record_set, raw, 0, is_sparse=True)
    )


@given(st.lists(RECORDS, min_size=1, max_size=6))
def test_decoding_a_batch_by_column_gives_the_same_records_as_decoding_one_by_one(
    records: list[types_pb2.Record],
) -> None:
    assert_decoders_agree([record.SerializeToString() for record in records])


@given(st.lists(st.lists(RECORDS, max_size=2), min_size=1, max_size=4))
@example([[types_pb2.Record(value=b"a"), types_pb2.Record(value=b"b")], []])
def test_columnar_and_per_record_decoding_agree_when_a_protobuf_field_occurs_twice(
    parts: list[list[types_pb2.Record]],
) -> None:
    """Messages joined byte by byte are one message, in which the last value of each field counts."""
    assert_decoders_agree([b"".join(part.SerializeToString() for part in parts_of_one) for parts_of_one in parts])


@given(st.lists(RECORDS, min_size=1, max_size=6), st.sampled_from([0, types_pb2.CODEC_LZ4]))
def test_batch_scan_returns_the_position_of_the_first_record_without_a_key(
    records: list[types_pb2.Record], codec: Any
) -> None:
    raw = types_pb2.RecordSet(records=records).SerializeToString()
    batch = build_batch(types_pb2.BatchHeader(count=len(records)), raw, codec)
    without = [position for position, record in enumerate(records) if not record.HasField("key")]
    assert first_without_key(batch.header, batch.records) == (without[0] if without else None)


def test_offset_deltas_count_only_in_a_sparse_batch() -> None:
    record_set = types_pb2.RecordSet(records=[types_pb2.Record(offset_delta=7), types_pb2.Record(offset_delta=3)])
    assert list(columns_of(record_set, record_set.SerializeToString(), 0, is_sparse=False).offsets(10)) == [10, 11]


def test_unknown_field_of_a_record_does_not_break_the_columns() -> None:
    """A record takes field 4 with a length for an unknown field, and the columns for packed timestamps."""
    assert_decoders_agree([b"\x12\x01a\x22\x01\xff"])
