"""Depth limits of queue groups: which producers are held back, which messages are dropped, and that other groups are
unaffected."""

from __future__ import annotations

import asyncio
from collections import Counter as Counted
from collections.abc import Iterator, Sequence

import pytest
from structlog.testing import capture_logs

from raftmq.common.ids import GroupId, Offset, QueueId
from raftmq.core.metadata.queue_groups import QueueGroupRecord, SetQueueGroup
from raftmq.core.metadata.topics import CreateTopic
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import CheckedBatch, check_batch, make_batch
from raftmq.errors import Outcome, QueueFull
from raftmq.node.partition.leader import depth_limits
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.queues import maintenance
from raftmq.node.queues.request_types import DeliveryToken, SettleKind, SettleRequest
from raftmq.settings import NO_LIMIT, DepthLimit, Overflow, QueueSettings
from raftmq.v1 import types_pb2
from tests.limits import settings_for
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append, request
from tests.support.replica.queue_calls import ask, publish, receive, tokens_of
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

DROPPING = (Overflow.DROP_OLDEST, Overflow.SAMPLE, Overflow.DROP_LOWEST_PRIORITY)


def batch(count: int = 1, priority: int = 0, size: int = 1) -> CheckedBatch:
    records = [types_pb2.Record(value=b"x" * size, priority=priority) for _ in range(count)]
    return check_batch(make_batch(records), max_batch_bytes=1 << 20)


class LimitedQueue(Queue):
    """A topic with two queue groups: one is limited, the other is not."""

    def limit_to(self, limit: DepthLimit) -> None:
        leader = self.leader()
        self.do(leader, self.at(leader).create_topic(CreateTopic("orders", partitions=1, replication_factor=3), 20_000))
        for name, most in (("workers", limit), ("others", NO_LIMIT)):
            wish = SetQueueGroup("orders", name, QueueSettings(**settings_for(most)))
            self.do(leader, self.at(leader).queue_groups.set(wish, 10_000))
        self.until(lambda: len(self.machine.queues.groups) == 2)

    @property
    def groups(self) -> Sequence[QueueGroupRecord]:
        return [group for _, group in sorted(self.image(self.lead).queue_groups.items())]

    def send(self, asked: CheckedBatch, timeout_ms: int = 5_000) -> asyncio.Task[Ack]:
        lead = self.lead
        work = append(self.host(lead), GROUP, asked, Acks.ALL, 2, timeout_ms, None, NO_LIMIT, self.groups)
        return self.process(lead).loop.create_task(work)

    def put(self, asked: CheckedBatch) -> Ack:
        task = self.send(asked)
        self.until(task.done)
        return task.result()

    def take(self, count: int, name: str = "workers") -> list[DeliveryToken]:
        group = next(group for group in self.groups if group.name == name)
        queues = self.node_core(self.lead).queues
        received = self.do(self.lead, receive(queues, group, count, 60_000, 1_000))
        return tokens_of(received)

    def settle_messages(
        self, claims: list[DeliveryToken], kind: SettleKind = SettleKind.ACK, delay_ms: int | None = None
    ) -> None:
        request = SettleRequest(claims, kind, 5_000, delay_ms)
        queues = self.node_core(self.lead).queues
        self.do(self.lead, ask(queues, self.groups[0], lambda group: group.settle(request)))

    def hand_over(self, claims: list[DeliveryToken], name: str = "workers", results: int = 1) -> Ack:
        """Acknowledge messages and publish their results."""
        group = next(group for group in self.groups if group.name == name)
        append = request(batch(results), queue_groups=self.groups)
        answer = self.do(self.lead, publish(self.node_core(self.lead).queues, group, claims, append))
        assert isinstance(answer, Ack)
        return answer

    def listen(self) -> list[tuple[GroupId, Overflow, str, int, str]]:
        """Return a list that collects the leader's overflow events from now on."""
        events: list[tuple[GroupId, Overflow, str, int, str]] = []
        self.host(self.lead).backpressure.overflows.listen(lambda *event: events.append(event))
        return events

    def lost(self, number: int = 0) -> int:
        """Return the group's count of overflowed messages, which must be equal on all replicas."""
        machines = [self.group(node, GROUP).machine for node in (1, 2, 3)]
        states = [
            machine.queues.groups[QueueId(self.groups[number].id)]
            for machine in machines
            if isinstance(machine, PartitionMachine)
        ]
        (lost,) = {state.counters[QueueCounter.OVERFLOWED] for state in states}
        return lost


@pytest.fixture
def limited() -> Iterator[LimitedQueue]:
    with formed(LimitedQueue()) as cluster:
        yield cluster


# -- who produces is held back -----------------------------------------------------------------------------------------


