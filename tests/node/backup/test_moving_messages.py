"""A backup has every message that moves between topics while it runs, whichever way it moves."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, NodeId, Offset, ProducerId, QueueId
from raftmq.core.metadata.events import TopicDeleted
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.partition.commands import DeduplicationWindowCommand, TrimCommand
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.queues import commands as queues
from raftmq.core.partition.queues.command_codec import append_settlements
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import VERDICTS_VERSION, check_batch, make_batch
from raftmq.core.records.batch_parts import build_batch_of_parts
from raftmq.core.records.deduplication_ids import build_batch_with_ids
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import UnknownPartition
from raftmq.node.backup.backup_reader import check, open_backup, read_late_batches
from raftmq.node.backup.job import PASSES_MAX, BackupJob
from raftmq.node.backup.late_batches import FILLER
from raftmq.settings import QueueSettings as GroupSettings
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.backup.cluster import MetadataWriter, config, created, registered, restored
from tests.node.backup.transacting import COORDINATORS, JOBS, QUEUE, SECRET, Log, TransactingCluster, batch_of

MESSAGES = {b"%d" % number for number in range(6)}


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)


class MovingCluster(TransactingCluster):
    """Three queues with one partition each, and no transactions. Nobody finishes a message without copying it."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, steps_max=(2, 6, 20)[seed % 3])
        self.metadata = MetadataWriter()
        self.metadata.add(registered(1))
        self.logs = {}
        self.backlogs: dict[int, deque[bytes]] = {}
        for _ in range(3):
            self.create_queue()
        for value in sorted(MESSAGES):
            self.publish(1, value)

    def create_queue(self) -> int:
        group = len(self.logs) + 1
        self.metadata.add(
            created(group, f"queue-{group}", group, replicas=[1]),
            QueueGroupSet(QueueId(group), group, "work", GroupSettings()),
        )
        self.logs[group] = Log(TopicKind.RECORDS, lambda: self.now_ms)
        self.logs[group].queue(queues.Configure(QUEUE, QueueSettings(lease_ms=2**30), Offset(0)))
        self.backlogs[group] = deque()
        return group

    def publish(self, group: int, value: bytes) -> None:
        log = self.logs[group]
        log.append(check_batch(make_batch([types_pb2.Record(value=value)]), max_batch_bytes=2**20))
        log.queue(queues.Enqueue(QUEUE, log.machine.next_offset - 1, log.machine.next_offset))
        self.backlogs[group].append(value)

    def move(self, source: int, destination: int) -> None:
        granted = self.logs[source].queue(queues.Grant(QUEUE, "worker", 1, SECRET))
        self.publish(destination, self.backlogs[source].popleft())
        self.logs[source].queue(queues.Settle(QUEUE, granted.lease, SECRET, queues.SettleKind.ACK, granted.offsets))

    def mover(self, disturbance: str) -> Iterator[None]:
        for step in count():
            source = self.rng.choice([group for group, backlog in self.backlogs.items() if backlog])
            self.move(source, self.rng.choice(list(self.backlogs)))
            if step < 100 and self.rng.random() < 0.1:
                self.disturb(disturbance, source)
            yield

    def disturb(self, disturbance: str, group: int) -> None:
        if disturbance == "new queues":
            self.create_queue()
        elif disturbance == "truncated logs":
            self.empty(group)
            self.logs[group].command(TrimCommand(self.logs[group].machine.next_offset))
            self.logs[group].truncate()
        elif disturbance == "deleted queues" and len(self.backlogs) > 2:
            self.empty(group)
            del self.backlogs[group]
            self.metadata.add(TopicDeleted(group))
        elif disturbance == "deleted queues":
            self.create_queue()

    def empty(self, group: int) -> None:
        while self.backlogs[group]:
            self.move(group, next(other for other in self.backlogs if other != group))

    async def log_ends(self, group_ids):
        ends = await super().log_ends(group_ids)
        return {group: end for group, end in ends.items() if group in self.backlogs}

    async def log_end(self, group_id):
        if group_id != CONTROLLER_GROUP and group_id not in self.backlogs:
            raise UnknownPartition("it was deleted")
        return await super().log_end(group_id)

    async def read_log(self, group_id, first, last):
        self.run(self.rng.randint(0, self.steps_max))
        return await super().read_log(group_id, first, last)


async def back_up(cluster: TransactingCluster, directory: Path) -> None:
    manifest = await BackupJob(cluster, directory, lambda: cluster.now_ms).run("old", "0" * 32)
    assert not manifest.missing


