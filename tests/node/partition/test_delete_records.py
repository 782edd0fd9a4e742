"""Deleting records advances the log start offset for consumers and on disk. The nodes are simulated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.errors import OffsetOutOfRange, PreconditionFailed
from raftmq.node.partition.leader.append import Acks
from raftmq.settings import QueueSettings
from tests.node.controller.nodes import formed
from tests.support.replica.deleting_records import delete
from tests.support.replica.host import GROUP, Partition
from tests.support.replica.queue_holding import Queue

pytestmark = pytest.mark.extended

RECORDS = 10


@pytest.fixture
def partition() -> Iterator[Partition]:
    with formed(Partition()) as cluster:
        cluster.create_topic("orders")
        for _ in range(RECORDS // 2):
            cluster.produce(cluster.lead, b"a", b"b")
        yield cluster


def test_delete_records_advances_the_log_start_offset(partition: Partition) -> None:
    assert delete(partition, 3) == 3, "within a batch"
    with pytest.raises(OffsetOutOfRange) as refused:
        partition.fetch(partition.lead, 2)
    assert refused.value.metadata["log_start_offset"] == "3"
    assert partition.fetch(partition.lead, 3).batches[0].base_offset == 2
    assert delete(partition, 1) == 3, "what is gone stays gone"
    with pytest.raises(OffsetOutOfRange):
        delete(partition, RECORDS + 1)


def test_delete_records_trims_the_log_on_every_replica(partition: Partition) -> None:
    assert delete(partition, RECORDS) == RECORDS
    partition.pass_time(1)
    groups = [partition.group(number, GROUP) for number in partition.nodes]
    assert {group.machine.log_start_offset for group in groups} == {RECORDS}
    assert all(group.row.raft_start > RECORDS // 2 for group in groups)
    assert partition.produce(partition.lead, b"c").base_offset == RECORDS


def test_replica_reports_log_indexes_and_offsets_as_no_longer_stored_after_delete_records(partition: Partition) -> None:
    replicas = partition.node_core(partition.lead).replicas
    group = partition.group(partition.lead, GROUP)
    generation = group.generation
    assert replicas.needs_generation(generation, index=1, offset=0)
    delete(partition, RECORDS)
    partition.pass_time(1)
    assert replicas.needs_generation(generation, index=group.row.raft_start, offset=RECORDS)
    assert not replicas.needs_generation(generation, index=group.row.raft_start - 1)
    assert not replicas.needs_generation(generation, offset=RECORDS - 1)
    replicas.drop(GROUP)
    assert not replicas.needs_generation(generation)


def test_deleted_entries_are_kept_for_a_lagging_follower_only_temporarily(partition: Partition) -> None:
    lead = partition.lead
    down = next(other for other in partition.others(lead) if other != partition.leader())
    partition.nodes[down].speed.hung = True
    for _ in range(2):
        partition.produce(lead, bytes(600_000), acks=Acks.QUORUM)
    delete(partition, RECORDS + 2)
    assert partition.group(lead, GROUP).extents.size > 1_000_000, "the replica may still come back for them"
    partition.nodes[down].speed.hung = False
    partition.pass_time(30)
    assert partition.group(partition.lead, GROUP).extents.size < 1_000_000


@pytest.fixture
def queue() -> Iterator[Queue]:
    with formed(Queue()) as cluster:
        cluster.form(retention_bytes=0)
        yield cluster


def test_delete_records_discards_undelivered_queue_messages_but_keeps_records(queue: Queue) -> None:
    queue.park([b"parked"])
    queue.produce(queue.lead, b"ready")
    assert delete(queue, 2) == 2
    group = queue.machine.queues.groups[next(iter(queue.machine.queues.groups))]
    assert (len(group.parked.offsets), group.ready, list(queue.machine.queues.held.offsets)) == (1, 0, [0])


def test_delete_records_rejects_unacked_messages_of_a_delete_on_ack_queue(queue: Queue) -> None:
    lead = queue.lead
    keeps = SetQueueGroup("orders", "workers", QueueSettings(retention="delete_on_ack"))
    queue.do(lead, queue.at(lead).queue_groups.set(keeps, 10_000))
    queue.park([b"parked"])
    queue.produce(lead, b"ready")
    with pytest.raises(PreconditionFailed, match="retain unacknowledged records from offset 1 on"):
        delete(queue, 2)
    assert delete(queue, 1) == 1
