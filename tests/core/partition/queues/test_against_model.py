"""The whole group against a naive model of it, with restarts from rows at any point."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from raftmq.common.ids import LeaseId, Offset
from raftmq.core.partition.queues import command_handlers, commands
from raftmq.core.partition.queues import state_machine as machine
from raftmq.core.partition.queues.commands import DONE, SettleKind
from raftmq.core.partition.queues.settings import (
    DUE_RULES,
    RULES,
    Ordering,
    QueueRetention,
    QueueSettings,
    RetriesExhaustedAction,
)
from tests.core.partition.queues.build import GROUP, SECRET, Partition
from tests.core.partition.queues.model import Lease, Model, Record

pytestmark = pytest.mark.extended

SETTINGS = st.builds(
    QueueSettings,
    ordering=st.sampled_from(Ordering),
    lease_ms=st.sampled_from([20, 60]),
    attempts_max=st.sampled_from([0, 2, 3]),
    at_end=st.sampled_from(RetriesExhaustedAction),
    backoff_first_ms=st.integers(0, 30),
    backoff_factor_percent=st.sampled_from([100, 200]),
    backoff_max_ms=st.just(50),
    backoff_jitter_percent=st.sampled_from([0, 50]),
    expiry_is_failure=st.booleans(),
    is_fair=st.booleans(),
    processed_keys_max=st.just(3),
    breaker_failures=st.sampled_from([0, 0, 3]),
    breaker_pause_ms=st.just(25),
    redrives_max=st.sampled_from([0, 2]),
    rules=st.sampled_from([DUE_RULES, DUE_RULES, RULES, 0]),
    retention=st.sampled_from([QueueRetention.KEEP, QueueRetention.KEEP, QueueRetention.DELETE_ON_ACK]),
    late_acks=st.booleans(),
    early_key_retries=st.booleans(),
    dead_letter_on_receive=st.booleans(),
    parks_expired=st.booleans(),
    parks_overflowed=st.booleans(),
    deliveries_max=st.sampled_from([0, 0, 1, 2]),
    priority_turns=st.sampled_from([0, 0, 1, 2, 3]),
)
ELAPSED = st.integers(0, 12)
RECORDS = st.lists(
    st.tuples(
        st.integers(0, 3),  # key
        st.integers(0, 3),  # lane
        st.sampled_from([0, 0, 0, 5, 255]),  # priority
        st.sampled_from([0, 0, 0, 10, 30]),  # deliver at, from now
        st.sampled_from([0, 0, 0, 15, 45]),  # expires at, from now
    ),
    min_size=1,
    max_size=8,
)
NOT_SO_FAR = 60


@pytest.fixture(autouse=True)
def _few_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "DUE_MAX", Model.due_max)
    monkeypatch.setattr(command_handlers, "SWEPT_MAX", Model.swept_max)
    monkeypatch.setattr(command_handlers, "SWEPT_TO_PARK_MAX", Model.swept_to_park_max)


class QueueAgainstModel(RuleBasedStateMachine):
    partition: Partition
    model: Model
    held: set[int]
    epochs: dict[int, int]
    """Of producers."""

    @initialize(chosen=SETTINGS)
    def begin(self, chosen: QueueSettings) -> None:
        self.partition, self.model, self.held, self.epochs = Partition(chosen), Model(chosen), set(), {1: 0, 2: 0}
        self._pass(0)

    def _pass(self, elapsed: int) -> None:
        log = self.partition.log
        self.model.pass_time(log.tick + elapsed, log.wall + elapsed)

    def _offset(self, data: st.DataObject) -> int:
        return data.draw(st.integers(self.model.start, max(self.model.start, self.model.frontier)))

    @precondition(lambda self: self.model.frontier < NOT_SO_FAR)
    @rule(known=RECORDS, plain=st.booleans(), hidden=st.sets(st.integers(0, 7)), elapsed=ELAPSED)
    def introduce(
        self, known: list[tuple[int, int, int, int, int]], plain: bool, hidden: set[int], elapsed: int
    ) -> None:
        """`hidden`: where there is no message."""
        partition = self.partition
        model = self.model
        nothing = (0, 0, 0, 0, 0)
        known = [nothing if plain or at in hidden else one for at, one in enumerate(known)]
        if partition.machine.next_offset < model.frontier + len(known):
            self._pass(0)
            partition.publish(model.frontier + len(known) - partition.machine.next_offset)
        self._pass(elapsed)
        first = model.frontier
        wall = model.wall
        model.frontier += len(known)
        specials: list[commands.DeliveryOptions] = []
        for offset, (key, lane, priority, due, expires) in enumerate(known, first):
            special = commands.DeliveryOptions(
                Offset(offset), priority, due and wall + due, expires and wall + expires - 20
            )
            if priority or due or expires:
                specials.append(special)
            model.records[offset] = replace(_record(key, lane, special), size=offset % 4)
        gone = [first + at for at in sorted(hidden) if at < len(known)]
        for offset in range(first, model.frontier):
            model.expire(offset)
            if offset in gone:
                model.records[offset].place = "closed"
        keys = [] if plain else [key for key, *_ in known]
        lanes = [] if plain else [lane for _, lane, *_ in known]
        op = commands.Enqueue(
            GROUP, Offset(first), Offset(model.frontier), tuple(keys), tuple(lanes), tuple(specials), tuple(gone)
        )
        op = replace(op, sizes=tuple(offset % 4 for offset in range(first, model.frontier)))
        assert partition.ask(op, elapsed) == DONE
        assert partition.group.frontier == model.frontier

    @rule(most=st.integers(1, 9), lease_ms=st.sampled_from([0, 10, 35]), elapsed=ELAPSED, run_max=st.integers(0, 3))
    def grant(self, most: int, lease_ms: int, elapsed: int, run_max: int = 0) -> None:
        self._pass(elapsed)
        number, taken = self.model.grant(most, SECRET, lease_ms, run_max)
        granted = self.partition.ask(commands.Grant(GROUP, "w", most, SECRET, lease_ms, run_max), elapsed)
        assert isinstance(granted, commands.Granted)
        assert granted.lease == number
        assert [(at, granted.attempt(at), granted.failures(at)) for at in granted.offsets] == taken

    @rule(data=st.data(), verdict=st.sampled_from([*SettleKind, SettleKind.ACK]), elapsed=ELAPSED)
    def settle(self, data: st.DataObject, verdict: SettleKind, elapsed: int) -> None:
        numbers = [*sorted(self.model.leases), self.model.next_lease, *range(1, self.model.next_lease, 3)]
        number = data.draw(st.sampled_from(numbers), label="lease")
        known = self.model.leases.get(number, Lease(b"", 0, dict.fromkeys(self.model.records) or {0: None}))
        offsets = sorted(known.said)
        if data.draw(st.booleans(), label="some"):
            offsets = data.draw(st.lists(st.sampled_from([*offsets, 0]), max_size=4), label="offsets")
        secret = data.draw(st.sampled_from([SECRET, SECRET, SECRET, bytes(16)]), label="secret")
        delay = data.draw(st.sampled_from([None, 0, 20]), label="delay")
        keys: list[bytes] = []
        if verdict is SettleKind.ACK and data.draw(st.booleans(), label="keyed"):
            keys = [bytes([65 + offset % 5]) for offset in offsets]
        undelivered = verdict is SettleKind.RELEASE and data.draw(st.booleans(), label="undelivered")
        self._pass(elapsed)
        expected = self.model.settle(number, secret, verdict, offsets, delay, keys, was_seen=not undelivered)
        op = commands.Settle(GROUP, LeaseId(number), secret, verdict, tuple(offsets), delay, "", "e", tuple(keys))
        assert self.partition.ask(replace(op, undelivered=undelivered), elapsed) == commands.Settled(tuple(expected))

    @rule(data=st.data(), producer=st.sampled_from([1, 2]), is_late=st.booleans(), elapsed=ELAPSED)
    def reserve(self, data: st.DataObject, producer: int, is_late: bool, elapsed: int) -> None:
        """`is_late`: in a transaction that has ended."""
        self.grant(9, 35, 0)
        newest = self.model.next_lease - 1
        number = data.draw(st.sampled_from([newest, *sorted(self.model.leases), self.model.next_lease]), label="lease")
        offsets = sorted(self.model.leases.get(number, Lease(b"", 0, {0: None})).said)
        if data.draw(st.booleans(), label="some"):
            offsets = data.draw(st.lists(st.sampled_from([*offsets, 0]), max_size=4), label="offsets")
        self._pass(elapsed)
        epoch = self.epochs[producer] - (is_late and self.epochs[producer] > 0)
        expected = [] if epoch < self.epochs[producer] else self.model.reserve(number, SECRET, offsets, producer)
        reserve = self.partition.reserve
        assert list(reserve(LeaseId(number), *offsets, producer=producer, epoch=epoch, elapsed=elapsed)) == expected

    @rule(producer=st.sampled_from([1, 2]), is_committed=st.booleans(), elapsed=ELAPSED)
    def end_transaction(self, producer: int, is_committed: bool, elapsed: int) -> None:
        self._pass(elapsed)
        self.epochs[producer] += 1
        self.partition.end(producer, self.epochs[producer], commit=is_committed, elapsed=elapsed)
        self.model.end(producer, commit=is_committed)

    @rule(data=st.data(), lease_ms=st.integers(0, 40), elapsed=ELAPSED)
    def extend(self, data: st.DataObject, lease_ms: int, elapsed: int) -> None:
        number = data.draw(st.sampled_from([*sorted(self.model.leases), self.model.next_lease]))
        self._pass(elapsed)
        lease = self.model.lease(number)
        is_current = lease is not None and None in lease.said.values()
        answer = self.partition.ask(commands.Extend(GROUP, LeaseId(number), SECRET, lease_ms), elapsed)
        assert isinstance(answer, commands.LeaseExtended) == is_current
        if lease is not None and is_current:
            lease.deadline = max(lease.deadline, self.model.tick + lease_ms)
            assert answer == commands.LeaseExtended(lease.deadline)

    @rule(data=st.data(), lease_ms=st.sampled_from([0, 5, 90]), elapsed=ELAPSED)
    def retime(self, data: st.DataObject, lease_ms: int, elapsed: int) -> None:
        self.grant(9, 35, 0)
        number = data.draw(st.sampled_from([max(1, self.model.next_lease - 1), *sorted(self.model.leases)]))
        known = self.model.leases.get(number, Lease(b"", 0, {}))
        offsets = data.draw(st.lists(st.sampled_from([*known.said, 0]), min_size=1, max_size=3), label="offsets")
        self._pass(elapsed)
        expected = commands.LeaseDeadlineChanged(
            tuple(self.model.retime(number, offsets, lease_ms)), self.model.tick + lease_ms
        )
        assert (
            self.partition.ask(commands.ChangeLeaseDeadline(GROUP, LeaseId(number), SECRET, offsets, lease_ms), elapsed)
            == expected
        )

    @rule(data=st.data(), elapsed=ELAPSED)
    def redrive(self, data: st.DataObject, elapsed: int) -> None:
        offsets = tuple(data.draw(st.lists(st.sampled_from([*self.model.at("parked"), 0]), max_size=4)))
        self._pass(elapsed)
        answer = self.partition.ask(commands.Redrive(GROUP, offsets), elapsed)
        assert isinstance(answer, commands.Redriven)
        assert list(answer.offsets) == self.model.redrive(offsets)
        assert len(answer.offsets) + len(answer.not_parked) + len(answer.looping) == len(offsets)

    @rule(data=st.data(), elapsed=ELAPSED)
    def cancel(self, data: st.DataObject, elapsed: int) -> None:
        offset = data.draw(st.sampled_from([*self.model.delayed, self._offset(data)]))
        self._pass(elapsed)
        answer = self.partition.ask(commands.CancelScheduled(GROUP, Offset(offset)), elapsed)
        assert isinstance(answer, commands.Done) == self.model.cancel(offset)

    @rule(data=st.data(), elapsed=ELAPSED)
    def drop(self, data: st.DataObject, elapsed: int) -> None:
        below = data.draw(st.integers(0, self.partition.machine.next_offset))
        offsets = [self._offset(data) for _ in range(data.draw(st.integers(0, 3)))]
        self._pass(elapsed)
        answer = self.partition.ask(commands.Drop(GROUP, Offset(below), offsets), elapsed)
        assert answer == commands.OverflowDropped(self.model.drop(below, offsets))

    @rule(data=st.data(), cause=st.sampled_from(commands.Cause), keep=st.integers(0, 3), unseen=st.integers(0, 2))
    def sweep(self, data: st.DataObject, cause: commands.Cause, keep: int, unseen: int) -> None:
        if unseen:
            self._pass(0)
            self.partition.publish(unseen)
        end = self.partition.machine.next_offset
        below = data.draw(st.integers(0, end + 1))
        self._pass(0)
        keep_bytes = data.draw(st.integers(0, 4))
        due_by = self.model.wall - data.draw(st.sampled_from([0, 20, 200]))
        answer = self.partition.ask(commands.Sweep(GROUP, cause, Offset(below), keep, keep_bytes, due_by))
        assert answer == commands.Swept(*self.model.sweep(cause, min(below, end), keep, keep_bytes, due_by))

    @rule(elapsed=st.integers(0, 70))
    def wait(self, elapsed: int) -> None:
        self._pass(elapsed)
        self.partition.wait(elapsed)

    @rule()
    def resume(self) -> None:
        self._pass(0)
        assert self.partition.ask(commands.Resume(GROUP)) == DONE
        self.model.failed_in_a_row = self.model.shut_until = 0

    @rule(chosen=SETTINGS)
    def configure(self, chosen: QueueSettings) -> None:
        self._pass(0)
        if self.model.settings.rules == DUE_RULES:
            chosen = replace(chosen, rules=DUE_RULES)  # a cluster version never goes down
        self.model.settings = replace(chosen, version=self.model.settings.version + 1)
        self.model.processed = self.model.processed[-chosen.processed_keys_max :]
        assert self.partition.ask(commands.Configure(GROUP, self.model.settings, Offset(0))) == DONE

    @rule(data=st.data())
    def seek(self, data: st.DataObject) -> None:
        wanted = data.draw(st.integers(0, self.partition.machine.next_offset))
        self._pass(0)
        answer = self.partition.ask(commands.Seek(GROUP, Offset(wanted)))
        at = max(wanted, self.partition.machine.log_start_offset)
        assert answer == commands.SeekResult(Offset(at))
        model = self.model
        model.start = at
        model.frontier = at
        model.expired_below = 0
        model.records = {}
        model.leases = {}
        model.processed = []
        model.reserved = {}

    @rule(data=st.data())
    def hold(self, data: st.DataObject) -> None:
        offset = self._offset(data)
        self._pass(0)
        answer = self.partition.ask(commands.HoldRecordCopy(Offset(offset), b"r"))
        is_open = offset in self.model.records and self.model.records[offset].place != "closed"
        start = self.partition.machine.log_start_offset
        assert isinstance(answer, commands.Rejected) == (not is_open or offset < start or offset in self.held)
        if isinstance(answer, commands.Done):
            self.held.add(offset)

    @rule(data=st.data(), makes_room=st.booleans())
    def trim(self, data: st.DataObject, makes_room: bool) -> None:
        machine = self.partition.machine
        model = self.model
        wanted = data.draw(st.integers(0, machine.next_offset))
        self._pass(0)
        below = max(machine.log_start_offset, wanted)
        if model.settings.retention is QueueRetention.DELETE_ON_ACK:
            below = min([below, model.frontier, *(set(model.at("idle")) - set(model.delayed) - self.held)])
        if not makes_room:
            below = min(below, model.frontier)
        expected = min([below, *model.needs(self.held)])
        started = machine.log_start_offset
        assert self.partition.trim(wanted, makes_room=makes_room) == max(started, expected)
        model.trim(expected if makes_room else below, self.held)

    @rule()
    def flush(self) -> None:
        self.partition.flush()

    @rule()
    def restart(self) -> None:
        self.partition.restart()

    @invariant()
    def same_places(self) -> None:
        if not hasattr(self, "model"):
            return
        group = self.partition.group
        model = self.model
        self.held = {offset for offset in self.held if offset in group.open}
        assert list(group.dispatch.ready) == model.ready
        assert list(group.waiting) == model.waiting
        assert list(group.delayed) == model.delayed
        assert list(group.parked.offsets) == model.at("parked")
        assert group.leases.outstanding == len(model.at("leased"))
        backlog = [*model.ready, *model.waiting, *model.at("leased")]
        assert group.value_bytes(group.frontier, leased=True) == sum(model.records[at].size for at in backlog)
        assert list(group.leases.holders) == (["w"] if model.at("leased") else [])
        assert (group.start, group.frontier, group.closed) == (model.start, model.frontier, len(model.at("closed")))
        assert [key for _, key in group.processed.items()] == model.processed
        assert set(self.partition.machine.queues.held.records) == self.held
        for offset in model.at("parked"):
            parked = group.parked.get(offset)
            assert parked is not None
            assert (parked.reason, parked.error) == model.records[offset].why


def _record(key: int, lane: int, special: commands.DeliveryOptions) -> Record:
    return Record(key, lane, special.priority, special.deliver_at_ms, 0, special.expires_at_ms)


TestQueueAgainstModel = QueueAgainstModel.TestCase
TestQueueAgainstModel.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
