"""A model of a compacted partition, against which tests check its replicas."""

from __future__ import annotations

from random import Random

from raftmq.common.ids import NodeId, Offset, ProducerId, Term, Tick
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import BatchFilter
from raftmq.core.records.batch import as_transactional, check_batch, decode_records, make_batch
from raftmq.core.records.compacted_segment import SegmentSummary
from raftmq.errors import RaftmqError
from raftmq.node.partition.compaction.segment import read_records
from raftmq.node.partition.leader.append import Ack, Acks, AppendRequest, PendingAppend, TopicLimits
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.node.replica.tiers.stored_segment import read_segment_summary
from raftmq.v1 import types_pb2
from tests.support.replica.world import GROUP, World

PRODUCER = ProducerId(7)
Record = tuple[bytes, bytes]
"""Key and value; an empty value: none."""


class Table:
    """The records that were written to the group, from which the expected result of compaction follows."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.written: dict[int, Record] = {}
        self.epoch = 0

    def put(self, leader: int, *records: Record) -> None:
        """Produce one batch, and wait until it is committed."""
        keys = [key for key, _ in records]
        values = [value for _, value in records]
        answers = self.world.produce(leader, *values, keys=keys, acks=Acks.QUORUM)
        assert self.world.run(10_000, lambda: bool(answers))
        (answer,) = answers
        assert isinstance(answer, Ack), answer
        assert answer.base_offset is not None
        self.written.update(enumerate(records, answer.base_offset))

    def transact(self, *records: Record, commit: bool) -> None:
        """Write one batch in its own transaction, which ends after another producer has written."""
        self.epoch += 1
        leader = self.world.elect()
        answers = list[Ack | RaftmqError]()
        leadership = self.world.leadership(leader)
        now = self.world.time.tick()
        batch = make_batch([types_pb2.Record(key=key, value=value or None) for key, value in records])
        transaction = types_pb2.Transaction(producer_id=PRODUCER, producer_epoch=self.epoch)
        enlistment = leadership.enlistments.begin(PRODUCER)
        checked = as_transactional(check_batch(batch, max_batch_bytes=1 << 20), transaction)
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
        """Return all records that a node serves from its disk, from `offset` on."""
        group = self.world.group(number)
        store = self.world.nodes[NodeId(number)].store
        found: dict[int, Record] = {}
        while offset < group.machine.next_offset:
            part = read_records(store, group.generation, Offset(offset), group.machine.next_offset, 2_000, Term(1))
            assert isinstance(group.machine, PartitionMachine)
            is_seen = BatchFilter(
                group.machine.transactions.aborted_in(Offset(0), part.next_offset)
            ).is_stored_batch_visible
            for row in part.batches:
                if not is_seen(row):
                    continue
                header = types_pb2.BatchHeader.FromString(row.header)
                for at, record in enumerate(decode_records(header, row.payload)):
                    at = row.base_offset + (record.offset_delta if record.HasField("offset_delta") else at)
                    if at >= offset:  # half of a batch may be compacted
                        found[at] = record.key, record.value
            assert part.next_offset > offset
            offset = part.next_offset
        return found

    def check(self, number: int) -> SegmentSummary | None:
        """Check that a node serves each record at its offset, and the latest value per key.

        Returns its compacted segment.
        """
        group = self.world.group(number)
        store = self.world.nodes[NodeId(number)].store
        held = read_segment_summary(store, group.generation)
        before, deletions = (held.before, held.deletions_before) if held is not None else (Offset(0), Offset(0))
        newest = {key: offset for offset, (key, _) in sorted(self.written.items()) if offset < before}
        assert self.read(number) == {
            offset: (key, value)
            for offset, (key, value) in self.written.items()
            if offset >= before or (newest[key] == offset and (value or offset >= deletions))
        }
        return held


def settled(world: World) -> bool:
    """Return whether all replicas are equal and have no compaction due."""
    groups = [world.group(number) for number, node in world.nodes.items() if node.up]
    return world.equal() and not any(group.compaction_state.is_due(group) for group in groups)


def fill(table: Table, leader: int, rng: Random, batches: int, keys: int = 20) -> None:
    for _ in range(batches):
        if rng.random() < 0.1:
            written = [(b"%d" % rng.randrange(keys), b"in doubt") for _ in range(3)]
            table.transact(*written, commit=rng.random() < 0.5)
        table.put(leader, *((b"%d" % rng.randrange(keys), rng.randbytes(rng.choice((0, 30)))) for _ in range(5)))