def test_produce_is_rejected_while_a_queue_group_is_at_its_depth_limit(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_records=3))
    for count in (2, 1):
        limited.put(batch(count))
    events = limited.listen()
    with pytest.raises(
        QueueFull, match="with this batch queue group workers would have 4 records in its backlog"
    ) as refused:
        limited.put(batch())
    expected = {"measure": "records", "depth": "4", "limit": "3", "overflow": "REJECT", "queue_group": "workers"}
    assert refused.value.metadata == expected
    assert refused.value.retry_after_ms > 0
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert events == [(GROUP, Overflow.REJECT, "refused", 1, "workers")]
    assert limited.host(limited.lead).backpressure.overflows.refused == {(GROUP, Overflow.REJECT): 1}
    claims = limited.take(3)
    with pytest.raises(QueueFull):
        limited.put(batch())  # with workers is not done
    limited.settle_messages(claims[1:])
    assert limited.put(batch(2)).base_offset == 3  # though the first is not done
    assert len(limited.take(9, "others")) == 5


def test_full_queue_group_and_full_partition_each_get_their_own_log_message(limited: LimitedQueue) -> None:
    limited.limit_to(NO_LIMIT)
    overflows = limited.host(limited.lead).backpressure.overflows
    with capture_logs() as logs:
        for _ in range(2):
            overflows.refuse(GROUP, Overflow.REJECT, 1)
            overflows.note_dropped(GROUP, Overflow.SAMPLE, "workers", 3)
    assert [(line["event"], line["topic"], line.get("queue"), line["policy"], line["records"]) for line in logs] == [
        ("partition is full", "orders", None, "reject", 1),
        ("queue group is full", "orders", "workers", "sample", 3),
    ]


def test_dead_letters_and_delayed_messages_do_not_count_toward_queue_depth(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_records=2))
    limited.put(batch(2))
    claims = limited.take(2)
    limited.settle_messages(claims[:1], SettleKind.PARK)
    limited.settle_messages(claims[1:], SettleKind.RETRY, delay_ms=3_600_000)
    limited.put(batch(2))


def test_empty_queue_group_accepts_a_batch_larger_than_its_depth_limit(limited: LimitedQueue) -> None:
    """Otherwise a group with a small limit would lock out producers of large batches."""
    limited.limit_to(DepthLimit(max_records=2))
    limited.put(batch(5))
    with pytest.raises(QueueFull):
        limited.put(batch())


@pytest.mark.parametrize(
    ("limit", "measure"), [(DepthLimit(max_bytes=2_000), "bytes"), (DepthLimit(max_age_ms=5_000), "age_ms")]
)
def test_queue_size_and_age_limits_count_only_unacked_messages(
    limited: LimitedQueue, limit: DepthLimit, measure: str
) -> None:
    limited.limit_to(limit)
    for _ in range(3):
        limited.put(batch(size=500))
    limited.pass_time(6)
    with pytest.raises(QueueFull) as refused:
        limited.put(batch(size=500))
    assert refused.value.metadata["measure"] == measure
    limited.settle_messages(limited.take(3))
    for _ in range(3):
        limited.put(batch(size=500))


def test_blocked_producer_resumes_when_a_queue_message_is_acked(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_records=2, overflow=Overflow.BLOCK))
    limited.put(batch(2))
    vain = limited.send(batch(), timeout_ms=2_000)
    waiting = limited.send(batch(), timeout_ms=30_000)
    limited.until(vain.done)
    assert isinstance(vain.exception(), QueueFull)
    assert not waiting.done()
    limited.settle_messages(limited.take(1))
    limited.until(waiting.done)
    assert waiting.result().base_offset == 2


def test_rejecting_queue_group_fails_produce_at_once_despite_a_blocking_group(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_records=2))
    wish = SetQueueGroup("orders", "others", QueueSettings(max_depth_records=9, overflow="block"))
    leader = limited.leader()
    limited.do(leader, limited.at(leader).queue_groups.set(wish, 10_000))
    limited.put(batch(2))
    began = limited.agenda.now
    with pytest.raises(QueueFull):
        limited.put(batch())
    assert limited.agenda.now - began < 1_000_000


def test_ack_and_publish_to_a_full_queue_succeeds_unless_it_publishes_more_than_it_acks(limited: LimitedQueue) -> None:
    """Otherwise the workers of a full group that publish to its own topic would wait for themselves, and the workers of
    two such groups would wait for each other."""
    limited.limit_to(DepthLimit(max_records=2))
    limited.put(batch(4))  # it had nothing to do
    for offset, name in ((4, "workers"), (5, "others")):
        assert limited.hand_over(limited.take(1, name), name).base_offset == offset
    claims = limited.take(1)
    with pytest.raises(QueueFull, match="with this batch queue group workers would have 6 records in its backlog"):
        limited.hand_over(claims, results=2)


