"""Compressed batches round-trip, and never decompress beyond their declared size."""

from __future__ import annotations

import subprocess
import sys

import lz4.frame
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.records.batch import check_batch, decode_records, make_batch
from raftmq.core.records.compression import BLOCKS_MAX, RAW_SIZE_MAX, check_frame, compress, inflate
from raftmq.errors import CorruptBatch, InvalidArgument, RaftmqError, Unimplemented
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

MIB = 1024 * 1024
ZSTD = types_pb2.CODEC_ZSTD
LZ4 = types_pb2.CODEC_LZ4
CODECS = pytest.mark.parametrize("codec", [ZSTD, LZ4])


def frame_without_size(codec: types_pb2.Codec.ValueType, raw: bytes) -> bytes:
    """A frame that does not say how large its content is, as streaming compressors write it."""
    if codec == ZSTD:
        stream = zstandard.ZstdCompressor().compressobj()
        return stream.compress(raw) + stream.flush()
    return bytes(lz4.frame.compress(raw, store_size=False))


def many_records(count: int = 500) -> list[types_pb2.Record]:
    return [
        types_pb2.Record(key=b"key %d" % (n % 7), value=b"a value much like the others, %d" % n) for n in range(count)
    ]


@CODECS
def test_compressed_batch_passes_validation_and_round_trips(codec: types_pb2.Codec.ValueType) -> None:
    records = many_records()
    plain = make_batch(records)
    batch = make_batch(records, codec=codec)
    assert len(batch.records) < len(plain.records) / 3
    assert (batch.header.codec, batch.header.raw_size, batch.header.count) == (codec, len(plain.records), 500)
    checked = check_batch(batch, max_batch_bytes=MIB)
    assert checked.payload == batch.records
    assert decode_records(types_pb2.BatchHeader.FromString(checked.header_bytes), checked.payload) == records


@CODECS
def test_incompressible_batch_is_stored_uncompressed(codec: types_pb2.Codec.ValueType) -> None:
    records = [types_pb2.Record(value=b"x")]
    assert make_batch(records, codec=codec) == make_batch(records)


@CODECS
@given(raw=st.binary(min_size=1, max_size=5000) | st.integers(1, 300_000).map(bytes), silent=st.booleans())
def test_compression_round_trips(codec: types_pb2.Codec.ValueType, raw: bytes, silent: bool) -> None:
    payload = frame_without_size(codec, raw) if silent else compress(codec, raw)
    assert inflate(codec, payload, len(raw)) == raw


@CODECS
@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize("wrong", [-1, 1])
def test_decompressed_size_must_match_the_declared_size(
    codec: types_pb2.Codec.ValueType, silent: bool, wrong: int
) -> None:
    raw = b"some text, some text, some text" * 50
    payload = frame_without_size(codec, raw) if silent else compress(codec, raw)
    with pytest.raises(CorruptBatch):
        inflate(codec, payload, len(raw) + wrong)


