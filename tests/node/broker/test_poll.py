"""Poll, and Fetch with plain records, over gRPC: one node whose Raft groups are fakes, or two that share partitions."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

import pytest
from structlog.testing import capture_logs

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId, NodeId, Offset
from raftmq.errors import InvalidArgument, OffsetOutOfRange, StaleMember, UnknownMember, UnknownTopic
from raftmq.node.broker import poll as polling
from raftmq.node.broker.dispatch.deadlines import LeaderRetry
from raftmq.node.broker.poll import PollMethod
from raftmq.node.scheduling.scheduler import BUDGET_S, Scheduler
from raftmq.v1 import broker_pb2, groups_pb2, types_pb2
from tests.node.broker.cluster import LEADERS, ORDERS, Node, rejection, running
from tests.node.broker.fakes import image_of, topic_record
from tests.support.broker.group_service import commit, committed, join, lead
from tests.support.broker.polling import poll, produce
from tests.support.replica.queue_records import garbage, unchecked_appends

pytestmark = pytest.mark.extended


async def test_fetch_of_plain_records_decompresses_and_respects_max_bytes(node: Node) -> None:
    await produce(node, 0, b"a" * 1000, b"b" * 1000, b"c" * 1000, codec=types_pb2.CODEC_ZSTD)
    await produce(node, 0, b"d")
    fetch = broker_pb2.FetchRequest(topic="orders", partition=0, offset=1, max_bytes=1000, plain_records=True)
    first = await node.broker.Fetch(fetch)
    assert not first.batches
    assert [(record.offset, record.record.value[:1], first.next_offset) for record in first.records] == [(1, b"b", 2)]
    fetch.offset = first.next_offset
    fetch.max_bytes = 0
    rest = await node.broker.Fetch(fetch)
    assert [(record.offset, record.record.value[:1]) for record in rest.records] == [(2, b"c"), (3, b"d")]
    assert rest.next_offset == 4
    assert all(record.append_time_ms for record in rest.records)


async def test_fetch_of_empty_plain_records_respects_max_bytes(node: Node) -> None:
    """A hundred thousand empty records take only a hundred bytes in the log."""
    await produce(node, 0, *[b""] * 100_000, codec=types_pb2.CODEC_ZSTD)
    fetch = broker_pb2.FetchRequest(topic="orders", partition=0, offset=7, max_bytes=10_000, plain_records=True)
    answer = await node.broker.Fetch(fetch)
    assert 9_000 < sum(record.ByteSize() for record in answer.records) <= 10_000
    assert answer.next_offset == 7 + len(answer.records)


@pytest.mark.parametrize("plain_records", [False, True])
async def test_large_fetch_response_yields_to_the_event_loop(node: Node, plain_records: bool) -> None:
    for _ in range(10):
        await produce(node, 0, b"a")
    node.host.logs[GroupId(1)] *= 1_000  # as good as the next ones
    fetch = broker_pb2.FetchRequest(topic="orders", partition=0, offset=0, plain_records=plain_records)
    flow = Scheduler(partial(next, count(0.0, BUDGET_S / 500))).background  # 500 checks use up a budget
    answer = asyncio.create_task(
        flow.task(node.calls.serve("/raftmq.v1.Broker/Fetch", fetch.SerializeToString(), None, ANONYMOUS))
    )
    turns = 0
    while not answer.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns >= 10


@pytest.mark.parametrize("accepts_batches", [False, True])
async def test_poll_skips_and_reports_a_malformed_batch(node: Node, accepts_batches: bool) -> None:
    lead(node)
    await join(node)
    await produce(node, 0, b"a", b"b")
    with unchecked_appends():
        await node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", partition=0, batch=garbage(3)))
    await produce(node, 0, b"c")
    offsets: list[int] = []
    positions = []
    with capture_logs() as logs:
        while 5 not in offsets:
            answer = await poll(node, accepts_batches=accepts_batches, positions=positions, max_bytes=20)
            offsets += [record.offset for record in answer.records]
            offsets += [batch.base_offset + n for batch in answer.batches for n in range(batch.header.count)]
            positions = [answer.next]
    assert offsets == [0, 1, 5]
    skipped = {
        (log["partition"], log["first_offset"], log["next_offset"]) for log in logs if "malformed" in log["event"]
    }
    assert skipped == {("orders/0", 2, 5)}


async def test_poll_reads_assigned_partitions_from_the_committed_offsets() -> None:
    async with running(1, 2) as (node, other):
        node.host.leaders |= dict.fromkeys((GroupId(101), GroupId(102)), NodeId(1))
        await join(node)
        for partition in range(3):
            await produce(node, partition, b"%d: old" % partition, b"%d: new" % partition)
        done = [("orders", partition, 1) for partition in range(3)]
        await node.groups.CommitOffsets(commit(*done, member_id="a", member_epoch=1))
        assert other.host.leads(GroupId(2))
        seen = set()
        for _ in range(3):
            answer = await poll(node)
            [one] = answer.records
            assert (one.offset, answer.next.offset) == (1, 2)
            assert one.record.value == b"%d: new" % answer.next.partition
            seen.add(answer.next.partition)
            commit_request = groups_pb2.CommitOffsetsRequest(
                group="g", member_id="a", member_epoch=1, offsets=[answer.next]
            )
            assert not (await node.groups.CommitOffsets(commit_request)).refused
        assert seen == {0, 1, 2}
        assert not (await poll(node)).HasField("next")


async def test_poll_waits_on_all_assigned_partitions_at_once(node: Node) -> None:
    lead(node)
    node.host.polls = True
    await join(node)
    waiting = asyncio.create_task(poll(node, wait_s=30))
    await node.host.waiting.wait()
    await produce(node, 2, b"news")
    answer = await waiting
    assert (answer.next.partition, [record.record.value for record in answer.records]) == (2, [b"news"])


async def test_leaderless_partition_does_not_block_a_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    """The called node believes that another node leads the partition, and that node does lead others."""

    async def wait(*_: object) -> None:
        raise AssertionError("waited for a leader")

    async with running(1, 2, leaders={**LEADERS, 1: 2, 101: 1, 102: 1}) as (node, other):
        await join(node)
        for partition in range(3):
            await produce(node, partition, b"news")
        del other.host.leaders[GroupId(1)]
        monkeypatch.setattr(LeaderRetry, "back_off_or_raise", wait)
        for _ in range(2):
            done = (await poll(node)).next
            assert done.partition in (1, 2)
            await node.groups.CommitOffsets(commit(("orders", done.partition, 1), member_id="a", member_epoch=1))
        assert not (await poll(node)).records


async def test_poll_reads_a_partition_that_regains_its_leader(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polling, "LOOK_AGAIN_MS", 1)
    lead(node)
    await join(node)
    await produce(node, 0, b"news")
    del node.host.leaders[GroupId(1)]
    looks = 0

    def elect(group: GroupId) -> None:
        nonlocal looks
        looks += group == 1
        if looks == 3:
            node.host.leaders[GroupId(1)] = NodeId(1)

    node.host.on_leader_asked = elect
    assert (await poll(node, wait_s=60)).next.partition == 0


async def test_poll_continues_from_given_positions_without_a_commit(node: Node) -> None:
    lead(node)
    await join(node)
    await produce(node, 0, b"a", b"b")
    first = await poll(node, max_bytes=1)
    assert [record.record.value for record in first.records] == [b"a"]
    second = await poll(node, positions=[first.next])
    assert [record.record.value for record in second.records] == [b"b"]
    assert [record.record.value for record in (await poll(node)).records] == [b"a", b"b"]


async def test_first_poll_of_a_new_consumer_group_commits_the_start_offset_given_by_the_leader(node: Node) -> None:
    """Later members of the group start there too."""
    lead(node)
    await join(node)
    await produce(node, 0, b"a", b"b", b"c")
    node.host.group_start = Offset(1)
    assert (await poll(node)).records[0].offset == 1
    assert (await committed(node))["orders", 0] == 1
    node.host.group_start = Offset(2)
    assert (await poll(node)).records[0].offset == 1


async def test_consumer_poll_reports_how_many_records_were_deleted_before_they_were_read(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead(node)
    await join(node)
    await produce(node, 0, *[b"gone"] * 4, b"left")
    await node.groups.CommitOffsets(commit(("orders", 0, 1), member_id="a", member_epoch=1))
    bounds = node.host._bounds
    monkeypatch.setattr(node.host, "_bounds", lambda group: replace(bounds(group), log_start_offset=Offset(4)))
    answer = await poll(node)
    assert ([record.offset for record in answer.records], answer.missed) == ([4], 3)
    assert (await poll(node, positions=[answer.next])).missed == 0


async def test_poll_rejects_unknown_and_stale_members(node: Node) -> None:
    lead(node)
    await join(node)
    await produce(node, 0, b"a")
    assert isinstance(await rejection(poll(node, member="b")), UnknownMember)
    assert isinstance(await rejection(poll(node, epoch=7)), StaleMember)
    late = await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="b", topics=["single"]))
    assert not (await poll(node, member="b", epoch=late.member_epoch)).records


async def test_consumer_poll_reads_newly_assigned_partitions_only_after_the_next_heartbeat(node: Node) -> None:
    """Before that heartbeat, the member could not commit their offsets."""
    lead(node)
    await produce(node, 0, b"a")
    await join(node, "b")
    await poll(node, "b")
    epoch = (await join(node)).member_epoch
    await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="b", member_epoch=epoch, leave=True))
    assert not (await poll(node, epoch=epoch)).records
    response = await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="a", member_epoch=epoch))
    assert (await poll(node, epoch=response.member_epoch)).records


async def test_concurrent_first_polls_do_not_rewind_the_committed_offset(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the second poll sets the start offsets, the records of the first may already be committed."""
    lead(node)
    await join(node)
    await produce(node, 0, b"a")
    begin = PollMethod._commit_initial_offsets
    is_late = asyncio.Event()
    may_begin = asyncio.Event()

    async def late(*asked: Any) -> Any:
        is_late.set()
        await may_begin.wait()
        return await begin(*asked)

    monkeypatch.setattr(PollMethod, "_commit_initial_offsets", late)
    second = asyncio.create_task(poll(node))
    await is_late.wait()
    monkeypatch.undo()
    assert (await poll(node)).records
    done = [("orders", partition, 1) for partition in range(3)]
    await node.groups.CommitOffsets(commit(*done, member_id="a", member_epoch=1))
    may_begin.set()
    assert not (await second).records


