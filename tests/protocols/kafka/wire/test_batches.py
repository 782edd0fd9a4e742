"""Converting Kafka record batches to raftmq's format and back."""

from __future__ import annotations

import warnings
from random import Random

import pytest

from raftmq.common.ids import ProducerId
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import (
    check_batch,
    decode_record_set,
    decode_records,
    make_batch,
    parse_stored_header_into,
    transaction_marker,
)
from raftmq.core.records.column_decoder import first_without_key
from raftmq.errors import CorruptBatch, InvalidArgument, MessageTooLarge, RaftmqError
from raftmq.v1 import types_pb2
from tests.support.kafka.batches import CODECS, RECORDS, batch_of, lower_kafka_size_limit

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # kafka-python reads its schemas by an old function
    from kafka.record.memory_records import MemoryRecords


def stored(batch: types_pb2.RecordBatch, base_offset: int = 0) -> types_pb2.StoredBatch:
    """Return the batch as it is read from the log."""
    checked = check_batch(batch, max_batch_bytes=2**20)
    found = types_pb2.StoredBatch(base_offset=base_offset, leader_epoch=3, append_time_ms=1, records=checked.payload)
    parse_stored_header_into(checked.header_bytes, into=found.header)
    return found


def read_by_kafka(data: bytes) -> list[tuple[object, ...]]:
    found = []
    records = MemoryRecords(data)
    while records.has_next():
        batch = records.next_batch()
        assert batch.validate_crc()
        found += [(record.offset, record.timestamp, record.key, record.value, record.headers) for record in batch]
    return found


EXPECTED = [(5 + n, 1_700_000_000_000 + n, *record) for n, record in enumerate(RECORDS)]


@pytest.mark.parametrize("codec", CODECS)
def test_kafka_batch_is_stored_unchanged_and_readable_by_kafka_and_grpc(codec):
    sent = batch_of(codec)
    kept = stored(kafka_batch.read_batch(sent), base_offset=5)
    assert kept.records == sent[kafka_batch.PREFIX_BYTES :]
    assert read_by_kafka(b"".join(kafka_batch.encode_stored_batch(kept, None))) == EXPECTED
    found = decode_records(kept.header, kept.records)
    for record, (_, at_ms, key, value, headers) in zip(found, EXPECTED, strict=True):
        assert (record.key if record.HasField("key") else None) == key
        assert (record.value if record.HasField("value") else None) == value
        assert (record.timestamp_ms, [(header.name, header.value) for header in record.headers]) == (at_ms, headers)


@pytest.mark.parametrize("codec", CODECS)
def test_kafka_batch_scan_returns_the_index_of_the_first_record_without_a_key_or_none(codec):
    batch = kafka_batch.read_batch(batch_of(codec))
    assert first_without_key(batch.header, batch.records) == 1
    keyed = [(b"k" * n, b"text " * n, headers) for n, (_, _, headers) in enumerate(RECORDS)]
    batch = kafka_batch.read_batch(batch_of(codec, records=keyed))
    assert first_without_key(batch.header, batch.records) is None
    batch.header.count += 1
    with pytest.raises(CorruptBatch):
        first_without_key(batch.header, batch.records)


def test_grpc_batch_is_readable_by_a_kafka_client():
    made = make_batch(
        [
            types_pb2.Record(
                key=key,
                value=value,
                timestamp_ms=1_700_000_000_000 + n,
                headers=[types_pb2.Header(name=name, value=content) for name, content in headers],
            )
            for n, (key, value, headers) in enumerate(RECORDS)
        ],
        codec=types_pb2.CODEC_LZ4,
    )
    kept = stored(made, base_offset=5)
    record_set = types_pb2.RecordSet(records=decode_records(kept.header, kept.records))
    assert read_by_kafka(b"".join(kafka_batch.encode_stored_batch(kept, record_set))) == EXPECTED


def test_kafka_batch_header_keeps_producer_id_epoch_and_sequence():
    header = kafka_batch.read_batch(batch_of(id=7, epoch=2, sequence=40)).header
    assert (header.producer_id, header.producer_epoch, header.first_sequence, header.count) == (7, 2, 40, 4)


