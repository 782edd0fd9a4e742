"""Remembers which partitions have nothing to deliver, so that a long poll over many of them need not ask each one.

A *watch* is a background call to a partition's leader that ends when the partition has something. It outlives the poll
that started it, and all polls of this node share it, so it uses no client's turns or memory. A partition without a
watch is simply asked, so a watch may end at any time and for any reason.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raftmq.common.ids import GroupId, NodeId, Term
from raftmq.errors import RaftmqError
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.scheduling.scheduler import Scheduler

WATCH_MS = 50_000
"""How long one call of a watch waits. It is repeated if a poll has relied on the watch meanwhile."""
WAIT_MIN_MS = 500
"""A shorter poll asks every partition, because news of an acknowledged record may not reach a watch in time."""
CHECK_S = 1.0
"""How often a waiting poll checks that its partitions still have the same leaders."""


@dataclass(slots=True)
class _Watch:
    task: asyncio.Task[Any]
    leader: tuple[NodeId, Term] | None
    is_used: bool = False


class PartitionWatches:
    """The watches of one node. A key names what is awaited in the partition, such as a queue group or an offset."""

    def __init__(self, replicas: LocalReplicas, scheduler: Scheduler) -> None:
        self._flow = scheduler.background
        self._replicas = replicas
        self._watches: dict[tuple[GroupId, Hashable], _Watch] = {}
        self._tasks = BackgroundTasks("partition-watch", log_task_failure)

    def find(self, partition: GroupId, key: Hashable) -> asyncio.Task[Any] | None:
        """Return a task that ends when the partition is worth asking, or None if it is now."""
        watch = self._watches.get((partition, key))
        if watch is None or watch.task.done():
            return None
        if watch.leader != self._replicas.leader_of(partition):
            del self._watches[partition, key]  # a hung leader would keep the call until it times out
            return None
        watch.is_used = True
        return watch.task

    def start(self, partition: GroupId, key: Hashable, news: Callable[[], Awaitable[object]]) -> asyncio.Task[Any]:
        """Watch a partition, unless that is being done, and return the watch. `news` waits for up to WATCH_MS, and its
        first true result is that of the watch.
        """
        task = self.find(partition, key)
        if task is None or task is asyncio.current_task():
            task = self._tasks.spawn(self._flow.task(self._run_watch(partition, key, news)))
            self.claim(partition, key, task)
        return task

    def claim(self, partition: GroupId, key: Hashable, task: asyncio.Task[Any]) -> None:
        """Make other polls wait for `task` before they ask the partition. The task may end by starting a watch."""
        watch = self._watches[partition, key] = _Watch(task, self._replicas.leader_of(partition))

        def forget(_: object) -> None:
            if self._watches.get((partition, key)) is watch:
                del self._watches[partition, key]

        task.add_done_callback(forget)

    async def _run_watch(self, partition: GroupId, key: Hashable, news: Callable[[], Awaitable[object]]) -> object:
        result = None
        with suppress(RaftmqError):  # the next poll asks the partition, and gets the error itself
            while not (result := await news()) and self._renew_if_used(partition, key):
                pass
        return result

    def _renew_if_used(self, partition: GroupId, key: Hashable) -> bool:
        watch = self._watches.get((partition, key))
        if watch is None or watch.task is not asyncio.current_task():
            return False
        was_used = watch.is_used
        watch.is_used = False
        return was_used
