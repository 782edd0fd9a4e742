"""The queue leader as a state machine: the tests deliver its events by hand, without an event loop or a Raft log."""

from __future__ import annotations

import ast
import asyncio
from collections import Counter, deque
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from raftmq.common.ids import GroupId, LeaseId, Offset, QueueId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Configure, Enqueue, Grant, Granted, QueueCommand, Settle, SettleKind
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter, QueueGroup
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.restore_gap import NEVER_RESTORED
from raftmq.core.partition.queues.settings import DUE_RULES, WHOLE_LOG_RULES
from raftmq.core.partition.queues.settings import QueueSettings as Rules
from raftmq.core.partition.queues.state_machine import LogBounds, Queues
from raftmq.core.records.manifest import Manifest
from raftmq.errors import DataLoss, LeadershipLost, OffsetOutOfRange, Overloaded, QueuePaused, UnknownQueueGroup
from raftmq.node import queues as package
from raftmq.node.queues import read_ahead
from raftmq.node.queues.deliveries import read_deliveries
from raftmq.node.queues.group_leader import ARRIVAL_WAIT_MS
from raftmq.node.queues.outputs import ReadRecords
from raftmq.node.queues.pending_receives import NOTHING, ReceiveLease
from raftmq.node.queues.queue_leader import QueueLeader
from raftmq.node.queues.read_ahead import AHEAD, STEP_AHEAD
from raftmq.node.queues.record_cache import ENQUEUE_MAX, AppendTimeResult, DecodedBatch
from raftmq.node.queues.request_types import ReceiveRequest
from raftmq.node.queues.settings import SettingsContext
from raftmq.node.replica.log import Extents, Stamp
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

PARTITION = GroupId(5)
QUEUE = QueueId(7)
PLAIN = types_pb2.Record()
KEYED = types_pb2.Record(key=b"k")
SCHEDULED = types_pb2.Record(key=b"k", deliver_at_ms=10**12)


class Partition:
    """A partition with `count` equal records on disk, in batches of `batch`. It is also its leader's driver."""

    id = PARTITION
    term = 3
    mean_record_bytes = 1
    evicted_below = 0
    restore_gap = NEVER_RESTORED
    is_cached = False
    cache_share = 1_000_000

    def __init__(self, count, record=PLAIN, batch=None, added_from=0, **settings):
        self.queues = Queues()
        self.extents = Extents()
        self.machine = SimpleNamespace(queues=self.queues, next_offset=count, manifest=Manifest())
        self.next_offset = Offset(count)
        self.now = 1
        self.context = SettingsContext(1, CLUSTER_VERSION)
        self._record, self._batch = record, batch or count
        self.entropy = Random(0).randbytes
        self.entries = deque()
        self.reads = deque()
        self.leader = QueueLeader(self, lambda: None)
        self.group = self.leader.group(
            QueueGroupRecord(QUEUE, 1, "workers", QueueSettings(**settings), added_from=GroupId(added_from))
        )

    @property
    def end_offset(self):
        return self.next_offset

    def tick(self):
        return self.now

    def stamp(self):
        return Stamp(self.now, self.now)

    is_node_loaded = False

    def settings_context(self):
        return self.context

    def recent_batches(self, first, end):
        return self._batches(first, min(end, self.next_offset)) if self.is_cached else []

    def _batches(self, first, end):
        bases = range(first - first % self._batch, end, self._batch)
        return [DecodedBatch(Offset(base), [self._record] * self._batch, 1, self._batch) for base in bases]

    def on_dead_letters(self, queue):
        pass

    def on_overflow(self, name, records):
        pass

    def receive(self, worker="a", messages=1, **more):
        return self.group.receive(ReceiveRequest(worker, messages, 1_000_000, 1_000, **more), lambda _: None)

    def update(self, version, **settings):
        self.group.update(QueueGroupRecord(QUEUE, 1, "workers", QueueSettings(**settings), version=version))

    def advance(self):
        ready = self.leader.advance()
        self.entries += ready.entries
        self.reads += ready.reads

    def read(self):
        read = self.reads.popleft()
        if isinstance(read, ReadRecords):
            read.done(self._batches(read.first, read.end))
        else:
            read.done(AppendTimeResult(1, self.next_offset if read.until_ms >= 1 else Offset(0)))

    def commit(self):
        entry = self.entries.popleft()
        ops = tuple(one.op for one in entry if one.op is not None)
        now = Now(*self.stamp())
        self.leader.outputs.on_applied(entry, self.queues.apply(QueueCommand(ops), now, LogBounds(0, self.next_offset)))
        return ops

    def run(self):
        """Make a pass, complete its reads, and commit the ops that result. Return those."""
        self.advance()
        while self.reads:
            self.read()
            self.advance()
        return [op for _ in range(len(self.entries)) for op in self.commit()]