def unfinished_values(directory: Path, old: MovingCluster) -> list[bytes]:
    store = restored(directory, config(1))[NodeId(1)]
    values = []
    for row in store.replicas():
        if row.group == CONTROLLER_GROUP:
            continue
        stored = store.read_entries(row.generation, row.raft_start, row.commit_index, 1 << 40)
        machine = PartitionMachine()
        for entry in [*old.logs[row.group].entries[: row.raft_start - 1], *stored]:
            machine.apply(entry)
        queue = machine.queues.groups[QUEUE]
        values += [
            types_pb2.RecordSet.FromString(entry.payload).records[0].value
            for entry in stored
            if entry.count and (entry.base_offset in queue.open or entry.base_offset >= queue.frontier)
        ]
    return values


@pytest.mark.parametrize("disturbance", ["none", "truncated logs", "new queues", "deleted queues"])
async def test_restore_has_a_message_that_moves_between_any_two_reads_of_the_backup(
    tmp_path: Path, disturbance: str
) -> None:
    for seed in range(9):
        cluster = MovingCluster(seed)
        cluster.clients = [cluster.mover(disturbance)]
        await back_up(cluster, tmp_path / str(seed))
        assert set(unfinished_values(tmp_path / str(seed), cluster)) == MESSAGES, f"seed {seed}"


async def test_backup_of_an_idle_cluster_has_each_message_once(tmp_path: Path) -> None:
    cluster = MovingCluster(0)
    cluster.move(1, 2)
    await back_up(cluster, tmp_path)
    assert sorted(unfinished_values(tmp_path, cluster)) == sorted(MESSAGES)
    assert not open_backup(tmp_path).manifest.tails


async def test_backup_ends_although_queues_are_created_and_deleted_all_the_time(tmp_path: Path) -> None:
    class Churning(MovingCluster):
        async def log_end(self, group_id):
            if group_id == CONTROLLER_GROUP and (newest := self.create_queue()) > 5:
                del self.backlogs[newest - 2]
                self.metadata.add(TopicDeleted(newest - 2))
            return await super().log_end(group_id)

    cluster = Churning(0)
    await back_up(cluster, tmp_path)
    assert len(cluster.logs) <= 3 + PASSES_MAX + 1
    assert set(unfinished_values(tmp_path, cluster)) == MESSAGES


async def test_late_batches_keep_their_offsets_and_ids_but_no_producer_or_acknowledgement(
    tmp_path: Path,
) -> None:
    class Late(TransactingCluster):
        async def read_state(self, group_id, min_index, node_id):
            async for part in super().read_state(group_id, min_index, node_id):
                yield part
            if group_id == COORDINATORS[-1]:
                self.write_late(self.logs[JOBS])

        def write_late(self, log: Log) -> None:
            lease, offset = self.lease()
            output = batch_of("output")
            ack = queues.Settle(QUEUE, lease, SECRET, queues.SettleKind.ACK, [offset])
            log.add(EntryKind.DATA, VERDICTS_VERSION, append_settlements(output.header_bytes, [ack]), output.payload, 1)
            numbered = make_batch([types_pb2.Record()], producer_id=ProducerId(7))
            log.append(check_batch(numbered, max_batch_bytes=2**20))
            row = self.take_over("a")
            self.enlist("a", row, JOBS)
            self.write(row, JOBS, "undecided")
            self.write(row, JOBS, "undecided too")
            log.command(DeduplicationWindowCommand(Window(1, 1_000)))
            log.append(build_batch_with_ids([types_pb2.Record()] * 2, ["a", "b"], 2**20))
            parts = [broker_pb2.ProducePart(message_id=name, record_set={"records": [{}]}) for name in "cd"]
            log.append(build_batch_of_parts(parts, 2**20))
            log.append(batch_of("output"))

    cluster = Late()
    await back_up(cluster, tmp_path)
    assert check(tmp_path).is_sound
    machine = PartitionMachine()
    (held,) = (held for held in open_backup(tmp_path).partitions if held.partition.group == JOBS)
    for entry in [*cluster.logs[JOBS].entries[: held.tail.last_index], *read_late_batches(tmp_path, held)]:
        machine.apply(entry)
    assert machine.next_offset == cluster.logs[JOBS].machine.next_offset
    assert [entry.message_id for entry in machine.message_ids] == ["output", "a", "b", "c", "d"]
    assert [producer_id for producer_id, _ in machine.producers] == [FILLER]
    assert machine.last_stable_offset == machine.next_offset
    assert 0 in machine.queues.groups[QUEUE].open
