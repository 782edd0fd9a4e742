"""The zstd codec through the package ``zstandard``, which nodes use. ``zstd_stdlib`` has the same interface."""

from __future__ import annotations

from collections.abc import Iterator

import zstandard

Error = zstandard.ZstdError
_SIZE_UNKNOWN = (zstandard.CONTENTSIZE_UNKNOWN, 2**64 - 1)


def compress(raw: bytes, level: int) -> bytes:
    return zstandard.ZstdCompressor(level=level).compress(raw)


def frame_parameters(frame: bytes) -> tuple[int, int, int | None]:
    """Return the dictionary id, the window size and the uncompressed size, if any, in a frame's header."""
    parameters = zstandard.get_frame_parameters(frame)
    return (
        parameters.dict_id,
        parameters.window_size,
        None if parameters.content_size in _SIZE_UNKNOWN else parameters.content_size,
    )


def frame_layout(frame: bytes) -> tuple[int, bool]:
    """Return the size of a valid frame's header, and whether a checksum follows the last block."""
    return zstandard.frame_header_size(frame), zstandard.get_frame_parameters(frame).has_checksum


def decompress(frame: bytes, raw_size: int, window_max: int) -> bytes:
    """Decompress exactly one frame into a buffer of `raw_size` bytes, so that a larger frame fails."""
    decompressor = zstandard.ZstdDecompressor(max_window_size=window_max)
    return decompressor.decompress(frame, max_output_size=raw_size, allow_extra_data=False)


def decompress_start(data: bytes, size_max: int, window_max: int) -> bytes:
    """Decompress at most `size_max` bytes of the first frame in `data`."""
    with zstandard.ZstdDecompressor(max_window_size=window_max).stream_reader(data) as stream:
        return stream.read(size_max)


def decompress_chunks(data: bytes, chunk_bytes: int, window_max: int) -> Iterator[bytes]:
    """Yield the content of the first frame in `data`, in chunks of at most `chunk_bytes`."""
    yield from zstandard.ZstdDecompressor(max_window_size=window_max).read_to_iter(data, write_size=chunk_bytes)
