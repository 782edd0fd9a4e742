"""Helpers that `node/broker/test_produce_and_fetch.py` shares with other tests."""

from __future__ import annotations

from raftmq.core.records.batch import partition_for_key


def keys_of(partition: int, count: int) -> list[bytes]:
    """`count` keys that belong to `partition` of three."""
    found = [key for key in (b"key-%d" % n for n in range(1000)) if partition_for_key(key, 3) == partition]
    return found[:count]
