"""A leader counts its produce and fetch traffic per batch."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import GroupId, LogIndex, NodeId, Offset, Term
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.leader.append import Ack, Acks, Flow, Traffic
from raftmq.v1 import types_pb2

GROUP = GroupId(3)
BATCH = check_batch(make_batch([types_pb2.Record(value=b"12345")] * 4), max_batch_bytes=1024)
ACK = Ack(Offset(0), 4, Term(1), LogIndex(2), 0, (NodeId(1),), False, queue_ms=1, sync_ms=20, replication_ms=3)


def test_produce_metrics_count_records_bytes_and_latency_of_acked_batches() -> None:
    traffic = Traffic()
    traffic.count_acknowledged(GROUP, BATCH, Acks.ALL, ACK)
    traffic.count_acknowledged(GROUP, BATCH, Acks.QUORUM, ACK)
    assert traffic.produced == {GROUP: Flow(2, 8, 2 * len(BATCH.payload))}
    assert {name: stage.snapshot().total for name, stage in traffic.stages.items()} == pytest.approx(
        {"queue": 0.002, "sync": 0.04, "replication": 0.006}
    )


@pytest.mark.parametrize("acks", [Acks.LEADER, Acks.NONE])
def test_produce_with_acks_leader_or_none_adds_no_fsync_or_replication_latency_samples(acks: Acks) -> None:
    traffic = Traffic()
    traffic.count_acknowledged(GROUP, BATCH, acks, ACK)
    assert traffic.produced[GROUP].batches == 1
    assert all(sum(stage.snapshot().counts) == 0 for stage in traffic.stages.values())


def test_duplicate_batch_is_not_counted_in_produce_throughput_or_latency_metrics() -> None:
    traffic = Traffic()
    traffic.count_acknowledged(GROUP, BATCH, Acks.ALL, replace(ACK, duplicate=True))
    assert traffic.produced == {}
    assert all(sum(stage.snapshot().counts) == 0 for stage in traffic.stages.values())


def test_fetch_counters_sum_batches_records_and_bytes_and_are_removed_with_the_partition() -> None:
    traffic = Traffic()
    row = BatchRow(Offset(0), 4, LogIndex(2), Term(1), 0, b"header", b"payload")
    traffic.read(GROUP, [row, row])
    traffic.read(GROUP, [])
    assert traffic.fetched == {GROUP: Flow(2, 8, 14)}
    traffic.forget(GROUP)
    traffic.forget(GROUP)
    assert traffic.fetched == {}
