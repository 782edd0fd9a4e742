"""What members of consumer groups can ask for, on real nodes: one cluster's life, a topic and a group for each."""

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
from raftmq.client._consume.commits import CommitMode
from raftmq.client._consume.membership import Partition
from raftmq.client.group_consumer import GroupConsumer
from raftmq.common.ids import NodeId
from raftmq.errors import FencedMember, PreconditionFailed, StaleMember
from raftmq.v1 import groups_pb2, groups_pb2_grpc
from tests.integration.workload import until

pytestmark = pytest.mark.integration


async def test_what_members_can_ask_for(cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap) as client, asyncio.TaskGroup() as asked:
        asked.create_task(a_successor_gets_what_its_name_had(client))
        asked.create_task(members_read_what_is_near_them(client))
        asked.create_task(each_member_has_its_share_of_several_topics(client))
        asked.create_task(there_may_be_more_members_than_partitions(client))
        asked.create_task(a_paused_partition_waits(client))
        asked.create_task(each_commit_mode_keeps_its_word(client))
        asked.create_task(a_member_commits_what_it_says(client))
        asked.create_task(a_group_goes_on_from_where_it_began(client))
        asked.create_task(topics_come_and_go_under_a_member(client))
        asked.create_task(any_language_can_be_a_member(client, cluster))


async def topic_of(client: Client, name: str, partitions: int, records: int = 0, **settings: Any) -> None:
    """Partition 0 gets the given number of records."""
    await client.admin.create_topic(name, partitions=partitions, **settings)
    async with client.producer(name) as producer:
        for number in range(records):
            await producer.send(b"%d" % number, partition=0)


async def a_successor_gets_what_its_name_had(client: Client) -> None:
    await topic_of(client, "tills", 4)
    first = client.consumer("tills", group="tills", instance_id="till-1")
    async with first, client.consumer("tills", group="tills", instance_id="till-2") as other:
        await until(lambda: has(first, 2))
        await until(lambda: has(other, 2))
        had, kept = first.assignment, other.assignment
        async with client.consumer("tills", group="tills", instance_id="till-1") as successor:
            await until(lambda: has(successor, 2))
            assert (successor.assignment, other.assignment) == (had, kept), "nobody else notices"
            with pytest.raises(FencedMember):
                await anext(first)
        members = (await client.groups.describe("tills")).members
        assert sorted(member.instance_id for member in members) == ["till-1", "till-2"], "kept for whoever comes next"


async def members_read_what_is_near_them(client: Client) -> None:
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


async def each_member_has_its_share_of_several_topics(client: Client) -> None:
    """Eleven partitions, dealt together and not topic by topic: who reads one topic only gets more of that."""
    sizes = {"one": 1, "seven": 7, "three": 3}
    for name, partitions in sizes.items():
        await topic_of(client, name, partitions)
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


async def there_may_be_more_members_than_partitions(client: Client) -> None:
    await topic_of(client, "few", 1)
    busy, idle = client.consumer("few", group="few"), client.consumer("few", group="few")
    async with idle:
        async with busy:
            await until(lambda: has_all((busy, idle), 1))
            await topic_known_members(client, "few", 2)
        await until(lambda: has(idle, 1))


async def a_paused_partition_waits(client: Client) -> None:
    """It is paused before its first record, by the callback that tells of it."""
    await topic_of(client, "halves", 2, records=1)
    told: list[tuple[str, list[Partition]]] = []

    def came(partitions: Sequence[Partition]) -> None:
        told.append(("came", list(partitions)))
        consumer.pause(("halves", 0))

    consumer = client.consumer(
        "halves", group="halves", on_assigned=came, on_revoked=lambda gone: told.append(("went", list(gone)))
    )
    async with consumer:
        async with client.producer("halves") as producer:
            await producer.send(b"other", partition=1)
        assert (await anext(consumer)).value == b"other"
        consumer.resume()
        assert (await anext(consumer)).value == b"0"
    both = [("halves", 0), ("halves", 1)]
    assert told == [("came", both), ("went", both)]


async def each_commit_mode_keeps_its_word(client: Client) -> None:
    """Of three records that a batch has, two are taken, and the program fails over the second."""
    await topic_of(client, "modes", 1)
    async with client.producer("modes") as producer:
        await producer.send_batch([raftmq.NewRecord(b"%d" % number) for number in range(3)], 0)
    positions: dict[CommitMode, int] = {"after": 1, "before": 2, "manual": 2}
    for mode, position in positions.items():
        await fail_over_the_second(client, f"modes-{mode}", mode)
        (found,) = (await client.groups.describe(f"modes-{mode}")).partitions
        assert (mode, found.committed, found.metadata) == (mode, position, "two" if mode == "manual" else "")
    await fail_over_the_second(client, "modes-none", "none")
    assert "modes-none" not in {group.group for group in await client.groups.list()}, (
        "it committed nothing, and is gone"
    )


