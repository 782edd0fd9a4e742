"""A RocksDB range scan that never holds the GIL for long, however many deleted keys lie between the live ones.

RocksDB steps over deleted rows one by one until it has compacted them away, and the binding holds the GIL for a whole
``seek`` or ``next``. Rewriting the keys of a compacted topic leaves long runs of such rows. The cursors here give up
after ``SKIPS_MAX`` of them. RocksDB does not report where it gave up, so the scan continues in windows of the key
space: a window is halved when it holds too many deleted rows, and doubled when it was read to its end.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.node.storage.keys import Family
from raftmq.node.storage.rocksdb_wrapper import Cursor, Database, Row, TooManySkips

SKIPS_MAX = 4_096
"""Deleted and replaced rows that one step may pass. That takes about a millisecond."""
_WINDOW_KEY_BYTES = 17
"""Windows are measured on this prefix of a key: the generation, the kind of row and an offset."""


def bounded_scan(database: Database, family: Family, begin: bytes, end: bytes) -> Iterator[Row]:
    """Yield the key-value pairs in [`begin`, `end`) in key order. Raises StorageError.

    The rows are a snapshot taken by this call, up to the first long run of deleted rows. Later rows may be newer.
    """
    return _scan_in_windows(database, family, database.cursor(family, begin, end, skips_max=SKIPS_MAX), begin, end)


def _scan_in_windows(database: Database, family: Family, cursor: Cursor, position: bytes, end: bytes) -> Iterator[Row]:
    window_end = end
    width = SKIPS_MAX
    while True:
        try:
            for row in cursor:
                position = row[0] + b"\0"
                yield row
        except TooManySkips:
            width //= 2
        else:
            if window_end == end:
                return
            position, width = window_end, 2 * width
        finally:
            database.release(cursor)
        width = max(width, 1)
        window_end = _advance_key(position, width, end)
        # The narrowest window has no limit, so that the scan always makes progress.
        cursor = database.cursor(family, position, window_end, skips_max=SKIPS_MAX if width > 1 else 0)


def _advance_key(key: bytes, distance: int, end: bytes) -> bytes:
    """Return the key that lies `distance` after `key`, or `end` if that comes first."""
    number = int.from_bytes(key[:_WINDOW_KEY_BYTES].ljust(_WINDOW_KEY_BYTES, b"\0")) + distance
    return end if number >> 8 * _WINDOW_KEY_BYTES else min(end, number.to_bytes(_WINDOW_KEY_BYTES))
