"""Compression of a batch's records: one zstd frame (RFC 8878) or one lz4 frame, nothing before it and nothing after.

A few kilobytes can decompress to gigabytes, so sizes are never trusted. The batch's header declares the size. That
number is first checked against the limits and against the frame's own header, and decompression stops as soon as it is
exceeded. ``check_frame`` decompresses nothing: it walks the block headers to the end of the frame.
"""

from __future__ import annotations

from collections.abc import Iterator

import lz4.frame

from raftmq.errors import CorruptBatch, InvalidArgument, Unimplemented
from raftmq.v1 import types_pb2

try:
    from raftmq.core.records import zstd_zstandard as zstd
except ModuleNotFoundError:  # only raftmq-client is installed
    from raftmq.core.records import zstd_stdlib as zstd  # type: ignore[no-redef]

RAW_SIZE_MAX = 64 * 1024 * 1024
"""The maximum uncompressed size of a RecordSet in bytes, which a consumer must be able to hold in memory."""

BLOCKS_MAX = 65_536
"""The maximum number of blocks in a frame. Compressors fill blocks of 64 KiB or more, or end one at each flush. Walking
this many takes about 10 ms.
"""

ZSTD_LEVEL = 3
_ZSTD_RLE = 1
_ZSTD_RESERVED = 3
_KNOWN = (types_pb2.CODEC_ZSTD, types_pb2.CODEC_LZ4)


def codec_name(codec: int) -> str:
    """Return the codec's name for error messages."""
    return types_pb2.Codec.Name(codec) if codec in types_pb2.Codec.values() else f"codec {codec}"  # type: ignore[arg-type]


def compress(codec: types_pb2.Codec.ValueType, raw: bytes, zstd_level: int = ZSTD_LEVEL) -> bytes:
    """Compress `raw` into one frame whose header declares the uncompressed size."""
    if codec == types_pb2.CODEC_ZSTD:
        return zstd.compress(raw, zstd_level)
    assert codec == types_pb2.CODEC_LZ4, f"{codec_name(codec)} is not for compressing"
    return bytes(lz4.frame.compress(raw, store_size=True))


def check_frame(codec: int, payload: bytes, raw_size: int, field: str) -> None:
    """Check a compressed `payload` without decompressing it. It must be exactly one frame, or no reader accepts it.

    Raises InvalidArgument (a codec or a size that is not supported) and CorruptBatch, with their paths under `field`,
    the path of the batch.
    """
    _check_codec_and_size(codec, payload, raw_size, field)
    end = _zstd_frame_end(payload) if codec == types_pb2.CODEC_ZSTD else _lz4_frame_end(payload)
    if end != len(payload):
        if end is None:
            what = f"are not a whole frame of {codec_name(codec)} with at most {BLOCKS_MAX} blocks"
        else:
            what = (
                f"must be exactly one compressed frame, but {len(payload) - end} bytes follow the frame of {end} bytes"
            )
        raise CorruptBatch(f"the records {what}", field=f"{field}.records")


def _check_codec_and_size(codec: int, payload: bytes, raw_size: int, field: str) -> None:
    """Check the codec and the uncompressed size, and that the compressed frame's header declares the same size, if any.
    Raises InvalidArgument for an unsupported codec or size, and CorruptBatch for a bad frame header.
    """
    if codec not in _KNOWN:
        raise InvalidArgument(
            f"{codec_name(codec)} is not a supported compression format", field=f"{field}.header.codec"
        )
    if not 1 <= raw_size <= RAW_SIZE_MAX:
        raise InvalidArgument(
            f"the uncompressed size must be between 1 and {RAW_SIZE_MAX} bytes, not {raw_size}",
            field=f"{field}.header.raw_size",
        )
    declared = (
        _zstd_declared_size(payload, field) if codec == types_pb2.CODEC_ZSTD else _lz4_declared_size(payload, field)
    )
    if declared is not None and declared != raw_size:
        raise CorruptBatch(
            f"the batch header says {raw_size} bytes before compression, but the compressed frame says {declared}",
            field=f"{field}.header.raw_size",
        )


def inflate(codec: int, payload: bytes, raw_size: int) -> bytes:
    """Decompress `payload` to exactly `raw_size` bytes, using little more memory than that.

    Raises Unimplemented for a codec of a newer version, and CorruptBatch unless `payload` is exactly one frame of that
    size.
    """
    if codec not in _KNOWN:
        raise Unimplemented(f"records compressed with {codec_name(codec)} cannot be read by this version")
    try:
        _check_codec_and_size(codec, payload, raw_size, "batch")
    except InvalidArgument as error:
        raise CorruptBatch(error.message, field=error.field) from None
    try:
        raw = _unzstd(payload, raw_size) if codec == types_pb2.CODEC_ZSTD else _unlz4(payload, raw_size)
    except zstd.Error, RuntimeError, EOFError, MemoryError:
        raise CorruptBatch(
            f"the records are not one complete {codec_name(codec)} frame that decompresses to {raw_size} bytes",
            field="batch.records",
        ) from None
    if len(raw) != raw_size:
        raise CorruptBatch(
            f"the batch header says {raw_size} bytes before compression, but there are "
            f"{'more' if len(raw) > raw_size else len(raw)}",
            field="batch.header.raw_size",
        )
    return raw