async def fail_over_the_second(client: Client, group: str, mode: CommitMode) -> None:
    with suppress(ZeroDivisionError):
        async with client.consumer("modes", group=group, commit=mode) as consumer:
            await anext(consumer)
            assert (await anext(consumer)).offset == 1
            if mode == "manual":
                await consumer.commit(metadata="two")
            raise ZeroDivisionError


async def a_member_commits_what_it_says(client: Client) -> None:
    """A member can commit any offset, whatever it has received. Readers of the commit get its metadata and time."""
    await topic_of(client, "ledger", 2, records=3)
    first, second = ("ledger", 0), ("ledger", 1)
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


async def a_group_goes_on_from_where_it_began(client: Client) -> None:
    """What comes after its first run is not skipped, though that run did nothing."""
    await topic_of(client, "night", 1, records=3)
    async with client.consumer("night", group="night", start="latest") as consumer:
        await until(lambda: has(consumer, 1))
    async with client.producer("night") as producer:
        await producer.send(b"3", partition=0)
    async with client.consumer("night", group="night", start="latest") as consumer:
        assert (await anext(consumer)).offset == 3


async def topics_come_and_go_under_a_member(client: Client) -> None:
    await topic_of(client, "stays", 1)
    await topic_of(client, "goes", 1, records=3)
    async with client.consumer(["stays", "goes"], group="both") as consumer:
        assert [(await anext(consumer)).offset for _ in range(3)] == [0, 1, 2]
        fourth = asyncio.ensure_future(anext(consumer))  # the third is done: nothing has to wait for it
        await client.admin.delete_topic("goes")
        await until(lambda: has(consumer, 1))
        await topic_of(client, "goes", 3, records=3)
        await until(lambda: has(consumer, 4))
        offsets = [(await fourth).offset, (await anext(consumer)).offset, (await anext(consumer)).offset]
        assert offsets == [0, 1, 2], "it is another topic"


async def any_language_can_be_a_member(client: Client, cluster: LocalCluster) -> None:
    """With a generated stub and nothing else, each call through another node."""
    await topic_of(client, "stubs", 1, records=5)
    addresses = [str(cluster.config.node(NodeId(node)).client_address) for node in (1, 2, 3)]
    async with (
        aio.insecure_channel(addresses[0]) as one,
        aio.insecure_channel(addresses[1]) as two,
        aio.insecure_channel(addresses[2]) as three,
    ):
        first, second, third = (groups_pb2_grpc.GroupsStub(channel) for channel in (one, two, three))
        me: dict[str, Any] = {"group": "stubs", "member_id": "me"}
        joined = await ask(first.Heartbeat, groups_pb2.HeartbeatRequest(**me, topics=["stubs"]))
        assert [(part.topic, list(part.partitions)) for part in joined.assigned] == [("stubs", [0])]
        position = groups_pb2.OffsetToCommit(topic="stubs", partition=0, offset=2, metadata="by hand")
        commit = groups_pb2.CommitOffsetsRequest(**me, member_epoch=joined.member_epoch, offsets=[position])
        assert not (await ask(second.CommitOffsets, commit)).refused
        describe = groups_pb2.DescribeConsumerGroupRequest(group="stubs")
        (told,) = (await ask(third.DescribeConsumerGroup, describe)).partitions
        assert (told.committed_offset, told.metadata, told.lag, told.member_id) == (2, "by hand", 3, "me")
        assert told.lag_time.ToMilliseconds() > 0
        await ask(first.Heartbeat, groups_pb2.HeartbeatRequest(**me, member_epoch=joined.member_epoch, leave=True))
        back = groups_pb2.ResetOffsetsRequest(
            group="stubs", topic=groups_pb2.TopicPartitions(topic="stubs"), shift=-1, dry_run=True
        )
        (reset,) = (await ask(second.ResetOffsets, back)).offsets
        assert (reset.before, reset.after) == (2, 1)
        (kept,) = (await ask(third.FetchOffsets, groups_pb2.FetchOffsetsRequest(group="stubs"))).offsets
        assert (kept.offset, kept.metadata) == (2, "by hand"), "it was only tried"


async def ask(method: Any, request: Any) -> Any:
    """Again where the cluster could not do it just then: no call about groups does harm if it is repeated."""
    while True:
        try:
            return await method(request, wait_for_ready=True, timeout=60)
        except aio.AioRpcError as error:
            if error.code() not in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
                raise


async def has(consumer: GroupConsumer, partitions: int) -> bool:
    return len(consumer.assignment) == partitions


async def has_all(consumers: Sequence[GroupConsumer], partitions: int) -> bool:
    return sum(len(consumer.assignment) for consumer in consumers) == partitions


async def topic_known_members(client: Client, group: str, members: int) -> None:
    async def known() -> bool:
        return len((await client.groups.describe(group)).members) == members

    await until(known)
