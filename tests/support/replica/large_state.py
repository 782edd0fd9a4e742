"""A simulated partition that is filled with deduplication ids, dead letters and delayed messages."""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.ids import LogIndex, Offset, QueueId
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.metadata.topics import CreateTopic
from raftmq.core.partition.queues.commands import SettleKind
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.core.records.deduplication_ids import build_batch_with_ids
from raftmq.node.io_interfaces import SnapshotPart
from raftmq.node.partition.leader.append import Ack
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.node.replica.snapshots.backup_reader import BackupReader
from raftmq.settings import QueueSettings, TopicSettings
from raftmq.v1 import types_pb2
from tests.support.partition.transactions import SHOP, record_of
from tests.support.replica.appends import append, request
from tests.support.replica.queue_calls import ask, receive, settle, tokens_of
from tests.support.replica.queue_holding import GROUP, Queue

BATCH = 512
WINDOW_MS = 120_000
UNORDERED = QueueSettings()


class LargeState(Queue):
    """Each record's value is its id."""

    def form(self, retention_bytes: int = 1, queue: QueueSettings = UNORDERED) -> None:
        leader = self.leader()
        settings = TopicSettings(
            retention_bytes=retention_bytes, message_id_window_count=1_000_000, message_id_window_ms=WINDOW_MS
        )
        self.do(leader, self.at(leader).create_topic(CreateTopic("orders", 1, 3, settings=settings), 20_000))
        self.alter(queue)
        self.until(lambda: self.machine.message_ids.window.age_ms == WINDOW_MS and bool(self.machine.queues))

    @property
    def state(self) -> QueueGroup:
        return self.machine.queues.groups[QueueId(self.known.id)]

    def machine_on(self, number: int) -> PartitionMachine:
        machine = self.group(number, GROUP).machine
        assert isinstance(machine, PartitionMachine)
        return machine

    def page_from(self, count: int) -> None:
        for number in self.up():
            self.node_core(number).state_upkeep.paged_from = count
            self.node_core(number).replicas.flusher.changed_states.add(GROUP)

    def send_ids(self, numbers: range) -> Ack:
        ids = [f"id-{number}" for number in numbers]
        batch = build_batch_with_ids([types_pb2.Record(value=one.encode()) for one in ids], ids, 1 << 20)
        return self.do(self.lead, append(self.host(self.lead), GROUP, batch))

    def park_ids(self, count: int) -> None:
        """Append records with ids, and dead-letter them."""
        for first in range(0, count, BATCH):
            self.send_ids(range(first, min(count, first + BATCH)))
        queues = self.node_core(self.lead).queues
        while len(self.state.parked.offsets) < count:
            tokens = tokens_of(self.do(self.lead, receive(queues, self.known, BATCH)))
            self.do(self.lead, settle(queues, self.known, tokens, SettleKind.PARK))

    def delay(self, count: int) -> None:
        """Append records that are due in the far future."""
        for first in range(0, count, BATCH):
            records = [types_pb2.Record(deliver_at_ms=4_000_000_000_000 - first - at) for at in range(BATCH)]
            batch = check_batch(make_batch(records), max_batch_bytes=1 << 20)
            self.do(self.lead, append(self.host(self.lead), GROUP, batch))

    def alter(self, settings: QueueSettings) -> None:
        """Create or alter the queue group."""
        leader = self.leader()
        self.do(leader, self.at(leader).queue_groups.set(SetQueueGroup("orders", "workers", settings), 10_000))

    def send_keys(self, count: int) -> None:
        """Append records with a key each, and let the queue group enqueue them."""
        for first in range(0, count, BATCH):
            records = [types_pb2.Record(key=b"%d" % number) for number in range(first, first + BATCH)]
            batch = check_batch(make_batch(records), max_batch_bytes=1 << 20)
            self.do(self.lead, append(self.host(self.lead), GROUP, batch))
        last = Offset(self.machine.next_offset - 1)
        queues = self.node_core(self.lead).queues
        self.do(self.lead, ask(queues, self.known, lambda leader: leader.enqueue_through(last, 10_000)))
        self.until(lambda: self.state.frontier > last)
        self.until_equal()

    def abort(self, count: int) -> None:
        """Append transactions of one record each, and abort them."""
        host = self.host(self.lead)

        async def transactions() -> None:
            for epoch in range(count):
                with host.track_enlistment(GROUP, SHOP) as enlistment:
                    await host.append(GROUP, replace(request(record_of(SHOP, epoch)), enlistment=enlistment), 5_000)
                await host.end_transaction(GROUP, TransactionEnd(SHOP, epoch + 1, False, 1), 5_000)

        self.do(self.lead, transactions())

    def until_trimmed(self) -> None:
        """Wait until the records so far are held, and have left the log."""
        end = self.machine.next_offset
        self.produce(self.lead, bytes(300_000))  # retention keeps the newest extent
        self.produce(self.lead, bytes(300_000))
        self.until(lambda: self.machine.log_start_offset >= end, 60)

    def until_equal(self) -> None:
        def is_equal() -> bool:
            last = self.group(self.lead, GROUP).node.last_index
            return all(self.machine_on(number).applied_index == last for number in self.up())

        self.until(is_equal, 60)

    def back_up(self, number: int) -> list[SnapshotPart]:
        """Read the partition's state as a backup does."""
        node_core = self.node_core(number)
        copies = BackupReader(node_core.replicas, node_core.local_partitions.reader, 1 << 40)

        async def read() -> list[SnapshotPart]:
            return [part async for part in copies.state(GROUP, LogIndex(0))]

        return self.do(number, read())
