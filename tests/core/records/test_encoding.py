"""The custom record encoder writes the same bytes as protobuf."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftmq.core.records.batch import TIMESTAMP_MAX_MS
from raftmq.core.records.protobuf_wire import encode_record, encode_records, encoded_size, varint
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

BYTES = st.none() | st.binary(max_size=300)


@given(BYTES, BYTES, st.integers(0, TIMESTAMP_MAX_MS))
@example(None, None, 0)
@example(b"", b"", 0)
@example(None, b"", TIMESTAMP_MAX_MS)
@example(None, bytes(127), 0)
@example(None, bytes(128), 0)
@example(b"k" * 128, bytes(20_000), 1)
def test_record_encoder_matches_protobuf(key: bytes | None, value: bytes | None, timestamp_ms: int) -> None:
    record = types_pb2.Record(key=key, value=value, timestamp_ms=timestamp_ms)
    expected = types_pb2.RecordSet(records=[record]).SerializeToString()
    assert encode_record(key, value, timestamp_ms) == expected


@given(st.integers(0, 2**63))
def test_varint_encoder_matches_protobuf(number: int) -> None:
    parsed = types_pb2.BatchHeader.FromString(b"\x28" + varint(number))
    assert parsed.producer_id == number


@given(st.lists(st.tuples(st.binary(max_size=200), st.binary(max_size=200)), max_size=5))
def test_bulk_record_encoding_matches_encoding_one_by_one(pairs: list[tuple[bytes, bytes]]) -> None:
    keys = [key for key, _ in pairs]
    values = [value for _, value in pairs]
    for key, value in pairs:
        assert encoded_size(len(key), len(value)) == len(encode_record(key, value))
        assert encoded_size(None, len(value)) == len(encode_record(None, value))
    assert encode_records(keys, values) == b"".join(encode_record(key, value) for key, value in pairs)
    assert encode_records([None] * len(values), values) == b"".join(encode_record(None, value) for value in values)
