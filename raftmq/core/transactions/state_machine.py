"""The state machine of a transaction coordinator, which applies its committed log in order."""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.commands import topic_partition_from_proto, topic_partition_to_proto
from raftmq.core.consumer_groups.coordinator_machine import CoordinatorMachine
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import StateKind, parse_strictly
from raftmq.core.transactions import commands, transaction
from raftmq.core.transactions.commands import Change
from raftmq.core.transactions.transaction import End, EntryTimestamps, State, Transaction
from raftmq.errors import PreconditionFailed, RaftmqError, UnknownTransaction
from raftmq.internal.v1 import transactions_pb2

IDS_MAX = 100_000
"""The maximum number of transactional ids per coordinator. Every replica holds them in memory."""

StateRow = tuple[StateKind, bytes, bytes | None]
Result = RaftmqError | Transaction | None
"""The result of a change: an error, the new state of the id, or None if the id was forgotten."""


class TransactionsMachine(CoordinatorMachine):
    """The state machine that holds the transactional ids of one transaction coordinator."""

    def __init__(self) -> None:
        super().__init__()
        self.transactions: dict[str, Transaction] = {}
        """The transactions, keyed by transactional id."""
        self.unsettled: dict[str, None] = {}
        """The ids whose transaction is open, or has participants that have not confirmed its outcome, oldest first."""
        self._dirty: set[str] = set()

    # -- rows ------------------------------------------------------------------------------------------------------

    def _restore(self, stored: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        for kind, key, value in stored:
            if kind is StateKind.TRANSACTION:
                self._put(key.decode(), _decode_transaction(value))
                continue
            self._restore_applied_row(kind, key, value)
        assert self.applied_index > 0 or not self.transactions, "transactions without an applied row"
        self._dirty.clear()

    def take_changed_rows(self) -> list[StateRow]:
        """Return the key-value pairs of persisted state that changed since the last call, sorted by (kind, key). They
        must be written to disk atomically.
        """
        if self._taken_index == self.applied_index:
            return []
        self._taken_index = self.applied_index
        taken: list[StateRow] = [self._applied_row()]
        for name, key in sorted((name, name.encode()) for name in self._dirty):
            current = self.transactions.get(name)
            taken.append((StateKind.TRANSACTION, key, None if current is None else _encode_transaction(current)))
        self._dirty.clear()
        return taken

    def all_rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        """Return the whole state as key-value pairs for storage, sorted by (kind, key). ``restore`` rebuilds exactly
        this state from them.
        """
        rows = sorted((name.encode(), stored) for name, stored in self.transactions.items())
        return [
            self._applied_row(),
            *((StateKind.TRANSACTION, key, _encode_transaction(stored)) for key, stored in rows),
        ]

    # -- applying --------------------------------------------------------------------------------------------------

    def apply(self, entry: LogEntry) -> list[Result]:
        """Apply a committed entry and return the result of each transaction change in it. If it raises PoisonEntry,
        nothing changed.
        """
        command = self._command_of(entry, commands.decode)
        # Nothing below can fail.
        results: list[Result] = []
        now = EntryTimestamps(entry.log_tick, entry.wall_ms)
        match command:
            case commands.TrimLog(index):
                self._trim(index, entry)
            case commands.Changes(changes):
                results = [self._apply_change(name, change, now) for name, change in changes]
        self._mark_applied(entry)
        return results

    def decide(self, name: str, change: Change, now: EntryTimestamps) -> Transaction | None:
        """Return the state of a transactional id after `change`, without applying it, or None if the id would be
        dropped.

        Raises an error if the change is rejected.
        """
        current = self.transactions.get(name)
        match change:
            case commands.TakeOverId(timeout_ms, new_id, producer_id, epoch):
                if current is None and len(self.transactions) >= IDS_MAX:
                    raise PreconditionFailed(
                        f"the transaction coordinator has reached the limit of {IDS_MAX} transactional ids", field="id"
                    )
                return transaction.take_over(
                    current, (producer_id, epoch) if producer_id else None, new_id, timeout_ms, now
                )
            case commands.ExpireId(unused_since):
                is_over = current is not None and current.state not in (State.OPEN, State.COMMITTING, State.ABORTING)
                return None if current is None or (is_over and current.used_tick <= unused_since) else current
        if current is None:
            raise UnknownTransaction(f"there is no transactional id {name}", field="transaction")
        match change:
            case commands.Enlist(producer_id, epoch, partitions, groups):
                return transaction.enlist(current, producer_id, epoch, partitions, groups, now)
            case commands.End(producer_id, epoch, commit, new_id, keep_epoch, numbered):
                number = transaction.next_marker_number(current, may_begin=numbered) if keep_epoch else 0
                asked = End(ProducerId(producer_id), epoch, commit, epoch, number)
                return transaction.end(current, asked, new_id, now, keep_epoch=keep_epoch)
            case commands.Abort(new_id, producer_id, epoch):
                is_meant = not producer_id or current.is_of(producer_id, epoch)
                return transaction.abort(current, new_id, now) if is_meant else current
            case commands.MarkComplete(producer_id, epoch, number):
                last = current.ended
                is_last = last is not None and last.belongs_to(producer_id, epoch) and last.number == number
                return transaction.finish(current, last, now) if last is not None and is_last else current

    def _apply_change(self, name: str, change: Change, now: EntryTimestamps) -> Result:
        """Apply one change to a transactional id. A rejected change leaves the state as it was."""
        try:
            after = self.decide(name, change, now)
        except RaftmqError as error:
            return error
        if after is None:
            if self.transactions.pop(name, None) is not None:
                self._dirty.add(name)
        elif self.transactions.get(name) is not after:
            self._put(name, after)
        return after

    def _put(self, name: str, after: Transaction) -> None:
        self.transactions[name] = after
        self._dirty.add(name)
        if after.state is State.OPEN or after.state.is_ending:
            self.unsettled.setdefault(name)
        else:
            self.unsettled.pop(name, None)


def _encode_transaction(stored: Transaction) -> bytes:
    row = transactions_pb2.TransactionRow(
        producer_id=stored.producer_id,
        producer_epoch=stored.epoch,
        state=stored.state,
        timeout_ms=stored.timeout_ms,
        partitions=[topic_partition_to_proto(key) for key in sorted(stored.partitions)],
        groups=sorted(stored.groups),
        started_tick=stored.started_tick,
        started_ms=stored.started_ms,
        used_tick=stored.used_tick,
    )
    if (last := stored.ended) is not None:
        row.ended.producer_id = last.producer_id
        row.ended.producer_epoch = last.epoch
        row.ended.commit = last.commit
        row.ended.epoch_after = last.epoch_after
        row.ended.number = last.number
    return row.SerializeToString()


def _decode_transaction(value: bytes) -> Transaction:
    """Decode the persisted state of a transactional id. Raises ValueError if it is invalid."""
    row = parse_strictly(transactions_pb2.TransactionRow, value)
    ended = None
    if row.HasField("ended"):
        last = row.ended
        ended = End(ProducerId(last.producer_id), last.producer_epoch, last.commit, last.epoch_after, last.number)
    return Transaction(
        ProducerId(row.producer_id),
        row.producer_epoch,
        row.timeout_ms,
        State(row.state),
        frozenset(map(topic_partition_from_proto, row.partitions)),
        frozenset(row.groups),
        row.started_tick,
        row.started_ms,
        row.used_tick,
        ended,
    )
