"""Share groups on simulated nodes. All times are virtual."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import wraps
from typing import Any
from unittest.mock import patch

import pytest

from raftmq.client.admin.access_rules import AccessRule
from raftmq.common import rpc_methods
from raftmq.common.auth.principals import Caller
from raftmq.core.metadata import share_groups
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.partition.queues.command_handlers import REJECTED
from raftmq.errors import DeadlineExceeded, InvalidArgument, QueueFull, UnexpectedVersion
from raftmq.protocols.kafka import connection, server
from raftmq.protocols.kafka.admin.configs import GROUP
from raftmq.protocols.kafka.groups.find_coordinator import coordinator_raft_group
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.share import share_expiry, share_fetches, share_members, share_sessions, share_store
from raftmq.protocols.kafka.share.share_acknowledgements import AcknowledgeType
from raftmq.protocols.kafka.share.share_configs import DEAD_LETTER_TOPIC, DELIVERY_LIMIT, LOCK_DURATION, OFFSET_RESET
from raftmq.protocols.kafka.share.share_expiry import ShareGroupExpiry
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.settings import QueueSettings
from raftmq.v1 import groups_pb2, monitoring_pb2, queue_pb2
from tests.support.kafka import batches
from tests.support.kafka.connection import Connection
from tests.support.kafka.share import EARLIEST, ShareMember, batch_of, configure, counts, delete_group, partitions_of
from tests.support.kafka.simulated import (
    USER,
    delete_records,
    enforce_acls,
    group_of,
    new_topic,
    now,
    one_node,
    produce,
)
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

GAP, ACCEPT, RELEASE, REJECT, RENEW = AcknowledgeType


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with one_node() as cluster:
        cluster.run(create_coordinators(cluster))
        yield cluster


async def create_coordinators(cluster: FrontEndCluster) -> None:
    async with cluster.kafka_requests(1) as kafka:
        await kafka.call(ApiKey.FIND_COORDINATOR, coordinator_keys=["any"])
    await asyncio.sleep(5)


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an asynchronous test in the simulation of its `cluster`."""

    def run(**fixtures: Any) -> None:
        fixtures["cluster"].run(test(**fixtures), 600)

    return wraps(test)(run)


async def send(kafka: Connection, topic: str, count: int, partition: int = 0) -> None:
    if count:
        await produce(kafka, topic, partition, batches.batch_of(records=[(None, b"%d" % n, []) for n in range(count)]))


@asynccontextmanager
async def joined(
    cluster: FrontEndCluster, records: int, configs: Mapping[str, str] = {}, partitions: int = 1
) -> AsyncIterator[ShareMember]:
    """Yield the first member of a group that is named after its new topic, whose partitions each have `records`."""
    topic = await new_topic(cluster, partitions)
    async with cluster.kafka_requests(1) as kafka:
        for partition in range(partitions):
            await send(kafka, topic, records, partition)
        assert (await configure(kafka, topic, {**EARLIEST, **configs})).error_code == 0
        yield await ShareMember(kafka, topic, topic).join()


async def queue_of(cluster: FrontEndCluster, topic: str, group: str = "") -> tuple[QueueSettings, Any]:
    """Return the settings of a queue group, and the counts of its first partition."""
    async with cluster.grpc() as client:
        info, partitions = await client.queues.describe_group(topic, group or topic)
    return info.settings, partitions[0]


# -- records -----------------------------------------------------------------------------------------------------------


@simulated
async def test_share_records_can_be_accepted_released_and_rejected(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 4) as member:
        assert await member.fetch() == [(0, offset, 1, b"%d" % offset) for offset in range(4)]
        assert await member.acknowledge(0, ACCEPT, RELEASE, REJECT, GAP) == 0
        await send(member.kafka, member.topic, 1)
        assert counts(await member.fetch()) == [(1, 2), (4, 1)]
        assert await member.fetch(batches={0: [batch_of(1, ACCEPT), batch_of(4, ACCEPT)]}) == []
        settings, left = await queue_of(cluster, member.topic)
        assert (left.done, left.dropped, left.backlog) == (5, 1, 0)
        assert settings == QueueSettings(attempts_max=0, deliveries_max=5, at_end="drop", kind="share")


@simulated
async def test_share_fetch_respects_max_records_and_rotates_partitions(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 4, partitions=3) as member:
        await asyncio.sleep(2)  # the partitions learn of the group
        first, second, third = [await member.fetch(3) for _ in range(3)]
        assert sorted([record.partition for record in some] for some in (first, second, third)) == [
            [partition] * 3 for partition in range(3)
        ]
        assert sorted(record.partition for record in await member.fetch(3)) == [0, 1, 2]


@simulated
async def test_share_fetch_redelivers_expired_records_despite_a_backlog_in_another_partition(
    cluster: FrontEndCluster,
) -> None:
    async with joined(cluster, 1, {LOCK_DURATION: "2000"}, partitions=2) as member:
        await asyncio.sleep(2)
        assert len(await member.fetch()) == 2
        await send(member.kafka, member.topic, 100, partition=1)
        await asyncio.sleep(3)
        assert 0 in [record.partition for _ in range(2) for record in await member.fetch(1)]


