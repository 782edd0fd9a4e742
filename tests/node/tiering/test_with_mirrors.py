"""Tiered topics as the source and as the destination of a mirror."""

import asyncio

import pytest

from raftmq.mirror.destination import Destination
from raftmq.mirror.promotion import wait_until_complete
from raftmq.testing.sim.world.object_store import StoreFaults
from tests.support.mirrored_copies import COPY, mirror, mirrored_topic
from tests.support.mirrors import TOPIC, read, records_at
from tests.support.tiering import VALUES, new_cluster

pytestmark = pytest.mark.extended


def test_mirror_waits_for_the_object_store_and_skips_no_evicted_record(start):
    source = start(new_cluster(1), TOPIC)
    source.create()
    source.write()
    source.until_evicted()
    source.restart()
    client = source.client

    async def copy():
        source.store.faults = StoreFaults(is_down=True)
        running = asyncio.create_task(mirror(client, skip_deleted=True).run())
        await asyncio.sleep(120)
        assert await read(client, COPY) == []
        source.store.faults = StoreFaults()
        assert await wait_until_complete(Destination(client), [COPY], 60)
        running.cancel()
        await asyncio.wait([running])

    source.do(copy())
    assert source.do(read(client, COPY)) == list(enumerate(VALUES))
    assert not source.do(client.admin.describe_topic(COPY)).tiered


def test_tiered_mirror_keeps_its_offset_gaps_through_promotion_and_eviction(start):
    standby = start(new_cluster(1), COPY)
    client = standby.client
    offsets = range(5, 900, 3)
    topic = standby.do(mirrored_topic(client, records_at(*offsets, end=1_000)))
    standby.do(client.admin.alter_topic(COPY, tiered=True, local_retention_bytes=1))
    standby.do(Destination(client).promote(topic.name))
    standby.write()
    standby.until_evicted(1_000)
    standby.restart()
    copied = [(offset, b"%d" % offset) for offset in offsets]
    assert standby.do(read(client, COPY)) == [*copied, *enumerate(VALUES, 1_000)]
