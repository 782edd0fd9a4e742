"""Loads a replica's state machine from its persisted state. A starting node does this off the event loop."""

from __future__ import annotations

from raftmq.core.records.state_machine import CorruptState
from raftmq.core.state_machine_factory import AnyMachine, machine_of
from raftmq.node.io_interfaces import ReplicaRow, StateKind, StorageError
from raftmq.node.replica.stored_state import StateSource


def load_machine(row: ReplicaRow, store: StateSource) -> AnyMachine:
    """Load the state, except the rows that the machine leaves on disk. Raises StorageError if it is damaged."""
    machine = machine_of(row.group, row.kind)
    try:
        for kind in StateKind:
            stored = store.state(row.generation, kind, machine.loaded_from(kind))
            machine.load((kind, key, value) for key, value in stored)
        for _ in machine.finish_loading():
            pass
    except CorruptState as error:
        raise StorageError(
            f"Raft group {row.group}: the state machine's persisted state cannot be read: {error}"
        ) from error
    return machine
