"""Controls the faults that are injected inside a node, by wrappers around its incoming peer messages and disk writes.

Such a node is started through ``raftmq.testing.chaos.faulty_node``, which installs the layers without any support from
server code. The experiment and the layers map the same file of counters (``SharedCounters``). Its first half holds
commands, and its second half holds counts, which survive the process.

The layers duplicate, reorder and replay messages, which a byte stream cannot do. They also cut links if there is no
toxiproxy-server, and kill a process at an exact write, such as the one that makes its vote durable.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Iterable
from enum import IntEnum
from pathlib import Path

BYTES = 4096
_CELL = struct.Struct("=q")


class SharedCounters:
    """Integer cells in a memory-mapped file. A write is immediately visible to every process that maps the file."""

    def __init__(self, path: Path, *, create: bool) -> None:
        self.path = path
        if create:
            path.write_bytes(bytes(BYTES))
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), BYTES)

    def __getitem__(self, cell: int) -> int:
        return int(_CELL.unpack_from(self._map, cell * _CELL.size)[0])

    def __setitem__(self, cell: int, value: int) -> None:
        _CELL.pack_into(self._map, cell * _CELL.size, value)

    def close(self) -> None:
        self._map.close()


# -- orders and counts -------------------------------------------------------------------------------------------------


VARIABLE = "RAFTMQ_CHAOS_FRAMES"


class Order(IntEnum):
    """Indexes of the shared-memory integers through which an experiment controls the faults inside a node.

    A mask has bit n set for node n, and a rate is per 1000 frames.
    """

    DROP_FROM = 0
    MUTE_TO = 1
    """The mask of nodes to which this node sends no responses, so that their calls hang."""
    HOLD_FROM = 2
    DELAY_FROM = 3
    DELAY_MS = 4
    DUPLICATE = 5
    REORDER = 6
    REPLAY = 7
    WRITE = 8
    """The kind of ``Write`` that the next three cells apply to, or 0 for none."""
    DIE_BEFORE_WRITE = 9
    """With a value of n, the node gets SIGKILL before the n-th such write from now.

    The next two cells do the same after that write, and after the sync that follows it.
    """
    DIE_BEFORE_SYNC = 10
    DIE_AFTER_SYNC = 11


class FaultCounterCell(IntEnum):
    """Indexes of the shared-memory counters of the faults injected inside a node. Members before CALLS count peer
    messages."""

    ARRIVED = 16
    DROPPED = 17
    HELD = 18
    DELAYED = 19
    DUPLICATED = 20
    REORDERED = 21
    REPLAYED = 22
    CALLS = 23
    """Forwarded calls, ``Identify`` requests and snapshot parts that got no response."""
    DIED = 24
    """The number of crashes at a write."""
    DIED_GROUP = 25
    """The Raft group whose write triggered the last crash."""


class Write(IntEnum):
    """The kinds of Raft disk write at which a node can be made to crash."""

    HARD_STATE = 1
    """A term, or a vote."""
    APPLIED_STATE = 2
    """The applied index of a log, with the resulting state."""
    LOG_TRUNCATION = 3
    """The removal of entries that conflict with a new leader's log."""
    SNAPSHOT_INSTALL = 4
    """A snapshot that replaces a log."""
    MEMBERSHIP_CHANGE = 5
    """A new configuration of a Raft group."""


class NodeFaultControls(SharedCounters):
    """The shared memory through which an experiment controls and counts the faults injected inside one node."""

    @property
    def environment(self) -> tuple[str, ...]:
        """Return the shell lines that start a node with fault injection (``faulty_node``).

        They keep the node's command-line arguments, which identify its process.
        """
        return (f'export {VARIABLE}="{self.path}"', 'set -- -m raftmq.testing.chaos.faulty_node "$@"')

    def mark(self, order: Order, nodes: Iterable[int], marked: bool) -> None:
        """Add nodes to, or remove them from, a bit mask that selects the peers affected by a fault."""
        for node in nodes:
            self[order] = self[order] | 1 << node if marked else self[order] & ~(1 << node)


def is_marked(cells: SharedCounters, order: Order, node: int) -> bool:
    return bool(cells[order] >> node & 1)
