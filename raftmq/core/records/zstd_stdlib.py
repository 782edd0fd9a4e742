"""The zstd codec through Python's ``compression.zstd``, for the distribution ``raftmq-client``.

``zstd_zstandard`` documents the functions. Its library alone would be half of the client's size.
"""

from __future__ import annotations

from collections.abc import Iterator
from compression import zstd

Error = zstd.ZstdError
_MAGIC = b"\x28\xb5\x2f\xfd"
_SINGLE_SEGMENT, _CHECKSUM = 0x20, 0x04
"""Flags of the frame header's descriptor (RFC 8878, section 3.1.1.1.1), which the library does not report."""


def compress(raw: bytes, level: int) -> bytes:
    return bytes(zstd.compress(raw, level))


def frame_parameters(frame: bytes) -> tuple[int, int, int | None]:
    frame_info = zstd.get_frame_info(frame)
    if frame[:4] != _MAGIC:
        raise Error("a skippable frame has no content")
    if frame[4] & _SINGLE_SEGMENT:
        window = frame_info.decompressed_size or 0
    else:
        exponent, mantissa = divmod(frame[5], 8)
        window = (8 + mantissa) << (7 + exponent)
    return frame_info.dictionary_id, window, frame_info.decompressed_size


def frame_layout(frame: bytes) -> tuple[int, bool]:
    descriptor = frame[4]
    window_bytes = 0 if descriptor & _SINGLE_SEGMENT else 1
    size_bytes = (1 - window_bytes, 2, 4, 8)[descriptor >> 6]
    return 5 + window_bytes + (0, 1, 2, 4)[descriptor & 3] + size_bytes, bool(descriptor & _CHECKSUM)


def decompress(frame: bytes, raw_size: int, window_max: int) -> bytes:
    decompressor = zstd.ZstdDecompressor(options=_decompression_options(window_max))
    raw = bytes(decompressor.decompress(frame, raw_size + 1))
    if len(raw) > raw_size or not decompressor.eof or decompressor.unused_data:
        raise Error("the frame is too large, is truncated or is followed by extra bytes")
    return raw


def decompress_start(data: bytes, size_max: int, window_max: int) -> bytes:
    return bytes(zstd.ZstdDecompressor(options=_decompression_options(window_max)).decompress(data, size_max))


def decompress_chunks(data: bytes, chunk_bytes: int, window_max: int) -> Iterator[bytes]:
    decompressor = zstd.ZstdDecompressor(options=_decompression_options(window_max))
    while not decompressor.eof and (chunk := decompressor.decompress(data, chunk_bytes)):
        yield bytes(chunk)
        data = b""


def _decompression_options(window_max: int) -> dict[int, int]:
    return {zstd.DecompressionParameter.window_log_max: window_max.bit_length() - 1}
