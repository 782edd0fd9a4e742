"""A simulated cluster whose logs are in segment files, and ways to damage them."""

from __future__ import annotations

from contextlib import contextmanager

from raftmq.errors import DataLoss, RaftmqError
from raftmq.node.replica.repair.alerts import damage_alerts
from raftmq.node.storage.segments.catalog import file_name
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.testing.sim.world.segment_mover import SegmentPlan
from raftmq.v1 import admin_pb2, cluster_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues
from tests.node.controller.nodes import formed
from tests.support.replica.host import GROUP, Partition

SIZES = SegmentSizes(page_bytes=16, block_bytes=2_000, move_bytes_min=1, segment_bytes_min=1_000)


class Files(Partition, Queues):
    """Each record of "orders" is an entry of its own, and holds its offset twice, so that no flipped bit turns it into
    a copy of another."""

    def fill(self, count):
        """Append records, and wait until they are in files alone. Return their offsets."""
        lead = self.lead
        first = self.group(lead, GROUP).end_offset
        for offset in range(first, first + count):
            self.produce(lead, b"%019d %020d" % (offset, offset), min_in_sync=1)
        self.pass_time(0.1)
        for number in self.up():
            self.process(number).post(self.node_core(number).replicas.flush_state)
        self.pass_time(0.6)
        for number in self.up():
            self.nodes[number].store.sync_log()
            if (replica := self.node_core(number).replicas.group(GROUP)) is not None:
                replica.trim_tail(0)
        return range(first, first + count)

    def place(self, number, offset):
        """Return the file with the record at `offset`, its entry, and the position of its row."""
        node = self.nodes[number]
        generation = node.durable.rows[GROUP].generation
        segment = next(each for each in node.logs.catalog.get(generation) if each.next_offset > offset)
        entries = (node.peek(generation, index) for index in range(segment.first_index, segment.next_index))
        entry = next(each for each in entries if each.next_offset > offset)
        name = file_name(generation, segment.number)
        return name, entry, node.store.disk.files._files[name].content

    def flip(self, number, offset, part="payload", bit=100):
        name, entry, content = self.place(number, offset)
        part = getattr(entry, part)
        self.nodes[number].store.disk.files.flip(name, content.index(part) + bit // 8 % len(part), bit)

    def lose_file(self, number, offset):
        self.nodes[number].store.disk.files.lose(self.place(number, offset)[0])

    def read(self, offset):
        """Return the number in the record at `offset`, or None if it was given up. Retry as a client does."""
        for _ in range(200):
            try:
                batches = self.fetch(self.lead, offset).batches
            except RaftmqError as error:
                if not error.retriable:
                    raise
                self.pass_time(0.1)
            else:
                is_there = batches and batches[0].base_offset == offset
                records = types_pb2.RecordSet.FromString(batches[0].payload).records if is_there else ()
                return int(records[0].value.split()[0]) if records else None
        raise AssertionError(self.describe())

    def lost_among(self, offsets):
        """Read each record, and return the offsets at which that fails."""
        lost = []
        for offset in offsets:
            try:
                assert self.read(offset) == offset
            except DataLoss:
                lost.append(offset)
        return lost

    def delete_before(self, offset):
        self.checker.mute()  # It knows only the deletions that retention allows.
        self.call(
            "Admin/DeleteRecords", admin_pb2.DeleteRecordsRequest(topic="orders", partition=0, before_offset=offset)
        )
        self.pass_time(5)

    def give_up(self, first, last):
        request = cluster_pb2.GiveUpLostRecordsRequest(topic="orders", first_offset=first, last_offset=last)
        self.checker.histories.for_group(GROUP).given_up.append(range(first, last + 1))
        node = self.up()[0]
        return self.do(node, self.calling("Cluster/GiveUpLostRecords", request, node)).offsets

    def alerts(self, number):
        core = self.node_core(number)
        return [alert.text for alert in damage_alerts(core.replicas, core.repairer.obstacles, core.lookup.partition_of)]

    def known_lost(self, number):
        files = self.node_core(number).replicas.damage.files
        return sorted(offset for file in files if file.is_lost for offset in file.offsets)

    def is_whole(self, number):
        """Return whether the node has no known damage, and can read its whole log."""
        core = self.nodes[number].node_core
        if core is None or core.replicas.damage.files:
            return False
        return self.nodes[number]._is_readable(self.group(number, GROUP).row)

    def eventually(self, holds, seconds=60):
        """Like ``until``, for a condition that is too expensive to check after every event."""
        for _ in range(seconds * 5):
            if holds():
                return
            self.pass_time(0.2)
        raise AssertionError(self.describe())

    def rebuilds(self):
        return sum(process.node_core.started_over for process in self.processes if process.node_core)


@contextmanager
def with_files(nodes=3, replicas=None, **plan):
    cluster = Files(nodes=nodes)
    cluster.plan.segments = SegmentPlan(SIZES, interval=200_000, enabled_after=0, **{"summary_every": 4} | plan)
    with formed(cluster):
        cluster.create_topic("orders", replicas=replicas or nodes)
        yield cluster
