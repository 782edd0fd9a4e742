"""Idle producers are kept as their rows, which saves memory and changes no decision."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest

from raftmq.common.ids import ProducerId
from raftmq.core.partition import commands, producer_state
from raftmq.core.partition.producer_state import EXPIRY_MS, PACKED_AFTER_MS
from raftmq.core.partition.state_machine import PartitionMachine
from tests.states import restarted, state_of
from tests.support.partition.partition_machine import LogBuilder
from tests.support.partition.transactions import SHOP, Partition, numbered

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("seed", range(5))
def test_keeping_idle_producers_serialized_in_memory_does_not_change_partition_state(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer_state, "EXPIRED_MAX", 2)
    monkeypatch.setattr(producer_state, "_AT_ONCE", 3)
    rng = Random(seed)
    log = LogBuilder()
    packing = PartitionMachine()
    plain = PartitionMachine()
    packing.is_paged = plain.is_paged = bool(seed % 2)
    for _ in range(300):
        producer = ProducerId(rng.randint(1, 20))
        elapsed = rng.choice([0, 0, 1, PACKED_AFTER_MS, EXPIRY_MS // 4])
        known = plain.producers.get(producer, log.tick + elapsed)
        assert packing.producers.get(producer, log.tick + elapsed) == known
        entry = log.data(producer=(producer, 0, known.next_sequence if known else 0), elapsed=elapsed)
        packing.apply(entry)
        with monkeypatch.context() as patch:
            patch.setattr(producer_state, "PACKED_AFTER_MS", 2**62)
            plain.apply(entry)
        assert packing.take_changed_rows() == plain.take_changed_rows()
        assert state_of(packing) == state_of(plain)
        assert packing.producers.producers_after(5, 4) == sorted(item for item in plain.producers if item[0] > 5)[:4]
        if rng.random() < 0.05:
            packing = restarted(packing)


def test_idle_producer_with_an_open_transaction_expires_only_after_it_commits() -> None:
    log = Partition()
    log.put(numbered(SHOP, 0, 0))
    for elapsed in (PACKED_AFTER_MS, EXPIRY_MS):
        log.machine.apply(log.command(commands.TickCommand(), elapsed))
        assert log.machine.producers.has_open_transaction
        log.machine = restarted(log.machine)
    log.end(SHOP, 1, commit=True)
    assert not log.machine.producers.has_open_transaction
    log.machine.apply(log.command(commands.TickCommand(), EXPIRY_MS))
    assert len(log.machine.producers) == 0


def test_idle_producers_use_little_memory_and_report_it() -> None:
    count = 3_000
    log = LogBuilder()
    machine = PartitionMachine()
    entries = [log.data(producer=(2**40 + number, 0, 0), elapsed=1) for number in range(count)]
    tracemalloc.start()
    try:
        for entry in entries:
            machine.apply(entry)
        machine.take_changed_rows()
        while machine.has_expired_state((tick := entries[-1].log_tick + PACKED_AFTER_MS), 0):
            machine.apply(log.command(commands.TickCommand(), tick - log.tick))
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(machine.producers) == count
    assert size < 250 * count
    assert machine.memory_bytes == pytest.approx(size, rel=0.35)


def test_paging_through_producers_reflects_new_and_expired_ones_without_sorting_for_each_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    sorts = []
    for producer in range(2, 42, 2):
        machine.apply(log.data(producer=(producer, 0, 0)))
    monkeypatch.setattr(producer_state, "sorted", lambda ids: sorts.append(1) or sorted(ids), raising=False)

    def page(after):
        return [producer for producer, _ in machine.producers.producers_after(after, 3)]

    assert page(0) == [2, 4, 6]
    machine.apply(log.data(producer=(9, 0, 0), elapsed=EXPIRY_MS // 2))
    assert (page(6), page(36), len(sorts)) == ([8, 9, 10], [38, 40], 1)
    assert page(0) == [2, 4, 6]
    machine.apply(log.data(producer=(8, 0, 0), elapsed=EXPIRY_MS // 2 + 1))
    assert page(6) == [8, 9]
