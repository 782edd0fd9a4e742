"""The sizes of a batch's records are read from its bytes, which any producer may have written."""

from __future__ import annotations

from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.records.protobuf_wire import record_sizes
from raftmq.v1 import types_pb2

records = st.lists(st.builds(types_pb2.Record, key=st.none() | st.binary(), value=st.integers(0, 20_000).map(bytes)))


@given(records)
def test_record_sizes_are_those_of_protobuf(records):
    raw = types_pb2.RecordSet(records=records).SerializeToString()
    assert record_sizes(raw) == [record.ByteSize() for record in records]


@given(st.lists(st.sampled_from([b"\n\0", b"\n\x80\0", b"\x8a\0\0", b"\n\2\x12\0", b"\x10\1"]) | st.binary(max_size=3)))
def test_any_record_set_that_protobuf_accepts_has_at_most_one_size_for_each_record(parts):
    raw = b"".join(parts)
    try:
        count = len(types_pb2.RecordSet.FromString(raw).records)
    except DecodeError:
        return
    sizes = record_sizes(raw)
    assert len(sizes) <= count
    assert sum(sizes) <= len(raw)
