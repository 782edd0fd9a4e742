"""A partition evicts a segment only if its object is stored, and one lost object does not stop it."""

from __future__ import annotations

import pytest

from raftmq.node.tiering import layout
from tests.support.tiering import VALUES, TieredCluster

pytestmark = pytest.mark.extended


def test_tiered_partition_keeps_offloading_new_records_after_all_its_objects_are_lost(one: TieredCluster) -> None:
    for one.topic in ("other", "t"):
        one.create()
        one.write()
        one.until_evicted()
    one.cluster.checker.mute()
    evicted_below = one.leader.evicted_below
    for name in one.listed:
        del one.store.objects[layout.segment_key(one.client.cluster_id, one.group, name)]
    one.write()
    one.until_evicted(2 * len(VALUES) - 8)
    one.restart()
    one.delete_records(evicted_below)
    assert one.read() == (VALUES * 2)[evicted_below:]


def test_partly_deleted_segment_stays_on_local_disk_if_its_tiered_object_is_missing(
    one: TieredCluster, monkeypatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftmq.node.tiering.uploader.Uploader._evictable_segments", lambda *_: [])
        one.create()
        one.write()
        one.until(lambda: len(one.listed) > 2)
        segment = list(one.leader.machine.manifest.from_index(0))[1]
        one.cluster.checker.mute()
        one.delete_records(start := segment.next_offset - 1)
        one.until(lambda: one.leader.row.raft_start > segment.first_index)
        del one.store.objects[layout.segment_key(one.client.cluster_id, one.group, segment.name)]
    one.wait(15)
    assert one.leader.row.raft_start <= segment.last_index
    assert one.read() == VALUES[start:]
    one.delete_records(segment.next_offset)
    one.until_evicted()


def test_object_that_was_damaged_after_its_upload_is_stored_again_before_its_records_leave_the_disk(
    one: TieredCluster, monkeypatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftmq.node.tiering.uploader.Uploader._evictable_segments", lambda *_: [])
        one.create()
        one.write()
        one.until(lambda: len(one.listed) > 2)
        one.cluster.checker.mute()
        key = layout.segment_key(one.client.cluster_id, one.group, min(one.listed))
        intact = one.store.objects[key]
        one.store.objects[key] = intact[:40] + bytes([intact[40] ^ 1]) + intact[41:]
    one.until_evicted()
    assert one.store.objects[key] == intact
