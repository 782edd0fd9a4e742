"""The records of several requests are merged into the batch that a single client would have built."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.records.batch import (
    HEADER_BYTES,
    check_batch,
    decode_records,
    make_batch,
    merge_records,
    plain_records,
)
from raftmq.errors import InvalidArgument
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

RECORDS = st.lists(
    st.builds(
        types_pb2.Record,
        key=st.none() | st.binary(max_size=5),
        value=st.none() | st.binary(max_size=200),
        timestamp_ms=st.integers(0, 2**40),
        priority=st.integers(0, 9),
        headers=st.lists(st.builds(types_pb2.Header, name=st.just("n"), value=st.binary(max_size=3)), max_size=2),
    ),
    min_size=1,
    max_size=4,
)


@given(st.lists(RECORDS, min_size=1, max_size=5))
def test_merging_produce_requests_gives_the_same_batch_as_building_one_from_all_their_records(
    requests: list[list[types_pb2.Record]],
) -> None:
    batch = merge_records([plain_records(records) for records in requests])
    together = [record for records in requests for record in records]
    assert batch == check_batch(make_batch(together), max_batch_bytes=1 << 20)
    header = types_pb2.BatchHeader.FromString(batch.header_bytes)
    assert decode_records(header, batch.payload) == together
    assert len(batch.header_bytes) <= HEADER_BYTES


def test_largest_batch_header_fits_the_reserved_size() -> None:
    header = types_pb2.BatchHeader(
        count=2**20,
        raw_size=2**32 - 1,
        crc32c=2**32 - 1,
        first_timestamp_ms=253_402_300_799_999,
        last_timestamp_ms=253_402_300_799_999,
        priority=9,
    )
    assert header.ByteSize() <= HEADER_BYTES


def test_invalid_record_in_a_request_is_rejected_by_its_index() -> None:
    with pytest.raises(InvalidArgument) as refused:
        plain_records([types_pb2.Record(), types_pb2.Record(priority=256)])
    assert refused.value.field == "records[1].priority"
