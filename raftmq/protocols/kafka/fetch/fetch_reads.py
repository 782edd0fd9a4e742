"""The reads of a Kafka connection that run in the background, because they need the disk or much conversion.

A read outlives the Fetch that started it, and the client's next Fetch collects the result. If it were cancelled
instead, a read that takes longer than the client's wait would never finish.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from typing import Any, NamedTuple

from raftmq.common.ids import GroupId, Offset
from raftmq.node.client_context import Visibility
from raftmq.node.scheduling.memory_budget import Reservation
from raftmq.node.scheduling.transfers import Transfer
from raftmq.protocols.kafka.fetch.fetch_encoding import EncodedPartitionRead

READS_MAX = 64
BYTES_MAX = 32 * 1024 * 1024
"""The limits for the uncollected reads of one connection. A read counts with the bytes that it asked for."""
KEPT_S = 30.0
"""How long the result of a read waits to be collected, unless others need its memory."""
SLOW_S = 0.1
"""A read that takes longer is slow."""


class ReadKey(NamedTuple):
    group: GroupId
    offset: Offset
    observation: Visibility
    is_in_log: bool
    """Whether the offset was known to exist. The result of a read that had to find out is stale once it does."""


class Read:
    """One read. ``notify`` is called when it has finished."""

    __slots__ = ("began_s", "expiry", "is_slow", "max_bytes", "memory", "notify", "task")

    def __init__(self, task: asyncio.Task[EncodedPartitionRead], max_bytes: int, memory: Reservation) -> None:
        self.task = task
        self.memory = memory
        self.max_bytes = max_bytes
        self.began_s = task.get_loop().time()
        self.is_slow = False
        self.notify: Callable[[], None] | None = None
        self.expiry: asyncio.TimerHandle | None = None


class BackgroundReads:
    """The uncollected reads of one connection. Each holds its memory from its start until it is dropped."""

    def __init__(self) -> None:
        self._reads: dict[ReadKey, Read] = {}
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._reads)

    def get(self, key: ReadKey) -> Read | None:
        return self._reads.get(key)

    def admit(self, max_bytes: int, memory: Reservation) -> bool:
        """Return whether another read may start, and reserve its `memory`. The first always may, and waits for that."""
        if len(self._reads) >= READS_MAX or (self._reads and self._bytes + max_bytes > BYTES_MAX):
            return False
        return memory.try_resize(max_bytes) or not self._reads

    def start(
        self, key: ReadKey, work: Coroutine[Any, Any, EncodedPartitionRead], max_bytes: int, memory: Reservation
    ) -> Read:
        read = Read(asyncio.create_task(work, name="kafka-read"), max_bytes, memory)
        read.task.add_done_callback(partial(self._on_read_done, key, read))
        self._reads[key] = read
        self._bytes += max_bytes
        return read

    def _on_read_done(self, key: ReadKey, read: Read, task: asyncio.Task[EncodedPartitionRead]) -> None:
        if task.cancelled() or task.exception() is not None or self.get(key) is not read:
            read.memory.release()
        if self.get(key) is not read:
            return
        read.is_slow = task.get_loop().time() - read.began_s > SLOW_S
        read.expiry = task.get_loop().call_later(KEPT_S, self.drop, key)
        read.memory.transfer = Transfer(lambda: 0, partial(self.drop, key), closes_connection=False)
        if read.notify is not None:
            read.notify()

    def drop(self, key: ReadKey) -> None:
        """Forget a read, and cancel it if it is still running."""
        read = self._reads.pop(key)
        self._bytes -= read.max_bytes
        read.memory.release()
        read.memory.transfer = None
        read.task.cancel()
        if read.expiry is not None:
            read.expiry.cancel()

    def keep_only_at_offsets(self, positions: Collection[tuple[GroupId, int]]) -> None:
        """Drop the reads that begin at none of these offsets."""
        for key in [key for key in self._reads if (key.group, key.offset) not in positions]:
            self.drop(key)

    def close(self) -> None:
        self.keep_only_at_offsets(())
