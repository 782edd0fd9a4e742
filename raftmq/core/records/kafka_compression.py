"""Decompresses the records of a Kafka batch, whole or as a stream.

Kafka's format does not declare their size, so every function here stops at a limit.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any

import lz4.frame

from raftmq.core.records.compression import RAW_SIZE_MAX, is_one_zstd_frame, unzstd_chunks, unzstd_first_frame
from raftmq.errors import CorruptBatch

NONE, GZIP, SNAPPY, LZ4, ZSTD = CODECS = range(5)
"""Kafka's codec numbers."""
CHUNK_BYTES = 1024 * 1024

_SNAPPY_FRAMES = b"\x82SNAPPY\0"
"""The magic bytes of the Java client's snappy framing. Two version numbers follow, then length-prefixed blocks."""
_SNAPPY_FRAMES_FROM = 16
_ERRORS = (zlib.error, RuntimeError, EOFError, MemoryError)


def is_too_large(error: Exception) -> bool:
    """Return whether `error` says that a batch decompresses to more than the limit. It may be intact otherwise."""
    return isinstance(error, CorruptBatch) and "raw_size_max" in error.metadata


def inflate(codec: int, data: bytes, size_max: int = 0, *, is_strict: bool = False) -> bytes:
    """Decompress `data`. Raises CorruptBatch if it is invalid, or if the result has more than `size_max` bytes, by
    default RAW_SIZE_MAX.

    With `is_strict`, it must be exactly one complete frame, because Kafka's clients differ in what else they accept.
    """
    size_max = size_max or RAW_SIZE_MAX
    try:
        if codec == NONE:
            raw = data
        elif codec == SNAPPY:
            raw = _unsnappy(data, size_max, is_strict=is_strict)
        elif codec == ZSTD:
            if is_strict and not is_one_zstd_frame(data):
                raise EOFError
            raw = unzstd_first_frame(data, size_max)
        else:
            stream = _new_decompressor(codec)
            raw = bytes(stream.decompress(data, size_max + 1))
            if len(raw) <= size_max and (not stream.eof or (is_strict and stream.unused_data)):
                raise EOFError
    except _ERRORS:
        raise _invalid_error() from None
    if len(raw) > size_max:
        raise _too_large_error(size_max)
    return raw


def inflate_in_chunks(codec: int, data: bytes) -> Iterator[bytes]:
    """Yield the decompressed `data` in chunks of CHUNK_BYTES, or of one snappy block. Raises CorruptBatch."""
    try:
        if codec == NONE:
            yield data
        elif codec == SNAPPY:
            # Snappy expands at most 22 times, which bounds a block that does not lie about its size.
            yield from (_unsnappy_block(block, 22 * len(block)) for block in _snappy_blocks(data))
        elif codec == ZSTD:
            yield from unzstd_chunks(data, CHUNK_BYTES)
        else:
            stream = _new_decompressor(codec)
            while not stream.eof and (chunk := stream.decompress(data, CHUNK_BYTES)):
                yield bytes(chunk)
                data = stream.unconsumed_tail if codec == GZIP else b""  # lz4 keeps the rest of the input itself
    except _ERRORS:
        raise _invalid_error() from None


def _new_decompressor(codec: int) -> Any:
    return zlib.decompressobj(wbits=31) if codec == GZIP else lz4.frame.LZ4FrameDecompressor()


def _snappy_blocks(data: bytes, *, is_strict: bool = False) -> Iterator[bytes]:
    if not data.startswith(_SNAPPY_FRAMES):
        yield data
        return
    at = _SNAPPY_FRAMES_FROM
    while at < len(data):
        size = int.from_bytes(data[at : at + 4], "big")
        if is_strict and at + 4 + size > len(data):
            raise EOFError
        yield data[at + 4 : at + 4 + size]
        at += 4 + size


def _unsnappy(data: bytes, size_max: int, *, is_strict: bool) -> bytes:
    blocks = []
    left = size_max
    for block in _snappy_blocks(data, is_strict=is_strict):
        try:
            blocks.append(_unsnappy_block(block, left))
        except MemoryError:
            raise _too_large_error(size_max) from None
        left -= len(blocks[-1])
    return b"".join(blocks)


def _unsnappy_block(block: bytes, size_max: int) -> bytes:
    """Raises MemoryError if the block declares more than `size_max` bytes, and RuntimeError if it is invalid."""
    import cramjam  # 1.5 MB, for a codec that only some of Kafka's clients use

    try:
        if cramjam.snappy.decompress_raw_len(block) > size_max:
            raise MemoryError
        return bytes(cramjam.snappy.decompress_raw(block))
    except cramjam.DecompressionError as error:
        raise RuntimeError(error) from None


def _invalid_error() -> CorruptBatch:
    return CorruptBatch("the records of a Kafka batch cannot be decompressed", field="batch.records")


def _too_large_error(size_max: int) -> CorruptBatch:
    return CorruptBatch(
        f"the records decompress to more than {size_max} bytes",
        field="batch.records",
        metadata={"raw_size_max": str(size_max)},
    )