async def test_polled_offset_cannot_be_committed_to_a_recreated_topic(node: Node) -> None:
    lead(node)
    await join(node)
    await produce(node, 0, b"a")
    given = (await poll(node)).next
    assert given.topic_id == ORDERS.topic_id
    recreated = topic_record("orders", [1, 2, 3], topic_id=9)
    node.cluster.image = image_of(
        *(recreated if topic == ORDERS else topic for topic in node.cluster.image.topics.values())
    )
    refused = await rejection(
        node.groups.CommitOffsets(
            groups_pb2.CommitOffsetsRequest(group="g", member_id="a", member_epoch=1, offsets=[given])
        )
    )
    assert (type(refused), refused.field) == (UnknownTopic, "offsets[0].topic_id")


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"member": ""}, "member_id"),
        ({"epoch": 0}, "member_epoch"),
        ({"max_bytes": 1 << 30}, "max_bytes"),
        ({"wait_s": -1}, "max_wait"),
    ],
)
async def test_invalid_poll_request_is_rejected_with_its_field(node: Node, values: dict[str, Any], field: str) -> None:
    lead(node)
    refused = await rejection(poll(node, **values))
    assert (type(refused), refused.field) == (InvalidArgument, field)


async def test_poll_offset_out_of_range_error_names_the_partition(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch(*_: object, **__: object) -> None:
        raise OffsetOutOfRange("9 is behind the end", metadata={"high_watermark": "0"})

    lead(node)
    await join(node)
    monkeypatch.setattr(node.host, "fetch", fetch)
    lost = groups_pb2.OffsetToCommit(topic="orders", partition=2, offset=9)
    refused = await rejection(poll(node, positions=[lost]))
    assert isinstance(refused, OffsetOutOfRange)
    assert (refused.metadata["topic"], refused.metadata["partition"]) == ("orders", "2")