def _zstd_declared_size(payload: bytes, field: str) -> int | None:
    """Return the uncompressed size that a zstd frame declares, or None if it declares none."""
    try:
        dictionary_id, window_size, raw_size = zstd.frame_parameters(payload)
    except zstd.Error:
        raise CorruptBatch("the records do not begin with a zstd frame", field=f"{field}.records") from None
    if dictionary_id:
        raise CorruptBatch("the zstd frame needs a dictionary, which is not supported", field=f"{field}.records")
    if window_size > RAW_SIZE_MAX:
        # A reader would have to allocate it before it sees the first byte.
        raise CorruptBatch(
            f"the zstd frame needs a window of {window_size} bytes, but the limit is {RAW_SIZE_MAX}",
            field=f"{field}.records",
        )
    return raw_size


def _lz4_declared_size(payload: bytes, field: str) -> int | None:
    """Return the uncompressed size that an lz4 frame declares, or None if it declares none."""
    try:
        frame = lz4.frame.get_frame_info(payload)
    except RuntimeError:
        frame = {"skippable": True}
    if frame["skippable"]:
        raise CorruptBatch("the records do not begin with an lz4 frame", field=f"{field}.records")
    return int(frame["content_size"]) or None


def _zstd_frame_end(payload: bytes) -> int | None:
    """Return where the first zstd frame ends (RFC 8878, section 3.1.1), or None if it is truncated or invalid."""
    (at, has_checksum), size = zstd.frame_layout(payload), len(payload)
    for _ in range(BLOCKS_MAX):
        if at + 3 > size:
            return None
        header = payload[at] | payload[at + 1] << 8 | payload[at + 2] << 16
        kind = header >> 1 & 3
        if kind == _ZSTD_RESERVED:
            return None
        at += 3 + (1 if kind == _ZSTD_RLE else header >> 3)
        if header & 1:
            at += 4 if has_checksum else 0
            return at if at <= size else None
    return None


def _lz4_frame_end(payload: bytes) -> int | None:
    """Return where the first lz4 frame ends (LZ4 Frame Format 1.6), or None if it is truncated."""
    flags = payload[4]
    size = len(payload)
    has_dictionary, has_checksum, has_size, has_block_checksums = (flags >> bit & 1 for bit in (0, 2, 3, 4))
    at = 7 + 8 * has_size + 4 * has_dictionary
    for _ in range(BLOCKS_MAX + 1):
        if at + 4 > size:
            return None
        block = int.from_bytes(payload[at : at + 4], "little") & 0x7FFF_FFFF  # the highest bit: not compressed
        at += 4
        if not block:
            at += 4 * has_checksum
            return at if at <= size else None
        at += block + 4 * has_block_checksums
    return None


def _unzstd(payload: bytes, raw_size: int) -> bytes:
    """Decompress a zstd frame into a buffer of `raw_size` bytes, so that a larger frame fails."""
    return zstd.decompress(payload, raw_size, RAW_SIZE_MAX)


def is_one_zstd_frame(data: bytes) -> bool:
    """Return whether `data` is a whole zstd frame and nothing else, without decompressing it."""
    try:
        zstd.frame_parameters(data)
        return _zstd_frame_end(data) == len(data)
    except zstd.Error:
        return False


def unzstd_first_frame(data: bytes, size_max: int = RAW_SIZE_MAX) -> bytes:
    """Decompress the first zstd frame in `data` to at most `size_max` + 1 bytes. Raises RuntimeError, as lz4 does."""
    try:
        return zstd.decompress_start(data, size_max + 1, RAW_SIZE_MAX)
    except zstd.Error as error:
        raise RuntimeError(error) from None


def unzstd_chunks(data: bytes, chunk_bytes: int) -> Iterator[bytes]:
    """Yield the content of the zstd frame in `data` in chunks. Raises RuntimeError, as lz4 does."""
    try:
        yield from zstd.decompress_chunks(data, chunk_bytes, RAW_SIZE_MAX)
    except zstd.Error as error:
        raise RuntimeError(error) from None


def _unlz4(payload: bytes, raw_size: int) -> bytes:
    """Decompress an lz4 frame to at most `raw_size` + 1 bytes. The frame must end where the payload does."""
    decompressor = lz4.frame.LZ4FrameDecompressor()
    raw = bytes(decompressor.decompress(payload, max_length=raw_size + 1))
    if len(raw) <= raw_size and (not decompressor.eof or decompressor.unused_data):
        raise EOFError("the lz4 frame is truncated or is followed by extra bytes")
    return raw
