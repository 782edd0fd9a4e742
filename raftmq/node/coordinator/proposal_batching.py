"""Batches changes to an internal topic: all changes from one pass of the event loop share a log entry."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar, cast

from raftmq.common.ids import GroupId
from raftmq.errors import DeadlineExceeded, NoLeader, NotLeader, Outcome, RaftmqError
from raftmq.node.background_tasks import BackgroundTasks
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.log import Proposal
from raftmq.node.replica.replica import Replica

COMMAND_TIMEOUT_MS = 10_000
ENTRY_BYTES_MAX = 1024 * 1024
"""Changes share an entry up to this size. A single change may be this large."""


ChangeT = TypeVar("ChangeT")
Encode = Callable[[Sequence[tuple[str, ChangeT]]], tuple[int, bytes]]
"""A function that encodes (name, change) pairs as one command, and returns its version and body."""


@dataclass(slots=True)
class _PendingProposal[ChangeT, ResultT]:
    name: str
    change: ChangeT
    size: int
    answer: asyncio.Future[ResultT]


class Proposals[ChangeT, ResultT]:
    """Proposes a coordinator's state changes to Raft in batches, and returns the result of each change to its
    caller.
    """

    def __init__(self, replicas: LocalReplicas, clock: Clock, encode: Encode[ChangeT]) -> None:
        self._replicas = replicas
        self._clock = clock
        self._encode = encode
        self._pending_by_group: dict[GroupId, list[_PendingProposal[ChangeT, ResultT]]] = {}
        self._tasks = BackgroundTasks("coordinator-changes")
        self.entries = 0
        """The number of entries proposed so far. `changes` counts the changes in them."""
        self.changes = 0

    def require_leader(self, raft_group: GroupId) -> Replica:
        """Return this node's replica of `raft_group`, which must be the leader.

        Raises NotLeader if it is not, and NoLeader until it has applied the first entry of its term.
        """
        group = self._replicas.group(raft_group)
        if group is None or not group.is_leader:
            raise NotLeader("this node is not the coordinator of this consumer group or transactional id")
        if not group.can_serve():
            raise NoLeader("the coordinator was just elected and is not ready yet: try again")
        return group

    async def change(self, raft_group: GroupId, name: str, change: ChangeT, timeout_ms: int) -> ResultT:
        """Replicate a change to the consumer group or transactional id `name`, and return the state machine's result.

        Raises the error with which the state machine rejects the change, NotLeader or NoLeader. The outcome is unknown
        after DeadlineExceeded or LeadershipLost.
        """
        self.require_leader(raft_group)
        loop = asyncio.get_running_loop()
        size = len(self._encode([(name, change)])[1])
        waiting = _PendingProposal[ChangeT, ResultT](name, change, size, loop.create_future())
        queue = self._pending_by_group.setdefault(raft_group, [])
        if not queue:
            loop.call_soon(self._propose_pending, raft_group)
        queue.append(waiting)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                result = await waiting.answer
        except TimeoutError:
            raise DeadlineExceeded("the change was not committed in time", outcome=Outcome.UNKNOWN) from None
        if isinstance(result, RaftmqError):
            raise result
        return result

    def _propose_pending(self, raft_group: GroupId) -> None:
        """Batch the pending changes for `raft_group` into log entries, and propose them in order of arrival.

        The order is kept because tasks start in order of creation, and each proposes at once.
        """
        part: list[_PendingProposal[ChangeT, ResultT]] = []
        size = 0
        for waiting in self._pending_by_group.pop(raft_group):
            if part and size + waiting.size > ENTRY_BYTES_MAX:
                self._tasks.spawn(self._commit_batch(raft_group, part))
                part = []
                size = 0
            part.append(waiting)
            size += waiting.size
        self._tasks.spawn(self._commit_batch(raft_group, part))

    async def _commit_batch(self, raft_group: GroupId, part: list[_PendingProposal[ChangeT, ResultT]]) -> None:
        try:
            group = self.require_leader(raft_group)
            stamp = group.stamp(self._clock.tick(), self._clock.wall_ms())
            version, body = self._encode([(waiting.name, waiting.change) for waiting in part])
            self.entries += 1
            self.changes += len(part)
            answer = await self._replicas.command(
                raft_group, Proposal(version, 0, body, stamp=stamp), COMMAND_TIMEOUT_MS
            )
        except RaftmqError as error:
            for waiting in part:
                if not waiting.answer.done():
                    waiting.answer.set_exception(error.copy())
            return
        for waiting, result in zip(part, cast("list[ResultT]", answer), strict=True):
            if not waiting.answer.done():
                waiting.answer.set_result(result)
