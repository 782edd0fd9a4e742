"""Tests that encoding a batch of plain records at once gives the same bytes as encoding them one by one."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq import NewRecord
from raftmq.client.net.router import ClusterClock
from raftmq.client.producing.record_encoding import encode, encode_batch, record_to_proto
from raftmq.core.records.batch import plain_records
from raftmq.errors import InvalidArgument

pytestmark = pytest.mark.extended

VALUES = st.binary(max_size=150)
KEYED = st.tuples(VALUES, VALUES).map(lambda pair: NewRecord(*pair))
PLAIN = st.lists(VALUES.map(NewRecord), min_size=1, max_size=9) | st.lists(KEYED, min_size=1, max_size=9)
OTHERS = st.sampled_from(
    [
        NewRecord(None),
        NewRecord(bytearray(b"may change")),  # type: ignore[arg-type]
        NewRecord("text"),  # type: ignore[arg-type]
        NewRecord(b"", headers=[("", b"")]),
        NewRecord(b"", timestamp_ms=1),
        NewRecord(b"", deliver_at_ms=10**12),
        NewRecord(b"", expires_at_ms=10**12),
        NewRecord(b"", priority=1),
        NewRecord(b"", deliver_after_ms=1),
        NewRecord(b"", deliver_after_ms=None),  # type: ignore[arg-type]
    ]
)


@given(PLAIN)
def test_batch_encoding_of_plain_records_equals_per_record_encoding(records: list[NewRecord]) -> None:
    clock = ClusterClock()
    one_by_one = [encode(record, clock) for record in records]
    together = encode_batch(records)
    assert together is not None
    assert together.data == b"".join(part.data for part in one_by_one)
    assert (together.count, together.size) == (len(records), sum(part.size for part in one_by_one))


@given(PLAIN, OTHERS, st.data())
def test_optimized_batch_encoder_returns_none_for_a_batch_with_a_record_it_does_not_support(
    records: list[NewRecord], other: NewRecord, data: st.DataObject
) -> None:
    records.insert(data.draw(st.integers(0, len(records))), other)
    assert encode_batch(records) is None


HEADERS = st.lists(st.tuples(st.text(min_size=1, max_size=9), VALUES), max_size=3)


@given(st.none() | VALUES, st.none() | VALUES, HEADERS, st.none() | st.integers(1, 2**40))
def test_record_with_headers_encodes_like_protobuf(
    value: bytes | None, key: bytes | None, headers: list[tuple[str, bytes]], stamp: int | None
) -> None:
    record = NewRecord(value, key, headers, stamp)
    clock = ClusterClock()
    assert encode(record, clock).data == plain_records([record_to_proto(record, clock)]).payload


@given(PLAIN, st.data())
def test_fast_batch_encoder_gives_the_same_bytes_as_protobuf_for_records_with_headers(
    plain: list[NewRecord], data: st.DataObject
) -> None:
    records = [record._replace(headers=data.draw(HEADERS)) for record in plain]
    together = encode_batch(records)
    assert together is not None
    assert together.data == plain_records([record_to_proto(record, ClusterClock()) for record in records]).payload


@pytest.mark.parametrize(
    "headers",
    [
        [("", b"v")],
        [("é" * 129, b"v")],
        [("h", bytes(64 * 1024 + 1))],
        [("h", b"v")] * 257,
        [("h", 7)],
        [(7, b"v")],
        [([], b"v")],
        [("h", b"v", b"more")],
        ["h"],
    ],
)
def test_record_encoding_rejects_invalid_headers(headers: Any) -> None:
    assert encode_batch([NewRecord(b"v", headers=headers)]) is None
    with pytest.raises(InvalidArgument, match="header"):
        encode(NewRecord(b"v", headers=headers), ClusterClock())
