"""The zstd codec of ``raftmq-client`` agrees with that of the nodes."""

from __future__ import annotations

import pytest
import zstandard

from raftmq.core.records import zstd_stdlib, zstd_zstandard
from raftmq.core.records.compression import RAW_SIZE_MAX

CODECS = (zstd_stdlib, zstd_zstandard)


@pytest.mark.parametrize("size", [1, 300, 70_000, 3_000_000])
def test_both_zstd_implementations_read_each_others_frames(size: int) -> None:
    raw = (b"order 7, " * size)[:size]
    stream = zstandard.ZstdCompressor(write_checksum=True).compressobj()
    for frame in (*(codec.compress(raw, 3) for codec in CODECS), stream.compress(raw) + stream.flush()):
        assert zstd_stdlib.frame_parameters(frame) == zstd_zstandard.frame_parameters(frame)
        assert zstd_stdlib.frame_layout(frame) == zstd_zstandard.frame_layout(frame)
        for codec in CODECS:
            assert codec.decompress(frame, size, RAW_SIZE_MAX) == raw
            assert codec.decompress_start(frame, 200, RAW_SIZE_MAX) == raw[:200]
    assert zstd_zstandard.frame_parameters(zstd_stdlib.compress(raw, 3))[2] == size


def test_stdlib_zstd_rejects_malformed_or_oversized_frames() -> None:
    frame = zstd_zstandard.compress(b"x" * 1000, 3)
    wide = zstandard.ZstdCompressionParameters.from_level(3, window_log=27)
    stream = zstandard.ZstdCompressor(compression_params=wide).compressobj()
    too_wide = stream.compress(b"x" * 500_000) + stream.flush()
    for data, size in ((frame, 999), (frame[:-1], 1000), (frame + b"x", 1000), (b"junk" * 9, 9), (too_wide, 500_000)):
        with pytest.raises(zstd_stdlib.Error):
            zstd_stdlib.decompress(data, size, RAW_SIZE_MAX)
    for data in (b"", frame[:5], b"junk" * 9, b"\x50\x2a\x4d\x18" + bytes(4)):
        with pytest.raises(zstd_stdlib.Error):
            zstd_stdlib.frame_parameters(data)
