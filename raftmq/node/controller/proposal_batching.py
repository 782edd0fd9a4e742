"""Runs the controller leader's metadata changes (decisions) in order, and batches concurrent ones into one log entry.

    arrive   a   b c d            e f
    entries  [a]─────committed──>[b c d]──committed──>[e f]

A decision is made only when this node has applied its whole log. It sees that image plus the events of the decisions
before it in the same entry. So no decision misses an earlier one, even if the earlier one timed out and is committed
later. An entry is applied atomically, so no decision takes effect without those that it relied on.

The same holds for decisions that fail or find nothing to do. If they follow uncommitted events, their callers wait
until these events are committed. If the commit fails, the decisions are made again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from raftmq.common.ids import CONTROLLER_GROUP, LogIndex
from raftmq.core.metadata import events
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.errors import DeadlineExceeded, NotLeader, Outcome, RaftmqError
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.log import Proposal
from raftmq.node.replica.replica import Replica

Decide = Callable[[MetadataImage], Sequence[Event]]
Replay = Callable[[MetadataImage, Sequence[Event]], tuple[Sequence[Event], MetadataImage]]
"""A function that returns the events to propose for a decision, and the resulting image. It raises if they are
invalid."""

AT_ONCE = 100
"""The maximum number of decisions in one entry. Making and replaying them blocks the event loop."""
ENOUGH_BYTES = 256 * 1024
"""No further decision is added to an entry of this size."""


@dataclass(slots=True, eq=False)
class _Request:
    decide: Decide
    answer: asyncio.Future[Sequence[Event]]
    outcome: Sequence[Event] | Exception = ()
    is_proposed: bool = False
    """Whether this decision has events of its own in the log."""

    def settle(self) -> None:
        if self.answer.done():
            return  # the caller no longer waits
        if isinstance(self.outcome, Exception):
            self.answer.set_exception(self.outcome)
        else:
            self.answer.set_result(self.outcome)


class MetadataChangeQueue:
    """The queue of metadata changes that wait to be proposed.

    Call ``wake`` whenever the metadata group makes progress or changes leader.
    """

    def __init__(self, replicas: LocalReplicas, replay: Replay) -> None:
        self._replicas = replicas
        self._replay = replay
        self._pending_changes: deque[_Request] = deque()
        self._is_proposal_scheduled = False

    async def commit(self, decide: Decide, timeout_ms: int) -> Sequence[Event]:
        """Queue the metadata change that `decide` computes, and return its events once they are committed and applied.
        Raises DeadlineExceeded after `timeout_ms`. ``Controller.decide`` lists the other errors.
        """
        request = _Request(decide, asyncio.get_running_loop().create_future())
        self._pending_changes.append(request)
        self._propose_pending()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await request.answer
        except TimeoutError:
            if request.is_proposed:
                late = "the command was appended, but not committed in time"
                raise DeadlineExceeded(late, outcome=Outcome.UNKNOWN) from None
            raise no_quorum_error() from None

    def wake(self) -> None:
        """Schedule the pending metadata changes for the next event loop iteration.

        This is safe while the replicas are being processed, because nothing is proposed until afterwards.
        """
        if self._pending_changes and not self._is_proposal_scheduled:
            self._is_proposal_scheduled = True
            asyncio.get_running_loop().call_soon(self._propose_pending)

    def _propose_pending(self) -> None:
        """Compute and propose the pending metadata changes, if that is possible now."""
        self._is_proposal_scheduled = False
        while self._pending_changes:
            group = self._replicas.group(CONTROLLER_GROUP)
            if self._pending_changes[0].answer.done():
                self._pending_changes.popleft()
            elif group is None or not group.is_leader:
                request = self._pending_changes.popleft()
                request.outcome = NotLeader("this node is not the controller leader")
                request.settle()
            elif self._is_caught_up(group):
                self._propose_batch(group)
            else:
                return

    @staticmethod
    def _is_caught_up(replica: Replica) -> bool:
        return replica.can_serve() and replica.machine.applied_index == replica.node.last_index

    def _propose_batch(self, replica: Replica) -> None:
        assert isinstance(replica.machine, MetadataMachine)
        image = replica.machine.image
        body = b""
        made = list[_Request]()
        while self._pending_changes and len(made) < AT_ONCE and len(body) < ENOUGH_BYTES:
            request = self._pending_changes.popleft()
            if request.answer.done():
                continue
            try:
                request.outcome = request.decide(image)
                if request.outcome:
                    # An invalid event must fail its caller now. Once committed, it would halt every node.
                    fitting, after = self._replay(image, request.outcome)
                    body += events.encode(fitting)  # concatenated protobuf messages merge into one
                    image = after.with_version(LogIndex(replica.node.last_index + 1))
                    request.is_proposed = True
            except Exception as error:  # noqa: BLE001  the caller gets the error
                request.outcome = error
            if body:
                made.append(request)
            else:
                request.settle()
        if made:
            draft = Proposal(events.VERSION, 0, body)
            try:
                self._replicas.begin_command(CONTROLLER_GROUP, draft, partial(self._report_outcome, made))
            except RaftmqError as rejection:
                self._report_outcome(made, rejection)

    def _report_outcome(self, made: Sequence[_Request], answer: object) -> None:
        """Report the outcome of one log entry to the callers that wait for it.

        `answer` is an error if the entry is not known to be applied.
        """
        if isinstance(answer, RaftmqError):
            self._pending_changes.extendleft(request for request in reversed(made) if not request.is_proposed)
            made = [request for request in made if request.is_proposed]
            for request in made:
                request.outcome = answer.copy()
        for request in made:
            request.settle()


def no_quorum_error() -> DeadlineExceeded:
    return DeadlineExceeded("the controller has no quorum, or is catching up", outcome=Outcome.NOT_APPLIED)
