"""The options of consumer group members on real nodes. All checks share one cluster, each with its own
topic and group."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import pytest
from grpc import StatusCode, aio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.client.consuming.commits import CommitMode
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition
from raftmq.common.ids import NodeId
from raftmq.errors import FencedMember, PreconditionFailed, StaleMember
from raftmq.v1 import groups_pb2, groups_pb2_grpc
from tests.integration.workload import until

pytestmark = pytest.mark.integration


async def test_consumer_group_static_membership_assignors_pause_and_commit_modes_take_effect(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client, asyncio.TaskGroup() as asked:
        asked.create_task(check_static_member_takes_over_its_partitions(client))
        asked.create_task(check_rack_aware_assignment(client))
        asked.create_task(check_uniform_assignment_across_topics(client))
        asked.create_task(check_more_members_than_partitions(client))
        asked.create_task(check_paused_partition_delivers_nothing(client))
        asked.create_task(check_commit_modes(client))
        asked.create_task(check_explicit_offset_commits(client))
        asked.create_task(check_group_resumes_from_its_initial_offset(client))
        asked.create_task(check_subscribed_topic_is_deleted_and_recreated(client))
        asked.create_task(check_membership_with_generated_stubs(client, cluster))


async def create_filled_topic(client: Client, name: str, partitions: int, records: int = 0, **settings: Any) -> None:
    """Create a topic, and produce `records` records to its partition 0."""
    await client.admin.create_topic(name, partitions=partitions, **settings)
    async with client.producer(name) as producer:
        for number in range(records):
            await producer.send(b"%d" % number, partition=0)


async def check_static_member_takes_over_its_partitions(client: Client) -> None:
    await create_filled_topic(client, "tills", 4)
    first = client.consumer("tills", group="tills", instance_id="till-1")
    async with first, client.consumer("tills", group="tills", instance_id="till-2") as other:
        await until(lambda: owns_partitions(first, 2))
        await until(lambda: owns_partitions(other, 2))
        had = first.assignment
        kept = other.assignment
        async with client.consumer("tills", group="tills", instance_id="till-1") as successor:
            await until(lambda: owns_partitions(successor, 2))
            assert (successor.assignment, other.assignment) == (had, kept), "nobody else notices"
            with pytest.raises(FencedMember):
                await anext(first)
        members = (await client.groups.describe("tills")).members
        assert sorted(member.instance_id for member in members) == ["till-1", "till-2"], "kept for whoever comes next"


async def check_rack_aware_assignment(client: Client) -> None:
    """Each partition has one replica, and each rack one node."""
    topic = await client.admin.create_topic("near", partitions=6, replication_factor=1, min_in_sync_replicas=1)
    racks = {partition.partition: f"rack-{partition.replicas[0]}" for partition in topic.partitions}
    members = {
        rack: client.consumer("near", group="near", rack=rack, assignor="rack_aware")
        for rack in ("rack-1", "rack-2", "rack-3")
    }

    async def is_near() -> bool:
        return all(
            {number for _, number in member.assignment} == {number for number, one in racks.items() if one == rack}
            for rack, member in members.items()
        )

    async with members["rack-1"], members["rack-2"], members["rack-3"]:
        await until(is_near)
        assert (await client.groups.describe("near")).assignor == "rack_aware"


async def check_uniform_assignment_across_topics(client: Client) -> None:
    """Eleven partitions are assigned together, not topic by topic, so a member with only one topic gets more of it."""
    sizes = {"one": 1, "seven": 7, "three": 3}
    for name, partitions in sizes.items():
        await create_filled_topic(client, name, partitions)
    everything = sorted((name, number) for name, partitions in sizes.items() for number in range(partitions))
    first, second = (client.consumer(list(sizes), group="shares", assignor="uniform") for _ in range(2))
    narrow = client.consumer("three", group="shares", assignor="uniform")

    async def are_dealt(shares: list[int], *members: GroupConsumer) -> bool:
        dealt = [member.assignment for member in members]
        return sorted(map(len, dealt)) == shares and sorted(chain(*dealt)) == everything

    async with first, second:
        async with narrow:
            await until(lambda: are_dealt([3, 4, 4], first, second, narrow))
            assert (await client.groups.describe("shares")).assignor == "uniform"
        await until(lambda: are_dealt([5, 6], first, second))


async def check_more_members_than_partitions(client: Client) -> None:
    await create_filled_topic(client, "few", 1)
    busy = client.consumer("few", group="few")
    idle = client.consumer("few", group="few")
    async with idle:
        async with busy:
            await until(lambda: own_partitions_together((busy, idle), 1))
            await wait_for_member_count(client, "few", 2)
        await until(lambda: owns_partitions(idle, 1))


async def check_paused_partition_delivers_nothing(client: Client) -> None:
    """The `on_assigned` callback pauses the partition before its first record."""
    await create_filled_topic(client, "halves", 2, records=1)
    notifications: list[tuple[str, list[Partition]]] = []

    def came(partitions: Sequence[Partition]) -> None:
        notifications.append(("came", list(partitions)))
        consumer.pause(("halves", 0))

    consumer = client.consumer(
        "halves", group="halves", on_assigned=came, on_revoked=lambda gone: notifications.append(("went", list(gone)))
    )
    async with consumer:
        async with client.producer("halves") as producer:
            await producer.send(b"other", partition=1)
        assert (await anext(consumer)).value == b"other"
        consumer.resume()
        assert (await anext(consumer)).value == b"0"
    both = [("halves", 0), ("halves", 1)]
    assert notifications == [("came", both), ("went", both)]


async def check_commit_modes(client: Client) -> None:
    """The program reads two of a batch's three records, and fails on the second."""
    await create_filled_topic(client, "modes", 1)
    async with client.producer("modes") as producer:
        await producer.send_batch([raftmq.NewRecord(b"%d" % number) for number in range(3)], 0)
    positions: dict[CommitMode, int] = {"after": 1, "before": 2, "manual": 2}
    for mode, position in positions.items():
        await fail_on_second_record(client, f"modes-{mode}", mode)
        (found,) = (await client.groups.describe(f"modes-{mode}")).partitions
        assert (mode, found.committed, found.metadata) == (mode, position, "two" if mode == "manual" else "")
    await fail_on_second_record(client, "modes-none", "none")
    assert "modes-none" not in {group.group for group in await client.groups.list()}, (
        "it committed nothing, and is gone"
    )