def test_queue_leader_modules_use_no_asyncio_or_clock():
    names = (
        "queue_leader outputs views group_leader pending_receives read_ahead expiry_sweeper single_active_worker "
        "lease_grace lease_secrets"
    )
    for name in names.split():
        nodes = list(ast.walk(ast.parse((Path(package.__file__).parent / f"{name}.py").read_text())))
        assert not any(isinstance(node, ast.AsyncFunctionDef) for node in nodes), name
        assert not any(isinstance(node, ast.alias) and node.name in ("asyncio", "time") for node in nodes), name


@pytest.mark.parametrize(
    ("start", "added_from", "begins"),
    [("latest", PARTITION + 1, 5), ("latest", PARTITION, 0), ("earliest", PARTITION + 1, 0)],
)
def test_queue_group_starts_at_the_first_record_of_partitions_added_later(start, added_from, begins):
    partition = Partition(5, start=start, added_from=added_from)
    partition.group.configure()
    assert [op.start for op in partition.run()] == [begins]


def test_circuit_breaker_logs_when_it_opens_and_closes():
    partition = Partition(0)
    state = partition.queues.groups[QUEUE] = QueueGroup(Rules(breaker_failures=2), 0, HeldRecords())

    def logged(until, opened):
        state.breaker.until, state.counters[QueueCounter.BREAKER_OPENED] = until, opened
        with capture_logs() as logs:
            partition.group.log_breaker()
            partition.group.log_breaker()
        assert all((log["group"], log["term"], log["queue"]) == (PARTITION, 3, "workers") for log in logs)
        return [log["event"].removeprefix("circuit breaker ") for log in logs]

    assert logged(0, 5) == [], "it opened under earlier leaders"
    assert logged(500, 6) == ["open"]
    assert logged(900, 7) == ["open"], "the trial message failed"
    assert logged(0, 7) == ["closed"]
    assert logged(0, 8) == ["open", "closed"], "both since the last call"
    state.settings = Rules(breaker_failures=0)
    assert logged(900, 8) == [], "the group has no breaker any more"
    partition = Partition(0, breaker_failures=2)
    partition.queues.groups[QUEUE], state.settings = state, Rules(breaker_failures=2)
    assert logged(900, 8) == ["open"], "a new leader finds it open"


def test_receive_returns_empty_at_its_deadline_while_a_scheduled_backlog_is_still_loading():
    partition = Partition(3 * ENQUEUE_MAX, SCHEDULED)
    call = partition.receive()
    partition.group.end_wait(call)
    for _ in range(3):  # the settings, and two enqueues
        partition.run()
        assert call.outcome is None
    partition.now += ARRIVAL_WAIT_MS
    partition.advance()
    assert call.outcome is NOTHING
    assert partition.reads, "the next enqueue has begun already"


def test_queue_leader_loads_a_very_large_batch_in_parts():
    partition = Partition(2 * ENQUEUE_MAX + 1, SCHEDULED, ordered_by_key=True)
    partition.receive()
    ops = [op for _ in range(4) for op in partition.run() if isinstance(op, Enqueue)]
    most = ENQUEUE_MAX
    assert [(op.first, op.next, len(op.keys), len(op.options)) for op in ops] == [
        (0, most, most, most), (most, 2 * most, most, most), (2 * most, 2 * most + 1, 1, 1)
    ]  # fmt: skip


def test_failed_read_fails_pending_receives_unless_the_records_were_trimmed():
    partition = Partition(100, SCHEDULED)
    call = partition.receive()
    error = OffsetOutOfRange("the record is gone")
    partition.run()
    partition.advance()
    partition.queues.trim(Offset(50), Now(1, 1), makes_room=True)
    partition.reads.popleft().done(error)
    assert call.outcome is None
    assert [(op.first, op.next) for op in partition.run()] == [(50, 100)]
    partition.next_offset = Offset(200)
    partition.advance()
    partition.reads.popleft().done(error)
    assert isinstance(call.outcome, OffsetOutOfRange)


