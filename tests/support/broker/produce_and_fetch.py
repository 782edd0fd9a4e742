"""Finds keys that hash to a given partition."""

from __future__ import annotations

from raftmq.core.records.batch import partition_for_key


def keys_of(partition: int, count: int) -> list[bytes]:
    """Return `count` keys that hash to `partition` in a topic with three partitions."""
    found = [key for key in (b"key-%d" % n for n in range(1000)) if partition_for_key(key, 3) == partition]
    return found[:count]
