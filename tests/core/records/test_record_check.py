"""Whatever passes the check of a batch's records, every reader can decode. Whatever was stored, readers get past it."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.core.records import kafka_batch, record_check
from raftmq.core.records.batch import decode_records
from raftmq.core.records.batch_pieces import decode_pieces
from raftmq.core.records.record_check import STEP_ELEMENTS, check_decodable, check_decodable_if_small
from raftmq.errors import CorruptBatch, RaftmqError
from raftmq.v1 import types_pb2
from tests.support.kafka.batches import CODECS, MemoryRecords, batch_of, lower_kafka_size_limit, with_payload

RECORDS_FROM = 40
"""Where the records begin in a payload."""


def parts(batch: bytes) -> tuple[types_pb2.BatchHeader, bytes]:
    return kafka_batch.read_batch_parts(batch)


def check(batch: bytes) -> None:
    check_decodable(*parts(batch), lambda: None)


def random_records(rng: Random, count: int) -> list[tuple[bytes | None, bytes | None, list[tuple[str, bytes | None]]]]:
    def field() -> bytes | None:
        size = rng.choice([None, 0, 1, 5, 63, 64, 65, 200] + [8_191, 8_192] * (rng.random() < 0.1))
        return None if size is None else b"v" * size

    return [(field(), field(), [("n" * rng.choice([1, 70]), field())] * rng.choice([0, 0, 1, 3])) for _ in range(count)]


def mutated(rng: Random, batch: bytes) -> bytes:
    payload = bytearray(batch[kafka_batch.PREFIX_BYTES :])
    places = [at for at in range(RECORDS_FROM, len(payload)) if payload[at] != ord("v")]
    for at in sorted(rng.sample(places, rng.choice([1, 1, 2])), reverse=True):
        payload[at : at + rng.choice([0, 1, 1, 1])] = rng.choice([b"", b"\1", b"\x80", b"\xff" * 9, rng.randbytes(1)])
    return with_payload(bytes(payload))


@pytest.mark.parametrize("codec", CODECS)
def test_valid_kafka_batches_pass(codec: str) -> None:
    rng = Random(codec)
    for count in (1, 2, 70, 300):
        check(batch_of(codec, records=random_records(rng, count)))
    check(batch_of(codec, records=[(None, b"", [])] * 9_000))


@pytest.mark.parametrize("codec", CODECS)
def test_fuzzed_batch_that_passes_reads_the_same_for_raftmq_and_for_a_kafka_client(codec: str) -> None:
    rng = Random(codec)
    passed = 0
    for _ in range(400):
        batch = mutated(rng, batch_of(codec, records=random_records(rng, rng.randrange(1, 4))))
        try:
            check(batch)
        except RaftmqError:
            continue
        passed += 1
        ours = [(at, record.key, record.value) for at, record in enumerate(decode_records(*parts(batch)))]
        try:
            theirs = [(one.offset, one.key or b"", one.value or b"") for one in MemoryRecords(batch).next_batch()]
        except Exception as error:
            if not isinstance(error.__context__, UnicodeDecodeError):  # Kafka accepts any bytes as a header's name
                raise
            continue
        assert ours == theirs
    assert 0 < passed < 400


@pytest.mark.parametrize(
    "records",
    [
        pytest.param(b"\x0c\0\0\2\1\1\0", id="wrong offset"),
        pytest.param(b"\x0e\0\0\0\1\1\0", id="wrong length"),
        pytest.param(b"\x0c\0\0\0\1\1\0\0", id="extra byte"),
        pytest.param(b"\x0c\0\0\0\1\1\1", id="negative number of headers"),
        pytest.param(b"\x10\0\0\0\1\1\2\1\1", id="header without a name"),
        pytest.param(b"\x1e\0\xfe" + b"\xff" * 8 + b"\1\0\1\1\0", id="timestamp beyond 64 bits"),
    ],
)
def test_malformed_kafka_record_is_rejected(records: bytes) -> None:
    fixed = parts(batch_of(records=[(None, None, [])]))[1][:RECORDS_FROM]
    check(with_payload(fixed + b"\x0c\0\0\0\1\1\0"))
    with pytest.raises(CorruptBatch):
        check(with_payload(fixed + records))


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_compressed_records_must_be_one_whole_frame(codec: str) -> None:
    payload = parts(batch_of(codec))[1]
    for changed in (payload[:-1], payload + b"\0\0\0\1\xff"):
        with pytest.raises(CorruptBatch, match="cannot be decompressed"):
            check(with_payload(changed))


def test_number_of_headers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_check, "ELEMENTS_MAX", 10)
    with pytest.raises(CorruptBatch, match="more than 10 records and headers"):
        check(batch_of(records=[(None, None, [("h", b"")] * 5)] * 2))


@pytest.mark.parametrize(
    "records",
    [
        [(None, None, [])] * (STEP_ELEMENTS + 1),
        [(None, None, [("h", b"")] * (STEP_ELEMENTS + 1))],
        [(None, bytes(record_check.SMALL_BYTES), [])],
    ],
    ids=["records", "headers", "bytes"],
)
def test_small_check_gives_up_on_a_batch_that_is_small_only_when_compressed(records) -> None:
    assert check_decodable_if_small(*parts(batch_of("zstd")))
    assert not check_decodable_if_small(*parts(batch_of("zstd", records=records)))


@pytest.mark.parametrize("codec", CODECS)
def test_large_batch_is_decoded_in_the_same_pieces_from_any_position(
    codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = random_records(Random(codec), 600)
    records[120] = (None, bytes(60_000), [])
    header, payload = parts(batch_of(codec, records=records))
    expected = decode_records(header, payload)
    lower_kafka_size_limit(monkeypatch, 50_000)
    pieces = list(decode_pieces(header, payload))
    assert [(piece.first, piece.end) for piece in pieces if piece.error] == [(120, 121)]
    assert [record for piece in pieces for record in piece.record_set.records] == expected[:120] + expected[121:]
    assert len(pieces) > 5
    for piece in pieces:
        assert next(decode_pieces(header, payload, piece.first)) == piece
        assert next(decode_pieces(header, payload, piece.end - 1)) == piece


@pytest.mark.parametrize("codec", CODECS)
def test_pieces_of_a_fuzzed_batch_cover_each_position_once(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    lower_kafka_size_limit(monkeypatch, 1_000)
    rng = Random(codec)
    for _ in range(100):
        header, payload = parts(mutated(rng, batch_of(codec, records=random_records(rng, 20))))
        pieces = list(decode_pieces(header, payload))
        assert [at for piece in pieces for at in range(piece.first, piece.end)] == list(range(header.count))
        assert all(len(piece.record_set.records) == (0 if piece.error else piece.end - piece.first) for piece in pieces)
