"""Record batches round-trip, and an invalid batch is rejected with the name of the wrong field."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.records import batch as batches
from raftmq.core.records.batch import check_batch, decode_records, make_batch
from raftmq.core.records.log_entry import crc32c
from raftmq.errors import CorruptBatch, InvalidArgument, MessageTooLarge, RaftmqError
from raftmq.v1 import types_pb2

MIB = 1024 * 1024
Edit = Callable[[types_pb2.RecordBatch], None]


def record(value: bytes = b"v", **fields: Any) -> types_pb2.Record:
    return types_pb2.Record(key=b"k", value=value, **fields)


def three_records() -> types_pb2.RecordBatch:
    records = [record(b"a", timestamp_ms=5), record(b""), record(b"c", timestamp_ms=3)]
    return make_batch(records, producer_id=7, producer_epoch=2, first_sequence=40)


def header_of(header_bytes: bytes) -> types_pb2.BatchHeader:
    return types_pb2.BatchHeader.FromString(header_bytes)


records_strategy = st.lists(
    st.builds(
        lambda key, value, headers, timestamp: types_pb2.Record(
            key=key,
            value=value,
            headers=[types_pb2.Header(name=name, value=content) for name, content in headers],
            timestamp_ms=timestamp,
        ),
        st.none() | st.binary(max_size=20),
        st.none() | st.binary(max_size=200),
        st.lists(st.tuples(st.text(min_size=1, max_size=5), st.binary(max_size=9)), max_size=3),
        st.integers(0, batches.TIMESTAMP_MAX_MS),
    ),
    min_size=1,
    max_size=20,
)


@given(records_strategy)
def test_built_batch_passes_validation_and_round_trips(records: list[types_pb2.Record]) -> None:
    batch = make_batch(records)
    checked = check_batch(batch, max_batch_bytes=MIB)
    assert checked.payload == batch.records
    assert checked.count == len(records)
    assert checked.crc == crc32c(batch.records)
    assert header_of(checked.header_bytes) == batch.header
    assert decode_records(header_of(checked.header_bytes), checked.payload) == records


def test_building_a_batch_sets_count_size_crc_producer_and_timestamps_in_its_header() -> None:
    batch = three_records()
    assert batch.header == types_pb2.BatchHeader(
        count=3,
        raw_size=len(batch.records),
        crc32c=crc32c(batch.records),
        producer_id=7,
        producer_epoch=2,
        first_sequence=40,
        first_timestamp_ms=5,
        last_timestamp_ms=3,
    )


def test_batch_validation_returns_the_producer_id_epoch_sequence_and_size() -> None:
    batch = three_records()
    checked = check_batch(batch, max_batch_bytes=MIB)
    assert (checked.producer_id, checked.producer_epoch, checked.first_sequence) == (7, 2, 40)
    assert checked.size == len(checked.header_bytes) + len(batch.records)


def test_missing_batch_crc_is_computed_without_modifying_the_request() -> None:
    batch = three_records()
    with_crc = check_batch(batch, max_batch_bytes=MIB)
    batch.header.ClearField("crc32c")
    before = batch.SerializeToString()
    assert check_batch(batch, max_batch_bytes=MIB) == with_crc
    assert batch.SerializeToString() == before


def test_batch_crc_of_zero_is_verified_not_treated_as_missing() -> None:
    batch = three_records()
    batch.header.crc32c = 0
    with pytest.raises(CorruptBatch) as caught:
        check_batch(batch, max_batch_bytes=MIB)
    assert caught.value.field == "batch.header.crc32c"


def test_null_and_empty_keys_and_values_stay_distinct() -> None:
    batch = make_batch([types_pb2.Record(), types_pb2.Record(key=b"", value=b"")])
    absent, empty = decode_records(batch.header, batch.records)
    assert not absent.HasField("key")
    assert not absent.HasField("value")
    assert empty.HasField("key")
    assert empty.HasField("value")


def test_batch_size_limit_covers_header_and_records() -> None:
    batch = three_records()
    size = check_batch(batch, max_batch_bytes=MIB).size
    assert check_batch(batch, max_batch_bytes=size).size == size
    with pytest.raises(MessageTooLarge) as caught:
        check_batch(batch, max_batch_bytes=size - 1)
    assert caught.value.field == "batch"


def put(**fields: int | str) -> Edit:
    def edit(batch: types_pb2.RecordBatch) -> None:
        for name, value in fields.items():
            setattr(batch.header, name, value)

    return edit


def payload(records: bytes) -> Edit:
    def edit(batch: types_pb2.RecordBatch) -> None:
        batch.records = records
        batch.header.raw_size = len(records)
        batch.header.ClearField("crc32c")

    return edit


BAD_UTF8_NAME = types_pb2.RecordSet(
    records=[types_pb2.Record(headers=[types_pb2.Header(name="~~")]), record(), record()]
).SerializeToString().replace(b"~~", b"\xc3\x28")  # fmt: skip


@pytest.mark.parametrize(
    ("edit", "error", "field"),
    [
        (put(count=0), InvalidArgument, "header.count"),
        (put(count=2**20 + 1), InvalidArgument, "header.count"),
        (put(count=2**32 - 1), InvalidArgument, "header.count"),
        (put(count=2), CorruptBatch, "header.count"),
        (put(count=4), CorruptBatch, "header.count"),
        (put(codec=77), InvalidArgument, "header.codec"),
        (put(raw_size=0), CorruptBatch, "header.raw_size"),
        (put(raw_size=1), CorruptBatch, "header.raw_size"),
        (put(codec=types_pb2.CODEC_ZSTD, raw_size=0), InvalidArgument, "header.raw_size"),
        (put(codec=types_pb2.CODEC_LZ4, raw_size=64 * MIB + 1), InvalidArgument, "header.raw_size"),
        (put(flags=1), InvalidArgument, "header.flags"),
        (put(flags=2), InvalidArgument, "header.flags"),
        (put(flags=4), InvalidArgument, "header.flags"),
        (put(flags=8), InvalidArgument, "header.flags"),
        (put(flags=2**31 + 1), InvalidArgument, "header.flags"),
        (put(message_id="m"), InvalidArgument, "header.message_id"),  # beside a producer id
        (put(message_id="☃" * 86), InvalidArgument, "header.message_id"),
        (put(producer_id=2**63), InvalidArgument, "header.producer_id"),
        (put(producer_epoch=2**31), InvalidArgument, "header.producer_epoch"),
        (put(first_sequence=2**63 - 3), InvalidArgument, "header.first_sequence"),
        (put(producer_id=0, first_sequence=0), InvalidArgument, "header.producer_epoch"),
        (put(producer_id=0, producer_epoch=0), InvalidArgument, "header.first_sequence"),
        (put(first_timestamp_ms=-1), InvalidArgument, "header.first_timestamp_ms"),
        (put(last_timestamp_ms=253_402_300_800_000), InvalidArgument, "header.last_timestamp_ms"),
        (put(crc32c=1), CorruptBatch, "header.crc32c"),
        (payload(b""), CorruptBatch, "header.count"),
        (payload(b"\xff"), CorruptBatch, "records"),
        (payload(b"\x0a\x01\xff" * 3), CorruptBatch, "records"),
        (payload(BAD_UTF8_NAME), CorruptBatch, "records"),
    ],
)
def test_invalid_batch_is_rejected_naming_the_field(edit: Edit, error: type[RaftmqError], field: str) -> None:
    batch = three_records()
    edit(batch)
    with pytest.raises(error) as caught:
        check_batch(batch, max_batch_bytes=MIB, field="requests[2].batch")
    assert type(caught.value) is error
    assert caught.value.field == f"requests[2].batch.{field}"


def test_batch_validation_accepts_a_producer_sequence_just_below_the_int64_maximum() -> None:
    batch = three_records()
    batch.header.first_sequence = 2**63 - 4
    assert check_batch(batch, max_batch_bytes=MIB).first_sequence == 2**63 - 4


def test_broker_does_not_decompress_a_batch_to_validate_it() -> None:
    """The broker checks only the frame. Readers detect damage inside it."""
    batch = make_batch([record(bytes(200))] * 100, codec=types_pb2.CODEC_ZSTD)
    batch.records = batch.records[:-8] + bytes(8)
    batch.header.ClearField("crc32c")
    checked = check_batch(batch, max_batch_bytes=MIB)
    assert (checked.count, checked.payload) == (100, batch.records)
    with pytest.raises(CorruptBatch, match="CODEC_ZSTD"):
        decode_records(header_of(checked.header_bytes), checked.payload)


@pytest.mark.parametrize("count", [2, 4])
def test_decoding_a_batch_with_a_wrong_record_count_fails(count: int) -> None:
    batch = three_records()
    batch.header.count = count
    with pytest.raises(CorruptBatch):
        decode_records(batch.header, batch.records)


def test_unknown_batch_header_fields_are_kept_up_to_a_size_limit() -> None:
    batch = three_records()
    later = types_pb2.BatchHeader.FromString(batch.header.SerializeToString() + b"\x9a\x06\x02xy")
    batch.header.CopyFrom(later)
    assert check_batch(batch, max_batch_bytes=MIB).header_bytes.endswith(b"\x9a\x06\x02xy")
    batch.header.CopyFrom(types_pb2.BatchHeader.FromString(b"\x9a\x06\x80\x08" + bytes(1024)))
    batch.header.MergeFrom(later)
    with pytest.raises(InvalidArgument) as caught:
        check_batch(batch, max_batch_bytes=MIB)
    assert caught.value.field == "batch.header"


def headers(*pairs: tuple[str, bytes]) -> types_pb2.Record:
    return types_pb2.Record(headers=[types_pb2.Header(name=name, value=value) for name, value in pairs])


@pytest.mark.parametrize(
    ("bad", "field"),
    [
        (record(timestamp_ms=-1), "timestamp_ms"),
        (record(timestamp_ms=253_402_300_800_000), "timestamp_ms"),
        (record(deliver_at_ms=-1), "deliver_at_ms"),
        (record(expires_at_ms=2**62), "expires_at_ms"),
        (record(deliver_at_ms=10**12, expires_at_ms=10**12), "expires_at_ms"),
        (record(expires_at_ms=300_000), "expires_at_ms"),
        (record(deliver_at_ms=300_000), "deliver_at_ms"),
        (record(deliver_at_ms=1_797_897_600), "deliver_at_ms"),
        (record(expires_at_ms=1_797_897_600), "expires_at_ms"),
        (record(priority=256), "priority"),
        (record(offset_delta=0), "offset_delta"),
        (headers(*[("n", b"")] * 257), "headers"),
        (headers(("n", b""), ("", b"")), "headers[1].name"),
        (headers(("é" * 129, b"")), "headers[0].name"),
        (headers(("n", bytes(65537))), "headers[0].value"),
    ],
)
def test_make_batch_rejects_a_record_that_exceeds_a_limit(bad: types_pb2.Record, field: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        make_batch([record(), bad])
    assert caught.value.field == f"records[1].{field}"


def test_records_at_their_limits_are_accepted() -> None:
    best = headers(*[("é" * 128, bytes(65536))] + [("n", b"")] * 255)
    best.priority = 9
    best.timestamp_ms = best.expires_at_ms = batches.TIMESTAMP_MAX_MS
    best.deliver_at_ms = batches.TIMESTAMP_MAX_MS - 1
    assert make_batch([best]).header.count == 1


def test_make_batch_rejects_an_empty_batch() -> None:
    with pytest.raises(InvalidArgument) as caught:
        make_batch([])
    assert caught.value.field == "records"


HEADER = types_pb2.Header(name="h", value=b"v")


@pytest.mark.parametrize(
    ("fields", "blamed"),
    [
        ({"headers": [HEADER, types_pb2.Header(value=b"v")]}, "headers[1].name"),
        ({"headers": [types_pb2.Header(name="é" * 129)]}, "headers[0].name"),
        ({"headers": [types_pb2.Header(name="h", value=bytes(64 * 1024 + 1))]}, "headers[0].value"),
        ({"headers": [HEADER] * 257}, "headers"),
        ({"timestamp_ms": -1}, "timestamp_ms"),
        ({"timestamp_ms": 2**62}, "timestamp_ms"),
        ({"deliver_at_ms": 2_000_000_000}, "deliver_at_ms"),
        ({"expires_at_ms": -1}, "expires_at_ms"),
        ({"priority": 256}, "priority"),
        ({"offset_delta": 0}, "offset_delta"),
    ],
)
def test_invalid_record_among_many_with_headers_is_rejected_by_its_index(fields: dict[str, Any], blamed: str) -> None:
    records = [record(headers=[HEADER])] * 20
    records[7] = record(**fields)
    with pytest.raises(InvalidArgument) as refused:
        make_batch(records)
    assert refused.value.field == f"records[7].{blamed}"


def test_building_a_batch_with_valid_record_headers_skips_the_slow_per_record_validation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(batches, "_check_record")
    largest = types_pb2.Header(name="é" * 128, value=bytes(64 * 1024))
    records = [record(headers=[HEADER] * 256), record(headers=[largest, types_pb2.Header(name="empty")]), record()] * 5
    made = make_batch(records)
    assert decode_records(made.header, made.records) == records
