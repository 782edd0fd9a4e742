"""A simulated cluster with one compacted partition."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftmq.common.ids import GroupId, Offset
from raftmq.core.metadata.topics import CreateTopic
from raftmq.core.records.batch import check_batch, decode_records, make_batch
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.partition_reader import FetchResult
from raftmq.settings import TopicSettings
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append
from tests.support.replica.host import Partition

GROUP = GroupId(1)


class Table(Partition):
    """One compacted partition."""

    def put(self, key: int, value: bytes | None) -> Ack:
        made = make_batch([types_pb2.Record(key=b"%d" % key, value=value)])
        work = append(self.host(self.lead), GROUP, check_batch(made, max_batch_bytes=1 << 20), Acks.ALL, 2, 5_000)
        return self.do(self.lead, work)

    def read(self, offset: int, number: int | None = None) -> dict[int, bytes]:
        """Return all values from `offset` on, by offset. If `number` is given, read from that node's replica."""
        found: dict[int, bytes] = {}
        while True:
            host = self.host(self.lead if number is None else number)
            if number is None:
                answer = self.do(self.lead, host.fetch(GROUP, Offset(offset), 100, 1, 0))
            else:
                answer = self.do(number, host.fetch_replica(GROUP, Offset(offset), 100, 1, 0, Offset(0)))
            assert isinstance(answer, FetchResult)
            found |= {at: value for row in answer.batches for at, value in values(row) if at >= offset}
            if answer.next_offset == offset:
                return found
            offset = answer.next_offset

    def compacted(self) -> bool:
        """Return whether every node has compacted all that it can."""
        groups = [self.group(number, GROUP) for number in self.nodes]
        return all(
            group.compaction_state.segment is not None
            and group.compaction_state.segment.before == group.machine.next_offset
            and not group.compaction_state.is_due(group)
            for group in groups
        )


def values(row: BatchRow) -> Iterator[tuple[int, bytes]]:
    records = decode_records(types_pb2.BatchHeader.FromString(row.header), row.payload)
    for at, record in enumerate(records):
        yield row.base_offset + (record.offset_delta if record.HasField("offset_delta") else at), record.value


@contextmanager
def made(**settings: Any) -> Iterator[Table]:
    with formed(Table()) as cluster:
        leader = cluster.leader()
        spec = CreateTopic("orders", partitions=1, replication_factor=3, settings=TopicSettings(**settings))
        cluster.do(leader, cluster.at(leader).create_topic(spec, 20_000))
        yield cluster