@simulated
async def test_share_fetch_does_not_raise_the_delivery_count_of_batches_left_out_by_max_records(
    cluster: FrontEndCluster,
) -> None:
    async with joined(cluster, 0, partitions=3) as member, cluster.kafka_requests(1) as producer:
        began = now()
        waiting = asyncio.create_task(member.fetch(2, max_wait_ms=20_000))
        await asyncio.sleep(1)
        records = batches.batch_of()
        data = [{"name": member.topic, "partition_data": [{"index": at, "records": records} for at in range(3)]}]
        await producer.call(ApiKey.PRODUCE, acks=-1, timeout_ms=5_000, topic_data=data)
        first = await waiting
        assert (len(first), now() - began < 2) == (2, True)
        await asyncio.sleep(1)
        everything = sorted(first + await member.fetch())
        assert [record[:3] for record in everything] == [(at, offset, 1) for at in range(3) for offset in range(4)]


@pytest.mark.parametrize(
    ("invalid", "code"),
    [
        (batch_of(3, ACCEPT), ErrorCode.INVALID_RECORD_STATE),
        (batch_of(1, ACCEPT) | {"last_offset": 2**62}, ErrorCode.INVALID_RECORD_STATE),
        (batch_of(0, ACCEPT), ErrorCode.INVALID_REQUEST),
        (batch_of(1, ACCEPT, ACCEPT) | {"last_offset": 1}, ErrorCode.INVALID_REQUEST),
        (batch_of(1, 5), ErrorCode.INVALID_REQUEST),
        (batch_of(1, RENEW), ErrorCode.INVALID_REQUEST),
    ],
    ids=["not acquired", "huge range", "overlap", "too many types", "unknown type", "renewal without its flag"],
)
@simulated
async def test_invalid_share_ack_voids_all_acks_of_its_partition(
    cluster: FrontEndCluster, invalid: dict[str, Any], code: ErrorCode
) -> None:
    async with joined(cluster, 3) as member:
        await member.fetch()
        response = await member.request(ApiKey.SHARE_ACKNOWLEDGE, {0: [batch_of(0, ACCEPT), invalid]})
        assert partitions_of(response)[0].error_code == code
        assert (await queue_of(cluster, member.topic))[1].leased == 3
        assert await member.acknowledge(0, ACCEPT, ACCEPT, ACCEPT) == 0


@simulated
async def test_acquisition_lock_expires_unless_it_is_renewed(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 2, {LOCK_DURATION: "4000"}) as member:
        assert (await member.request(ApiKey.SHARE_FETCH, max_records=2)).acquisition_lock_timeout_ms == 4_000
        await asyncio.sleep(3)
        assert await member.acknowledge(0, RENEW, is_renew_ack=True) == 0
        await asyncio.sleep(3)
        assert await member.acknowledge(0, ACCEPT, ACCEPT) == ErrorCode.INVALID_RECORD_STATE
        assert counts(await member.fetch()) == [(1, 2)]


@simulated
async def test_share_group_drops_only_the_record_that_crashes_consumers_not_its_whole_batch(
    cluster: FrontEndCluster,
) -> None:
    async with joined(cluster, 4, {DELIVERY_LIMIT: "3"}) as first:
        accepted = []
        for life in range(7):
            async with cluster.kafka_requests(1) as kafka:
                member = await ShareMember(kafka, first.topic, first.topic, f"life-{life}").join()
                if (offsets := [record.offset for record in await member.fetch()]) and 1 not in offsets:
                    assert await member.acknowledge(offsets[0], *[ACCEPT] * len(offsets)) == 0
                    accepted += offsets
            await asyncio.sleep(1)
        left = (await queue_of(cluster, first.topic))[1]
        assert (accepted, left.dropped, left.backlog) == ([0, 2, 3], 1, 0)


@simulated
async def test_share_records_can_be_acked_after_their_partition_leaves_the_session(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 1) as member:
        await member.fetch()
        await send(member.kafka, member.topic, 1)
        assert await member.fetch(forgotten_topics_data=[{"topic_id": member.topic_id, "partitions": [0]}]) == []
        await asyncio.sleep(1)
        assert await member.acknowledge(0, ACCEPT) == 0
        assert await member.fetch() == []


@simulated
async def test_new_share_session_survives_the_close_of_the_old_connection(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 2) as member:
        lasting = member.kafka
        async with cluster.kafka_requests(1) as member.kafka:
            assert counts(await member.fetch(1)) == [(0, 1)]
            member.kafka = lasting
            member.session_epoch = 0
            assert counts(await member.fetch(1)) == [(1, 1)]
        await asyncio.sleep(1)
        assert await member.acknowledge(0, ACCEPT, ACCEPT) == 0


@simulated
async def test_closed_share_session_releases_its_records_and_memory(cluster: FrontEndCluster) -> None:
    budget = cluster.sim.node_cores[0].dispatcher.budget
    async with joined(cluster, 2) as member:
        await asyncio.sleep(1)
        used = budget.used_bytes
        await member.fetch()
        assert budget.used_bytes > used
        assert await member.acknowledge(0, ACCEPT, share_session_epoch=7) == ErrorCode.INVALID_SHARE_SESSION_EPOCH
        assert await member.acknowledge(0, ACCEPT, share_session_epoch=-1) == 0
        assert await member.acknowledge(1, ACCEPT) == ErrorCode.SHARE_SESSION_NOT_FOUND
        await asyncio.sleep(1)
        assert budget.used_bytes <= used
        member.session_epoch = 0
        assert counts(await member.fetch()) == [(1, 2)]


