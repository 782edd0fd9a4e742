"""Compaction through the whole pump, under virtual time: what is left on each disk, whatever happens to the nodes."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex, NodeId, Offset, ProducerId, Term, Tick
from raftmq.core.partition.machine import PartitionMachine
from raftmq.core.partition.transactions import is_seen
from raftmq.core.records.base import BaseRow
from raftmq.core.records.batch import check_batch, decode_records, in_transaction, make_batch
from raftmq.errors import RaftmqError
from raftmq.node.interfaces import SnapshotEnd, SnapshotEntries, SnapshotPart, SnapshotState
from raftmq.node.replica.compaction import policy, segment
from raftmq.node.replica.compaction.policy import Compaction
from raftmq.node.replica.compaction.segment import make_slice, read_base, read_records
from raftmq.node.replica.leader.append import Ack, Acks, AppendRequest, PendingAppend, TopicLimits
from raftmq.node.replica.leader.transactions import TransactionEnd
from raftmq.node.replica.snapshots.install import SnapshotFetch
from raftmq.v1 import types_pb2
from tests.node.replica.test_trimming import TRIM_INTERVAL, WAITED_FOR
from tests.node.replica.world import GROUP, World

PRODUCER = ProducerId(7)
Record = tuple[bytes, bytes]
"""Key and value; an empty value: none."""


class Table:
    """What was written to the group, and what has to be left of it."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.written: dict[int, Record] = {}
        self.epoch = 0

    def put(self, leader: int, *records: Record) -> None:
        """One batch, committed."""
        keys, values = [key for key, _ in records], [value for _, value in records]
        answers = self.world.produce(leader, *values, keys=keys, acks=Acks.QUORUM)
        assert self.world.run(10_000, lambda: bool(answers))
        (answer,) = answers
        assert isinstance(answer, Ack), answer
        assert answer.base_offset is not None
        self.written.update(enumerate(records, answer.base_offset))

    def transact(self, *records: Record, commit: bool) -> None:
        """One batch in a transaction of its own, which is decided while others write."""
        self.epoch += 1
        leader, answers = self.world.elect(), list[Ack | RaftmqError]()
        leadership, now = self.world.leadership(leader), self.world.time.tick()
        batch = make_batch([types_pb2.Record(key=key, value=value or None) for key, value in records])
        transaction = types_pb2.Transaction(producer_id=PRODUCER, producer_epoch=self.epoch)
        enlistment = leadership.enlistments.begin(PRODUCER)
        checked = in_transaction(check_batch(batch, max_batch_bytes=1 << 20), transaction)
        request = AppendRequest(checked, Acks.QUORUM, TopicLimits(2, 1 << 20), enlistment=enlistment)
        append = PendingAppend(request, now, Tick(now + 5_000), answers.append)
        leadership.append(append, now, self.world.time.wall_ms())
        leadership.enlistments.end(enlistment)
        self.world.nodes[NodeId(leader)].replicas.touch(GROUP)
        assert self.world.run(10_000, lambda: bool(answers))
        self.put(leader, (b"between", b"%d" % self.epoch))
        end = TransactionEnd(PRODUCER, self.epoch + 1, commit, 1)
        now = self.world.time.tick()
        assert leadership.end_transaction(end, now, self.world.time.wall_ms(), Tick(now + 5_000), answers.append)
        self.world.nodes[NodeId(leader)].replicas.touch(GROUP)
        assert self.world.run(10_000, lambda: len(answers) == 2)
        first = answers[0]
        assert isinstance(first, Ack)
        assert first.base_offset is not None
        if commit:
            self.written.update(enumerate(records, first.base_offset))

    def read(self, number: int, offset: int = 0) -> dict[int, Record]:
        """Everything that the disk of a node gives to readers, from `offset` on."""
        group, store = self.world.group(number), self.world.nodes[NodeId(number)].store
        found: dict[int, Record] = {}
        while offset < group.machine.next_offset:
            part = read_records(store, group.generation, Offset(offset), group.machine.next_offset, 2_000, Term(1))
            assert isinstance(group.machine, PartitionMachine)
            aborted = group.machine.transactions.aborted_in(Offset(0), part.next_offset)
            for row in part.batches:
                if not is_seen(row, aborted):
                    continue
                header = types_pb2.BatchHeader.FromString(row.header)
                for at, record in enumerate(decode_records(header, row.payload)):
                    at = row.base_offset + (record.offset_delta if record.HasField("offset_delta") else at)
                    if at >= offset:  # half of a batch may be compacted
                        found[at] = record.key, record.value
            assert part.next_offset > offset
            offset = part.next_offset
        return found

    def check(self, number: int) -> BaseRow | None:
        """Readers of a node find what was written, at its offset, and the newest of each key. Returns its base."""
        group, store = self.world.group(number), self.world.nodes[NodeId(number)].store
        held = read_base(store, group.generation)
        before, deletions = (held.before, held.deletions_before) if held is not None else (Offset(0), Offset(0))
        newest = {key: offset for offset, (key, _) in sorted(self.written.items()) if offset < before}
        assert self.read(number) == {
            offset: (key, value)
            for offset, (key, value) in self.written.items()
            if offset >= before or (newest[key] == offset and (value or offset >= deletions))
        }
        return held


