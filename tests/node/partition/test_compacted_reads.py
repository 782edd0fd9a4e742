"""Consumers of a compacted partition miss only replaced records, from any start offset. The nodes are simulated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.metadata.topics import AlterTopic, CreateTopic
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.errors import OffsetOutOfRange
from raftmq.node.partition.leader.append import Acks
from raftmq.node.queues.request_types import SettleKind
from raftmq.settings import TopicSettings
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append
from tests.support.replica.compacted_reading import GROUP, Table, made, values
from tests.support.replica.deleting_records import delete
from tests.support.replica.queue_calls import receive, redrive, settle, tokens_of
from tests.support.replica.queue_holding import Queue

pytestmark = pytest.mark.extended

KEYS = 4


@pytest.fixture
def table() -> Iterator[Table]:
    with made(cleanup_policy="compact") as cluster:
        yield cluster


def test_compacted_topic_returns_the_latest_value_per_key_from_any_offset(table: Table) -> None:
    written = [table.put(number % KEYS, b"%d" % number) for number in range(40)]
    table.until(table.compacted, 120)
    newest = {offset: b"%d" % offset for offset in range(40 - KEYS, 40)}
    for offset in range(41):
        assert table.read(offset) == {at: value for at, value in newest.items() if at >= offset}
    follower = table.others(table.lead)[0]
    assert table.read(0, follower) == newest
    with pytest.raises(OffsetOutOfRange):
        table.read(42)
    at = table.do(table.lead, table.host(table.lead).offset_at(GROUP, written[36].wall_ms))
    assert 35 <= at <= 36


def test_delete_records_trims_the_compacted_segment_on_every_replica(table: Table) -> None:
    for number in range(20):
        table.put(number, b"%d" % number)
    table.until(table.compacted, 120)
    assert delete(table, 12) == 12
    assert list(table.read(12)) == list(range(12, 20))
    with pytest.raises(OffsetOutOfRange):
        table.read(11)
    table.pass_time(5)
    bases = {table.group(number, GROUP).compaction_state.segment for number in table.nodes}
    (segment,) = bases
    assert segment is not None
    assert (segment.log_start, segment.records) == (12, 8)
    assert delete(table, 20) == 20
    table.pass_time(5)
    assert {table.group(number, GROUP).compaction_state.segment.records for number in table.nodes} == {0}  # type: ignore[union-attr]
    table.put(1, b"again")
    assert table.read(20) == {20: b"again"}


def test_compact_delete_policy_removes_compacted_records_by_age() -> None:
    with made(cleanup_policy="compact_delete", retention_ms=300_000, min_dirty_percent=0) as table:
        for number in range(10):
            table.put(number, b"%d" % number)
            table.pass_time(10)
        table.until(table.compacted, 120)
        table.pass_time(100)
        assert len(table.read(0)) == 10
        table.put(99, b"new")
        table.until(lambda: table.group(table.lead, GROUP).machine.log_start_offset >= 5, 300)
        start = table.group(table.lead, GROUP).machine.log_start_offset
        assert start < 10, "one after the other"
        assert list(table.read(start)) == list(range(start, 11))
        table.until(lambda: table.group(table.lead, GROUP).machine.log_start_offset >= 10, 300)


def test_size_retention_keeps_a_compacted_record_until_enough_newer_bytes_follow() -> None:
    with made(cleanup_policy="compact_delete", retention_bytes=5_000, min_dirty_percent=0) as table:
        table.put(1, b"x" * 10_000)
        table.put(2, b"small")
        table.until(table.compacted, 120)
        table.pass_time(20)
        assert table.group(table.lead, GROUP).machine.log_start_offset == 0
        table.put(3, b"y" * 10_000)
        table.until(lambda: table.group(table.lead, GROUP).machine.log_start_offset > 0, 120)


def test_disabling_compaction_keeps_existing_records_until_retention(table: Table) -> None:
    for number in range(20):
        table.put(number % KEYS, b"%d" % number)
    table.until(table.compacted, 120)
    leader = table.leader()
    table.do(leader, table.at(leader).alter_topic(AlterTopic("orders", {"cleanup_policy": "delete"}), 20_000))
    for number in range(20, 30):
        table.put(number % KEYS, b"%d" % number)
    table.pass_time(120)
    assert list(table.read(0)) == list(range(16, 30))
    changes = {"retention_ms": 60_000}
    table.do(leader, table.at(leader).alter_topic(AlterTopic("orders", changes), 20_000))
    table.pass_time(200)
    assert table.read(table.group(table.lead, GROUP).machine.log_start_offset) == {}
    assert {table.group(number, GROUP).compaction_state.segment.records for number in table.nodes} == {0}  # type: ignore[union-attr]


def test_log_compaction_stops_at_the_first_undelivered_queue_message_but_not_at_a_dead_letter() -> None:
    with formed(Queue()) as queue:
        leader = queue.leader()
        compact = TopicSettings(cleanup_policy="compact")
        spec = CreateTopic("orders", partitions=1, replication_factor=3, settings=compact)
        queue.do(leader, queue.at(leader).create_topic(spec, 20_000))
        queue.do(leader, queue.at(leader).queue_groups.set(SetQueueGroup("orders", "workers"), 10_000))

        def put(*numbers: int) -> None:
            for number in numbers:
                made = make_batch([types_pb2.Record(key=b"k", value=b"%d" % number)])
                checked = check_batch(made, max_batch_bytes=1 << 20)
                queue.do(queue.lead, append(queue.host(queue.lead), GROUP, checked, Acks.ALL, 2, 5_000))

        put(0)
        queue.park_next()
        put(1, 2, 3)
        queue.pass_time(40)
        target = queue.machine.compaction_target
        assert target is not None
        assert target.before == 1, "the others are ready for workers"
        assert list(queue.machine.queues.held.offsets) == [0], "it is parked, and outlives the log"
        queues = queue.node_core(queue.lead).queues
        received = queue.do(queue.lead, receive(queues, queue.known))
        queue.do(queue.lead, settle(queues, queue.known, tokens_of(received), SettleKind.ACK))
        put(4)
        queue.pass_time(40)
        target = queue.machine.compaction_target
        assert target is not None
        assert target.before == 4
        assert queue.do(queue.lead, redrive(queues, queue.known, 1)).redriven == 1
        again = queue.do(queue.lead, receive(queues, queue.known))
        assert len(tokens_of(again)) >= 1


@pytest.mark.quick
def test_compaction_keeps_tombstones_and_timestamps_after_adding_partitions() -> None:
    """The deleted value may be in another partition, and readers decide by append time which record is newer."""
    with made(cleanup_policy="compact", delete_retention_ms=1_000) as table:
        leader = table.leader()
        table.do(leader, table.at(leader).alter_topic(AlterTopic("orders", partitions=2), 20_000))
        written = [table.put(key, value).wall_ms for key, value in ((0, b"a"), (1, None), (2, b"b"), (3, b"c"))]
        table.until(table.compacted, 120)
        table.pass_time(20)
        assert list(table.read(0)) == [0, 1, 2, 3]
        rows = table.fetch(table.lead, 0).batches
        assert [row.wall_ms for row in rows for _ in values(row)] == written


@pytest.mark.quick
def test_tombstone_at_the_end_of_an_idle_compacted_log_removes_the_value_and_then_expires() -> None:
    with made(cleanup_policy="compact", max_compaction_lag_ms=1_000, delete_retention_ms=20_000) as table:
        table.put(0, b"address")
        table.put(0, None)
        table.until(lambda: table.group(table.lead, GROUP).compaction_state.readable_before == 2, 30)
        assert table.read(0) == {1: b""}
        table.pass_time(30)
        assert {table.group(number, GROUP).compaction_state.segment.records for number in table.nodes} == {0}  # type: ignore[union-attr]
        fetched = table.fetch(table.lead, 0)
        assert (fetched.batches, fetched.next_offset) == ([], 2)
        last_index = table.group(table.lead, GROUP).node.last_index
        table.pass_time(30)
        assert table.group(table.lead, GROUP).node.last_index == last_index, "the partition is idle"
