"""Loads a replica's state machine from its persisted state. A starting node does this off the event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from raftmq.common.ids import GroupId
from raftmq.core.records.state_machine import CorruptState, StateMachine, TopicKind
from raftmq.node.io_interfaces import ReplicaRow, StateKind, StorageError
from raftmq.node.replica.stored_state import StateSource

Machine = TypeVar("Machine", bound=StateMachine)
CreateMachine = Callable[[GroupId, TopicKind], Machine]
"""Returns an empty state machine for a Raft group."""


def load_machine[Machine: StateMachine](
    create_machine: CreateMachine[Machine], row: ReplicaRow, store: StateSource
) -> Machine:
    """Load the state, except the rows that the machine leaves on disk. Raises StorageError if it is damaged."""
    machine = create_machine(row.group, row.kind)
    try:
        for kind in StateKind:
            stored = store.state(row.generation, kind, machine.first_key_to_load(kind))
            machine.load((kind, key, value) for key, value in stored)
        for _ in machine.finish_loading():
            pass
    except CorruptState as error:
        raise StorageError(
            f"Raft group {row.group}: the state machine's persisted state cannot be read: {error}"
        ) from error
    return machine
