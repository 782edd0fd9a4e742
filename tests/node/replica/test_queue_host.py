"""What a node keeps for the queues of the partitions that it leads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from raftmq.common.ids import GroupId, LeaseId, NodeId, Offset, QueueId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Configure, Enqueue, Grant, Granted, QueueCommand, QueueOp, SettleKind
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter, QueueGroup
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.settings import QueueSettings as Rules
from raftmq.core.partition.queues.state_machine import Bounds, Queues
from raftmq.errors import NotLeader, OffsetOutOfRange, QueuePaused, RaftmqError, UnknownQueueGroup
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.replica.queues import group_leader, read_ahead
from raftmq.node.replica.queues.group_leader import NOTHING, QueueGroupLeader
from raftmq.node.replica.queues.leader_lookup import LocalQueues
from raftmq.node.replica.queues.read_ahead import AHEAD, STEP_AHEAD
from raftmq.node.replica.queues.record_cache import ENQUEUE_MAX, DecodedBatch, RecordCache, Records
from raftmq.node.replica.queues.request_types import ReceiveRequest
from raftmq.node.replica.queues.settings import SettingsContext
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.node.replica.world import GROUP, World


async def test_nothing_is_kept_of_a_partition_that_is_led_here_no_more() -> None:
    world = World().create_group()
    leader = world.elect()
    log: Any = SimpleNamespace(replicas=world.nodes[NodeId(leader)].replicas, reader=None)
    host = LocalQueues(log, world.time, bytes, lambda _: SettingsContext(1, CLUSTER_VERSION))
    queues = host.leader(GROUP)
    assert host.leaders == {GROUP: queues}
    others = [node for node in world.nodes if node != leader]
    world.cut = {(NodeId(leader), node) for node in others} | {(node, NodeId(leader)) for node in others}
    assert world.run(20_000, lambda: world.group(leader).leadership is None)
    assert queues.is_closed
    assert host.leaders == {}


async def test_who_needs_something_proposed_while_leadership_is_handed_over_is_told_so_at_once() -> None:
    """It was proposed again in the next pass of the loop, and in each one after it."""
    world = World().create_group()
    leader = world.elect()
    log: Any = SimpleNamespace(replicas=world.nodes[NodeId(leader)].replicas, reader=None)
    queues = LocalQueues(log, world.time, bytes, lambda _: SettingsContext(1, CLUSTER_VERSION)).leader(GROUP)
    node = world.group(leader).node
    node.transfer_leadership(
        next(voter for voter in node.membership.voters_in_order if voter.node != leader), world.time.tick()
    )
    line = queues.group(QueueGroupRecord(7, 1, "workers", QueueSettings()))  # the partition has to be told of it first
    waiter = line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
    for _ in range(10):
        await asyncio.sleep(0)
    assert waiter.answer.done()
    with pytest.raises(NotLeader):
        waiter.answer.result()


async def _not_held(_: Offset) -> None:
    return None


async def _nothing(_offset: Offset, _max_bytes: int) -> list[BatchRow]:
    return []


class _Leader:
    """The leader of a partition whose records are one long batch, none of them due."""

    def __init__(self, count: int) -> None:
        self.queues = Queues()
        self.machine = SimpleNamespace(queues=self.queues, prioritized_below=0)
        self.next_offset = Offset(count)
        self.context = SettingsContext(1, CLUSTER_VERSION)
        self.submitted: list[tuple[QueueOp, Any]] = []
        self.works: list[Any] = []
        record = types_pb2.Record(key=b"k", deliver_at_ms=10**12)
        batch = DecodedBatch(Offset(0), [record] * count, 1, count)
        self.records = Records(_nothing, _not_held, RecordCache())
        self.records.at = self._at  # type: ignore[method-assign]
        self._batch = batch

    async def _at(self, _offset: Offset) -> DecodedBatch:
        return self._batch

    def stamp(self) -> tuple[int, int]:
        return 1, 1

    def settings_context(self) -> SettingsContext:
        return self.context

    def wake(self) -> None:
        """The test says when."""

    def spawn(self, work: Any) -> None:
        self.works.append(work)

    def submit(self, op: QueueOp, tell: Any) -> None:
        self.submitted.append((op, tell))

    async def apply(self) -> list[QueueOp]:
        """What was asked for so far is committed."""
        works, self.works = self.works, []
        for work in works:
            await work
        submitted, self.submitted = self.submitted, []
        command = QueueCommand(tuple(op for op, _ in submitted))
        answers = self.queues.apply(command, Now(1, 1), Bounds(Offset(0), self.next_offset))
        for (_, tell), answer in zip(submitted, answers, strict=True):
            tell(answer)
        return [op for op, _ in submitted]


@pytest.mark.parametrize(
    ("start", "added_from", "begins"), [("latest", GROUP + 1, 5), ("latest", GROUP, 0), ("earliest", GROUP + 1, 0)]
)
def test_a_group_begins_at_the_first_record_of_partitions_that_came_after_it(
    start: Any, added_from: int, begins: int
) -> None:
    leader: Any = _Leader(5)
    leader.partition = GROUP
    record = QueueGroupRecord(7, 1, "workers", QueueSettings(start=start), added_from=GroupId(added_from))
    QueueGroupLeader(leader, record).configure()
    [(configure, _)] = leader.submitted
    assert configure.start == begins


def test_a_breaker_that_opens_and_closes_is_a_line_in_the_leaders_log() -> None:
    leader: Any = _Leader(0)
    leader.term, leader.partition = 3, GROUP
    group = leader.queues.groups[QueueId(7)] = QueueGroup(Rules(breaker_failures=2), 0, HeldRecords())
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))

    def said(until: int, opened: int) -> list[str]:
        group.breaker.until, group.counters[QueueCounter.BREAKER_OPENED] = until, opened
        with capture_logs() as logs:
            line.log_breaker()
            line.log_breaker()
        assert all((log["group"], log["term"], log["queue"]) == (GROUP, 3, "workers") for log in logs)
        return [log["event"].removeprefix("circuit breaker ") for log in logs]

    assert said(0, 5) == [], "of earlier leaderships"
    assert said(500, 6) == ["open"]
    assert said(900, 7) == ["open"], "what it let try failed"
    assert said(0, 7) == ["closed"]
    assert said(0, 8) == ["open", "closed"], "both since the last look"
    group.settings = Rules(breaker_failures=0)
    assert said(900, 8) == [], "a breaker that was taken from the group"
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings(breaker_failures=2)))
    group.settings = Rules(breaker_failures=2)
    assert said(900, 8) == ["open"], "as this leadership found it"


async def test_who_waits_no_longer_need_not_see_all_of_a_long_log_that_is_for_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader: Any = _Leader(3 * ENQUEUE_MAX)
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))
    waiter = line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
    line.end_wait(waiter)
    for _ in range(3):  # the rules; some of the records; more of them
        line.serve()
        await leader.apply()
        assert not waiter.answer.done()
    monkeypatch.setattr(group_leader, "TIMEOUT_S", 0)
    line.serve()
    assert waiter.answer.result() == (NOTHING, b"")
    assert leader.works, "the next introduction has begun already"
    await leader.apply()


async def test_a_batch_of_very_many_records_is_introduced_in_parts() -> None:
    """All of it in one entry once stopped every replica for seconds, or was too large for any entry."""
    leader: Any = _Leader(2 * ENQUEUE_MAX + 1)
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings(ordered_by_key=True)))
    line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
    line.serve()
    await leader.apply()
    parts: list[tuple[int, int, int, int]] = []
    for _ in range(3):
        line.serve()
        introduced = [op for op in await leader.apply() if isinstance(op, Enqueue)]
        parts += [(op.first, op.next, len(op.keys), len(op.options)) for op in introduced]
    most = ENQUEUE_MAX
    assert parts == [
        (0, most, most, most), (most, 2 * most, most, most), (2 * most, 2 * most + 1, 1, 1)
    ]  # fmt: skip


async def test_nobody_is_told_of_a_record_that_was_trimmed_while_it_was_to_be_introduced() -> None:
    leader: Any = _Leader(100)
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))
    waiter = line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
    line.serve()
    await leader.apply()

    async def at(offset: Offset) -> DecodedBatch:
        leader.queues.trim(Offset(50), Now(1, 1), makes_room=True)
        raise OffsetOutOfRange(f"offset {offset} is trimmed", field="offset")

    leader.records.at, real = at, leader.records.at
    line.serve()
    await leader.apply()
    assert not waiter.answer.done()
    leader.records.at = real
    line.serve()
    (introduced,) = await leader.apply()
    assert (introduced.first, introduced.next) == (50, 100)
    leader.records.at = at
    leader.next_offset = Offset(200)
    line.serve()
    await leader.apply()
    assert isinstance(waiter.answer.exception(), OffsetOutOfRange), "nothing has changed: it is so"


async def test_large_messages_of_batches_of_small_ones_do_not_come_all_at_once() -> None:
    """Each was once taken for as large as its batch's mean. What had failed came back in an answer that no client could
    take, until it was a dead letter."""
    large, small = types_pb2.Record(value=bytes(100_000)), types_pb2.Record(value=b"x")

    async def at(offset: Offset) -> DecodedBatch:
        return DecodedBatch(Offset(offset - offset % 1000), [large, *[small] * 999], 1, 103_000)

    leader: Any = _Leader(50_000)
    leader.records.at = at
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))
    again = Granted(LeaseId(3), 1_000, range(0, 50_000, 1000), {})
    deliveries = await line._deliver(again, b"secret", 250_000)
    assert [delivery.offset for delivery in deliveries] == [0, 1000, 2000]
    ((back, _),) = leader.submitted
    assert (back.kind, back.offsets) == (SettleKind.RELEASE, list(range(3000, 50_000, 1000)))


async def test_those_who_wait_share_what_comes() -> None:
    """The first one once got all of it, and the others went on waiting."""
    leader: Any = _Leader(10)
    leader.entropy, leader._batch = bytes, DecodedBatch(Offset(0), [types_pb2.Record()] * 10, 1, 10)
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))
    waiters = [
        line.add_call(ReceiveRequest(name, wanted, 1_000_000, 1_000))
        for name, wanted in (("a", 100), ("b", 2), ("c", 100))
    ]
    for _ in range(3):  # the rules, the records, the grants
        line.serve()
        await leader.apply()
    shares = [len(waiter.answer.result()[0].offsets) for waiter in waiters]
    assert shares == [4, 2, 4]


async def test_a_group_that_is_paused_gives_nothing_to_those_who_wait_already() -> None:
    leader: Any = _Leader(0)
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))
    waiter = line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
    line.update(QueueGroupRecord(7, 1, "workers", QueueSettings(paused=True), version=2))
    with pytest.raises(QueuePaused):
        waiter.answer.result()


async def test_who_gets_nothing_by_what_was_under_way_does_not_wait_where_nobody_is_served() -> None:
    """It went back into the line of a group that was deleted meanwhile, until its time was over; or got what came next
    although the group was paused."""
    leader: Any = _Ready()
    leader.entropy = bytes
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings()))

    async def ended_by(what: Callable[[], None]) -> RaftmqError | None:
        waiter = line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
        while not any(isinstance(op, Grant) for op, _ in leader.submitted):
            await leader.apply()
            line.serve()
        tell = next(tell for op, tell in leader.submitted if isinstance(op, Grant))
        leader.submitted = []
        what()
        assert not waiter.answer.done()
        tell(NOTHING)
        return cast("RaftmqError | None", waiter.answer.exception() if waiter.answer.done() else None)

    paused = QueueGroupRecord(7, 1, "workers", QueueSettings(paused=True), version=2)
    assert isinstance(await ended_by(lambda: line.update(paused)), QueuePaused)
    line.update(replace(paused, settings=QueueSettings(), version=3))
    assert isinstance(await ended_by(lambda: line.close(UnknownQueueGroup("it was deleted"))), UnknownQueueGroup)


async def test_partitions_are_told_of_their_share_of_a_drain_rate() -> None:
    """And again when the topic has more of them, or when the last node understands shares, or newer rules."""
    leader: Any = _Leader(1)
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", QueueSettings(drain_per_s=10)))
    told: list[tuple[int, int, int]] = []
    for sharing in ((3, 3), (3, 4), (3, 4), (2, 4), (4, 4), (4, 6), (4, 6)):
        leader.context = SettingsContext(*sharing)
        line.configure()
        rules = [op.settings for op in await leader.apply() if isinstance(op, Configure)]
        told += [(rule.drain_per_s, rule.drain_parts, rule.rules) for rule in rules]
    assert told == [(4, 1, 0), (10, 3, 0), (10, 4, 0), (10, 4, 6)]


async def _introduced(settings: QueueSettings) -> int:
    """How far a group looks ahead in a long log while somebody waits, and nothing is handed out."""
    leader: Any = _Ready()
    line = QueueGroupLeader(leader, QueueGroupRecord(7, 1, "workers", settings))
    line.add_call(ReceiveRequest("a", 1, 1_000, 1_000))
    line.serve()
    await leader.apply()  # the rules
    (group,) = leader.queues.groups.values()
    line._grant_ready = lambda *_: None  # type: ignore[method-assign]
    last = -1
    while group.frontier != last:
        last = group.frontier
        line.serve()
        await leader.apply()
    return last


async def test_turns_hold_among_more_records_than_are_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A tenant with a backlog, and another behind it."""
    monkeypatch.setattr(read_ahead, "AHEAD", 100)
    monkeypatch.setattr(read_ahead, "STEP_AHEAD", 50)
    monkeypatch.setattr(read_ahead, "AHEAD_MAX", 5_000)
    plain, fair = await _introduced(QueueSettings()), await _introduced(QueueSettings(fair_by="key"))
    assert 100 <= plain <= 200
    assert 5_000 <= fair <= 5_000 + _Ready.BATCH


async def test_what_waits_for_others_of_its_key_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A key with a long log, whose first record is not done, once took all of it into memory."""
    monkeypatch.setattr(read_ahead, "WAITING_MAX", 1_000)
    assert 1_000 <= await _introduced(QueueSettings(ordered_by_key=True)) < 1_000 + AHEAD + STEP_AHEAD + _Ready.BATCH


class _Ready(_Leader):
    """A long log of batches; all of it has one key."""

    BATCH = 50

    def __init__(self) -> None:
        super().__init__(20_000)

    async def _at(self, offset: Offset) -> DecodedBatch:
        first = offset - offset % self.BATCH
        return DecodedBatch(Offset(first), [types_pb2.Record(key=b"k")] * self.BATCH, 1, self.BATCH)