# -- the group loses records -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("overflow", DROPPING)
def test_queue_group_overflow_does_not_drop_messages_of_other_groups(limited: LimitedQueue, overflow: Overflow) -> None:
    limited.limit_to(DepthLimit(max_records=10, overflow=overflow))
    events = limited.listen()
    for _ in range(10):
        limited.put(batch(5))
    limited.pass_time(3)
    lost = limited.lost()
    assert 30 <= lost <= 40 if overflow is Overflow.SAMPLE else lost == 40
    assert {(one, policy, what, queue) for one, policy, what, _, queue in events} == {
        (GROUP, overflow, "dropped", "workers")
    }
    assert sum(records for _, _, _, records, _ in events) == lost
    offsets = [one.offset for one in limited.take(99)]
    assert len(offsets) == 50 - lost
    newest = 1 if overflow is Overflow.SAMPLE else 10
    assert offsets[-newest:] == list(range(50 - newest, 50))
    assert len(limited.take(99, "others")) == 50
    assert limited.lost(1) == 0
    assert limited.machine.log_start_offset == 0


def test_queue_overflow_does_not_drop_leased_messages(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_records=4, overflow=Overflow.DROP_OLDEST))
    limited.put(batch(3))
    claims = limited.take(3)
    limited.put(batch(6))
    limited.pass_time(3)
    limited.settle_messages(claims)
    assert limited.lost() == 5
    assert [one.offset for one in limited.take(9)] == [8]


def test_queue_group_drops_messages_older_than_its_age_limit(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_age_ms=10_000, overflow=Overflow.DROP_OLDEST))
    limited.put(batch(3))
    limited.pass_time(8)
    limited.put(batch(2))
    assert limited.lost() == 0
    limited.pass_time(4)
    assert limited.lost() == 3
    assert [one.offset for one in limited.take(9)] == [3, 4]


def test_queue_group_drops_messages_beyond_its_byte_limit(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_bytes=20_000, overflow=Overflow.DROP_OLDEST))
    for _ in range(40):
        limited.put(batch(size=1_000))
    limited.pass_time(3)
    assert 20 < limited.lost() < 30


@pytest.mark.parametrize("overflow", [Overflow.DROP_OLDEST, Overflow.DROP_LOWEST_PRIORITY])
def test_queue_overflow_keeps_the_newest_messages_of_a_large_batch(limited: LimitedQueue, overflow: Overflow) -> None:
    limited.limit_to(DepthLimit(max_bytes=20_000, overflow=overflow))
    limited.put(batch(40, size=1_000))
    limited.pass_time(3)
    left = [one.offset for one in limited.take(99)]
    assert 18 <= len(left) <= 20
    assert left == list(range(40 - len(left), 40))


def test_acked_part_of_a_batch_does_not_count_toward_the_queue_byte_limit(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_bytes=20_000))
    limited.put(batch(40, size=1_000))
    for claim in limited.take(39):
        limited.settle_messages([claim])
    limited.put(batch(15, size=1_000))
    with pytest.raises(QueueFull):
        limited.put(batch(5, size=1_000))


def test_queue_overflow_drops_the_lowest_priorities_first_in_a_large_backlog(
    limited: LimitedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "ENQUEUE_STEP", 7)
    monkeypatch.setattr(depth_limits, "DROPPED_AT_ONCE", 3)
    limited.limit_to(DepthLimit(max_records=10, overflow=Overflow.DROP_LOWEST_PRIORITY))
    for number in range(30):
        limited.put(batch(priority=(9, 0, 4)[number % 3]))
    limited.pass_time(3)
    assert limited.lost() == 20
    assert sorted(one.offset for one in limited.take(99)) == list(range(0, 30, 3))


def test_full_queue_with_the_sample_policy_keeps_one_in_n_excess_messages_up_to_twice_its_limit(
    limited: LimitedQueue,
) -> None:
    limited.limit_to(DepthLimit(max_records=40, overflow=Overflow.SAMPLE, sample_one_in=2))
    for _ in range(10):
        limited.put(batch(10))
        limited.pass_time(2)
    # 40 fit, and of those before them about every other is there still.
    left = [one.offset for one in limited.take(999)]
    assert 40 <= len(left) <= 80
    assert 15 < len([offset for offset in left if offset < 60]) < 45
    counts = Counted(depth_limits._is_sampled(offset, 2) for offset in left if offset < 50)
    assert counts[True] > counts[False]


def test_queue_overflow_writes_no_entry_while_all_messages_are_leased(limited: LimitedQueue) -> None:
    limited.limit_to(DepthLimit(max_records=4, overflow=Overflow.DROP_OLDEST))
    limited.put(batch(9))
    claims = limited.take(9)  # before anybody looked: all of it is with a worker, and too much
    before = limited.group(limited.lead, GROUP).node.last_index
    limited.pass_time(5)
    assert limited.group(limited.lead, GROUP).node.last_index == before
    limited.settle_messages(claims)
    assert limited.lost() == 0
    assert limited.machine.next_offset == Offset(9)