@pytest.fixture(autouse=True)
def _eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Little is worth a fold, and slices are small."""
    monkeypatch.setattr(policy, "LITTLE_MS", 0)
    monkeypatch.setattr(segment, "CHANGES_MAX", 7)
    monkeypatch.setattr(segment, "SLICE_BYTES", 5_000)


def settled(world: World) -> bool:
    """All replicas have done what they were told."""
    groups = [world.group(number) for number, node in world.nodes.items() if node.up]
    return world.equal() and not any(group.folding.is_due(group) for group in groups)


def fill(table: Table, leader: int, rng: Random, batches: int, keys: int = 20) -> None:
    for _ in range(batches):
        if rng.random() < 0.1:
            written = [(b"%d" % rng.randrange(keys), b"in doubt") for _ in range(3)]
            table.transact(*written, commit=rng.random() < 0.5)
        table.put(leader, *((b"%d" % rng.randrange(keys), rng.randbytes(rng.choice((0, 30)))) for _ in range(5)))


def test_all_replicas_keep_the_same_and_the_newest_of_each_key(world: World) -> None:
    leader, table = world.elect(), Table(world)
    world.compact(Compaction(delete_retention_ms=60_000))
    fill(table, leader, Random(1), 60)
    world.run(2 * TRIM_INTERVAL)
    assert world.run(20_000, lambda: settled(world))
    rows = {table.check(number) for number in world.nodes}
    (row,) = rows
    assert row is not None
    end = world.group(leader).machine.next_offset
    assert row.before == end - 5, "the newest batch stays in the log"
    assert row.records <= 21
    assert row.deletions_before == 0
    world.run(60_000 + 2 * TRIM_INTERVAL)
    assert settled(world)
    (row,) = {table.check(number) for number in world.nodes}
    assert row is not None
    assert row.deletions_before == end - 5, "deletions go although nothing new was written"
    assert all(value for offset, (_, value) in table.read(leader).items() if offset < end - 5)


def test_slices_are_made_for_nothing_only_if_the_log_begins_elsewhere(world: World) -> None:
    """A partition takes records all the time: each round would throw away what is being made."""
    leader, table = world.elect(), Table(world)
    world.compact(Compaction())
    fill(table, leader, Random(1), 30)
    assert world.run(4 * TRIM_INTERVAL, lambda: world.group(leader).folding.is_due(world.group(leader)))
    group, store = world.group(leader), world.nodes[NodeId(leader)].store
    while (order := group.folding.order(group)) is None:
        world.run(1)
    made = make_slice(store, order)
    table.put(leader, (b"1", b"another"))
    assert group.folding.offer(made)
    before = group.folding.base
    table.put(leader, (b"2", b"another"))
    assert group.folding.base != before


def test_a_follower_that_was_away_gets_the_base_by_snapshot() -> None:
    world = World(held_bytes_max=0).create_group()
    leader, table = world.elect(), Table(world)
    fill(table, leader, Random(2), 5)
    away = next(number for number in world.nodes if number != leader)
    world.run(1_000)
    world.crash(away)
    world.run(WAITED_FOR)
    world.compact(Compaction())
    fill(table, leader, Random(3), 60, keys=100)
    world.run(2 * TRIM_INTERVAL)
    assert world.group(leader).row.raft_start > 50
    world.restart(away)
    assert world.run(60_000, lambda: settled(world)), world.describe()
    assert [order.from_index for order in world.fetches] == [0]
    rows = {table.check(number) for number in world.nodes}
    assert len(rows) == 1
    assert rows != {None}


def test_a_snapshot_goes_on_only_if_its_source_knows_what_was_aborted() -> None:
    """Its state comes last, from a replica that may have compacted, and forgotten, what came before."""
    world = World(held_bytes_max=0).create_group()
    leader, table = NodeId(world.elect()), Table(world)
    away = next(number for number in world.nodes if number != leader)
    fill(table, leader, Random(2), 5)
    world.run(1_000)
    world.cut_off(away)
    world.compact(Compaction())
    fill(table, leader, Random(3), 30)
    world.run(WAITED_FOR + 2 * TRIM_INTERVAL)
    begins = world.group(leader).row.raft_start
    assert begins > 20
    world.compact(Compaction(min_lag_ms=10**9))
    table.transact((b"1", b"aborted"), commit=False)
    fill(table, leader, Random(4), 10)

    def parts(first: int) -> list[SnapshotPart]:
        return list(world._parts(world.nodes[leader], SnapshotFetch(GROUP, leader, LogIndex(first))))

    installer = world.nodes[away].replicas.installer
    received = [part for part in parts(0) if not isinstance(part, SnapshotState | SnapshotEnd)]
    for part in received:
        assert not installer.take(GROUP, part, lambda: None)
        world.run(5)
    last = received[-1]
    assert isinstance(last, SnapshotEntries)
    world.compact(Compaction())
    world.run(2 * TRIM_INTERVAL)
    assert begins < world.group(leader).row.raft_start <= last.entries[-1].index
    assert not list(world.group(leader).machine.transactions)  # type: ignore[union-attr]
    for part in parts(last.entries[-1].index + 1):
        if installer.take(GROUP, part, lambda: None):
            break
        world.run(5)
    world.heal()
    assert world.run(60_000, lambda: settled(world)), world.describe()
    assert len({table.check(number) for number in world.nodes}) == 1


@pytest.mark.parametrize("seed", range(6))
def test_whatever_happens_to_nodes_and_links_bases_stay_right(seed: int) -> None:
    """Processes die in the middle of slices and of snapshots, leaders change, links break."""
    rng = Random(seed)
    world = World(seed=seed, held_bytes_max=rng.choice((0, 1 << 30))).create_group()
    world.compact(Compaction(delete_retention_ms=rng.choice((0, 20_000)), min_dirty_percent=rng.choice((0, 50))))
    world.part_bytes, world.fold_delay = 300, 300
    for node in world.nodes.values():
        node.replicas.maintenance.tune(trim_interval=500, waited_for=3_000)
    leader, table = world.elect(), Table(world)
    for _ in range(12):
        fill(table, leader, rng, rng.randint(1, 12))
        world.run(rng.randint(0, 3_000))
        victim = rng.choice(list(world.nodes))
        if rng.random() < 0.6:
            world.crash(victim, keep_unsynced=True)
            world.run(rng.randint(0, 6_000))
            leader = world.elect()
            fill(table, leader, rng, rng.randint(0, 12))
            world.run(rng.randint(0, 6_000))
            world.restart(victim)
            world.nodes[victim].replicas.maintenance.tune(trim_interval=500, waited_for=3_000)
        else:
            world.cut_off(victim)
            world.run(rng.randint(0, 6_000))
            world.heal()
        world.run(rng.randint(0, 2_000))
        leader = world.elect()
        for number in world.nodes:
            if world.group(number).machine.next_offset == world.group(leader).machine.next_offset:
                table.check(number)
    assert world.run(60_000, lambda: settled(world)), world.describe()
    assert len({table.check(number) for number in world.nodes}) == 1
    assert world.slices > 20