async def fail_on_second_record(client: Client, group: str, mode: CommitMode) -> None:
    with suppress(ZeroDivisionError):
        async with client.consumer("modes", group=group, commit=mode) as consumer:
            await anext(consumer)
            assert (await anext(consumer)).offset == 1
            if mode == "manual":
                await consumer.commit(metadata="two")
            raise ZeroDivisionError


async def check_explicit_offset_commits(client: Client) -> None:
    """A member can commit any offset, whatever it has received. Readers of the commit get its metadata and time."""
    await create_filled_topic(client, "ledger", 2, records=3)
    first = ("ledger", 0)
    second = ("ledger", 1)
    async with client.consumer("ledger", group="ledger", commit="manual") as consumer:
        assert [(await anext(consumer)).offset for _ in range(3)] == [0, 1, 2]
        await consumer.commit({first: 2}, metadata="total: 1")
        with pytest.raises(StaleMember):
            await consumer.commit({("ledger", 2): 1})
        with pytest.raises(PreconditionFailed) as caught:
            await consumer.commit({first: 1, second: 0}, metadata={second: "empty"})
        assert caught.value.metadata["refused"] == "ledger/0"
    found = await client.groups.committed("ledger")
    assert {key: (one.offset, one.metadata) for key, one in found.items()} == {
        first: (2, "total: 1"), second: (0, "empty")
    }  # fmt: skip
    described = (await client.groups.describe("ledger")).partitions
    assert [one.committed_at_ms for one in described] == [found[first].committed_at_ms, found[second].committed_at_ms]
    assert found[first].committed_at_ms > 0
    async with client.consumer("ledger", group="ledger") as successor:
        assert (await anext(successor)).offset == 2


