"""A partition with a queue group, driven by the entries that a correct leader would propose."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftmq.common.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    Configure,
    Enqueue,
    Extend,
    Grant,
    Granted,
    LeaseExtended,
    QueueAnswer,
    QueueCommand,
    QueueOp,
    Redrive,
    Redriven,
    Rejected,
    Seek,
    Settle,
    Settled,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.delivery_state import OPEN_STATES, TRANSITIONS, Now, QueueGroup, RecordState
from raftmq.core.partition.queues.held_records import held_key
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import transaction_marker
from raftmq.core.records.state_machine import StateKind
from tests.states import restarted
from tests.support.partition.partition_machine import LogBuilder

GROUP = QueueId(7)
SECRET = bytes(range(16))
_PAGE = commands.encode(commands.PageStateCommand())


class Partition:
    """A partition in which each operation is its own entry, unless several are given together."""

    def __init__(self, settings: QueueSettings | None = None, records: int = 0) -> None:
        self.log = LogBuilder()
        self.machine = PartitionMachine()
        self.disk: dict[tuple[StateKind, bytes], bytes] = {}
        if records:
            self.publish(records)
        if settings is not None:
            self.ask(Configure(GROUP, settings, Offset(0)))
            if records:
                self.introduce(0, records)

    @property
    def group(self) -> QueueGroup:
        return self.machine.queues.groups[GROUP]

    @property
    def now(self) -> Now:
        return Now(self.machine.log_tick, self.machine.wall_ms)

    def publish(self, records: int) -> None:
        self.machine.apply(self.log.data(records))

    def ask_all(self, *ops: QueueOp, elapsed: int = 0) -> tuple[QueueAnswer, ...]:
        """All of them in one entry."""
        command = QueueCommand(ops)
        body = commands.encode(command)
        version = commands.required_entry_version(command)
        entry = self.log.entry(EntryKind.COMMAND, elapsed, inline=body, version=version)
        before = self._states() if len(ops) == 1 and not isinstance(ops[0], Seek) else {}
        answers = self.machine.apply(entry)
        if not elapsed:
            for offset, state in self._states().items():
                old = before.get(offset, state)
                assert state is old or state in TRANSITIONS[old], f"offset {offset} was {old}, is {state}"
        self.machine.queues.check(self.now)
        return answers

    def _states(self) -> dict[int, RecordState]:
        """Of all records that the group knows; none while something is due that the next entry has to do first."""
        group = self.machine.queues.groups.get(GROUP)
        if group is None or self.machine.queues.next_deadlines().is_over(self.now):
            return {}
        known = {offset: state for state in OPEN_STATES for offset in group.offsets_in_state(state)}
        return dict.fromkeys(range(group.start, group.frontier), RecordState.CLOSED) | known

    def ask(self, op: QueueOp, elapsed: int = 0) -> QueueAnswer:
        (answer,) = self.ask_all(op, elapsed=elapsed)
        return answer

    def wait(self, elapsed: int) -> None:
        """Advance the time with a tick command."""
        self.machine.apply(self.log.command(commands.TickCommand(), elapsed))
        self.machine.queues.check(self.now)

    def trim(self, offset: int, *, makes_room: bool = False) -> int:
        """Returns the log start that came of it."""
        self.machine.apply(self.log.command(commands.TrimCommand(Offset(offset), makes_room=makes_room)))
        self.machine.queues.check(self.now)
        return self.machine.log_start_offset

    def introduce(self, first: int, after: int, **known: Any) -> QueueAnswer:
        return self.ask(Enqueue(GROUP, Offset(first), Offset(after), **known))

    def grant(self, most: int = 100, *, lease_ms: int = 0, elapsed: int = 0, worker: str = "w") -> Granted:
        answer = self.ask(Grant(GROUP, worker, most, SECRET, lease_ms), elapsed)
        assert isinstance(answer, Granted)
        return answer

    def settle(
        self, lease: LeaseId, verdict: SettleKind, *offsets: int, elapsed: int = 0, secret: bytes = SECRET, **more: Any
    ) -> Sequence[Status]:
        answer = self.ask(Settle(GROUP, lease, secret, verdict, offsets, **more), elapsed)
        assert isinstance(answer, Settled)
        return answer.statuses

    def ack(self, lease: LeaseId, *offsets: int, **more: Any) -> Sequence[Status]:
        return self.settle(lease, SettleKind.ACK, *offsets, **more)

    def reserve(
        self, lease: LeaseId, *offsets: int, producer: int = 1, epoch: int = 0, secret: bytes = SECRET, elapsed: int = 0
    ) -> Sequence[Status]:
        """Return the statuses, or nothing if the transaction has ended."""
        answer = self.ask(AckInTransaction(GROUP, lease, secret, offsets, ProducerId(producer), epoch), elapsed)
        return answer.statuses if isinstance(answer, Settled) else ()

    def end(self, producer: int = 1, epoch: int = 1, *, commit: bool = True, elapsed: int = 0) -> None:
        """End a producer's transaction. `epoch` is the producer's epoch afterwards."""
        marker = transaction_marker(ProducerId(producer), epoch, 1, self.log.wall + elapsed, commit=commit)
        entry = self.log.entry(
            EntryKind.DATA, elapsed, version=marker.version, inline=marker.header_bytes, payload=marker.payload, count=1
        )
        self.machine.apply(entry)
        self.machine.queues.check(self.now)

    def redrive(self, *offsets: int) -> Redriven:
        answer = self.ask(Redrive(GROUP, offsets))
        assert isinstance(answer, Redriven)
        return answer

    def extend(self, lease: LeaseId, lease_ms: int, elapsed: int = 0) -> LeaseExtended | Rejected:
        answer = self.ask(Extend(GROUP, lease, SECRET, lease_ms), elapsed)
        assert isinstance(answer, LeaseExtended | Rejected)
        return answer

    def flush(self) -> None:
        """Write what has changed."""
        for kind, begin, end in self.machine.take_deleted_ranges():
            self.disk = {key: value for key, value in self.disk.items() if not (kind, begin) <= key < (kind, end)}
        for kind, key, value in self.machine.take_changed_rows():
            if value is None:
                self.disk.pop((kind, key), None)
            else:
                self.disk[kind, key] = value

    def page(self) -> None:
        """Apply one command that moves state into pages."""
        self.machine.apply(self.log.entry(EntryKind.COMMAND, inline=_PAGE, version=commands.PAGE_VERSION))

    def restart(self) -> None:
        """Restart from the stored rows, which must give the same state."""
        self.flush()
        held = self.machine.queues.held
        assert [key for kind, key in sorted(self.disk) if kind is StateKind.QUEUE_HELD] == [
            *map(held_key, held.offsets)
        ]
        loaded = [
            (*key, value)
            for key, value in sorted(self.disk.items())
            if key[1] >= self.machine.first_key_to_load(key[0])
        ]
        assert loaded == self.machine.all_rows()
        self.machine = restarted(self.machine, [(kind, key, value) for (kind, key), value in self.disk.items()])
        self.machine.queues.check(self.now)
        assert self.machine.take_changed_rows() == []
