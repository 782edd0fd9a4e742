"""The cache and the read-ahead of cold reads."""

import asyncio
from random import Random
from unittest import mock

import pytest

from raftmq.common.ids import GroupId, LogIndex, Offset, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import build_entry
from raftmq.node.io_interfaces import LogAnchor
from raftmq.node.replica import idle_cache_release
from raftmq.node.tiering import segment_object
from raftmq.node.tiering.bucket import UNREAD_S, Bucket
from raftmq.testing.sim.world.object_store import SimObjectStore

GROUP = GroupId(1)
BLOCKS = 16
BLOCK_BYTES = 10_000
AHEAD = 6


async def run_inline(work):
    return work()


def entries_from(first: int):
    return [
        build_entry(
            previous_chain=LogAnchor().chain, index=LogIndex(at + 1), term=Term(1), kind=EntryKind.DATA, version=1,
            base_offset=Offset(at), count=1, log_tick=0, wall_ms=0, inline=b"", payload=bytes([at]) * BLOCK_BYTES,
        )
        for at in range(first, first + BLOCKS)
    ]  # fmt: skip


async def filled(cache_bytes: int, patch: pytest.MonkeyPatch):
    """Return a bucket with two segments, in which each block is one record."""
    patch.setattr(segment_object, "BLOCK_BYTES", 1)
    patch.setattr("raftmq.node.tiering.bucket.AHEAD", AHEAD)
    store = SimObjectStore(Random(0))
    bucket = Bucket(store, "c", run_inline, cache_bytes)
    segments = []
    for first in (0, BLOCKS):
        segment, content = segment_object.encode(LogAnchor(), entries_from(first), (), bytes(8))
        await bucket.put(GROUP, segment, content)
        segments.append(segment)
    store.requests.clear()

    async def read(offset: int, max_bytes: int) -> None:
        (batch,) = await bucket.batches(GROUP, segments[offset // BLOCKS :], Offset(offset), Offset(99), max_bytes)
        assert batch.payload == bytes([offset]) * BLOCK_BYTES
        await asyncio.gather(*bucket._loads_in_flight.values())

    return store, bucket, read


async def test_sequential_tiered_read_prefetches_and_downloads_each_block_once(monkeypatch: pytest.MonkeyPatch) -> None:
    store, bucket, read = await filled(30 * BLOCK_BYTES, monkeypatch)
    for offset in range(2 * BLOCKS):
        await read(offset, 1_000)
        indexes = 1 + (offset >= BLOCKS - 2 * AHEAD)
        assert store.requests["get"] == min(offset + 1 + AHEAD, 2 * BLOCKS) + indexes
        assert bucket.total <= 30 * BLOCK_BYTES


async def test_tiered_read_ahead_adapts_to_a_cache_that_keeps_being_shrunk(monkeypatch):
    store, bucket, read = await filled(99 * BLOCK_BYTES, monkeypatch)
    for offset in sorted([*range(2 * BLOCKS)] * 3):
        await read(offset, 1_000)
        bucket.shrink(7 * BLOCK_BYTES)
        assert bucket.total <= 7 * BLOCK_BYTES
    assert store.requests["get"] <= 2 * BLOCKS + 2 + AHEAD


def test_idle_node_releases_its_tier_cache_once_the_readers_have_gone(one):
    one.create()
    one.write()
    one.until_evicted()
    one.read()
    host = max(one.cluster.nodes.values(), key=lambda host: host.node_core.caches["tier_cache"].total)
    node = host.node_core
    cache = node.caches["tier_cache"]
    full = cache.total
    idle = idle_cache_release.IdleMemoryReleaser(int, lambda: None, [*node.caches.values()], pytest.fail)

    async def released():
        with mock.patch("asyncio.to_thread", run_inline), mock.patch.object(idle_cache_release, "KEPT_BYTES", 0):
            await idle.release()
        return cache.total

    assert one.cluster.finish(host.process, released()) == full
    one.wait(2 * UNREAD_S)
    assert one.cluster.finish(host.process, released()) < full / 2
    one.read()
    assert cache.total >= full


async def test_tiered_read_ahead_does_not_evict_itself_from_a_small_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    store, _, read = await filled(7 * BLOCK_BYTES, monkeypatch)
    for offset in range(2 * BLOCKS):
        await read(offset, 1_000)
    assert store.requests["get"] <= 2 * BLOCKS + 2


@pytest.mark.parametrize("configured", [80, 8_000])
async def test_tiered_reads_of_many_partitions_download_each_block_about_once(monkeypatch, configured):
    monkeypatch.setattr("raftmq.node.tiering.bucket.PIECE_BYTES_MIN", 1)
    bucket = Bucket(SimObjectStore(Random(0)), "c", run_inline, configured * BLOCK_BYTES)
    groups = [*map(GroupId, range(1, 21))]
    segment, content = segment_object.encode(LogAnchor(), entries_from(0), (), bytes(8))
    for group in groups:
        await bucket.put(group, segment, content)
    assert segment.blocks == 1
    for offset in range(BLOCKS):
        for group in groups:
            (batch,) = await bucket.batches(group, [segment], Offset(offset), Offset(99), 1_000)
            assert batch.payload == bytes([offset]) * BLOCK_BYTES
            if configured > 80:
                bucket.shrink(80 * BLOCK_BYTES)
    assert bucket.read_bytes < 1.5 * len(groups) * len(content)


async def test_concurrent_readers_of_a_tiered_record_share_one_download(monkeypatch: pytest.MonkeyPatch) -> None:
    store, _, read = await filled(30 * BLOCK_BYTES, monkeypatch)
    await asyncio.gather(*(read(3, 1) for _ in range(5)))
    assert store.requests["get"] == 2