async def check_group_resumes_from_its_initial_offset(client: Client) -> None:
    """Records produced after the group's first run are not skipped, although that run read nothing."""
    await create_filled_topic(client, "night", 1, records=3)
    async with client.consumer("night", group="night", start="latest") as consumer:
        await until(lambda: owns_partitions(consumer, 1))
    async with client.producer("night") as producer:
        await producer.send(b"3", partition=0)
    async with client.consumer("night", group="night", start="latest") as consumer:
        assert (await anext(consumer)).offset == 3


async def check_subscribed_topic_is_deleted_and_recreated(client: Client) -> None:
    await create_filled_topic(client, "stays", 1)
    await create_filled_topic(client, "goes", 1, records=3)
    async with client.consumer(["stays", "goes"], group="both") as consumer:
        assert [(await anext(consumer)).offset for _ in range(3)] == [0, 1, 2]
        fourth = asyncio.ensure_future(anext(consumer))  # the third is done: nothing has to wait for it
        await client.admin.delete_topic("goes")
        await until(lambda: owns_partitions(consumer, 1))
        await create_filled_topic(client, "goes", 3, records=3)
        await until(lambda: owns_partitions(consumer, 4))
        offsets = [(await fourth).offset, (await anext(consumer)).offset, (await anext(consumer)).offset]
        assert offsets == [0, 1, 2], "it is another topic"


async def check_membership_with_generated_stubs(client: Client, cluster: LocalCluster) -> None:
    """Use only a generated stub, and send each call through a different node."""
    await create_filled_topic(client, "stubs", 1, records=5)
    addresses = [str(cluster.config.node(NodeId(node)).client_address) for node in (1, 2, 3)]
    async with (
        aio.insecure_channel(addresses[0]) as one,
        aio.insecure_channel(addresses[1]) as two,
        aio.insecure_channel(addresses[2]) as three,
    ):
        first, second, third = (groups_pb2_grpc.GroupsStub(channel) for channel in (one, two, three))
        me: dict[str, Any] = {"group": "stubs", "member_id": "me"}
        joined = await call_with_retries(first.Heartbeat, groups_pb2.HeartbeatRequest(**me, topics=["stubs"]))
        assert [(part.topic, list(part.partitions)) for part in joined.assigned] == [("stubs", [0])]
        position = groups_pb2.OffsetToCommit(topic="stubs", partition=0, offset=2, metadata="by hand")
        commit = groups_pb2.CommitOffsetsRequest(**me, member_epoch=joined.member_epoch, offsets=[position])
        assert not (await call_with_retries(second.CommitOffsets, commit)).refused
        describe = groups_pb2.DescribeConsumerGroupRequest(group="stubs")
        (described,) = (await call_with_retries(third.DescribeConsumerGroup, describe)).partitions
        assert (described.committed_offset, described.metadata, described.lag, described.member_id) == (
            2,
            "by hand",
            3,
            "me",
        )
        assert described.lag_time.ToMilliseconds() > 0
        await call_with_retries(
            first.Heartbeat, groups_pb2.HeartbeatRequest(**me, member_epoch=joined.member_epoch, leave=True)
        )
        back = groups_pb2.ResetOffsetsRequest(
            group="stubs", topic=groups_pb2.TopicPartitions(topic="stubs"), shift=-1, dry_run=True
        )
        (reset,) = (await call_with_retries(second.ResetOffsets, back)).offsets
        assert (reset.before, reset.after) == (2, 1)
        (kept,) = (await call_with_retries(third.FetchOffsets, groups_pb2.FetchOffsetsRequest(group="stubs"))).offsets
        assert (kept.offset, kept.metadata) == (2, "by hand"), "it was only tried"


async def call_with_retries(method: Any, request: Any) -> Any:
    """Call `method`, and retry while the cluster is unavailable. All group calls are safe to repeat."""
    while True:
        try:
            return await method(request, wait_for_ready=True, timeout=60)
        except aio.AioRpcError as error:
            if error.code() not in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
                raise


async def owns_partitions(consumer: GroupConsumer, partitions: int) -> bool:
    return len(consumer.assignment) == partitions


async def own_partitions_together(consumers: Sequence[GroupConsumer], partitions: int) -> bool:
    return sum(len(consumer.assignment) for consumer in consumers) == partitions


async def wait_for_member_count(client: Client, group: str, members: int) -> None:
    async def known() -> bool:
        return len((await client.groups.describe(group)).members) == members

    await until(known)