@simulated
async def test_share_group_enforces_limits_on_members_share_sessions_and_acquired_records(
    cluster: FrontEndCluster, monkeypatch: Any
) -> None:
    monkeypatch.setattr(share_members, "MEMBERS_MAX", 1)
    monkeypatch.setattr(share_sessions, "SESSIONS_MAX", 1)
    monkeypatch.setattr(share_sessions, "RECORDS_MAX", 2)
    async with joined(cluster, 3, {LOCK_DURATION: "5000"}) as member:
        assert [counts(await member.fetch()) for _ in range(2)] == [[(0, 1), (1, 1)], []]
        other = ShareMember(member.kafka, member.topic, member.topic, "other")
        assert (await other.heartbeat()).error_code == ErrorCode.GROUP_MAX_SIZE_REACHED
        assert (await other.request(ApiKey.SHARE_FETCH)).error_code == ErrorCode.SHARE_SESSION_LIMIT_REACHED
        await asyncio.sleep(6)
        assert len(await member.fetch()) == 2, "expired records take no room"


@simulated
async def test_share_consumer_keeps_the_settings_of_an_existing_queue_group(cluster: FrontEndCluster) -> None:
    topic = await new_topic(cluster, 1)
    own = QueueSettings(lease_ms=7_000, paused=True)
    async with cluster.grpc() as client, cluster.kafka_requests(1) as kafka:
        await client.queues.set_group(topic, topic, own)
        await send(kafka, topic, 1)
        member = await ShareMember(kafka, topic, topic).join()
        began = now()
        assert (await member.fetch(max_wait_ms=2_000), now() - began >= 2) == ([], True)
        await client.queues.set_group(topic, topic, replace(own, paused=False))
        assert counts(await member.fetch()) == [(0, 1)]
        assert await member.acknowledge(0, REJECT) == 0
        assert (await configure(kafka, topic, {DELIVERY_LIMIT: "9", LOCK_DURATION: None})).error_code == 0
        settings, left = await queue_of(cluster, topic)
        assert (settings, left.parked) == (QueueSettings(lease_ms=7_000, deliveries_max=9), 1)


@simulated
async def test_quota_delays_share_fetches_without_expiring_locks(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 200, {LOCK_DURATION: "2000"}) as member, cluster.grpc() as client:
        await client.admin.set_quota("test", fetch_bytes_per_s=100)
        try:
            began = now()
            delivered = counts(await member.fetch())
            settled = 0
            while len(delivered) < 200:
                acks = {0: [batch_of(settled, *[ACCEPT] * (len(delivered) - settled))]}
                settled = len(delivered)
                delivered += counts(await member.fetch(batches=acks))
            assert (delivered, now() - began > 5) == ([(offset, 1) for offset in range(200)], True)
            assert await member.acknowledge(settled, *[ACCEPT] * (200 - settled)) == 0
        finally:
            await client.admin.delete_quota("test")


# -- configs -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("reset", "first"), [(None, 2), ("earliest", 0), ("by_duration:PT0M20.5S", 1)])
@simulated
async def test_share_group_starts_at_its_configured_offset_reset(
    cluster: FrontEndCluster, reset: str | None, first: int
) -> None:
    topic = await new_topic(cluster, 1)
    async with cluster.kafka_requests(1) as kafka:
        assert (await configure(kafka, topic, {OFFSET_RESET: reset})).error_code == 0
        for _ in range(2):
            await send(kafka, topic, 1)
            await asyncio.sleep(15)
        member = await ShareMember(kafka, topic, topic).join()
        records = await member.fetch(max_wait_ms=0)
        await send(kafka, topic, 1)
        assert [record.offset for record in records + await member.fetch()] == list(range(first, 3))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("share.isolation.level", "read_uncommitted"),
        ("share.partition.max.record.locks", "100"),
        ("consumer.session.timeout.ms", "50000"),
        (OFFSET_RESET, "by_duration:P"),
        (LOCK_DURATION, "10"),
        (DELIVERY_LIMIT, "many"),
        (DEAD_LETTER_TOPIC, "missing"),
    ],
)
@simulated
async def test_unsupported_share_group_config_is_rejected_by_name(
    cluster: FrontEndCluster, name: str, value: str
) -> None:
    async with cluster.kafka_requests(1) as kafka:
        response = await configure(kafka, "unconfigured", {name: value, "share.session.timeout.ms": "50000"})
        assert (response.error_code, name in response.error_message or value in response.error_message) == (
            ErrorCode.INVALID_CONFIG,
            True,
        )
        resources = [{"resource_type": GROUP, "resource_name": "unconfigured"}]
        (described,) = (await kafka.call(ApiKey.DESCRIBE_CONFIGS, resources=resources)).results
        assert {config.name: config.value for config in described.configs}["share.session.timeout.ms"] == "45000"


@simulated
async def test_rejected_records_move_to_the_dead_letter_topic(cluster: FrontEndCluster) -> None:
    dead = await new_topic(cluster, 1)
    async with joined(cluster, 1, {DEAD_LETTER_TOPIC: dead}) as member, cluster.grpc() as client:
        await member.fetch()
        assert await member.acknowledge(0, REJECT) == 0
        async with client.consumer(dead, start="earliest") as consumer:
            copy = await anext(consumer)
        assert (copy.value, dict(copy.headers)["raftmq-dead-letter-reason"]) == (b"0", REJECTED.encode())
        origin = {"topic": member.topic, "partition": "0", "offset": "0", "group": member.topic, "delivery.count": "1"}
        assert dict(copy.headers).items() >= {f"__dlq.errors.{name}": origin[name].encode() for name in origin}.items()
        await asyncio.sleep(5)
        assert (await queue_of(cluster, member.topic))[1].backlog == 0


