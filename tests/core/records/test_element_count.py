"""Records and headers are counted before they are parsed, because an element of two bytes can take fifty times that in
memory."""

from __future__ import annotations

import pytest

from raftmq.core.records import protobuf_wire
from raftmq.core.records.batch import check_batch, decode_records
from raftmq.core.records.compression import compress
from raftmq.errors import CorruptBatch
from raftmq.v1 import types_pb2

Record = types_pb2.Record
MOST = 100
HEADER = types_pb2.Header()
LONG_TAG = b"\x8a\x80\x00"
"""Field 1 with a length, written longer than it has to be."""


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protobuf_wire, "ELEMENTS_MAX", MOST)


def read(raw: bytes, count: int) -> list[Record]:
    """Compress, validate and decode `raw` as a batch that claims to have `count` records."""
    header = types_pb2.BatchHeader(count=count, codec=types_pb2.CODEC_ZSTD, raw_size=len(raw))
    batch = types_pb2.RecordBatch(header=header, records=compress(types_pb2.CODEC_ZSTD, raw))
    checked = check_batch(batch, max_batch_bytes=1 << 20)
    return decode_records(types_pb2.BatchHeader.FromString(checked.header_bytes), checked.payload)


@pytest.mark.parametrize(
    ("raw", "count"),
    [
        (b"\n\0" * (MOST + 1), 1),
        (b"\n\0" * (MOST + 1), MOST + 1),
        ((LONG_TAG + b"\0") * (MOST + 1), 1),
        (types_pb2.RecordSet(records=[Record(headers=[HEADER] * MOST)]).SerializeToString(), 1),
        (types_pb2.RecordSet(records=[Record(headers=[HEADER] * 20)] * 6).SerializeToString(), 6),
        (b"\n\0" * (MOST + 1) + b"\n", MOST),
        (b"\n\x7f" + b"\x1a\0" * MOST, 1),
    ],
)
def test_too_many_records_or_headers_are_rejected_before_parsing(
    raw: bytes, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(types_pb2, "RecordSet", None)
    with pytest.raises(CorruptBatch):
        read(raw, count)


@pytest.mark.parametrize(
    "records",
    [
        [Record(key=b"\n\x1a" * MOST, value=b"line\n" * MOST, timestamp_ms=10)],
        [Record(value=b"\n\n\n", headers=[types_pb2.Header(name="\n", value=b"\n")], priority=1)] * (MOST // 2),
        [Record(offset_delta=10, expires_at_ms=26)] * MOST,
    ],
)
def test_batch_decoder_does_not_count_value_bytes_that_resemble_protobuf_tags_as_records(records: list[Record]) -> None:
    raw = types_pb2.RecordSet(records=records).SerializeToString()
    assert read(raw, len(records)) == records
