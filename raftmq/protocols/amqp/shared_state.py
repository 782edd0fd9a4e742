"""The state that all AMQP connections of a node share: broker access, tasks, memory accounting and metrics."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import structlog

from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.errors import RaftmqError
from raftmq.node.background_tasks import BackgroundTasks
from raftmq.node.client_context import (
    ClientContext,
    Forward,
    NodeAccess,
    PrivilegedMethods,
)
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.scheduling.memory_budget import Purpose
from raftmq.node.scheduling.scheduler import Flow, WorkClass, current_flow
from raftmq.protocols.amqp.queues.delayed_acks import DelayedAcks
from raftmq.protocols.log_limiter import LogLimiter

_log = structlog.get_logger(__name__)

PAUSE_S, PAUSE_MAX_S = 0.1, 1.0
"""The first and the longest pause before a retry."""
EVENTS = (
    "published", "unroutable", "refused", "delivered", "acknowledged", "acknowledged_late", "requeued", "rejected",
    "dead_lettered", "dropped",
)  # fmt: skip
"""The message events that the metrics count."""


class AmqpContext:
    """The shared state of the AMQP front end on one node.

    `forward` calls a peer, and `is_reachable` returns whether a peer is connected, or answers through a relay.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeAccess,
        counts: CallCounts,
        forward: Forward,
        is_reachable: Callable[[NodeId], Awaitable[bool]],
    ) -> None:
        self.limits = config.limits
        self.consumer_timeout_ms = config.timeouts.consumer_timeout_ms
        self.node = node
        self.cluster = node.cluster
        self.call_counts = counts
        self.leaders = node.new_leader_watch()
        self.forward = forward
        self.is_reachable = is_reachable
        self.messages = dict.fromkeys(EVENTS, 0)
        self._memory_wait_lock = asyncio.Lock()
        self.bytes_in_memory = 0
        """The size of the messages in this node's transient queues."""
        self.full_outboxes: set[object] = set()
        """The outboxes whose publishers must wait. While there is none, a small message is not checked."""
        self.stall_reason = ""
        """The error that currently delays messages on their way to a queue, if there is one."""
        self._tasks = BackgroundTasks(
            "amqp", lambda error: _log.error("the amqp port failed with a bug", exc_info=error)
        )
        self.log_limiter = LogLimiter()
        self.delayed_acks = DelayedAcks()

    def with_node_permissions(self, grant: PrivilegedMethods) -> ClientContext:
        """Return a context that calls the broker with the node's permissions, for work that belongs to no single
        client."""
        return ClientContext(self.node, self.call_counts, leaders=self.leaders).with_node_permissions(grant)

    # -- tasks -------------------------------------------------------------------------------------------------------

    def flow(self) -> Flow:
        """Return the flow of the client whose request is being handled, or else that of the node's own work."""
        return current_flow() or self.node.scheduler.background

    def spawn[T](
        self,
        work: Coroutine[Any, Any, T],
        flow: Flow | None = None,
        work_class: WorkClass = WorkClass.NEW,
        variables: contextvars.Context | None = None,
    ) -> asyncio.Task[T]:
        """Run `work` in a task, by default in the current flow. `variables` are the context variables of the connection
        that it belongs to."""
        return self._tasks.spawn((flow or self.flow()).task(work, work_class), variables or contextvars.Context())

    async def cancel(self) -> None:
        """Cancel all tasks, including those that are started during the cancellation."""
        await self._tasks.close()

    # -- memory ------------------------------------------------------------------------------------------------------

    def exceeded_transaction_limit(self, size: int) -> int:
        """Return the memory for open transactions if `size` more bytes exceed it, and otherwise 0."""
        budget = self.node.budget
        most = min(self.limits.produce_memory_bytes, budget.allowed_bytes // 2)
        return most if budget.by_purpose[Purpose.TRANSACTIONS] > max(most // 2, most - size) else 0

    @property
    def is_transient_memory_full(self) -> bool:
        """Whether this node's transient queues have reached their memory limit."""
        return self.bytes_in_memory >= self.limits.temporary_queue_bytes or (
            self.bytes_in_memory > 0 and self.node.budget.is_tight
        )

    async def wait_for_queue_memory(self) -> None:
        """Wait while the transient queues are full. Callers go on in order, and only the first of them checks."""
        async with self._memory_wait_lock:
            while self.is_transient_memory_full:  # noqa: ASYNC110  it also depends on the size of the process
                await asyncio.sleep(PAUSE_S)


async def retry_while[T](is_wanted: Callable[[], bool], call: Callable[[], Awaitable[T]]) -> T | None:
    """Repeat `call` after retriable errors. Return None once its result is no longer wanted."""
    pause_s = PAUSE_S
    while True:
        try:
            return await call()
        except RaftmqError as error:
            if not error.retriable:
                raise
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
        if not is_wanted():
            return None


class OperationCounter:
    """Counts how many operations have begun and how many have finished, so that a caller can wait for all that have
    begun so far. The operations must finish in order.
    """

    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        self._changed: asyncio.Event | None = None

    def advance_to(self, ended: int) -> None:
        self.ended = max(ended, self.ended)
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def wait_until_caught_up(self) -> None:
        await self.wait_until(self.begun)

    async def wait_until(self, wanted: int) -> None:
        while self.ended < wanted:
            self._changed = self._changed or asyncio.Event()
            await self._changed.wait()