@simulated
async def test_share_release_or_reject_of_a_deleted_record_neither_redelivers_nor_dead_letters(
    cluster: FrontEndCluster,
) -> None:
    async with joined(cluster, 3, {DEAD_LETTER_TOPIC: await new_topic(cluster, 1)}) as member:
        await send(member.kafka, member.topic, 1)
        assert len(await member.fetch(3)) == 3
        await delete_records(cluster, member.topic, 0, 3)
        cluster.sim.node_cores[0].queues.driver(group_of(cluster, member.topic, 0)).records.clear()
        assert await member.acknowledge(0, ACCEPT, RELEASE, REJECT) == 0
        assert counts(await member.fetch()) == [(3, 1)]
        await asyncio.sleep(5)
        left = (await queue_of(cluster, member.topic))[1]
        assert (left.done, left.parked) == (3, 0)


@simulated
async def test_compaction_hides_old_records_from_new_share_groups_but_keeps_records(
    cluster: FrontEndCluster,
) -> None:
    topic = await new_topic(cluster, 1, cleanup_policy="compact", max_compaction_lag_ms=1_000)
    core = cluster.sim.node_cores[0]
    async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
        for keys in ("aa", "b", "cb", "cd", "a"):
            await produce(kafka, topic, 0, batches.batch_of(records=[(key.encode(), key.encode(), []) for key in keys]))
        await client.queues.set_group(topic, "workers", QueueSettings(lease_ms=3_600_000))
        async with client.queue(topic, "workers") as worker:
            for _ in range(8):
                message = await anext(worker)
                await (message.park("kept") if message.offset == 2 else message.ack())
        for group in ("early", "late"):
            assert (await configure(kafka, topic + group, EARLIEST)).error_code == 0
        early = await ShareMember(kafka, topic + "early", topic).join()
        assert counts(await early.fetch(1)) == [(0, 1)]
        assert await early.acknowledge(0, RELEASE) == 0
        for _ in range(12):  # this keeps the first batch in the cache
            await client.queues.peek(topic, topic + "early", 0, "ready", max_messages=1)
            await asyncio.sleep(10)
        assert core.replicas.group(group_of(cluster, topic, 0)).machine.uncompacted_from == 8
        for member, held in ((await ShareMember(kafka, topic + "late", topic).join(), []), (early, [(2, b"b")])):
            found = [(record.offset, record.value) for _ in range(2) for record in await member.fetch()]
            assert found == [*held, (4, b"b"), (5, b"c"), (6, b"d"), (7, b"a")]
        (letter,), _ = await client.queues.peek(topic, "workers", 0, "parked")
        assert (letter.offset, letter.value) == (2, b"b")


@pytest.mark.parametrize("kind", ["queue", "share"])
@simulated
async def test_topic_rejects_produces_once_a_share_or_queue_groups_backlog_reaches_its_length_limit(
    cluster: FrontEndCluster, kind: str
) -> None:
    topic = await new_topic(cluster, 1, max_depth_records=2, overflow="reject")
    async with cluster.grpc() as client, client.producer(topic, delivery_timeout_ms=5_000) as producer:
        await client.queues.set_group(topic, topic, QueueSettings(kind=kind))
        await asyncio.sleep(5)
        await producer.send(b"first")
        await producer.send(b"second")
        with pytest.raises(DeadlineExceeded, match=QueueFull.reason):
            await producer.send(b"third")
        request = monitoring_pb2.ListQueueActivityRequest(topic=topic)
        (row,) = (await client.queues._read(rpc_methods.LIST_QUEUE_ACTIVITY, request, 10_000)).queues
        assert row.group == topic


async def described(kafka: Connection, group: str) -> list[str]:
    """Return the lock duration, the delivery limit and the dead-letter topic that DescribeConfigs reports."""
    resources = [{"resource_type": GROUP, "resource_name": group}]
    (result,) = (await kafka.call(ApiKey.DESCRIBE_CONFIGS, resources=resources)).results
    values = {config.name: config.value for config in result.configs}
    return [values[name] for name in (LOCK_DURATION, DELIVERY_LIMIT, DEAD_LETTER_TOPIC)]


@simulated
async def test_record_released_by_a_share_consumer_is_dead_lettered_after_the_queues_max_attempts(
    cluster: FrontEndCluster,
) -> None:
    topic = await new_topic(cluster, 1)
    async with cluster.grpc() as client, cluster.kafka_requests(1) as kafka:
        await client.queues.set_group(topic, topic, QueueSettings(lease_ms=120_000, attempts_max=2))
        await send(kafka, topic, 1)
        member = await ShareMember(kafka, topic, topic).join()
        assert await described(kafka, topic) == ["120000", "2", ""]
        assert counts(await member.fetch()) == [(0, 1)]
        assert await member.acknowledge(0, RELEASE) == 0
        assert counts(await member.fetch()) == [(0, 2)]
        await member.leave()
        assert (await queue_of(cluster, topic))[1].parked == 1