def test_receive_byte_limit_uses_each_messages_size_not_the_batch_mean():
    large = types_pb2.Record(value=bytes(100_000))
    small = types_pb2.Record(value=b"x")

    async def at(offset):
        return DecodedBatch(Offset(offset - offset % 1000), [large, *[small] * 999], 1, 103_000)

    partition = Partition(50_000)
    leased = ReceiveLease(Granted(LeaseId(3), 1_000, range(0, 50_000, 1000), {}), b"secret")
    deliveries = asyncio.run(read_deliveries(partition.group, SimpleNamespace(batch_at=at), leased, 250_000))
    assert [delivery.offset for delivery in deliveries] == [0, 1000, 2000]
    assert [(op.kind, op.offsets) for op in partition.run()] == [(SettleKind.RELEASE, list(range(3000, 50_000, 1000)))]


def test_waiting_receives_share_new_messages_fairly():
    partition = Partition(10)
    calls = [partition.receive(worker, wanted) for worker, wanted in (("a", 100), ("b", 2), ("c", 100))]
    partition.run()
    partition.run()
    assert [len(call.outcome.granted.offsets) for call in calls] == [4, 2, 4]


def test_pausing_a_queue_fails_waiting_receives():
    partition = Partition(0)
    call = partition.receive()
    partition.update(2, paused=True)
    assert isinstance(call.outcome, QueuePaused)


@pytest.mark.parametrize("error", [QueuePaused, UnknownQueueGroup])
def test_pending_receive_fails_instead_of_returning_empty_if_its_queue_is_paused_or_deleted(error):
    partition = Partition(1)
    call = partition.receive()
    partition.run()
    partition.advance()
    partition.read()
    partition.advance()
    (grant,) = (one for one in partition.entries[0] if isinstance(one.op, Grant))
    partition.update(2, paused=True) if error is QueuePaused else partition.leader.remove_group(QUEUE)
    assert call.outcome is None
    grant.done(NOTHING.granted)
    assert isinstance(call.outcome, error)


def test_queue_delivery_rate_limit_is_split_again_when_the_partition_count_changes():
    partition = Partition(1, drain_per_s=10)
    shares = []
    for partitions, version in ((3, 16), (3, 16), (2, 16), (4, 16), (4, 17), (4, 17)):
        partition.context = SettingsContext(partitions, version)
        partition.group.configure()
        rules = [op.settings for op in partition.run() if isinstance(op, Configure)]
        shares += [(rule.drain_per_s, rule.drain_parts, rule.rules) for rule in rules]
    assert shares == [(10, 3, DUE_RULES), (10, 4, DUE_RULES), (10, 4, WHOLE_LOG_RULES)]


BATCH = 50


def enqueued(**settings):
    """Return how far a group reads ahead in a long log with one key, while a call waits and nothing is leased."""
    partition = Partition(20_000, KEYED, BATCH, **settings)
    partition.receive()
    partition.group._grant_ready = lambda *_: None
    while partition.run():
        pass
    return partition.group.state.frontier


def test_queue_with_per_key_fair_delivery_reads_further_ahead_in_its_backlog_than_a_plain_queue(monkeypatch):
    monkeypatch.setattr(read_ahead, "AHEAD", 100)
    monkeypatch.setattr(read_ahead, "STEP_AHEAD", 50)
    monkeypatch.setattr(read_ahead, "AHEAD_MAX", 5_000)
    assert 100 <= enqueued() <= 200
    assert 5_000 <= enqueued(fair_by="key") <= 5_000 + BATCH


def test_key_ordered_queue_stops_loading_its_backlog_once_too_many_messages_are_blocked(monkeypatch):
    monkeypatch.setattr(read_ahead, "WAITING_MAX", 1_000)
    assert 1_000 <= enqueued(ordered_by_key=True) < 1_000 + AHEAD + STEP_AHEAD + BATCH


