"""The settings of queue groups on real nodes. The checks share one cluster, each with its own topic. Timing is checked
as a condition that eventually holds, or as an event that never comes too early, and never as a state that must last."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import pairwise

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.client.admin.queues import QueueSettings
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.retry import may_retry_read
from raftmq.client.types import NewRecord
from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.errors import Outcome, QueueFull, QueuePaused, Unavailable
from raftmq.v1 import broker_pb2, monitoring_pb2, queue_pb2, types_pb2
from tests.integration.workload import until
from tests.support.integration.observe import CLOCK, over_all, scrape, total
from tests.support.integration.queue_rules import (
    GROUP,
    LONG_MS,
    TIMEOUT_MS,
    alter,
    ask,
    counts,
    create_filled_queue,
    fail,
    fill,
    messages,
    receive,
    take,
)

pytestmark = pytest.mark.integration

LEASE_MS = 12_000
"""Runs out in the test of leases, and nowhere else."""
PARTITIONS = 4
DRAIN_PER_S = 6
NOISY = 5_000
"""More than are looked at ahead where nobody has turns."""


async def ack(client: Client, name: str, tokens: Sequence[bytes], group: str = GROUP) -> None:
    request = queue_pb2.AckRequest(topic=name, group=group, tokens=tokens)
    assert not (await ask(client, name, "Ack", request)).failures


async def get(worker: QueueWorker) -> QueueMessage:
    message = await worker.get(TIMEOUT_MS)
    assert message is not None
    return message


async def logged(cluster: LocalCluster, event: str) -> bool:
    """Return whether a node has logged `event` for the group."""
    lines = [line for node in cluster.nodes for line in cluster.log_tail(node, 1_000).splitlines()]
    return any(f"event='{event}'" in line and f"queue='{GROUP}'" in line for line in lines)


async def test_queue_group_lease_retry_fairness_and_limit_settings_take_effect(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        # What the first and the last of them look at takes its time: the others have theirs meanwhile.
        async with asyncio.TaskGroup() as rules:
            rules.create_task(check_lease_extension(client))
            rules.create_task(check_circuit_breaker(client, cluster))
            rules.create_task(check_drop_after_last_attempt(client))
            rules.create_task(check_redrive_limit(client))
            rules.create_task(check_fair_queuing_by_header(client))
            rules.create_task(check_fair_queuing_by_key(client))
            rules.create_task(check_drain_rate_across_partitions(client))
            rules.create_task(check_retry_backoff(client))
            rules.create_task(check_expired_messages_are_not_delivered(client, cluster))
            rules.create_task(check_acks_in_receive_request(client))
            rules.create_task(check_pause_and_resume(client))
            rules.create_task(check_all_groups_retention(client))
            rules.create_task(check_seek_to_time_and_latest(client))
            rules.create_task(check_depth_limit_holds_back_producers(client))
            rules.create_task(check_drop_oldest_affects_one_group(client, cluster))
        scrapes = [await scrape(cluster, node) for node in cluster.nodes]
        offsets = [total(one, "raftmq_queue_offsets") for one in scrapes]
        assert offsets == [total(one, "raftmq_queue_records") for one in scrapes]
        assert sum(offsets) == 83 + (NOISY + 3) + 40 + 1 + 4
        assert [total(one, "raftmq_queue_violations") for one in scrapes] == [0, 0, 0]


async def check_acks_in_receive_request(client: Client) -> None:
    name = "onwards"
    await create_filled_queue(client, name, [b"0", b"1", b"2"])
    done = await take(client, name, 2)
    request = queue_pb2.ReceiveRequest(topic=name, group=GROUP, partition=0, max_messages=9, acks=[*done, done[0]])
    answer = await ask(client, name, "Receive", request)
    assert answer.HasField("acked")
    assert not answer.acked.failures, "an acknowledgement may be repeated"
    assert [message.offset for message in answer.messages] == [2]
    assert (await counts(client, name)).acked == 2


async def test_ordered_by_key_queue_keeps_key_order_across_a_leader_kill(cluster: LocalCluster) -> None:
    """A key's next message is delivered after the previous one is acknowledged or parked. Other keys are
    not blocked."""
    name = "keys"
    async with raftmq.connect(cluster.bootstrap) as client:
        await create_filled_queue(client, name, [], ordered_by_key=True)
        async with client.producer(name) as producer:
            for value in (b"a0", b"a1", b"b0", b"a2", b"b1", b"b2", b"a3"):
                await producer.send(value, key=value[:1], partition=0)
        held: dict[bytes, bytes] = {}

        async def comes() -> list[bytes]:
            """Everything that can be had, which is held from now on."""
            found = {message.record.value: message.token for message in await messages(client, name, 10)}
            held.update(found)
            return list(found)

        async def nothing_comes_from_the_next_leader() -> bool:
            try:
                found = await comes()
            except Unavailable:
                return False  # there is none yet
            assert found == []
            return True

        assert await comes() == [b"a0", b"b0"]
        assert await comes() == []
        await ack(client, name, [held[b"b0"]])
        assert await comes() == [b"b1"]

        leader = (await client.admin.describe_topic(name)).partitions[0].leader
        assert leader is not None
        await cluster.kill(NodeId(leader))
        await until(nothing_comes_from_the_next_leader)
        await ack(client, name, [held[b"b1"]])
        assert await comes() == [b"b2"]
        park = queue_pb2.ParkRequest(topic=name, group=GROUP, tokens=[held[b"a0"]])
        assert not (await ask(client, name, "Park", park)).failures
        assert await comes() == [b"a1"]
        await fail(client, name, [held[b"a1"]])
        assert await comes() == [b"a1"], "it is not done with"
        await ack(client, name, [held[b"a1"], held[b"b2"]])
        assert await comes() == [b"a2"]


async def check_lease_extension(client: Client) -> None:
    await create_filled_queue(client, "leases", [b"kept", b"lost"], lease_ms=LEASE_MS)
    async with client.queue("leases", GROUP, prefetch=1) as first:
        kept = await get(first)
        await kept.extend(LONG_MS)
        await take(client, "leases")  # the other one, of which is never heard again
        async with client.queue("leases", GROUP, prefetch=1) as second:
            again = await get(second)
            assert (kept.value, again.value) == (b"kept", b"lost")
            assert (again.attempt, again.failures) == (2, 1), "a lease has run out that began after the extended one"
            assert kept.lease_left_ms > LONG_MS // 2
            await kept.ack()
            await again.ack()
    found = await counts(client, "leases")
    assert (found.acked, found.expired_leases, found.backlog) == (2, 1, 0)


async def check_circuit_breaker(client: Client, cluster: LocalCluster) -> None:
    name = "breakers"
    rules = {"breaker_failures": 3, "attempts_max": 100}
    await create_filled_queue(client, name, [b"%d" % number for number in range(6)], breaker_pause_ms=LONG_MS, **rules)

    async def breakers() -> tuple[float, float]:
        labels = {"topic": name, "group": GROUP}
        return (
            await over_all(cluster, "raftmq_queue_breakers", **labels, state="open"),
            await over_all(cluster, "raftmq_queue_breakers", **labels, state="trying"),
        )

    async def listed_as_open() -> int:
        request = monitoring_pb2.ListQueueActivityRequest(name_contains=name)
        answer = await client._router.send_to_any_node(
            rpc_methods.LIST_QUEUE_ACTIVITY, request, timeout_ms=TIMEOUT_MS, judge=may_retry_read
        )
        return sum(queue.open_breakers for queue in answer.queues)

    failing = await take(client, name, 3)
    assert await breakers() == (0, 0)
    await fail(client, name, failing)
    assert await breakers() == (1, 0)
    assert await listed_as_open() == 1
    described = await counts(client, name)
    assert (described.breaker_trying, described.breaker_opened) == (False, 1)
    assert described.breaker_open_until_ms is not None
    assert await over_all(cluster, "raftmq_queue_outcomes_total", topic=name, outcome="breaker_opened") == 1
    assert await receive(client, name, 10) == []
    assert (await counts(client, name)).ready == 6

    await until(lambda: logged(cluster, "circuit breaker open"))

    await client.queues.resume(name, GROUP)
    assert await breakers() == (0, 0)
    await until(lambda: logged(cluster, "circuit breaker closed"))
    await alter(client, name, breaker_pause_ms=100, **rules)
    await fail(client, name, await take(client, name, 3))

    async def trying() -> bool:
        return await breakers() == (0, 1)

    await until(trying)
    assert await listed_as_open() == 0, "its pause has passed, though nothing was appended meanwhile"
    described = await counts(client, name)
    assert (described.breaker_open_until_ms, described.breaker_trying) == (None, True)
    probe = await receive(client, name, 10, wait_ms=20_000)
    assert len(probe) == 1
    assert await receive(client, name, 10) == [], "one at a time"
    await ack(client, name, probe)
    assert await breakers() == (0, 0)
    await take(client, name, 5)


async def check_drop_after_last_attempt(client: Client) -> None:
    await create_filled_queue(client, "drops", [b"bad"], attempts_max=2, at_end="drop")
    assert await fail(client, "drops", await take(client, "drops")) == []
    assert await fail(client, "drops", await take(client, "drops")) == [0]
    found = await counts(client, "drops")
    assert (found.dropped, found.done, found.parked, found.backlog) == (1, 1, 0, 0)
    assert await receive(client, "drops", 1) == []


async def check_redrive_limit(client: Client) -> None:
    await create_filled_queue(client, "loops", [b"bad"], attempts_max=1, redrives_max=2)
    for redrives in range(3):
        assert await fail(client, "loops", await take(client, "loops")) == [0]
        (letter,), _ = await client.queues.peek("loops", GROUP, 0)
        assert letter.redrives == redrives
        (driven,) = await client.queues.redrive("loops", GROUP)
        assert (driven.matched, driven.redriven, driven.looping) == (1, int(redrives < 2), int(redrives == 2))
    assert (await counts(client, "loops")).parked == 1


async def check_fair_queuing_by_header(client: Client) -> None:
    await create_filled_queue(client, "tenants", [], fair_by="header:tenant")
    async with client.producer("tenants") as producer:
        for number in range(40):
            await producer.enqueue(b"%d" % number, partition=0, headers=[("tenant", b"loud")])
        for number in range(3):
            await producer.send(b"%d" % number, partition=0, headers=[("tenant", b"quiet")])
    async with client.queue("tenants", GROUP, prefetch=1) as worker:
        served: list[bytes] = []
        for _ in range(8):
            async with await get(worker) as message:
                served.append(dict(message.headers)["tenant"])
    assert sorted(served[:6]) == [b"loud"] * 3 + [b"quiet"] * 3
    assert all(one != other for one, other in pairwise(served[:6])), served
    assert served[6:] == [b"loud", b"loud"]


async def check_fair_queuing_by_key(client: Client) -> None:
    name = "noise"
    await create_filled_queue(client, name, [], fair_by="key")
    async with client.producer(name) as producer:
        await producer.enqueue_batch([NewRecord(b"noisy", b"noisy")] * NOISY, partition=0)
        for _ in range(3):
            await producer.send(b"quiet", key=b"quiet", partition=0)
    served: list[bytes | None] = []
    async with client.queue(name, GROUP, prefetch=1) as worker:

        async def serve() -> None:
            async with await get(worker) as message:
                served.append(message.value)

        await serve()
        while (await counts(client, name)).unseen:
            await serve()
        known = len(served)
        while served.count(b"quiet") < 3:
            await serve()
            assert len(served) <= known + 6, "in turns, once it is known that there are others"


async def check_drain_rate_across_partitions(client: Client) -> None:
    """Each partition may exceed the rate by a burst of one message."""
    name = "drains"
    await client.admin.create_topic(name, partitions=PARTITIONS, replication_factor=3)
    await client.queues.set_group(name, GROUP, QueueSettings(lease_ms=LONG_MS, drain_per_s=DRAIN_PER_S))
    async with client.producer(name) as producer:
        for number in range(40):
            await producer.enqueue(b"%d" % number, partition=number % PARTITIONS)
    began = CLOCK.tick()
    async with client.queue(name, GROUP, prefetch=40) as worker:
        for count in range(1, 31):
            await get(worker)
            assert count <= PARTITIONS + DRAIN_PER_S * (CLOCK.tick() - began) / 1000


async def check_retry_backoff(client: Client) -> None:
    await create_filled_queue(
        client, "delays", [b"0"], backoff_first_ms=300, backoff_factor_percent=300, backoff_jitter_percent=0
    )
    async with client.queue("delays", GROUP) as worker:
        message = await get(worker)
        for asked_ms, waits_ms in ((None, 300), (None, 900), (600, 600)):
            began = CLOCK.tick()
            await message.retry(delay_ms=asked_ms)
            message = await get(worker)
            assert CLOCK.tick() - began >= waits_ms
        assert message.failures == 3
        assert message.attempt >= 4, "a delivery that did not arrive in time counts, and is no failure"
        await message.ack()


async def check_expired_messages_are_not_delivered(client: Client, cluster: LocalCluster) -> None:
    """An expired message is counted as done, and does not become a dead letter."""
    name = "offers"
    await create_filled_queue(client, name, [b"first"])
    async with client.producer(name) as producer:
        now = CLOCK.wall_ms()
        await producer.send(b"ready", partition=0, expires_at_ms=now + 1_500)
        await producer.send(b"delayed", partition=0, deliver_at_ms=now + 1_499, expires_at_ms=now + 1_500)
        await producer.send(b"last", partition=0)
    await take(client, name)  # from then on the group knows of all of them

    async def are_expired() -> bool:
        return (await counts(client, name)).expired == 2

    await until(are_expired)
    found = await counts(client, name)
    assert (found.done, found.ready, found.leased, found.delayed, found.parked) == (2, 1, 1, 0, 0)
    assert [message.record.value for message in await messages(client, name, 10)] == [b"last"]
    assert await over_all(cluster, "raftmq_queue_outcomes_total", topic=name, outcome="expired") == 2


async def check_pause_and_resume(client: Client) -> None:
    await create_filled_queue(client, "pauses", [b"held", b"waits"])
    held = await take(client, "pauses")
    await alter(client, "pauses", paused=True)
    with pytest.raises(QueuePaused) as paused:
        await receive(client, "pauses", 1)
    assert paused.value.retry_after_ms > 0
    await ack(client, "pauses", held)
    async with client.queue("pauses", GROUP, prefetch=1, unavailable_timeout_ms=8_000) as worker:
        assert await worker.get(9_500) is None, "no node is down, however long the group is paused"
        waiting = asyncio.create_task(get(worker))
        await alter(client, "pauses", paused=False)
        message = await waiting
        assert message.value == b"waits"
        await message.ack()


async def check_all_groups_retention(client: Client) -> None:
    await create_filled_queue(client, "kept", [b"%d" % number for number in range(4)], retention="all_groups")
    await client.queues.set_group("kept", "others", QueueSettings(lease_ms=LONG_MS, retention="all_groups"))

    async def starts_at(offset: int) -> bool:
        (bounds,) = await client.list_offsets("kept", [0])
        assert bounds.log_start_offset <= offset, "the other group has not done with it"
        return bounds.log_start_offset == offset

    await ack(client, "kept", await take(client, "kept", 4))
    await ack(client, "kept", await take(client, "kept", 2, "others"), "others")
    await until(lambda: starts_at(2))
    await ack(client, "kept", await take(client, "kept", 2, "others"), "others")
    await until(lambda: starts_at(4))
    assert await client.queues.seek("kept", GROUP, "earliest") == {0: 4}, "of what is left"
    (reset,) = await client.groups.reset("readers", "kept", "earliest")
    assert (reset.before, reset.after) == (None, 4)


async def check_seek_to_time_and_latest(client: Client) -> None:
    await create_filled_queue(client, "places", [b"0"])
    times = [await _append_time_ms(client, "places", 0)]
    while times[-1] == times[0]:
        await fill(client, "places", [b"%d" % len(times)])
        times.append(await _append_time_ms(client, "places", len(times)))
    await take(client, "places", len(times))
    newest = len(times) - 1
    sought = await client.queues.seek("places", GROUP, datetime.fromtimestamp(times[-1] / 1000, UTC))
    assert sought == {0: newest}
    await take(client, "places")
    assert await receive(client, "places", 10) == []
    assert await client.queues.seek("places", GROUP, "latest") == {0: newest + 1}
    assert await receive(client, "places", 10) == []
    await fill(client, "places", [b"new"])
    async with client.queue("places", GROUP, prefetch=1) as worker, await get(worker) as message:
        assert (message.value, message.offset, message.attempt) == (b"new", newest + 1, 1)


async def check_depth_limit_holds_back_producers(client: Client) -> None:
    name = "fronts"
    await create_filled_queue(client, name, [b"0", b"1"], max_depth_records=2)
    held = await take(client, name, 2)  # so the partition knows the group

    async def send(text: bytes) -> types_pb2.Receipt:
        """One request, once."""
        request = broker_pb2.ProduceRequest(topic=name, partition=0, records=[types_pb2.Record(value=text)])
        answer: broker_pb2.ProduceResponse = await client._router.to_partition(
            name, 0, rpc_methods.PRODUCE, request, timeout_ms=TIMEOUT_MS
        )
        return answer.receipt

    with pytest.raises(QueueFull, match=f"queue group {GROUP} would have 3 records") as refused:
        await send(b"2")
    assert (refused.value.metadata["queue_group"], refused.value.outcome) == (GROUP, Outcome.NOT_APPLIED)
    assert refused.value.retry_after_ms > 0
    async with client.producer(name) as producer:
        waiting = await producer.enqueue(b"2", partition=0)
        await ack(client, name, held[:1])
        assert (await waiting).offset == 2
    await alter(client, name, max_depth_records=2, overflow="block")
    blocked = asyncio.create_task(send(b"3"))
    await ack(client, name, held[1:])
    assert (await blocked).base_offset == 3


async def check_drop_oldest_affects_one_group(client: Client, cluster: LocalCluster) -> None:
    name = "floods"
    await create_filled_queue(
        client, name, [b"%d" % number for number in range(8)], max_depth_records=3, overflow="drop_oldest"
    )

    async def is_relieved() -> bool:
        return (await counts(client, name)).overflowed == 5

    await until(is_relieved)
    found = await counts(client, name)
    assert (found.done, found.backlog) == (5, 3)
    assert await over_all(cluster, "raftmq_queue_outcomes_total", topic=name, outcome="overflowed") == 5
    await until(lambda: logged(cluster, "queue group is full"))
    assert len(await take(client, name, 3)) == 3
    await client.queues.set_group(name, "others", QueueSettings(lease_ms=LONG_MS))
    assert len(await take(client, name, 8, "others")) == 8


async def _append_time_ms(client: Client, name: str, offset: int) -> int:
    """Return a record's append time, in milliseconds since the epoch."""
    async with client.consumer(name, start={0: offset}, until="high_watermark") as consumer:
        async for record in consumer:
            return record.append_time_ms
    raise AssertionError("it is not there")
