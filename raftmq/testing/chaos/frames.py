"""Faults that are made in the node itself, by layers around what arrives there and around what it writes.

A node that is to have them is started through ``raftmq.testing.chaos.wrapped``, which puts the layers in from outside;
no module of the server knows of them. The experiment and the layers both map a file of numbers (``SharedCounters``):
what is to happen in its first half, what has happened in the second, which outlives the process that counted it. This
is how messages come twice, out of order or out of date, which no byte stream lets happen; how links are cut where there
is no toxiproxy-server; and how a process dies at the very write that makes its vote durable."""

from __future__ import annotations

import mmap
import struct
from collections.abc import Iterable
from enum import IntEnum
from pathlib import Path

BYTES = 4096
_CELL = struct.Struct("=q")


class SharedCounters:
    """The cells of one file. A write is seen at once by every process that has mapped the same file."""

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
    """What the experiment asks for. Masks have bit n for node n; the others are of 1000 frames so many."""

    DROP_FROM = 0
    MUTE_TO = 1
    """Answers to calls of these nodes are never given: what this node says to them does not arrive."""
    HOLD_FROM = 2
    DELAY_FROM = 3
    DELAY_MS = 4
    DUPLICATE = 5
    REORDER = 6
    REPLAY = 7
    WRITE = 8
    """The ``Write`` that the next three are about; 0: none."""
    DIE_BEFORE_WRITE = 9
    """SIGKILL before the n-th such write from now, after it, or after the sync that follows it."""
    DIE_BEFORE_SYNC = 10
    DIE_AFTER_SYNC = 11


class Count(IntEnum):
    """What the layers have done. Frames, but for CALLS and what follows it."""

    ARRIVED = 16
    DROPPED = 17
    HELD = 18
    DELAYED = 19
    DUPLICATED = 20
    REORDERED = 21
    REPLAYED = 22
    CALLS = 23
    """Forwarded calls, questions who this is and parts of snapshots that got no answer."""
    DIED = 24
    """1 for each death at a write."""
    DIED_GROUP = 25
    """Whose write the last one was at."""


class Write(IntEnum):
    """What a batch of writes makes durable."""

    HARD_STATE = 1
    """A term, or a vote."""
    APPLIED_STATE = 2
    """How far a log is applied, with what came of it."""
    LOG_TRUNCATION = 3
    """Entries go that another leader did not keep."""
    SNAPSHOT_INSTALL = 4
    """A snapshot takes the place of a log."""
    MEMBERSHIP_CHANGE = 5
    """Another configuration of a group."""


class Frames(SharedCounters):
    """The cells of one node."""

    @property
    def environment(self) -> tuple[str, ...]:
        """Shell lines that start the node through the wrapper. Its arguments end as they did: they say which node it
        is."""
        return (f'export {VARIABLE}="{self.path}"', 'set -- -m raftmq.testing.chaos.wrapped "$@"')

    def mark(self, order: Order, nodes: Iterable[int], marked: bool) -> None:
        """Put nodes into a mask, or take them out."""
        for node in nodes:
            self[order] = self[order] | 1 << node if marked else self[order] & ~(1 << node)


def is_marked(cells: SharedCounters, order: Order, node: int) -> bool:
    return bool(cells[order] >> node & 1)