@simulated
async def test_share_group_configs_work_before_any_member_joins(cluster: FrontEndCluster) -> None:
    topic = await new_topic(cluster, 1)
    dead = await new_topic(cluster, 1)
    copied = QueueSettings(lease_ms=7_000, deliveries_max=3, dead_letter_topic=dead, kind="share")
    async with cluster.grpc() as client, cluster.kafka_requests(1) as kafka:
        await client.queues.set_group(topic, topic, copied)
        assert (await configure(kafka, topic, {DELIVERY_LIMIT: "9"})).error_code == 0
        assert await described(kafka, topic) == ["7000", "9", dead]


@simulated
async def test_share_group_name_can_contain_a_colon(cluster: FrontEndCluster) -> None:
    topic = await new_topic(cluster, 1)
    async with cluster.kafka_requests(1) as kafka:
        await send(kafka, topic, 1)
        assert (await configure(kafka, "orders:prod", EARLIEST)).error_code == 0
        assert counts(await (await ShareMember(kafka, "orders:prod", topic).join()).fetch()) == [(0, 1)]


def test_cluster_lock_duration_applies_unless_a_share_group_sets_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        await create_coordinators(cluster)
        async with joined(cluster, 0) as member:
            for value, expected in (("5000", "5000"), (None, "90000")):
                assert (await configure(member.kafka, member.topic, {LOCK_DURATION: value})).error_code == 0
                assert (await described(member.kafka, member.topic))[0] == expected
            assert (await described(member.kafka, "unused"))[0] == "90000"
        async with joined(cluster, 0) as member:
            assert (await queue_of(cluster, member.topic))[0].lease_ms == 90_000

    monkeypatch.setattr(server, "ShareGroupStore", lambda view, _: share_store.ShareGroupStore(view, 90_000))
    with one_node() as cluster:
        cluster.run(scenario())


@simulated
async def test_updating_a_share_group_over_grpc_without_a_kind_leaves_it_a_share_group(
    cluster: FrontEndCluster,
) -> None:
    async with joined(cluster, 0) as member, cluster.grpc() as client:
        request = queue_pb2.SetGroupRequest(topic=member.topic, group=member.topic)
        await client.queues._write(rpc_methods.SET_GROUP, request, 10_000)
        assert (await queue_of(cluster, member.topic))[0] == QueueSettings(kind="share")


@simulated
async def test_share_members_split_partitions_and_take_over_after_a_leave(
    cluster: FrontEndCluster,
) -> None:
    async with joined(cluster, 0, partitions=4) as first:
        second = await ShareMember(first.kafka, first.topic, first.topic, "second").join()
        await first.heartbeat()
        assert (first.partitions, second.partitions) == ([0, 2], [1, 3])
        await second.leave()
        await first.heartbeat()
        assert first.partitions == [0, 1, 2, 3]


def test_share_group_expires_only_if_it_has_no_members_grpc_consumers_or_dead_letters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        await create_coordinators(cluster)
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            await client.queues.set_group(topic, "declared")
            names = "active", "declared", "left", "parked", "worked"
            members = [await ShareMember(kafka, name, topic).join() for name in names]
            await asyncio.sleep(2)
            await send(kafka, topic, 20)
            for member in members[1:]:
                await member.leave()
            async with client.queue(topic, "parked") as worker:
                await (await anext(worker)).park("kept")
            for _ in range(8):
                await asyncio.sleep(5)
                await members[0].heartbeat()
                async with client.queue(topic, "worked") as worker:
                    await (await anext(worker)).ack()
            assert sorted(cluster.sim.node_cores[0].controller.image.share_groups) == ["active", "parked", "worked"]
            assert {group.group for group in await client.queues.list_groups(topic)} == set(names) - {"left"}

    monkeypatch.setattr(server, "ShareGroupExpiry", lambda *parts: ShareGroupExpiry(*parts[:-1], 24_000))
    with one_node() as cluster:
        cluster.run(scenario())


