"""A standby that is promoted after a year applies the time limits that the manual lists."""

from __future__ import annotations

import pytest

from raftmq.mirror.destination import Destination
from raftmq.settings import QueueSettings
from tests.support.mirrored_copies import COPY, catch_up
from tests.support.mirrors import TOPIC
from tests.support.tiering import VALUES, TieredCluster, new_cluster

pytestmark = pytest.mark.extended

DAY_MS = 86_400_000
LIMIT_MS = 400 * DAY_MS
COPIED_ON_DAY = 365


@pytest.mark.parametrize(
    ("topic", "queue", "time_field", "left_by_day"),
    [
        ({"retention_ms": LIMIT_MS}, None, None, {401: 3, 766: 0}),
        ({"retention_ms": LIMIT_MS, "tiered": True, "local_retention_ms": DAY_MS}, None, None, {401: 3, 766: 0}),
        ({}, {"message_ttl_ms": LIMIT_MS}, None, {401: 3, 766: 0}),
        ({}, {}, "expires_at_ms", {399: 3, 401: 0}),
        ({}, {}, "deliver_at_ms", {399: 0, 401: 3}),
        ({"cleanup_policy": "compact", "delete_retention_ms": LIMIT_MS}, None, None, {401: 3}),
    ],
    ids=["retention", "tiered", "queue TTL", "own expiry time", "scheduled delivery", "tombstones"],
)
def test_mirror_restarts_retention_for_copied_records_but_keeps_their_expiry_and_delivery_times(
    topic, queue, time_field, left_by_day
):
    one = TieredCluster(new_cluster(1), TOPIC)
    clock = one.cluster.nodes[1].clock
    began = clock.wall_ms()

    def skip_to(day):
        clock.jump((began + day * DAY_MS - clock.wall_ms()) * 1_000)
        one.wait(5)

    def count():
        if queue is None:
            return len(one.read())
        found = one.do(one.client.queues.receive(COPY, "q", 10, wait_ms=1_000, lease_ms=1_000))
        return len(found)

    try:
        one.cluster.checker.mute()
        groups = {} if queue is None else {"q": QueueSettings(**queue)}
        one.create(**{"tiered": False, "local_retention_bytes": 0, "queue_groups": groups} | topic)
        times = {time_field: began + LIMIT_MS} if time_field else {}
        one.write([None] * 3 if "cleanup_policy" in topic else VALUES[:3], lambda at: {"key": b"%d" % at} | times)
        skip_to(COPIED_ON_DAY)
        one.do(catch_up(one.client))
        one.do(Destination(one.client).promote(COPY))
        one.topic = COPY
        for day, left in left_by_day.items():
            skip_to(day)
            assert (day, count()) == (day, left)
    finally:
        one.cluster.close()
