"""Queues whose backlog is in an object store that is slow, down or returns corrupt data."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.node.monitoring.queue_ages import QueueAges
from raftmq.settings import QueueSettings
from raftmq.testing.sim.world.object_store import StoreFaults
from tests.support.tiering import CONFIG, VALUES, TieredCluster, new_cluster

pytestmark = pytest.mark.extended

LEASE_MS = 300
KINDS: dict[str, tuple[dict[str, Any], Callable[[int], dict[str, Any]]]] = {
    "plain": ({}, lambda _: {}),
    "fair": ({"fair_by": "key"}, lambda number: {"key": b"%d" % (number // 10)}),
    "priorities": ({}, lambda number: {"priority": number % 3}),
    "ordered": ({"ordered_by_key": True}, lambda number: {"key": b"%d" % (number % 4)}),
    "delayed": ({"delay_ms": 15_000}, lambda _: {}),
}


def cold_queue(one: TieredCluster, settings: dict[str, Any], options: Callable[[int], dict[str, Any]]) -> None:
    """Make a queue whose messages are enqueued, evicted and in no cache. A second delivery makes a dead letter."""
    one.create()
    group = QueueSettings(start="earliest", deliveries_max=1, at_expiry="park", message_ttl_ms=10**8, **settings)
    one.do(one.client.queues.set_group("t", "q", group))
    one.write(options=options)
    one.until_evicted()
    one.until(lambda: state_of(one).frontier == len(VALUES))
    one.restart()


def state_of(one: TieredCluster):
    (state,) = one.leader.machine.queues.groups.values()
    return state


def drain(one: TieredCluster, **options: Any) -> asyncio.Task[list[tuple[bytes, int]]]:
    async def work() -> list[tuple[bytes, int]]:
        received = []
        async with one.client.queue("t", "q", lease_ms=LEASE_MS, unavailable_timeout_ms=900_000, **options) as worker:
            while len(received) < len(VALUES):
                if (message := await worker.get(1_000)) is not None:
                    received.append((message.value, message.attempt))
                    await message.ack()
        return received

    return one.cluster.spawn(one.process, work())


@pytest.mark.quick
@pytest.mark.parametrize("kind", KINDS)
def test_tiered_messages_are_loaded_from_a_slow_store_before_they_are_leased(one: TieredCluster, kind: str) -> None:
    cold_queue(one, *KINDS[kind])
    one.store.latency_s = 6 if kind == "plain" else 1
    draining = drain(one, prefetch=4)
    one.until(draining.done, 300)
    assert sorted(draining.result()) == [(value, 1) for value in VALUES]
    assert state_of(one).counters[QueueCounter.DELIVERED] == len(VALUES), "no lease was given back"


@pytest.mark.parametrize(
    ("faults", "seconds"),
    [(StoreFaults(is_down=True), 600), (StoreFaults(hangs=1.0), 20), (StoreFaults(altered_reads=1.0), 20)],
)
def test_object_store_outage_uses_up_no_delivery_attempt(one: TieredCluster, faults: StoreFaults, seconds: int) -> None:
    cold_queue(one, *KINDS["plain"])
    one.store.faults = faults
    draining = drain(one)
    one.wait(seconds)
    counters = state_of(one).counters
    assert counters[QueueCounter.DELIVERED] < 10, "only the block that was read at the start is leased"
    one.store.faults = StoreFaults()
    one.until(draining.done)
    assert draining.result() == [(value, 1) for value in VALUES]


def test_message_requeued_because_its_tiered_storage_download_is_slow_uses_up_no_delivery_attempt(
    one: TieredCluster,
) -> None:
    cold_queue(one, {"ordered_by_key": True}, lambda _: {"key": b"k"})
    one.store.latency_s = 1
    draining = drain(one, key_run_max=10, prefetch=10)
    one.until(draining.done, 300)
    assert draining.result() == [(value, 1) for value in VALUES]
    assert state_of(one).counters[QueueCounter.RELEASED]


def test_age_of_a_tiered_message_is_known_while_the_object_store_hangs(one: TieredCluster) -> None:
    cold_queue(one, *KINDS["plain"])
    one.store.faults = StoreFaults(hangs=1.0)
    (node,), segment = one.cluster.nodes.values(), one.leader.manifest.segment_containing(15)
    ages = QueueAges(node.core.replicas, node.core.local_partitions)
    key = (1, one.group)
    backlog = SimpleNamespace(oldest=15, unread_from=15, due_ms=0)
    wall_ms = segment.last_wall_ms + 60_000
    one.cluster.finish(node.process, ages.refresh({key: backlog}, wall_ms))
    assert 60_000 <= ages.age_ms(key, backlog, wall_ms) <= wall_ms - segment.first_wall_ms


def test_tiered_objects_of_a_consumed_backlog_are_deleted(one: TieredCluster) -> None:
    cold_queue(one, {"retention": "delete_on_ack"}, lambda _: {})
    assert one.segments
    one.until(drain(one).done)
    one.until(lambda: not one.segments)


def test_tiered_read_ahead_for_a_slow_worker_is_not_downloaded_again(start, monkeypatch) -> None:
    monkeypatch.setattr("raftmq.node.queues.record_cache.IDLE_S", 1)
    one = start(new_cluster(1, CONFIG.model_copy(update={"cache_bytes": 0})))
    one.create()
    one.write()
    one.until_evicted()
    one.restart()
    one.do(one.client.queues.set_group("t", "q", QueueSettings(lease_ms=600_000)))
    received = one.do(one.client.queues.receive("t", "q", wait_ms=3_000))
    one.wait(10)
    bucket = one.cluster.node_cores[0].tiering.bucket
    downloaded = bucket.read_bytes
    received += one.do(one.client.queues.receive("t", "q", 100, wait_ms=3_000))
    assert [message.value for message in received] == VALUES
    assert 0 < downloaded == bucket.read_bytes
