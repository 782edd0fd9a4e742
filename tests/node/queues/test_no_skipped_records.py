"""With default settings, neither queues nor consumer groups pass over a record. The time is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count

import pytest

from raftmq import NewRecord, QueueSettings
from raftmq.errors import PreconditionFailed
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

MAINTAINED_S = 20
"""Retention and compaction have certainly run by then."""
_numbers = count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as started:
        yield started


@pytest.fixture
def run(cluster):
    """Run ``scenario(client, topic)`` on a new topic with one partition."""

    def run(scenario, **settings):
        async def main():
            topic = f"topic-{next(_numbers)}"
            async with cluster.grpc() as client:
                await client.admin.create_topic(topic, partitions=1, **settings)
                await scenario(client, topic)

        cluster.run(main(), 600)

    return run


async def send(client, topic, *values, key=None):
    async with client.producer(topic) as producer:
        for value in values:
            await producer.send(b"%d" % value, key=key or b"%d" % value)


async def take(client, topic, most=1_000, verdict="ack", group="work"):
    messages = await client.queues.receive(topic, group, most)
    if messages and verdict:
        await client.queues.settle(topic, group, [message.token for message in messages], verdict)
    return [int(message.value) for message in messages]


async def log_start(client, topic):
    (bounds,) = await client.list_offsets(topic)
    return bounds.log_start_offset


def compacted_before(cluster, topic):
    group = cluster.sim.node_cores[0].controller.image.topics[topic].partitions[0].group
    (leader,) = cluster.sim.serving_leaders(group)
    return leader.core.replicas.groups[group].machine.uncompacted_from


@pytest.mark.quick
def test_seek_and_new_queue_deliver_the_compacted_part_of_a_topic(cluster, run) -> None:
    async def scenario(client, topic):
        await send(client, topic, 1, 2, key=b"changed")
        await send(client, topic, 3, 4)
        await asyncio.sleep(MAINTAINED_S)
        assert compacted_before(cluster, topic) == 4
        await client.queues.set_group(topic, "work")
        assert await take(client, topic) == [2, 3, 4]
        assert await client.queues.seek(topic, "work", "earliest") == {0: 0}
        assert await take(client, topic) == [2, 3, 4]

    run(scenario, cleanup_policy="compact", max_compaction_lag_ms=1_000)


def test_dead_letter_from_the_compacted_part_outlives_its_key_and_does_not_stop_compaction(cluster, run) -> None:
    async def scenario(client, topic):
        await send(client, topic, 1, key=b"changed")
        await asyncio.sleep(MAINTAINED_S)
        await client.queues.set_group(topic, "work")
        assert await take(client, topic, verdict="park") == [1]
        await send(client, topic, 2, key=b"changed")
        assert await take(client, topic) == [2]
        await asyncio.sleep(2 * MAINTAINED_S)
        assert compacted_before(cluster, topic) == 2
        await client.queues.redrive(topic, "work")
        assert await take(client, topic) == [1]

    run(scenario, cleanup_policy="compact", max_compaction_lag_ms=1_000)


@pytest.fixture
def default_retention(cluster, monkeypatch):
    for core in cluster.sim.node_cores:
        policy = replace(core.controller._configured_topic_policy, retention_ms=5_000)
        monkeypatch.setattr(core.controller, "_configured_topic_policy", policy)


def test_default_retention_spares_the_messages_of_a_queue_that_was_added_later(run, default_retention) -> None:
    async def scenario(client, topic):
        await client.queues.set_group(topic, "work", QueueSettings(lease_ms=15_000))
        await send(client, topic, *range(6))
        assert await take(client, topic, 2) == [0, 1]
        assert await take(client, topic, 1, verdict=None) == [2]
        await asyncio.sleep(2 * MAINTAINED_S)
        assert 2 <= await log_start(client, topic) <= 3
        assert await take(client, topic) == [2, 3, 4, 5]
        await asyncio.sleep(MAINTAINED_S)
        assert await log_start(client, topic) == 6

    run(scenario)


@pytest.mark.quick
def test_delete_on_ack_waits_for_a_consumer_group_only_while_it_has_members(run) -> None:
    async def scenario(client, topic):
        async with client.consumer(topic, group=topic, commit="manual") as member:
            await send(client, topic, 0)
            assert (await anext(member)).offset == 0
            await member.commit()
            await send(client, topic, 1, 2)
            assert await take(client, topic) == [0, 1, 2]
            await asyncio.sleep(MAINTAINED_S)
            assert await log_start(client, topic) == 1
        await asyncio.sleep(MAINTAINED_S)
        assert await log_start(client, topic) == 3

    run(scenario, queue_groups={"work": QueueSettings(retention="delete_on_ack")})


def test_seek_keeps_the_dead_letters_before_its_position_after_their_records_have_left_the_log(run) -> None:
    async def scenario(client, topic):
        await send(client, topic, *range(4))
        assert await take(client, topic, 1, "park") == [0]
        assert await take(client, topic, 2) == [1, 2]
        await asyncio.sleep(MAINTAINED_S)
        assert await log_start(client, topic) == 3
        assert await take(client, topic, 1, "park") == [3]
        await client.queues.seek(topic, "work", 3)
        (counts,) = (await client.queues.describe_group(topic, "work"))[1]
        assert (counts.parked, counts.done, counts.backlog) == (1, 0, 2)
        assert await take(client, topic) == [3]
        await client.queues.redrive(topic, "work")
        assert await take(client, topic) == [0]

    run(scenario, queue_groups={"work": QueueSettings(retention="delete_on_ack")})


def test_partitions_are_added_only_while_ordered_queues_have_nothing_to_deliver(run) -> None:
    async def scenario(client, topic):
        await send(client, topic, 1, 2, key=b"account")
        (first,) = await client.queues.receive(topic, "work", 1)
        for unfinished in (2, 1):
            with pytest.raises(PreconditionFailed, match=f"work is ordered by key and has {unfinished} unfinished"):
                await client.admin.alter_topic(topic, partitions=2)
            await client.queues.settle(topic, "work", [first.token], "ack")
        assert await take(client, topic, verdict="park") == [2]
        assert len((await client.admin.alter_topic(topic, partitions=2)).partitions) == 2

    run(scenario, queue_groups={"work": QueueSettings(ordered_by_key=True), "unordered": QueueSettings()})


def test_queue_at_latest_gets_what_follows_its_creation_although_the_leader_is_slow(cluster, run, monkeypatch) -> None:
    for core in cluster.sim.node_cores:
        monkeypatch.setattr(core.queue_maintenance, "_groups_of", lambda _: None)

    async def scenario(client, topic):
        await send(client, topic, 1)
        await client.queues.set_group(topic, "work", QueueSettings(start="latest"))
        await send(client, topic, 2)
        assert await take(client, topic) == [2]

    run(scenario)


def test_chosen_ids_and_processed_keys_last_for_the_window_whatever_the_counts(run) -> None:
    async def scenario(client, topic):
        async def is_duplicate(message_id):
            (receipt,) = await client.send_once(topic, [NewRecord(b"0")], message_id=message_id)
            return receipt.duplicate

        async def acknowledge(key):
            (message,) = await client.queues.receive(topic, "work", 1)
            await client.queues.settle(topic, "work", [message.token], "ack", processed_keys=[key])

        await asyncio.sleep(2)
        ids = [f"{prefix}{number}" for number in range(4) for prefix in ("invoice-", "raftmq:")]
        assert not any([await is_duplicate(message_id) for message_id in ids])
        assert [await is_duplicate(at) for at in ("invoice-0", "raftmq:3", "raftmq:0")] == [True, True, False]
        for key in (b"a", b"b", b"c"):
            await acknowledge(key)
        assert len(await client.queues.find_processed(topic, "work", [b"a", b"b", b"c"])) == 3
        await asyncio.sleep(MAINTAINED_S)
        await acknowledge(b"d")
        assert not await is_duplicate("invoice-0")
        assert len(await client.queues.find_processed(topic, "work", [b"a", b"b", b"c", b"d"])) == 2

    groups = {"work": QueueSettings(processed_keys_max=2)}
    run(scenario, message_id_window_count=2, message_id_window_ms=10_000, queue_groups=groups)


@pytest.mark.parametrize("position", ["earliest", 0, datetime.fromtimestamp(1, UTC)], ids=str)
def test_seek_back_keeps_the_unfinished_messages_that_have_left_the_log(run, position) -> None:
    async def scenario(client, topic):
        async with client.producer(topic) as producer:
            await producer.send(b"0", deliver_at_ms=client.time_ms() + 100_000)
        await send(client, topic, 1, 2)
        assert await take(client, topic, 1, verdict=None) == [1]
        assert await take(client, topic) == [2]
        await asyncio.sleep(MAINTAINED_S)
        assert await log_start(client, topic) == 3
        await client.queues.seek(topic, "work", position)
        assert await take(client, topic) == [1]
        await asyncio.sleep(100)
        assert await take(client, topic) == [0]

    run(scenario, queue_groups={"work": QueueSettings(retention="delete_on_ack", lease_ms=90_000)})


def test_delete_on_ack_waits_for_a_share_group_only_while_it_fetches(run) -> None:
    async def scenario(client, topic):
        await send(client, topic, *range(5))
        assert len(await take(client, topic)) == 5
        for number in range(3):
            assert await take(client, topic, 1, group="audit") == [number]
            await asyncio.sleep(MAINTAINED_S)
        assert await log_start(client, topic) == 3
        await asyncio.sleep(2 * MAINTAINED_S)
        assert await log_start(client, topic) == 5

    run(scenario, queue_groups={"work": QueueSettings(retention="delete_on_ack"), "audit": QueueSettings(kind="share")})


def test_default_retention_spares_a_declared_amqp_queue_and_a_dead_letter_topic(cluster, run, default_retention):
    async def scenario(client, topic):
        await client.admin.create_topic("failed", partitions=1)
        await client.admin.create_topic("plain", partitions=1)
        await client.queues.set_group(
            "plain", "work", QueueSettings(dead_letter_topic="failed", dead_letter_remove=True)
        )
        await send(client, "plain", 1)
        assert await take(client, "plain", verdict="park") == [1]
        async with cluster.amqp(1) as amqp:
            await amqp.declare(topic)
            await amqp.publish(topic, b"2", delivery_mode=2)
        await asyncio.sleep(MAINTAINED_S)
        assert [await log_start(client, name) for name in ("plain", "failed", topic)] == [1, 0, 0]

    run(scenario)


def test_preview_of_a_policy_counts_what_transient_queues_would_drop(cluster, run) -> None:
    async def scenario(client, _):
        async with cluster.amqp(1) as amqp:
            await amqp.declare("ticks", lasts=False)
            for _ in range(5):
                await amqp.publish("ticks", b"tick")
            for keys, removed in (('"max-length": 2', 3), ('"max-length": 2, "overflow": "reject-publish"', 0)):
                policy = {"name": "short", "pattern": "^ticks$", "definition": f"{{{keys}}}", "apply_to": "queues"}
                assert (await client.plans.make(set_policy={"policy": policy})).removed_records == removed

    run(scenario)