@pytest.mark.parametrize("commit", [True, False])
def test_transaction_marker_is_a_valid_kafka_control_batch(commit):
    end = transaction_marker(ProducerId(7), 3, 5, 1_700_000_000_000, commit=commit)
    found = types_pb2.StoredBatch(base_offset=9, leader_epoch=3, append_time_ms=1, records=end.payload)
    parse_stored_header_into(end.header_bytes, into=found.header)
    batch = MemoryRecords(b"".join(kafka_batch.encode_stored_batch(found, None))).next_batch()
    assert batch.validate_crc()
    assert (batch.is_control_batch, batch.is_transactional, batch.producer_id, batch.producer_epoch) == (
        True, True, 7, 3,
    )  # fmt: skip
    (marker,) = batch
    assert (marker.offset, marker.commit, marker.abort) == (9, commit, not commit)


def changed(data: bytes, at: int, value: int) -> bytes:
    """Return the batch with one payload byte changed and its CRC recomputed."""
    payload = bytearray(data[kafka_batch.PREFIX_BYTES :])
    payload[at] = value
    crc = kafka_batch.crc32c(bytes(payload)).to_bytes(4, "big")
    return data[: kafka_batch.PREFIX_BYTES - 4] + crc + bytes(payload)


def test_corrupt_control_and_old_format_kafka_batches_are_rejected():
    sent = batch_of()
    with pytest.raises(CorruptBatch, match="CRC"):
        kafka_batch.read_batch(sent[:-1] + b"?")
    with pytest.raises(InvalidArgument, match="only the transaction coordinator"):
        kafka_batch.read_batch(changed(sent, 1, 0x30))
    with pytest.raises(InvalidArgument, match="codec 5"):
        kafka_batch.read_batch(changed(sent, 1, 5))
    with pytest.raises(CorruptBatch, match="is truncated"):
        kafka_batch.split_batches(sent[:30])
    with pytest.raises(InvalidArgument, match="format 1"):
        kafka_batch.split_batches(sent[:16] + b"\1" + sent[17:])
    assert kafka_batch.split_batches(sent + sent) == [sent, sent]


@pytest.mark.parametrize("codec", CODECS)
def test_fuzzed_kafka_batch_is_decoded_or_rejected(codec):
    """For any bytes from a producer, readers get records or a raftmq error, within their memory limit."""
    rng = Random(codec)
    sent = batch_of(codec)
    size = len(sent) - kafka_batch.PREFIX_BYTES
    for _ in range(300):
        data = sent
        for _ in range(rng.randrange(1, 4)):
            data = changed(data, rng.randrange(size), rng.randrange(256))
        try:
            batch = kafka_batch.read_batch(data)
            decode_records(batch.header, batch.records)
        except RaftmqError:
            pass


@pytest.mark.parametrize("codec", ["gzip", "lz4", "zstd", "snappy"])
def test_decompression_bomb_in_a_kafka_batch_is_rejected(codec, monkeypatch):
    lower_kafka_size_limit(monkeypatch, 10_000)
    batch = kafka_batch.read_batch(batch_of(codec, records=[(None, bytes(20_000), [])]))
    with pytest.raises(CorruptBatch, match="decompress"):
        decode_records(batch.header, batch.records)


def test_default_batch_size_limit_matches_kafkas():
    """Kafka's default for a whole batch is 1,048,588 bytes."""
    overhead = len(batch_of(records=[(None, bytes(1_000_000), [])])) - 1_000_000
    largest = batch_of(records=[(None, bytes(1_048_588 - overhead), [])])
    assert len(largest) == 1_048_588
    assert stored(kafka_batch.read_batch(largest)).records == largest[21:]
    with pytest.raises(MessageTooLarge, match="1048577 bytes, but the limit is 1048576"):
        stored(kafka_batch.read_batch(batch_of(records=[(None, bytes(1_048_589 - overhead), [])])))


def test_log_append_time_replaces_record_timestamps():
    for batch in (kafka_batch.read_batch(batch_of("lz4")), make_batch([types_pb2.Record(value=b"v", timestamp_ms=5)])):
        found = stored(batch)
        records = (
            None if batch.header.codec == types_pb2.CODEC_KAFKA else decode_record_set(batch.header, batch.records)[0]
        )
        written = b"".join(kafka_batch.encode_stored_batch(found, records, by_log=True))
        assert {record[1] for record in read_by_kafka(written)} == {found.append_time_ms}
