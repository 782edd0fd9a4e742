"""What all of the port shares on one node: the way into the broker, tasks, room for messages, and counts."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import structlog

from raftmq.common.auth.callers import NODE
from raftmq.common.ids import GroupId, NodeId
from raftmq.config import ClusterConfig
from raftmq.errors import MemoryPressure
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.leader_watch import LeaderWatch
from raftmq.node.broker.security.authorizer import full_name
from raftmq.node.broker.view import MetadataView
from raftmq.node.interfaces import Forward
from raftmq.node.net.interceptor import CallCounts

_log = structlog.get_logger(__name__)

T = TypeVar("T")
CALL_MS = 15_000
PAUSE_S, PAUSE_MAX_S = 0.1, 1.0
"""Before what has failed, and may pass, is tried again: the first time, and at most."""
NOTED_S = 60.0
"""So long the same is not logged again."""
NOTED_MAX = 1_000
EVENTS = (
    "published", "unroutable", "refused", "delivered", "acknowledged", "acknowledged_late", "requeued", "rejected",
    "dead_lettered", "dropped",
)  # fmt: skip
"""What can happen to a message, and is counted."""


class Parts:
    """`forward`: calls another node. `is_connected`: whether this node's links to another one are up."""

    def __init__(
        self,
        config: ClusterConfig,
        view: MetadataView,
        calls: CallDispatcher,
        counts: CallCounts,
        forward: Forward,
        is_connected: Callable[[NodeId], bool],
    ) -> None:
        self.limits = config.limits
        self.view = view
        self.cluster = view.controller
        self.calls = calls
        self.call_counts = counts
        self.leaders = LeaderWatch(view.local_partitions)
        self.forward = forward
        self.is_connected = is_connected
        self.messages = dict.fromkeys(EVENTS, 0)
        self.bytes_under_way = 0
        """Of messages that were published, and are in no queue yet."""
        self.bytes_in_memory = 0
        """Of messages in this node's queues."""
        self.trouble = ""
        """What has last kept messages from their queue."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._noted: dict[tuple[str, ...], float] = {}

    # -- calls -------------------------------------------------------------------------------------------------------

    async def call(self, method: str, request: Any, within_ms: int = CALL_MS, group: GroupId | None = None) -> Any:
        """The response of ``Service.Method``, asked as this node: messages of many users share a call, and each user's
        rights were checked before. Raises RaftmqError.

        `group`: whose leader answers. One that hangs is not waited for once it is replaced.
        """
        context = CallContext.starting(within_ms, NODE)
        answer = self.calls.call_for_client(self.call_counts, full_name(method), request, context, None)
        return await (answer if group is None else self.leaders.unless_replaced(group, answer))

    # -- tasks -------------------------------------------------------------------------------------------------------

    def spawn(self, work: Coroutine[Any, Any, T], context: contextvars.Context | None = None) -> asyncio.Task[T]:
        """`context`: that of the connection whose work it is."""
        task = asyncio.create_task(work, name="amqp", context=context or contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("the amqp port failed with a bug", exc_info=error)

    async def cancel(self) -> None:
        """End all tasks, and those that their ends begin."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(set(self._tasks))

    def is_news(self, *about: str) -> bool:
        """Whether to log something that clients can make happen as often as they like."""
        now = asyncio.get_running_loop().time()
        if now - self._noted.get(about, -NOTED_S) < NOTED_S:
            return False
        self._noted[about] = now
        if len(self._noted) > NOTED_MAX:
            del self._noted[next(iter(self._noted))]
        return True

    # -- room --------------------------------------------------------------------------------------------------------

    def take(self, size: int) -> None:
        """So many bytes more are under way; fewer, if it is negative."""
        self.bytes_under_way += size
        if size > 0:
            self.calls.budget.take(size)
        else:
            self.calls.budget.give(-size)

    def shortage(self, size: int) -> str:
        """Why there is no room for a message of `size` bytes to be under way; empty: there is."""
        if self.bytes_under_way and self.bytes_under_way + size > self.limits.produce_memory_bytes:
            return self.trouble or "messages wait for the disks"
        try:
            self.calls.budget.check(size)
        except MemoryPressure:
            return "low on memory"
        return ""

    @property
    def is_memory_full(self) -> bool:
        """Whether this node's queues take no more messages."""
        return self.bytes_in_memory >= self.limits.temporary_queue_bytes or (
            self.bytes_in_memory > 0 and self.calls.budget.is_tight
        )


class Progress:
    """Of work that is done in its order: lets others wait for as much as there is now."""

    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        self._changed: asyncio.Event | None = None

    def reach(self, ended: int) -> None:
        self.ended = max(ended, self.ended)
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def caught_up(self) -> None:
        await self.reached(self.begun)

    async def reached(self, wanted: int) -> None:
        while self.ended < wanted:
            self._changed = self._changed or asyncio.Event()
            await self._changed.wait()