def test_by_default_an_unused_share_group_keeps_its_positions(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        await create_coordinators(cluster)
        topic = await new_topic(cluster, 1)
        async with cluster.grpc() as client, cluster.kafka_requests(1) as kafka:
            member = await ShareMember(kafka, "monthly", topic).join()
            await member.fetch()
            await member.leave()
            await asyncio.sleep(40)
            assert [group.group for group in await client.queues.list_groups(topic)] == ["monthly"]
            await client.admin.delete_topic(topic)
            await asyncio.sleep(40)
            assert not cluster.sim.node_cores[0].controller.image.share_groups

    monkeypatch.setattr(share_expiry, "UNUSED_GROUP_MS", 24_000)
    with one_node() as cluster:
        cluster.run(scenario())


@simulated
async def test_share_group_does_not_dead_letter_to_a_topic_in_another_virtual_host(cluster: FrontEndCluster) -> None:
    dead = await new_topic(cluster, 1)
    async with cluster.grpc() as client, cluster.kafka_requests(1) as kafka:
        await client.admin.create_virtual_host("eu")
        await client.admin.create_topic("eu~orders", partitions=1)
        await asyncio.sleep(1)
        await send(kafka, "eu~orders", 1)
        assert (await configure(kafka, "europe", EARLIEST | {DEAD_LETTER_TOPIC: dead})).error_code == 0
        member = await ShareMember(kafka, "europe", "eu~orders").join()
        await member.fetch()
        assert await member.acknowledge(0, REJECT) == 0
        settings, left = await queue_of(cluster, "eu~orders", "europe")
        assert (settings.dead_letter_topic, left.parked) == ("", 1)


# -- groups ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["amqp", "sqs", "with space", "__own"])
@simulated
async def test_invalid_share_group_name_is_rejected(cluster: FrontEndCluster, name: str) -> None:
    async with cluster.kafka_requests(1) as kafka:
        member = ShareMember(kafka, name, "any")
        for response in (await member.heartbeat(), await member.request(ApiKey.SHARE_FETCH)):
            assert (response.error_code, bool(response.error_message)) == (ErrorCode.INVALID_REQUEST, True)


@simulated
async def test_share_assignments_follow_topic_changes_and_silent_members_expire(cluster: FrontEndCluster) -> None:
    async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
        member = await ShareMember(kafka, "early", "later").join()
        assert (member.partitions, (first := member.member_epoch)) == ((), 1)
        await client.admin.create_topic("later", partitions=1)
        await member.heartbeat()
        await client.admin.alter_topic("later", partitions=2)
        await member.heartbeat()
        assert (await member.heartbeat(member_epoch=first + 1)).member_epoch == first + 2, "a response was lost"
        assert member.partitions == [0, 1]
        assert (await member.heartbeat(member_epoch=first)).error_code == ErrorCode.FENCED_MEMBER_EPOCH
        assert await delete_group(kafka, "early") == ErrorCode.NON_EMPTY_GROUP
        await asyncio.sleep(46)
        assert await delete_group(kafka, "early") == 0
        assert (await member.heartbeat()).error_code == ErrorCode.GROUP_ID_NOT_FOUND


@simulated
async def test_share_and_consumer_groups_cannot_have_the_same_name(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 1) as member, cluster.grpc() as client:
        kafka = member.kafka
        name = member.topic
        offsets = [{"name": name, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
        committed = await kafka.call(ApiKey.OFFSET_COMMIT, group_id=name, topics=offsets)
        assert committed.topics[0].partitions[0].error_code == ErrorCode.GROUP_ID_NOT_FOUND
        beat = await kafka.call(ApiKey.CONSUMER_GROUP_HEARTBEAT, **member.identity, subscribed_topic_names=[name])
        assert beat.error_code == ErrorCode.GROUP_ID_NOT_FOUND
        join = await kafka.call(ApiKey.JOIN_GROUP, group_id=name, session_timeout_ms=10_000)
        assert join.error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        reset = groups_pb2.ResetOffsetsRequest(group=name, topic=groups_pb2.TopicPartitions(topic=name), offset=0)
        with pytest.raises(InvalidArgument, check=lambda error: error.field == "group"):
            await client.admin._write(rpc_methods.RESET_OFFSETS, reset, 5_000)

        await member.leave()
        assert await delete_group(kafka, name) == 0
        committed = await kafka.call(ApiKey.OFFSET_COMMIT, group_id=name, topics=offsets)
        assert committed.topics[0].partitions[0].error_code == 0
        assert (await member.heartbeat()).error_code == ErrorCode.GROUP_ID_NOT_FOUND


@simulated
async def test_share_group_offsets_can_be_described_altered_and_deleted(cluster: FrontEndCluster) -> None:
    async with joined(cluster, 3) as member:
        kafka = member.kafka
        name = member.topic
        topics = [{"topic_name": name, "partitions": [{"partition_index": 0, "start_offset": 1}]}]

        async def offsets() -> list[tuple[int, int]]:
            (group,) = (await kafka.call(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, groups=[{"group_id": name}])).groups
            return [(one.start_offset, one.lag) for topic in group.topics for one in topic.partitions]

        await member.fetch()
        await member.acknowledge(0, ACCEPT, ACCEPT)
        assert await offsets() == [(2, 1)]
        for key in (ApiKey.ALTER_SHARE_GROUP_OFFSETS, ApiKey.DELETE_SHARE_GROUP_OFFSETS):
            assert (await kafka.call(key, group_id=name, topics=topics)).error_code == ErrorCode.NON_EMPTY_GROUP
        await member.leave()
        await kafka.call(ApiKey.ALTER_SHARE_GROUP_OFFSETS, group_id=name, topics=topics)
        assert await offsets() == [(1, 2)]
        await kafka.call(ApiKey.DELETE_SHARE_GROUP_OFFSETS, group_id=name, topics=topics)
        assert await offsets() == []
        listed = (await kafka.call(ApiKey.LIST_GROUPS, types_filter=["Share"], states_filter=["empty"])).groups
        assert [group.protocol_type for group in listed if group.group_id == name] == ["share"]


@simulated
async def test_reset_gives_offsets_only_to_its_partitions_until_a_member_subscribes(cluster: FrontEndCluster) -> None:
    name = await new_topic(cluster, 3)
    async with cluster.kafka_requests(1) as kafka:

        async def reset(partition: int) -> None:
            topics = [{"topic_name": name, "partitions": [{"partition_index": partition, "start_offset": 0}]}]
            assert not (await kafka.call(ApiKey.ALTER_SHARE_GROUP_OFFSETS, group_id=name, topics=topics)).error_code

        async def offsets(topics: Any = None) -> dict[int, int]:
            groups = [{"group_id": name, "topics": topics}]
            (group,) = (await kafka.call(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, groups=groups)).groups
            return {one.partition_index: one.start_offset for topic in group.topics for one in topic.partitions}

        await kafka.call(ApiKey.FIND_COORDINATOR, coordinator_keys=[name])
        await asyncio.sleep(1)
        await reset(1)
        assert await offsets() == {1: 0}
        assert await offsets([{"topic_name": name, "partitions": [0, 1]}]) == {0: -1, 1: 0}
        await reset(2)
        assert await offsets() == {1: 0, 2: 0}
        await (await ShareMember(kafka, name, name, "ann").join()).leave()
        await reset(1)
        assert await offsets() == {0: 0, 1: 0, 2: 0}


@simulated
async def test_deleting_a_share_group_keeps_queue_groups_on_other_topics(cluster: FrontEndCluster) -> None:
    other = await new_topic(cluster, 1)
    async with joined(cluster, 0) as member, cluster.grpc() as client:
        await client.queues.set_group(other, member.topic, QueueSettings())
        await member.leave()
        assert await delete_group(member.kafka, member.topic) == 0
        assert [one.topic for one in await client.queues.list_groups() if one.group == member.topic] == [other]


@simulated
async def test_share_group_update_gets_a_version_conflict_if_its_backing_queue_was_created_meanwhile(
    cluster: FrontEndCluster,
) -> None:
    """A new queue group may get a seek, which would skip the records of the existing one."""
    async with joined(cluster, 0) as member:
        image = cluster.sim.node_cores[0].controller.image
        group = image.share_groups[member.topic]
        with pytest.raises(UnexpectedVersion):
            share_groups.set_share_group(image, group, group, [SetQueueGroup(member.topic, group.name)])


def test_share_group_update_is_rejected_if_based_on_stale_metadata() -> None:
    blank = share_groups.ShareGroupSet("billing")
    group = share_groups.ShareGroupSet("billing", exists=True)
    (event,) = share_groups.set_share_group(MetadataImage(), blank, group, [])
    with pytest.raises(UnexpectedVersion):
        share_groups.set_share_group(MetadataImage().replay(event), blank, group, [])


# -- ACLs --------------------------------------------------------------------------------------------------------------


async def grant(cluster: FrontEndCluster, resource: str, name: str, *allow: str, user: str = USER) -> list[AccessRule]:
    rules = [AccessRule(user, resource, name, allow, ())]
    async with cluster.grpc() as client:
        await client.admin.add_rules(rules)
    return rules


@simulated
async def test_share_member_needs_read_permission_on_group_and_topic(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with joined(cluster, 1) as first, AsyncExitStack() as stack:
        name = first.topic
        enforce_acls(cluster, monkeypatch)
        member = ShareMember(await stack.enter_async_context(cluster.kafka_requests(1)), name, name, "ann")
        assert (await member.heartbeat()).error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
        assert (await member.request(ApiKey.SHARE_FETCH)).error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
        await grant(cluster, "group", name, "read")
        assert (await member.heartbeat()).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        rules = await grant(cluster, "topic", name, "read")
        assert counts(await (await member.join()).fetch()) == [(0, 1)]

        kafka = member.kafka
        topics = [{"topic_name": name, "partitions": [{"partition_index": 0}]}]
        denied = [
            await configure(kafka, name, {DELIVERY_LIMIT: "2"}),
            await kafka.call(ApiKey.ALTER_SHARE_GROUP_OFFSETS, group_id=name, topics=topics),
            await kafka.call(ApiKey.DELETE_SHARE_GROUP_OFFSETS, group_id=name, topics=topics),
        ]
        codes = {await delete_group(kafka, name), *(response.error_code for response in denied)}
        assert codes == {ErrorCode.GROUP_AUTHORIZATION_FAILED}

        async with cluster.grpc() as client:
            await client.admin.remove_rules(rules)
        assert await member.acknowledge(0, ACCEPT) == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        response = await member.request(ApiKey.SHARE_FETCH, max_records=1)
        assert partitions_of(response)[0].error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        await stack.aclose()
        await asyncio.sleep(1)
        monkeypatch.undo()
        assert counts(await first.fetch()) == [(0, 2)], "the session has released the record all the same"


@simulated
async def test_share_group_dead_letter_topic_needs_a_write_acl_and_applies_only_to_readable_topics(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead, readable, secret = [await new_topic(cluster, 1) for _ in range(3)]
    await grant(cluster, "group", "audit", "alter")
    await grant(cluster, "topic", readable, "read")
    enforce_acls(cluster, monkeypatch)
    async with cluster.kafka_requests(1) as kafka:
        assert (await configure(kafka, "audit", {DEAD_LETTER_TOPIC: dead})).error_code == ErrorCode.INVALID_CONFIG
        await grant(cluster, "topic", dead, "write")
        assert (await configure(kafka, "audit", {DEAD_LETTER_TOPIC: dead})).error_code == 0
    monkeypatch.setattr(connection, "KafkaSession", lambda *known: KafkaSession(*known[:3], Caller.user("admin")))
    async with cluster.kafka_requests(1) as kafka:
        await ShareMember(kafka, "audit", "").heartbeat(subscribed_topic_names=[readable, secret])
    monkeypatch.undo()
    found = [(await queue_of(cluster, topic, "audit"))[0] for topic in (readable, secret)]
    assert [(one.dead_letter_topic, one.at_end) for one in found] == [(dead, "park"), ("", "park")]


# -- several nodes -----------------------------------------------------------------------------------------------------


def test_share_group_survives_partition_leader_and_coordinator_changes() -> None:
    async def scenario() -> None:
        await create_coordinators(cluster)
        topic = await new_topic(cluster, 1)
        core = cluster.sim.node_cores[0]
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(cluster.grpc())
            kafka = {node: await stack.enter_async_context(cluster.kafka_requests(node)) for node in NODES}
            member, leader = await member_at_the_leader(cluster, kafka, topic, records=2)
            (found,) = (await kafka[1].call(ApiKey.FIND_COORDINATOR, coordinator_keys=[topic])).coordinators
            assert counts(await member.fetch()) == [(0, 1), (1, 1)]

            await client.cluster.transfer_leader(topic, 0, successor := leader % 3 + 1)
            await asyncio.sleep(1)
            assert await member.acknowledge(0, ACCEPT) == ErrorCode.NOT_LEADER_OR_FOLLOWER
            member.kafka = kafka[successor]
            member.session_epoch = 0
            assert counts(await member.fetch()) == [(0, 1), (1, 1)], "long before their locks expire"

            _, partition = core.controller.image.groups[
                coordinator_raft_group(core.controller.image, GROUPS_TOPIC, topic)
            ]
            await client.cluster.transfer_leader(GROUPS_TOPIC, partition, successor := found.node_id % 3 + 1)
            await asyncio.sleep(1)
            assert (await member.heartbeat(kafka[found.node_id])).error_code == ErrorCode.NOT_COORDINATOR
            assert (await member.heartbeat(kafka[successor])).error_code == ErrorCode.UNKNOWN_MEMBER_ID
            assert await delete_group(kafka[successor], topic) == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
            await asyncio.sleep(10)
            assert await delete_group(kafka[successor], topic) == 0

    with front_end_cluster() as cluster:
        cluster.run(scenario())


async def member_at_the_leader(cluster, kafka, topic, records):
    """Fill a topic of one partition, and return a new member and the leader to which it is connected."""
    leader = cluster.sim.node_cores[0].replicas.leader_of(group_of(cluster, topic, 0))[0]
    (found,) = (await kafka[1].call(ApiKey.FIND_COORDINATOR, coordinator_keys=[topic])).coordinators
    await send(kafka[leader], topic, records)
    assert (await configure(kafka[leader], topic, EARLIEST)).error_code == 0
    member = await ShareMember(kafka[leader], topic, topic).join(kafka[found.node_id])
    await asyncio.sleep(1)
    return member, leader


def test_failover_releases_acquired_records_without_counting_a_delivery() -> None:
    async def scenario() -> None:
        await create_coordinators(cluster)
        topic = await new_topic(cluster, 1)
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(cluster.grpc())
            kafka = {node: await stack.enter_async_context(cluster.kafka_requests(node)) for node in NODES}
            member, leader = await member_at_the_leader(cluster, kafka, topic, records=3)
            assert counts(await member.fetch(2)) == [(0, 1), (1, 1)]
            assert await member.acknowledge(1, RENEW, is_renew_ack=True) == 0
            async with client.queue(topic, topic, prefetch=1) as worker:
                message = await anext(worker)
                with patch.object(share_sessions.ShareSessions, "_release_partitions"):  # as if the node had crashed
                    await client.cluster.transfer_leader(topic, 0, successor := leader % 3 + 1)
                    await asyncio.sleep(1)
                    member.kafka = kafka[successor]
                    member.session_epoch = 0
                    assert counts(await member.fetch()) == [(0, 1), (1, 1)], "the gRPC worker keeps its lease"
                await message.ack()

    with front_end_cluster() as cluster:
        cluster.run(scenario())


@pytest.mark.parametrize("kind", [RELEASE, RENEW])
@pytest.mark.parametrize("is_reelected", [False, True])
def test_share_release_or_renewal_fails_if_the_leader_changes_while_it_is_in_flight(kind, is_reelected) -> None:
    async def scenario() -> None:
        await create_coordinators(cluster)
        topic = await new_topic(cluster, 1)
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(cluster.grpc())
            kafka = {node: await stack.enter_async_context(cluster.kafka_requests(node)) for node in NODES}
            member, leader = await member_at_the_leader(cluster, kafka, topic, records=1)
            assert counts(await member.fetch()) == [(0, 1)]
            successors = [leader % 3 + 1, leader][: 1 + is_reelected]
            acknowledge = share_fetches.acknowledge

            async def delayed(*arguments):
                await asyncio.sleep(5)
                return await acknowledge(*arguments)

            with patch.object(share_fetches, "acknowledge", delayed):
                in_flight = asyncio.create_task(member.acknowledge(0, kind, is_renew_ack=kind == RENEW))
                for successor in successors:
                    await asyncio.sleep(1)
                    await client.cluster.transfer_leader(topic, 0, successor)
                code = await in_flight
            member.kafka = kafka[successors[-1]]
            member.session_epoch = 0
            assert counts(await member.fetch()) == [(0, 1)]
            assert code == ErrorCode.NOT_LEADER_OR_FOLLOWER
            assert await member.acknowledge(0, RELEASE) == 0
            assert counts(await member.fetch()) == [(0, 2)]

    with front_end_cluster() as cluster:
        cluster.run(scenario())
