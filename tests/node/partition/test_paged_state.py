"""Whole nodes with paged state: held records on disk, snapshots and the memory limit."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import pytest

from raftmq.common.ids import Generation, NodeId, Offset, StoreId
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.queues.commands import SettleKind
from raftmq.core.partition.queues.held_records import held_key
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.errors import DataLoss, MemoryPressure, Outcome
from raftmq.node.io_interfaces import DropState, PutState, SnapshotState, StateKind, StorageError, WriteOp
from raftmq.node.partition import log_maintenance
from raftmq.node.queues import record_cache
from raftmq.node.replica.stored_state import QueuedState
from raftmq.node.scheduling import memory_budget
from raftmq.settings import QueueSettings
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append
from tests.support.replica.large_state import LargeState
from tests.support.replica.queue_calls import receive, redrive, settle, tokens_of
from tests.support.replica.queue_holding import GROUP

pytestmark = pytest.mark.extended

COUNT = 300


@pytest.fixture
def cluster() -> Iterator[LargeState]:
    with formed(LargeState(seed=2)) as cluster:
        cluster.form()
        yield cluster


def redriven_values(cluster: LargeState) -> list[bytes]:
    lead = cluster.lead
    queues = cluster.node_core(lead).queues
    assert cluster.do(lead, redrive(queues, cluster.known, COUNT)).redriven == COUNT
    received = cluster.do(lead, receive(queues, cluster.known, COUNT))
    cluster.do(lead, settle(queues, cluster.known, tokens_of(received), SettleKind.ACK))
    return [message.record.value for message in received.deliveries]


def test_replica_rebuilt_from_a_snapshot_delivers_dead_letters_kept_past_log_retention(cluster: LargeState) -> None:
    lead = cluster.lead
    away = cluster.others(lead)[0]
    cluster.stop(away)
    cluster.park_ids(COUNT)
    cluster.until_trimmed()
    cluster.until(lambda: cluster.group(lead, GROUP).row.anchor.offset >= COUNT, 60)
    cluster.nodes[away].boot()
    cluster.until(lambda: away in cluster.up())
    cluster.until_equal()
    assert cluster.node_core(away).received.stats.done == 1
    cluster.restart(away)
    cluster.until(lambda: away in cluster.node_core(lead).replicas.in_sync(GROUP) and away in cluster.up())
    cluster.until_equal()
    cluster.node_core(lead).replicas.transfer(GROUP, NodeId(away))
    cluster.until(cluster.group(away, GROUP).can_serve)
    assert not cluster.machine.queues.held.records
    assert redriven_values(cluster) == [b"id-%d" % number for number in range(COUNT)]
    assert cluster.send_ids(range(COUNT)).duplicate


@pytest.mark.quick
def test_backup_includes_unflushed_state_and_dead_letters_kept_past_log_retention(cluster: LargeState) -> None:
    cluster.park_ids(COUNT)
    cluster.until_trimmed()
    cluster.send_ids(range(COUNT, COUNT + 5))  # their rows are not written yet
    rows = [row for part in cluster.back_up(cluster.lead) if isinstance(part, SnapshotState) for row in part.rows]
    assert [row for row in rows if row[0] is not StateKind.QUEUE_HELD] == cluster.machine.all_rows()
    assert sum(row[0] is StateKind.QUEUE_HELD for row in rows) == COUNT


def test_replica_that_lost_a_dead_letter_kept_past_log_retention_is_rebuilt_and_delivers_it(
    cluster: LargeState,
) -> None:
    cluster.park_ids(COUNT)
    cluster.until_trimmed()
    cluster.pass_time(1)
    lead = cluster.lead
    damaged = cluster.group(lead, GROUP)
    cluster.nodes[lead].store.write([PutState(damaged.generation, StateKind.QUEUE_HELD, held_key(7), None)])
    with pytest.raises(DataLoss):
        cluster.do(lead, cluster.node_core(lead).queues.driver(GROUP).held.get(Offset(7)))
    cluster.until(lambda: cluster.group(lead, GROUP).generation != damaged.generation)
    cluster.until(lambda: not cluster.group(lead, GROUP).row.suspect)
    assert redriven_values(cluster) == [b"id-%d" % number for number in range(COUNT)]


def test_read_ahead_size_doubles_while_stored_dead_letters_are_read_from_disk_in_order(
    cluster: LargeState, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.park_ids(COUNT)
    cluster.until_trimmed()
    cluster.pass_time(1)
    lead = cluster.lead
    reads = list[int]()
    held = cluster.node_core(lead).queues.driver(GROUP).held
    store = cluster.nodes[lead].store
    read = store.state_values
    monkeypatch.setattr(store, "state_values", lambda *what: reads.append(len(what[2])) or read(*what))
    for offset in (200, 100, *range(15)):
        assert cluster.do(lead, held.get(Offset(offset))).endswith(b"id-%d" % offset)
    assert reads == [1, 1, 1, 2, 4, 8]


def test_deleted_topic_no_longer_counts_toward_the_state_memory_limit(cluster: LargeState) -> None:
    cluster.send_ids(range(COUNT))
    budgets = [cluster.host(number).budget for number in cluster.up()]
    cluster.until(lambda: all(budget.state_bytes for budget in budgets))
    cluster.delete_topic()
    cluster.until(lambda: not any(budget.state_bytes for budget in budgets), 5)


def test_a_replica_whose_state_cannot_be_read_is_rebuilt(cluster: LargeState, monkeypatch: pytest.MonkeyPatch) -> None:
    def unreadable() -> Iterator[tuple[bytes, bytes]]:
        raise StorageError("a block fails its checksum")
        yield

    cluster.park_ids(COUNT)
    follower = cluster.others(cluster.lead)[0]
    damaged = cluster.group(follower, GROUP).generation
    store = cluster.nodes[follower].store
    state = store.state
    monkeypatch.setattr(store, "state", lambda of, *rest: unreadable() if of == damaged else state(of, *rest))
    with pytest.raises(DataLoss):
        cluster.back_up(follower)
    cluster.until(lambda: cluster.group(follower, GROUP).generation != damaged)
    cluster.until_equal()


@pytest.mark.parametrize("written", range(7))
def test_replica_state_scan_sees_unflushed_writes_but_not_writes_made_after_it_began(written: int) -> None:
    generation = Generation(1)
    kind = StateKind.PRODUCER
    store = MemoryStore(node=NodeId(1), store_id=StoreId(1))
    store.write([PutState(generation, kind, key, b"old") for key in (b"a", b"c", b"d", b"f", b"g")])
    ops: list[WriteOp] = [
        PutState(generation, kind, b"b", b"dropped"),
        DropState(generation, kind, b"b", b"f"),
        PutState(generation, kind, b"d", b"new"),
        PutState(generation, kind, b"f", None),
        PutState(Generation(2), kind, b"a", b"of another replica"),
        PutState(generation, kind, b"g", b"new"),
    ]
    store.write(ops[:written])
    rows = QueuedState(ops, generation).open_rows(store)
    store.write([*ops[written:], PutState(generation, kind, b"a", b"later")])
    assert list(rows) == [(kind, b"a", b"old"), (kind, b"d", b"new"), (kind, b"g", b"new")]


def test_memory_pressure_rejects_new_message_ids_until_old_ones_expire(
    cluster: LargeState, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_budget, "SMALL_STATE_BYTES", 10_000)
    lead = cluster.lead
    cluster.node_core(lead).maintenance.apply_to(GROUP, None, Window(10_000, 4_000), None)
    cluster.send_ids(range(1_000))
    budget = cluster.host(lead).budget
    cluster.until(lambda: budget.state_bytes == cluster.machine.memory_bytes > 0 and cluster.machine.is_paged)
    budget.capacity = 4 * budget.state_bytes - 4
    budget.observe(budget.capacity // 2)
    assert not budget.is_full, "the process has room"
    budget.observe(budget.capacity)

    with pytest.raises(MemoryPressure) as rejected:
        cluster.send_ids(range(999, 1_001))
    assert (rejected.value.outcome, rejected.value.metadata["state"]) == (Outcome.NOT_APPLIED, str(budget.state_bytes))
    assert cluster.send_ids(range(1_000)).duplicate
    assert cluster.produce(lead, b"without an id").base_offset == 1_000

    monkeypatch.setattr(log_maintenance, "is_checkpoint_due", lambda *_, **__: False)
    cluster.until(lambda: budget.state_bytes == 0, 10)
    budget.observe(budget.capacity)
    assert cluster.send_ids(range(1_000, 1_001)).base_offset == 1_001


def test_memory_pressure_rejects_new_producers_and_writes_to_a_queue_with_many_ordering_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def send(producer: int, sequence: int = 0) -> None:
        batch = make_batch([types_pb2.Record(key=b"new")], producer_id=producer, first_sequence=sequence)
        cluster.do(cluster.lead, append(host, GROUP, check_batch(batch, max_batch_bytes=1 << 20)))

    monkeypatch.setattr(memory_budget, "SMALL_STATE_BYTES", 30_000)
    with formed(LargeState()) as cluster:
        cluster.form(retention_bytes=1 << 40, queue=QueueSettings(ordered_by_key=True))
        host = cluster.host(cluster.lead)
        for producer in range(1, 60):
            send(producer)
        cluster.until(lambda: host.budget.state_bytes == cluster.machine.memory_bytes)
        host.budget.capacity = host.budget.state_bytes
        host.budget.observe(host.budget.capacity)
        with pytest.raises(MemoryPressure):
            send(60)
        send(1, sequence=1)

        host.budget.observe(0)
        cluster.send_keys(512)
        host.budget.observe(host.budget.capacity)
        with pytest.raises(MemoryPressure):
            send(1, sequence=2)


def test_deleting_a_topic_frees_follower_state_machines_without_garbage_collection(cluster: LargeState) -> None:
    """A real node exempts the replicas that it has loaded at its start from collection, but not their leader state."""
    cluster.park_ids(COUNT)
    cluster.until_equal()
    machines = {number: weakref.ref(cluster.machine_on(number)) for number in cluster.up()}
    lead = cluster.lead
    gc.disable()
    try:
        controller = cluster.leader()
        cluster.do(controller, cluster.at(controller).delete_topic("orders", 10_000))
        cluster.pass_time(10)
        assert {number for number, machine in machines.items() if machine() is not None} <= {lead}
    finally:
        gc.enable()
    cluster.pass_time(2 * record_cache.IDLE_S)
    gc.collect()
    assert machines[lead]() is None
