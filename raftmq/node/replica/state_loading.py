"""Loads a replica's state machine from its persisted state."""

from __future__ import annotations

from raftmq.core.records.state_machine import CorruptState
from raftmq.core.state_machine_factory import AnyMachine, machine_of
from raftmq.node.io_interfaces import ReplicaRow, StateKind, StorageError, Store


def load_machine(row: ReplicaRow, store: Store) -> AnyMachine:
    """Raises StorageError if the state is damaged."""
    machine = machine_of(row.group, row.kind)
    rows = [(kind, key, value) for kind in StateKind for key, value in store.state(row.generation, kind)]
    if rows:
        try:
            machine.restore(rows)
        except CorruptState as error:
            raise StorageError(
                f"Raft group {row.group}: the state machine's persisted state cannot be read: {error}"
            ) from error
    return machine