@CODECS
@pytest.mark.parametrize("silent", [False, True])
def test_truncated_or_padded_compressed_frame_is_corrupt(codec: types_pb2.Codec.ValueType, silent: bool) -> None:
    raw = bytes(range(256)) * 40
    payload = frame_without_size(codec, raw) if silent else compress(codec, raw)
    damaged = [payload[:cut] for cut in (0, 1, 5, 12, len(payload) // 2, len(payload) - 1)]
    damaged += [payload + b"x", payload + payload, b"x" + payload, b"\x50\x2a\x4d\x18\x01\x00\x00\x00x" + payload]
    for bad in damaged:
        with pytest.raises(CorruptBatch):
            inflate(codec, bad, len(raw))


@st.composite
def frames(draw: st.DrawFn) -> tuple[types_pb2.Codec.ValueType, bytes, bytes]:
    """Codec, content and one frame, as a writer in any language may end its blocks and choose its options."""
    pieces = draw(st.lists(st.binary(max_size=300) | st.integers(0, 200_000).map(bytes), min_size=1, max_size=6))
    raw = b"".join(pieces) or b"x"
    checksum = draw(st.booleans())
    sized = draw(st.booleans())
    flushed = draw(st.booleans())
    if draw(st.booleans()):
        compressor = zstandard.ZstdCompressor(write_checksum=checksum, write_content_size=sized)
        stream = compressor.compressobj(size=len(raw) if sized else -1)
        parts = []
        for piece in pieces if b"".join(pieces) else [raw]:
            parts.append(stream.compress(piece))
            if flushed:
                parts.append(stream.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK))
        return ZSTD, raw, b"".join(parts) + stream.flush()
    options = {"content_checksum": checksum, "block_checksum": draw(st.booleans()), "block_linked": draw(st.booleans())}
    with lz4.frame.LZ4FrameCompressor(auto_flush=flushed, **options) as writer:
        begin = writer.begin(len(raw) if sized else 0)
        content = [writer.compress(piece) for piece in pieces if piece] or [writer.compress(raw)]
        return LZ4, raw, b"".join([begin, *content, writer.flush()])


@given(frame=frames(), behind=st.binary(min_size=1, max_size=50), data=st.data())
def test_broker_accepts_exactly_one_complete_compressed_frame(
    frame: tuple[types_pb2.Codec.ValueType, bytes, bytes], behind: bytes, data: st.DataObject
) -> None:
    codec, raw, payload = frame
    check_frame(codec, payload, len(raw), "batch")
    assert inflate(codec, payload, len(raw)) == raw
    skippable = b"\x50\x2a\x4d\x18" + len(behind).to_bytes(4, "little") + behind
    cut = payload[: data.draw(st.integers(0, len(payload) - 1))]
    for bad in (payload + behind, payload + payload, payload + skippable, cut):
        with pytest.raises(CorruptBatch) as caught:
            check_frame(codec, bad, len(raw), "batch")
        assert caught.value.field == "batch.records"


def test_compressed_frame_with_too_many_blocks_is_rejected() -> None:
    header = compress(ZSTD, b"x")[:6]
    empty_block = bytes(3)
    with pytest.raises(CorruptBatch, match=r"not a whole frame of .* with at most 65536 blocks"):
        check_frame(ZSTD, header + empty_block * (BLOCKS_MAX + 1), 1, "batch")


@CODECS
@given(data=st.data())
def test_damaged_compressed_frame_raises_only_corrupt_batch(
    codec: types_pb2.Codec.ValueType, data: st.DataObject
) -> None:
    raw = b"the same and the same and something else" * 20
    payload = bytearray(compress(codec, raw))
    for _ in range(data.draw(st.integers(1, 4))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    try:
        inflated = inflate(codec, bytes(payload), len(raw))
    except CorruptBatch:
        return
    assert len(inflated) == len(raw)


def refused(codec: int, payload: bytes, raw_size: int) -> RaftmqError:
    batch = types_pb2.RecordBatch(records=payload)
    batch.header.count, batch.header.raw_size = 1, raw_size
    batch.header.codec = codec  # type: ignore[assignment]
    with pytest.raises(RaftmqError) as caught:
        check_batch(batch, max_batch_bytes=MIB)
    return caught.value


@CODECS
def test_compressed_batch_with_a_wrong_declared_size_or_codec_is_rejected(codec: types_pb2.Codec.ValueType) -> None:
    frame = compress(codec, bytes(1000))
    other = compress(LZ4 if codec == ZSTD else ZSTD, bytes(1000))
    for payload, raw_size, kind, field in [
        (frame, 999, CorruptBatch, "batch.header.raw_size"),
        (frame, 1001, CorruptBatch, "batch.header.raw_size"),
        (frame, 0, InvalidArgument, "batch.header.raw_size"),
        (frame, RAW_SIZE_MAX + 1, InvalidArgument, "batch.header.raw_size"),
        (frame, 2**32 - 1, InvalidArgument, "batch.header.raw_size"),
        (other, 1000, CorruptBatch, "batch.records"),
        (frame[:3], 1000, CorruptBatch, "batch.records"),
        (b"", 1000, CorruptBatch, "batch.records"),
    ]:
        error = refused(codec, payload, raw_size)
        assert (type(error), error.field) == (kind, field)


def test_broker_rejects_a_zstd_frame_with_an_oversized_window() -> None:
    parameters = zstandard.ZstdCompressionParameters.from_level(3, window_log=27)
    stream = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    error = refused(ZSTD, stream.compress(bytes(1000)) + stream.flush(), 1000)
    assert (type(error), error.field) == (CorruptBatch, "batch.records")
    assert "window" in error.message


def test_the_broker_refuses_frames_that_need_a_dictionary() -> None:
    dictionary = zstandard.train_dictionary(1024, [b"sample %d " % n * 20 for n in range(200)])
    frame = zstandard.ZstdCompressor(dict_data=dictionary).compress(b"sample 7 " * 9)
    error = refused(ZSTD, frame, 81)
    assert (type(error), error.field) == (CorruptBatch, "batch.records")


@CODECS
def test_compressed_batch_claiming_more_records_than_fit_its_uncompressed_size_is_rejected(
    codec: types_pb2.Codec.ValueType,
) -> None:
    batch = make_batch([types_pb2.Record()] * 500, codec=codec)
    assert batch.header.codec == codec
    assert check_batch(batch, max_batch_bytes=MIB).count == 500
    batch.header.count = 501
    with pytest.raises(CorruptBatch) as caught:
        check_batch(batch, max_batch_bytes=MIB)
    assert caught.value.field == "batch.header.count"


def test_unknown_codec_is_rejected_by_broker_and_reader() -> None:
    with pytest.raises(InvalidArgument, match="codec 77"):
        check_frame(77, b"x", 1, "batch")
    with pytest.raises(Unimplemented, match="codec 77"):
        inflate(77, b"x", 1)


BOMB = """
import resource, sys
import lz4.frame, zstandard
from raftmq.errors import CorruptBatch
from raftmq.core.records.batch import check_batch, decode_records
from raftmq.v1 import types_pb2

codec, silent = int(sys.argv[1]), sys.argv[2] == "silent"
if codec == types_pb2.CODEC_ZSTD:
    stream = zstandard.ZstdCompressor().compressobj(size=-1 if silent else 1 << 30)
    frame = b"".join([stream.compress(bytes(1 << 20)) for _ in range(1024)]) + stream.flush()
else:
    stream = lz4.frame.LZ4FrameCompressor(block_size=lz4.frame.BLOCKSIZE_MAX4MB)
    frame = stream.begin(0 if silent else 1 << 30)
    frame += b"".join([stream.compress(bytes(1 << 20)) for _ in range(1024)]) + stream.flush()
header = types_pb2.BatchHeader(count=1, codec=codec, raw_size=int(sys.argv[3]))
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
try:
    checked = check_batch(types_pb2.RecordBatch(header=header, records=frame), max_batch_bytes=len(frame) + 1024)
    decode_records(types_pb2.BatchHeader.FromString(checked.header_bytes), checked.payload)
except CorruptBatch as error:
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    print(len(frame), grown // 1024, error.field)
"""


@CODECS
@pytest.mark.parametrize(
    ("silent", "raw_size", "most"),
    [
        # The frame admits to a gigabyte: refused by its header.
        ("says so", 4096, 1),
        ("says so", RAW_SIZE_MAX, 1),
        # It says nothing: inflating stops at what the batch declares.
        ("silent", 4096, 32),
        ("silent", RAW_SIZE_MAX, RAW_SIZE_MAX // MIB * 2 + 32),
    ],
)
def test_decompression_bomb_is_rejected_with_bounded_memory(
    codec: types_pb2.Codec.ValueType, silent: str, raw_size: int, most: int
) -> None:
    """It runs in its own process, so that the peak memory is its own."""
    ended = subprocess.run(
        [sys.executable, "-c", BOMB, str(codec), silent, str(raw_size)], capture_output=True, text=True, check=True
    )
    frame, grown, _field = ended.stdout.split()
    assert int(frame) < 5 * MIB
    assert int(grown) <= most, "MiB"
