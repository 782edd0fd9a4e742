"""The overflow policies of queue groups, and the limits on workers, on real nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, cast

import pytest
from grpc import aio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.v1 import queue_pb2, queue_pb2_grpc
from tests.integration.workload import until
from tests.support.integration.queue_rules import (
    GROUP,
    LONG_MS,
    alter,
    counts,
    create_filled_queue,
    fail,
    messages,
    take,
)

pytestmark = pytest.mark.integration

PRIORITIES = (9, 0, 5, 0, 9, 1)
PARKED = 6


async def test_queue_group_over_its_depth_limit_drops_messages_by_overflow_policy(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client, asyncio.TaskGroup() as rules:
        rules.create_task(check_drop_lowest_priority(client))
        rules.create_task(check_sampling(client))
        rules.create_task(check_byte_limit(client))
        rules.create_task(check_age_limit(client))


async def until_overflowed(client: Client, name: str, least: int) -> None:
    async def lost() -> bool:
        return (await counts(client, name)).overflowed >= least

    await until(lost)


async def remaining_values(client: Client, name: str, count: int) -> list[bytes]:
    """Receive the group's remaining `count` messages, and return their values."""
    found: list[bytes] = []
    while len(found) < count:
        found += [message.record.value for message in await messages(client, name, count, wait_ms=20_000)]
    assert await messages(client, name, 10) == []
    return found


async def check_drop_lowest_priority(client: Client) -> None:
    await create_filled_queue(client, "urgent", [], max_depth_records=3, overflow="drop_lowest_priority")
    async with client.producer("urgent") as producer:
        for priority in PRIORITIES:
            await producer.send(b"%d" % priority, partition=0, priority=priority)
    await until_overflowed(client, "urgent", 3)
    assert await remaining_values(client, "urgent", 3) == [b"9", b"9", b"5"]


async def check_sampling(client: Client) -> None:
    values = [b"%d" % number for number in range(40)]
    await create_filled_queue(client, "samples", values, max_depth_records=10, overflow="sample", sample_one_in=8)
    await until_overflowed(client, "samples", 30)  # in one step or in many: so many it is in the end
    kept = await remaining_values(client, "samples", 10)
    assert set(values[-5:]) < set(kept), "the newest"
    assert set(kept) - set(values[-10:]), "and a sample of the others"


async def check_byte_limit(client: Client) -> None:
    values = [b"%d" % number + b"." * 10_000 for number in range(8)]
    await create_filled_queue(client, "large", values, max_depth_bytes=25_000, overflow="drop_oldest")
    await until_overflowed(client, "large", 6)
    assert await remaining_values(client, "large", 2) == values[-2:]


async def check_age_limit(client: Client) -> None:
    await create_filled_queue(client, "stale", [b"0", b"1"], max_depth_age_ms=500, overflow="drop_oldest")
    await until_overflowed(client, "stale", 2)
    await alter(client, "stale")
    async with client.producer("stale") as producer:
        await producer.send(b"new", partition=0)
    assert await remaining_values(client, "stale", 1) == [b"new"]


async def test_dead_letters_are_redriven_no_faster_than_asked(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await create_filled_queue(client, "letters", [b"%d" % number for number in range(PARKED)], attempts_max=1)
        await fail(client, "letters", await take(client, "letters", PARKED))
        (driven,) = await client.queues.redrive("letters", GROUP, rate_per_s=1, timeout_ms=2_500)
        assert driven.matched == PARKED
        assert 1 <= driven.redriven < PARKED
        assert driven.remaining == PARKED - driven.redriven == (await counts(client, "letters")).parked


async def test_grpc_queue_stream_respects_credit_and_accepts_extend_release_dead_letter_and_ack(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await create_filled_queue(
            client, "streams", [b"%d" % number for number in range(5)], attempts_max=9, backoff_first_ms=1
        )
        async with aio.insecure_channel(cluster.bootstrap.split(",")[0]) as channel:
            stream: Any = cast(Any, queue_pb2_grpc.QueueStub(channel)).Work(timeout=80)
            subscription = queue_pb2.ReceiveRequest(topic="streams", group=GROUP, partition=0)
            await stream.write(queue_pb2.WorkRequest(subscription=subscription))

            async def more(count: int) -> list[queue_pb2.QueueMessage]:
                credit = queue_pb2.WorkCredit(messages=count, bytes=2**20)
                await stream.write(queue_pb2.WorkRequest(credit=credit))
                found: list[queue_pb2.QueueMessage] = []
                while len(found) < count:
                    found += (await stream.read()).messages.messages
                assert len(found) == count
                return found

            async def say(**verdict: Any) -> Sequence[queue_pb2.VerdictFailure]:
                await stream.write(queue_pb2.WorkRequest(correlation_id=1, **verdict))
                answer = (await stream.read()).verdict
                assert answer.correlation_id == 1, "no message comes that there is no credit for"
                return list(answer.failures)

            first, second, third = await more(3)
            named: dict[str, Any] = {"topic": "streams", "group": GROUP}
            extend = queue_pb2.ExtendRequest(**named, tokens=[first.token])
            extend.lease.FromMilliseconds(LONG_MS)
            assert await say(extend=extend) == []
            assert await say(release=queue_pb2.ReleaseRequest(**named, tokens=[second.token])) == []
            assert await say(park=queue_pb2.ParkRequest(**named, tokens=[third.token], reason="torn")) == []
            assert await say(ack=queue_pb2.AckRequest(**named, tokens=[first.token])) == []
            again = await more(3)
            assert {(one.record.value, one.attempt, one.failures) for one in again} == {
                (b"1", 2, 0), (b"3", 1, 0), (b"4", 1, 0)
            }  # fmt: skip
            (letter,), _ = await client.queues.peek("streams", GROUP, 0)
            assert (letter.value, letter.reason) == (b"2", "torn")
            stream.cancel()


async def test_dead_letters_return_to_their_queue_after_expiring_in_a_ttl_delay_queue_without_consumers(
    cluster: LocalCluster,
) -> None:
    values = [b"%d" % number for number in range(200)]
    async with raftmq.connect(cluster.bootstrap) as client:
        back = {"dead_letter_exchange": "again", "dead_letter_remove": True}
        await create_filled_queue(client, "waiting", [], message_ttl_ms=200, at_expiry="park", **back)
        await create_filled_queue(client, "work", values, dead_letter_topic="waiting", dead_letter_remove=True)
        await client.queues.settle("work", GROUP, await take(client, "work", len(values)), "park", reason="later")
        await client.exchanges.declare("again", "fanout")
        await client.exchanges.bind("again", topic="work")
        assert sorted(await remaining_values(client, "work", len(values))) == sorted(values)


async def test_single_active_worker_hands_over_to_the_next_when_it_closes(
    cluster: LocalCluster,
) -> None:
    """Prefetched messages do not count as delivered. If they did, the delivery limit of one would dead-letter them."""
    async with raftmq.connect(cluster.bootstrap) as client:
        await create_filled_queue(client, "turns", [b"0", b"1", b"2"], single_active_worker=True, deliveries_max=1)
        async with client.queue("turns", GROUP, prefetch=2) as first:
            await (await anext(first)).ack()
            second = await client.queue("turns", GROUP).__aenter__()
            await second.polled(20_000)
            assert await second.get(1) is None
        try:
            rest = [await anext(second), await anext(second)]
            assert [(message.value, message.attempt) for message in rest] == [(b"1", 1), (b"2", 1)]
            await asyncio.gather(*(message.ack() for message in rest))
        finally:
            await second.close()
