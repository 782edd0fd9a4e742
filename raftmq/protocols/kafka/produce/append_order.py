"""Keeps the pipelined batches of one connection in order while they wait for a quota or for metadata.

Such waits end at unrelated times. So a batch takes its partition's turn before them, and ends the turn when nothing is
left but the append, which it then reaches without yielding. A free turn is taken without yielding too.
"""

from __future__ import annotations

import asyncio
from collections import deque

from raftmq.errors import RaftmqError

Partition = tuple[str, int]
Waiting = dict[Partition, deque[asyncio.Future[None]]]


class AppendOrder:
    """The turns of one connection. Each partition's turns are given in the order in which they are requested."""

    def __init__(self) -> None:
        self._waiters_by_partition: Waiting = {}
        """A partition has an entry exactly while its turn is held."""
        self.starting = asyncio.Lock()
        """A request holds this while it starts its batches, so that it can pause in between."""

    def is_free(self, topic: str, partition: int) -> bool:
        """Return whether no batch holds or awaits the partition's turn, so that an append overtakes none."""
        return (topic, partition) not in self._waiters_by_partition

    def take_place_in_line(self, topic: str, partition: int) -> AppendTurn:
        """Take the next place in the partition's line. The caller must enter the result, now or in a new task."""
        return AppendTurn(self._waiters_by_partition, (topic, partition))


class AppendTurn:
    """An asynchronous context manager that holds a partition's turn until ``end`` is called or the block is left."""

    __slots__ = ("_grant_future", "_is_held", "_partition", "_waiters_by_partition")

    def __init__(self, waiting: Waiting, partition: Partition) -> None:
        self._waiters_by_partition = waiting
        self._partition = partition
        self._is_held = False
        self._grant_future: asyncio.Future[None] | None = None
        if partition in waiting:
            self._grant_future = asyncio.get_running_loop().create_future()
            waiting[partition].append(self._grant_future)
        else:
            waiting[partition] = deque()

    async def __aenter__(self) -> AppendTurn:
        if (given := self._grant_future) is not None:
            try:
                await given
            except asyncio.CancelledError:
                self._is_held = not given.cancelled() and given.exception() is None  # it was given just before
                self.end()
                raise
        self._is_held = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self.end()

    def end(self, error: RaftmqError | None = None) -> None:
        """Pass the turn on, if it is still held. With `error`, all batches that wait for it fail with that error."""
        if not self._is_held:
            return
        self._is_held = False
        queue = self._waiters_by_partition[self._partition]
        while queue:
            if (given := queue.popleft()).cancelled():
                continue
            if error is None:
                given.set_result(None)
                return
            given.set_exception(error.copy())
        del self._waiters_by_partition[self._partition]
