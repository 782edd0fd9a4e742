"""A model of a cluster whose transactions advance by random steps between any two reads of a backup.

It has the real state machines and log entries, but no Raft and no network, so a test can try hundreds of interleavings.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

from raftmq.common.ids import (
    CONTROLLER_GROUP,
    Generation,
    LeaseId,
    LogIndex,
    NodeId,
    Offset,
    PartitionId,
    ProducerId,
    QueueId,
    Term,
)
from raftmq.core.consumer_groups import commands as groups
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.core.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftmq.core.partition import commands
from raftmq.core.partition.queues import commands as queues
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import BatchFilter
from raftmq.core.raft.types import EntryKind, Membership, SnapshotMeta
from raftmq.core.records.batch import CheckedBatch, as_transactional, check_batch, make_batch, transaction_marker
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry
from raftmq.core.records.state_machine import TopicKind
from raftmq.core.state_machine_factory import new_machine
from raftmq.core.transactions import commands as transactions
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import Transaction
from raftmq.node.io_interfaces import BatchRow, LogAnchor, SnapshotEntries, SnapshotHead, SnapshotPart
from raftmq.node.replica.snapshots.capture import OutgoingSnapshot
from raftmq.node.transport.snapshot_codec import encode_part
from raftmq.v1 import types_pb2
from tests.node.backup.cluster import MetadataWriter, config, created, disk, registered, restored

LEDGER = (1, 2, 3)
"""The Raft groups of the topic that transactions write to."""
JOBS = 4
OFFSETS = 5
COORDINATORS = (6, 7)
QUEUE = QueueId(1)
SECRET = bytes(16)
JOB_COUNT = 500


def key_of(group: int) -> TopicPartition:
    return TopicPartition(1, PartitionId(group - 1)) if group in LEDGER else TopicPartition(2, PartitionId(0))


class Log:
    def __init__(self, kind: TopicKind, now_ms: Callable[[], int]) -> None:
        self.kind = kind
        self.machine = new_machine(kind)
        self._now_ms = now_ms
        self.entries: list[LogEntry] = []
        self.start = LogIndex(1)
        self.add(EntryKind.NOOP, 1, b"")

    def add(
        self, kind: EntryKind, version: int, inline: bytes, payload: bytes = b"", count: int = 0
    ) -> Sequence[object]:
        entry = build_entry(
            previous_chain=self.entries[-1].chain if self.entries else CHAIN_START,
            index=LogIndex(len(self.entries) + 1),
            term=Term(1),
            kind=kind,
            version=version,
            base_offset=self.machine.next_offset,
            count=count,
            log_tick=self._now_ms(),
            wall_ms=self._now_ms(),
            inline=inline,
            payload=payload,
        )
        self.entries.append(entry)
        return self.machine.apply(entry)

    def append(self, batch: CheckedBatch) -> None:
        self.add(EntryKind.DATA, batch.version, batch.header_bytes, batch.payload, batch.count)

    def command(self, command: commands.PartitionCommand) -> Sequence[object]:
        return self.add(EntryKind.COMMAND, commands.required_entry_version(command), commands.encode(command))

    def queue(self, op: queues.QueueOp) -> object:
        return self.command(queues.QueueCommand((op,)))[0]

    def truncate(self) -> None:
        """Remove all entries of a coordinator but the last one."""
        self.start = LogIndex(len(self.entries))

    def state(self) -> list[SnapshotPart]:
        end = self.entries[-1]
        anchor = LogAnchor()
        if self.start > 1:
            last = self.entries[self.start - 2]
            anchor = LogAnchor(last.term, last.chain, last.next_offset, last.log_tick, last.wall_ms)
        meta = SnapshotMeta(end.index, end.term, Membership(frozenset({disk(1)})))
        head = SnapshotHead(meta, end.chain, self.start, anchor, self.start)
        return [head, *OutgoingSnapshot(Generation(1), head, self.machine.all_rows()).state_parts()]


def batch_of(message_id: str, count: int = 1) -> CheckedBatch:
    return check_batch(make_batch([types_pb2.Record()] * count, message_id=message_id), max_batch_bytes=2**20)


class TransactingCluster:
    """Implements ``job.BackupSource``. Each client is a generator that yields between the entries that it causes."""

    def __init__(self, seed: int = 0, steps_max: int = 25) -> None:
        self.rng = Random(seed)
        self.steps_max = steps_max
        self.now_ms = 1
        self.metadata = MetadataWriter()
        self.metadata.add(
            registered(1),
            created(1, "ledger", *LEDGER, replicas=[1]),
            created(2, "jobs", JOBS, replicas=[1]),
            replace(created(3, GROUPS_TOPIC, OFFSETS, replicas=[1]), kind=TopicKind.CONSUMER_GROUPS),
            replace(created(4, TRANSACTIONS_TOPIC, *COORDINATORS, replicas=[1]), kind=TopicKind.TRANSACTIONS),
        )
        kinds = dict.fromkeys((*LEDGER, JOBS), TopicKind.RECORDS) | {OFFSETS: TopicKind.CONSUMER_GROUPS}
        kinds |= dict.fromkeys(COORDINATORS, TopicKind.TRANSACTIONS)
        self.logs = {group: Log(kind, lambda: self.now_ms) for group, kind in kinds.items()}
        self.logs[JOBS].append(batch_of("", JOB_COUNT))
        self.logs[JOBS].queue(queues.Configure(QUEUE, QueueSettings(lease_ms=2**30), Offset(0)))
        self.logs[JOBS].queue(queues.Enqueue(QUEUE, Offset(0), Offset(JOB_COUNT)))
        self.clients: list[Iterator[None]] = []
        self.effects: dict[str, set[str]] = {}
        """What each transaction did, by a name of the transaction."""
        self.committed: list[str] = []
        self._last_producer_id = 0

    def run(self, steps: int) -> None:
        for _ in range(steps if self.clients else 0):
            self.now_ms += 1
            next(self.rng.choice(self.clients))

    # -- single steps of transactions --------------------------------------------------------------------------------

    def change(self, name: str, change: transactions.Change) -> Transaction:
        command = transactions.Changes(((name, change),))
        log = self.logs[COORDINATORS[sum(name.encode()) % 2]]
        (row,) = log.add(EntryKind.COMMAND, transactions.format_version_of(command), transactions.encode(command))
        assert isinstance(row, Transaction), row
        return row

    def new_producer_id(self) -> ProducerId:
        self._last_producer_id += 1
        return ProducerId(self._last_producer_id)

    def take_over(self, name: str) -> Transaction:
        return self.change(name, transactions.TakeOverId(60_000, self.new_producer_id()))

    def enlist(self, name: str, row: Transaction, group: int, consumer_group: str = "") -> None:
        parts = ((), (consumer_group,)) if consumer_group else ((key_of(group),), ())
        self.change(name, transactions.Enlist(row.producer_id, row.epoch, *parts))

    def write(self, row: Transaction, group: int, effect: str) -> None:
        transaction = types_pb2.Transaction(producer_id=row.producer_id, producer_epoch=row.epoch)
        self.logs[group].append(as_transactional(batch_of(effect), transaction))

    def lease(self) -> tuple[LeaseId, int]:
        granted = self.logs[JOBS].queue(queues.Grant(QUEUE, "worker", 1, SECRET))
        assert isinstance(granted, queues.Granted)
        return granted.lease, granted.offsets[0]

    def change_group(self, consumer_group: str, change: groups.Change) -> None:
        command = groups.Changes(((consumer_group, change),))
        self.logs[OFFSETS].add(EntryKind.COMMAND, groups.required_entry_version(command), groups.encode(command))

    def commit_offset(self, row: Transaction, consumer_group: str, group: int, offset: int) -> None:
        offsets = ((key_of(group), Position(offset)),)
        self.change_group(consumer_group, groups.Commit("", 0, offsets, False, row.producer_id, row.epoch))

    def decide(self, name: str, row: Transaction, *, commit: bool = True, keep_epoch: bool = False) -> Transaction:
        end = transactions.End(row.producer_id, row.epoch, commit, self.new_producer_id(), keep_epoch, keep_epoch)
        return self.change(name, end)

    def mark(self, row: Transaction, group: int, consumer_group: str = "") -> None:
        end = row.ended
        assert end is not None
        if consumer_group:
            is_new_epoch = end.epoch_after > end.epoch
            marker = groups.EndTransaction(end.producer_id, end.epoch_after, end.commit, is_new_epoch, end.number)
            self.change_group(consumer_group, marker)
        else:
            batch = transaction_marker(end.producer_id, end.epoch_after, 1, 1, commit=end.commit, number=end.number)
            self.logs[group].append(batch)

    def finish(self, name: str, row: Transaction) -> Transaction:
        assert row.ended is not None
        return self.change(name, transactions.MarkComplete(row.ended.producer_id, row.ended.epoch, row.ended.number))

    # -- clients -----------------------------------------------------------------------------------------------------

    def client(self, name: str, *, keeps_epoch: bool) -> Iterator[None]:
        """Run transactions of records, offsets and acknowledgements forever. Some of them are aborted."""
        row = self.take_over(name)
        rng = self.rng
        while True:
            transaction = f"{name}-{len(self.effects)}"
            effects = self.effects.setdefault(transaction, set())
            enlisted = list[int]()
            for group in rng.choices([*LEDGER, JOBS, OFFSETS], k=rng.randint(1, 5)):
                if group not in enlisted:
                    self.enlist(name, row, group, transaction if group == OFFSETS else "")
                    enlisted.append(group)
                    yield
                effects.add(self._act(row, group, transaction, len(effects)))
                yield
            commit = rng.random() < 0.7
            row = self.decide(name, row, commit=commit, keep_epoch=keeps_epoch and (commit or rng.random() < 0.8))
            self.committed += [transaction] * commit
            for group in rng.sample(enlisted, len(enlisted)):
                yield
                self.mark(row, group, transaction if group == OFFSETS else "")
            yield
            row = self.finish(name, row)
            yield

    def _act(self, row: Transaction, group: int, transaction: str, number: int) -> str:
        """Do something in a transaction, and return the name of the effect."""
        if group == JOBS:
            lease, offset = self.lease()
            self.logs[JOBS].queue(queues.AckInTransaction(QUEUE, lease, SECRET, [offset], row.producer_id, row.epoch))
            return f"job {offset}"
        if group == OFFSETS:
            self.commit_offset(row, transaction, JOBS, 1)
            return f"offset of {transaction}"
        self.write(row, group, f"{transaction}/{number}")
        return f"{transaction}/{number}"

    def truncator(self) -> Iterator[None]:
        while True:
            if self.rng.random() < 0.02:
                self.logs[self.rng.choice([OFFSETS, *COORDINATORS])].truncate()
            yield

    # -- job.BackupSource --------------------------------------------------------------------------------------------

    async def log_ends(self, group_ids: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        self.run(self.rng.randint(0, self.steps_max))
        ends = {group: self.logs[group].entries[-1] for group in group_ids if self.rng.random() < 0.7}
        return {group: (end.index, end.chain) for group, end in ends.items()}

    async def log_end(self, group_id: int) -> int:
        self.run(self.rng.randint(0, self.steps_max))
        return len(self.metadata.entries if group_id == CONTROLLER_GROUP else self.logs[group_id].entries)

    async def read_log(self, group_id: int, first: int, last: int) -> tuple[bytes, int]:
        log = self.logs.get(group_id)
        entries = (self.metadata.entries if log is None else log.entries)[first - 1 : last]
        return encode_part(SnapshotEntries(tuple(entries))).SerializeToString(), 1 if log is None else log.start

    async def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        self.run(self.rng.randint(0, self.steps_max))
        for part in self.logs[group_id].state():
            yield encode_part(part).SerializeToString()

    async def learn(self, node_ids: Sequence[int]) -> None:
        """There is only one node."""


class RestoredCluster:
    """The states that a restored node arrives at when it has replayed its logs."""

    def __init__(self, directory: Path, old: TransactingCluster) -> None:
        store = restored(directory, config(1))[NodeId(1)]
        self.effects: set[str] = set()
        self.offsets: dict[str, dict[TopicPartition, int]] = {}
        self.transactions: dict[str, Transaction] = {}
        for row in store.replicas():
            if row.group == CONTROLLER_GROUP:
                continue
            machine = new_machine(row.kind)
            entries = old.logs[row.group].entries[: row.raft_start - 1]
            entries += store.read_entries(row.generation, row.raft_start, row.commit_index, 1 << 40)
            for entry in entries:
                machine.apply(entry)
            match machine:
                case PartitionMachine():
                    self._add_partition(machine, entries)
                case GroupsMachine():
                    self._add_groups(machine)
                case TransactionsMachine():
                    self.transactions |= machine.transactions

    def _add_partition(self, machine: PartitionMachine, entries: Sequence[LogEntry]) -> None:
        assert machine.last_stable_offset == machine.next_offset
        batches = [BatchRow.of(entry) for entry in entries if entry.kind is EntryKind.DATA]
        seen = list(filter(BatchFilter(machine.transactions).is_stored_batch_visible, batches))
        self.effects |= {types_pb2.BatchHeader.FromString(batch.header).message_id for batch in seen} - {""}
        if (jobs := machine.queues.groups.get(QUEUE)) is not None:
            assert not jobs.leases.reserved_records
            self.effects |= {f"job {offset}" for offset in range(jobs.frontier) if offset not in jobs.open}

    def _add_groups(self, machine: GroupsMachine) -> None:
        for name, group in machine.groups.items():
            assert not group.pending
            self.offsets[name] = {key: committed.position.offset for key, committed in group.offsets.items()}
            self.effects.add(f"offset of {name}")
