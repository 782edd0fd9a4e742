"""Tests the fault layer around a node's writes, which crashes the process at the chosen write and at no other."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from raftmq.common.ids import Generation, LogIndex, StoreId, Term
from raftmq.core.raft.types import HardState, Membership
from raftmq.node.io_interfaces import DropReplica, PutReplica, PutState, StateKind, WriteOp
from raftmq.node.replica import replica
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.testing.chaos.faulty_node import CrashInjector, find_group_with_write
from raftmq.testing.chaos.node_faults import FaultCounterCell, NodeFaultControls, Order, Write
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.node.storage.build import GENERATION, GROUP, MEMBERS, NODE, mixed_log, put, put_row, replica_id, row

pytestmark = pytest.mark.extended

OLD = row()
NEXT = Generation(GENERATION + 1)
INSTALLING, BEGIN = replica.installing_row(OLD, NEXT)


def applied(generation: Generation = GENERATION) -> PutState:
    return PutState(generation, StateKind.APPLIED, b"", b"17")


def cut() -> WriteOp:
    return mixed_log(4).cut(3)


VOTED = replace(OLD, hard_state=HardState(Term(2), replica_id(1)))
MOVED = (LogIndex(3), Membership(MEMBERS.voters, learners=frozenset({replica_id(4)})))
CHANGED = replace(OLD, memberships=(*OLD.memberships, MOVED))
INSTALLED = replace(INSTALLING, generation=NEXT, installing=None, memberships=(MOVED,), commit_index=LogIndex(9))

BATCHES: list[tuple[str, Sequence[WriteOp], set[Write]]] = [
    ("records", [put(mixed_log(4).entries)], set()),
    ("a commit index", [PutReplica(replace(OLD, commit_index=LogIndex(2)))], set()),
    ("a vote", [PutReplica(VOTED)], {Write.HARD_STATE}),
    ("records and what is applied", [put(mixed_log(4).entries), applied()], {Write.APPLIED_STATE}),
    ("entries that go", [cut(), put(mixed_log(4).entries[2:])], {Write.LOG_TRUNCATION}),
    ("a new member", [PutReplica(CHANGED)], {Write.MEMBERSHIP_CHANGE}),
    ("two rounds", [PutReplica(VOTED), PutReplica(replace(CHANGED, hard_state=VOTED.hard_state))],
     {Write.HARD_STATE, Write.MEMBERSHIP_CHANGE}),
    ("a configuration that nobody needs", [PutReplica(CHANGED), PutReplica(replace(CHANGED, memberships=(MOVED,)))],
     {Write.MEMBERSHIP_CHANGE}),
    ("a snapshot that begins", BEGIN, set()),
    ("a snapshot that takes the place of a log",
     [*BEGIN, applied(NEXT), PutReplica(INSTALLED), DropReplica(GROUP, GENERATION)], {Write.SNAPSHOT_INSTALL}),
    ("another replica", [put_row(GROUP + 1, NEXT)], set()),
]  # fmt: skip


@pytest.mark.parametrize(("ops", "brings"), [batch[1:] for batch in BATCHES], ids=[batch[0] for batch in BATCHES])
def test_crash_injector_detects_the_kinds_of_raft_writes_in_a_storage_batch(
    ops: Sequence[WriteOp], brings: set[Write]
) -> None:
    assert {write for write in Write if find_group_with_write(write, ops, [OLD]) is not None} == brings
    assert all(find_group_with_write(write, ops, [OLD]) == GROUP for write in brings)


class Died(Exception):
    """Raised in place of the death of the process."""


def end() -> None:
    raise Died


@pytest.fixture
def cells(tmp_path: Path) -> NodeFaultControls:
    return NodeFaultControls(tmp_path / "cells", create=True)


class Node:
    """A store inside the crash injector."""

    def __init__(self, cells: NodeFaultControls) -> None:
        self.store = MemoryStore(node=NODE, store_id=StoreId(7))
        self.store.write([PutReplica(OLD)])
        self.synced = 0
        self._layer = CrashInjector(cells, end)

    def write(self, *ops: WriteOp) -> None:
        self._layer.write(self.store, ops, lambda: self.store.write(ops))

    def sync(self) -> None:
        self._layer.sync(self._sync)

    def vote(self, term: int) -> None:
        self.write(applied(), voted(term))
        self.sync()

    @property
    def term(self) -> int:
        return self.store.replicas()[0].hard_state.term

    def _sync(self) -> None:
        self.store.sync()
        self.synced += 1


def voted(term: int) -> PutReplica:
    return put_row(term=term)


def test_crash_injector_does_nothing_when_no_crash_point_is_set(cells: NodeFaultControls) -> None:
    node = Node(cells)
    node.write(voted(2), applied())
    node.sync()
    assert (node.term, node.synced, cells[FaultCounterCell.DIED]) == (2, 1, 0)


@pytest.mark.parametrize(
    ("order", "term", "synced"),
    [(Order.DIE_BEFORE_WRITE, 2, 1), (Order.DIE_BEFORE_SYNC, 3, 1), (Order.DIE_AFTER_SYNC, 3, 2)],
)
def test_crash_injector_crashes_before_write_before_sync_or_after_sync_of_the_nth_vote(
    cells: NodeFaultControls, order: Order, term: int, synced: int
) -> None:
    node = Node(cells)
    cells[order], cells[Order.WRITE] = 2, Write.HARD_STATE
    node.vote(2)
    node.write(applied())
    with pytest.raises(Died):
        node.vote(3)
    assert (node.term, node.synced) == (term, synced)
    assert (cells[FaultCounterCell.DIED], cells[FaultCounterCell.DIED_GROUP]) == (1, GROUP)
    assert cells[order] == 0, "its next process lives"


def test_crash_point_kills_a_real_process_between_a_vote_and_its_sync(cells: NodeFaultControls, tmp_path: Path) -> None:
    cells[Order.DIE_BEFORE_SYNC], cells[Order.WRITE] = 1, Write.HARD_STATE
    code = (
        "from pathlib import Path\nfrom raftmq.testing.chaos import faulty_node\n"
        "from raftmq.testing.chaos.node_faults import SharedCounters\n"
        "from tests.node.storage.build import *\nfrom raftmq.node.storage.rocksdb_store import RocksStore\n"
        f"faulty_node.install_crash_injector(SharedCounters(Path({str(cells.path)!r}), create=False))\n"
        f"store = RocksStore({str(tmp_path / 'data')!r}, node=NODE)\nstore.write([put_row()])\nstore.sync()\n"
        "print('alive', flush=True)\nstore.write([put_row(term=2)])\nprint('too late', flush=True)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "alive\n"), done.stderr
    assert cells[FaultCounterCell.DIED] == 1
    store = RocksStore(tmp_path / "data", node=NODE)
    assert [one.hard_state.term for one in store.replicas()] == [2], "the kernel still had it"
    store.close()