@pytest.mark.parametrize("seed", range(60))
def test_under_random_queue_events_each_receive_is_answered_once_and_no_lease_is_leaked(seed):
    rng = Random(seed)
    settings = rng.choice([{}, {"single_active_worker": True}, {"message_ttl_ms": 3_000}, {"ordered_by_key": True}])
    partition = Partition(0, KEYED, batch=1, **settings)
    group = partition.group
    outputs = partition.leader.outputs
    may_refuse = seed % 2
    calls = []
    responses = Counter()
    attempts = 0

    def receive():
        nonlocal attempts
        attempts += 1
        request = ReceiveRequest(rng.choice("ab"), rng.randint(1, 3), 1_000, 10**7, attempt_id=str(rng.randrange(40)))
        calls.append(group.receive(request, lambda _, attempt=attempts: responses.update([attempt])))

    def append():
        partition.machine.next_offset = partition.next_offset = partition.next_offset + rng.randint(1, 4)

    def acknowledge(leased):
        if isinstance(leased, ReceiveLease) and leased.granted.offsets:
            outputs.submit(Settle(QUEUE, leased.granted.lease, leased.secret, SettleKind.ACK, leased.granted.offsets))

    def refuse():
        if may_refuse and partition.entries:
            outputs.on_applied(partition.entries.pop(), Overloaded("the log is full"))

    events = [
        receive, append, refuse, partition.advance, partition.advance,
        lambda: partition.entries and partition.commit(),
        lambda: partition.reads and partition.read(),
        lambda: partition.reads and rng.random() < 0.1 and partition.reads.popleft().done(DataLoss("unreadable")),
        lambda: calls and group.end_wait(rng.choice(calls)),
        lambda: calls and group.abandon(rng.choice(calls), has_failed=rng.random() < 0.5),
        lambda: calls and acknowledge(rng.choice(calls).outcome),
        lambda: rng.random() < 0.2 and group.on_worker_left(rng.choice("ab")),
        lambda: setattr(partition, "now", partition.now + rng.choice([1, 50, 500])),
    ]  # fmt: skip
    for _ in range(600):
        rng.choice(events)()
        partition.queues.check(partition.queues._now)
    while partition.run():
        pass
    if not may_refuse:  # a lease whose release was refused has to expire
        owned = {call.outcome.granted.lease for call in calls if isinstance(call.outcome, ReceiveLease)}
        assert {number for number, lease in group.state.leases if lease.outstanding} <= owned
    receive()
    partition.advance()
    partition.leader.close()
    for entry in partition.entries:
        outputs.on_applied(entry, LeadershipLost("another node leads"))
    assert responses == Counter(range(1, attempts + 1))


@pytest.mark.parametrize("is_deleted", [False, True], ids=["deposed", "deleted"])
@pytest.mark.parametrize(
    "settings",
    [{}, {"message_ttl_ms": 100}, {"message_ttl_ms": 100, "at_expiry": "park"}, {"delay_ms": 100}],
    ids=["plain", "expiring", "parking", "delayed"],
)
def test_closing_the_queue_leader_answers_each_call_once_and_starts_no_work(settings, is_deleted):
    for seed in range(300):
        close_at_random(Random(seed), settings, is_deleted)


def close_at_random(rng, settings, is_deleted):
    partition = Partition(3, batch=1, **settings)
    partition.is_cached = rng.random() < 0.5
    group = partition.group
    outputs = partition.leader.outputs
    answers = []
    group.configure()
    partition.run()

    def caller():
        answers.append(own := [])
        return lambda *answer: own.append(answer)

    def append():
        partition.machine.next_offset = partition.next_offset = partition.next_offset + 2

    events = [
        append, partition.advance,
        lambda: group.sweeper.catch_up(caller()),
        lambda: group.receive(ReceiveRequest("a", 1, 1_000, 1_000), caller()),
        lambda: partition.entries and partition.commit(),
        lambda: partition.entries and outputs.on_applied(partition.entries.pop(), Overloaded("the log is full")),
        lambda: partition.reads and partition.read(),
        lambda: setattr(partition, "now", partition.now + 200),
    ]  # fmt: skip
    for _ in range(rng.randrange(40)):
        rng.choice(events)()
    reads = list(outputs.reads)
    if is_deleted:
        partition.leader.remove_group(QUEUE)
        group.sweeper.catch_up(caller())
    partition.leader.close()
    for entry in partition.entries:
        outputs.on_applied(entry, LeadershipLost("another node leads"))
    assert [len(own) for own in answers] == [1] * len(answers)
    assert outputs.reads == reads
    assert not outputs.has_unfinished_ops
