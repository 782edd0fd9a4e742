"""Peeking at queue messages, including those that no worker has requested, within the response size limit."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import Offset
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.partition.queues.delivery_state import RecordState
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.node.partition.leader.append import Acks
from raftmq.node.queues.peek import PEEK_BYTES, PeekedRecord
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica import queue_calls
from tests.support.replica.appends import append
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

FAR_MS = 4_000_000_000_000


@pytest.fixture
def queue() -> Iterator[Queue]:
    with formed(Queue()) as cluster:
        cluster.form(retention_bytes=0)
        cluster.pass_time(2)  # until the partition has heard of the group
        yield cluster


def publish(queue: Queue, *records: types_pb2.Record) -> None:
    batch = check_batch(make_batch(records), max_batch_bytes=4 << 20)
    queue.do(queue.lead, append(queue.host(queue.lead), GROUP, batch, Acks.ALL, 2, 5_000))


def peek(
    queue: Queue, place: RecordState, offset: int = 0, most: int = 100
) -> tuple[list[PeekedRecord], Offset | None]:
    queues = queue.node_core(queue.lead).queues
    return queue.do(queue.lead, queue_calls.peek(queues, queue.known, place, offset, most))


def test_peek_shows_messages_of_a_queue_without_workers(queue: Queue) -> None:
    publish(queue, *(types_pb2.Record(value=b"%d" % at, deliver_at_ms=at % 2 * FAR_MS) for at in range(4)))
    ready, after = peek(queue, RecordState.READY)
    assert ([one.offset for one in ready], after) == ([0, 2], None)
    delayed, after = peek(queue, RecordState.DELAYED, most=1)
    assert ([one.offset for one in delayed], after) == ([1], 3)


@pytest.mark.quick
def test_listing_dead_letters_that_await_forwarding_returns_their_offsets_and_records(queue: Queue) -> None:
    queue.park([b"first", b"second"])
    found, _ = queue.do(queue.lead, queue_calls.unrouted(queue.node_core(queue.lead).queues, queue.known))
    assert [(one.offset, one.record and one.record.value) for one in found] == [(0, b"first"), (1, b"second")]


def test_peek_marks_messages_that_wait_for_an_earlier_message_with_the_same_key(queue: Queue) -> None:
    lead = queue.lead
    ordered = QueueSettings(ordered_by_key=True)
    queue.do(lead, queue.at(lead).queue_groups.delete("orders", "workers", 10_000))
    queue.do(lead, queue.at(lead).queue_groups.set(SetQueueGroup("orders", "workers", ordered), 10_000))
    queue.pass_time(2)  # until the partition has heard of it
    publish(queue, *(types_pb2.Record(key=key) for key in (b"a", b"a", b"b")))
    ready, _ = peek(queue, RecordState.READY)
    assert [(one.offset, one.is_waiting) for one in ready] == [(0, False), (1, True), (2, False)]


def test_peek_limits_the_response_size_and_returns_the_next_offset(queue: Queue) -> None:
    for _ in range(3):
        publish(queue, types_pb2.Record(value=bytes(PEEK_BYTES * 2 // 5)))
    publish(queue, types_pb2.Record(value=bytes(PEEK_BYTES * 2)))
    found = [peek(queue, RecordState.READY, offset) for offset in (0, 2, 3)]
    assert [([one.offset for one in there], after) for there, after in found] == [([0, 1], 2), ([2], 3), ([3], None)]
