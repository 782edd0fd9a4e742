"""Maintains consumer group membership with background heartbeats.

join ──> assignment (epoch, partitions) ──> the consumer starts and revokes partitions ──> assignment ...
                                              └── revocations are confirmed immediately
no heartbeat response in time ──> lost: the assignment is void ──> heartbeat ──> assignment ...
                                                                     └── unknown member ──> join with a new id
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.common import rpc_methods
from raftmq.errors import (
    FencedMember,
    InternalError,
    Outcome,
    RaftmqError,
    StaleMember,
    UnknownMember,
)
from raftmq.v1 import groups_pb2

Partition = tuple[str, int]
"""A topic name and a partition number."""
Assignment = Mapping[Partition, int]
"""Maps partitions to their topic ids. A topic that was deleted and recreated has a new id."""

_log = logging.getLogger("raftmq.client.membership")

WAIT_MS = 5_000
"""How long the coordinator may hold a heartbeat back while nothing changes; at most a third of the session timeout."""
RETRY_MS = 200
ANSWER_MARGIN_MS = 3_000
LEAVE_TIMEOUT_MS = 5_000
LATE_S = 0.2
"""An event loop that wakes up later than this was blocked."""
CATCH_UP_S = 0.1
"""The longest time that iteration waits for an overdue heartbeat to be sent."""
SENDING_S = 0.005
"""The time that it takes to send a request, which needs several event loop iterations."""


@dataclass(frozen=True, slots=True)
class MemberSettings:
    """The membership settings of a group consumer. See `GroupOptions`."""

    topics: tuple[str, ...]
    assignor: int
    session_timeout_ms: int
    rebalance_timeout_ms: int
    instance_id: str = ""
    rack: str = ""
    client_id: str = ""


class MembershipOwner(Protocol):
    """The non-blocking callbacks that notify a group consumer of new assignments, lost partitions and fatal errors."""

    def _on_assignment(self, partitions: Assignment) -> None: ...
    def _on_partitions_lost(self) -> None: ...
    def _fail(self, error: BaseException) -> None: ...
    def _partitions_in_use(self) -> Assignment: ...


class Membership:
    """Keeps a consumer in its consumer group by sending heartbeats. Call ``start`` and ``leave`` once each, on one
    event loop.
    """

    def __init__(self, calls: CoordinatorClient, settings: MemberSettings, owner: MembershipOwner) -> None:
        self.new_id: Callable[[], str] = lambda: uuid.uuid4().hex
        self.member_id = self.new_id()
        self.epoch = 0
        self.processing_since: float | None = None
        """The event loop time at which the application got the record or batch that it is still processing."""
        self._calls = calls
        self._settings = settings
        self._owner = owner
        self._assigned: Assignment = {}
        self._changed = asyncio.Event()
        self._session_renewed = asyncio.Event()
        self._valid_until = 0.0
        self._is_session_in_doubt = False
        """Whether the session may have expired, and no response since then has confirmed the membership."""
        self._has_ended = False
        self._may_have_joined = False
        self._began = 0.0
        """When the heartbeat in flight was sent."""
        self._heartbeat_started = asyncio.Event()
        self._excused_heartbeat_at = 0.0
        """The time (`_began`) of the heartbeat that `allow_overdue_heartbeat` no longer waits for."""
        self._loop_blocked_s = 0.0
        """For how many seconds the event loop was blocked, since the last heartbeat that was answered in time."""
        self._heartbeat_ended_at = 0.0
        """When the last heartbeat ended and the next was due, or 0 if none has ended yet."""
        self._was_expired_by_stall = False
        """Whether this member lost its last session because the event loop was blocked."""
        self._task: asyncio.Task[None] | None = None

    # -- for the owner ---------------------------------------------------------------------------------------------

    @property
    def is_valid(self) -> bool:
        """Whether the consumer group session is certainly still valid, so that no other member has the assigned
        partitions.
        """
        return self.epoch > 0 and asyncio.get_running_loop().time() < self._valid_until

    @property
    def undisturbed_until(self) -> float:
        """The event loop time at which the session may expire, or `allow_overdue_heartbeat` has work to do."""
        is_excused = self._excused_heartbeat_at == self._began
        return self._valid_until if is_excused else min(self._valid_until, self._heartbeat_overdue_at)

    @property
    def _heartbeat_overdue_at(self) -> float:
        return self._began + 1.2 * self._heartbeat_wait_ms / 1000

    async def wait_until_valid(self) -> None:
        """Wait until the consumer group session is valid or the membership has ended."""
        while not self.is_valid and not self._has_ended:
            self._session_renewed.clear()
            await self._session_renewed.wait()

    @property
    def is_expired_by_loop_stall(self) -> bool:
        """Whether this member's session has expired, or may just have expired, because the event loop was blocked."""
        return (
            self._was_expired_by_stall or self._overdue_heartbeat_age_s(None) * 1000 > self._settings.session_timeout_ms
        )

    async def allow_overdue_heartbeat(self) -> None:
        """Let an overdue heartbeat be sent after the application has blocked the event loop.

        Without this, no heartbeat would be sent between records, because iteration never waits while records are ready.
        """
        is_due = asyncio.get_running_loop().time() >= self._heartbeat_overdue_at
        if self.epoch == 0 or not is_due or self._excused_heartbeat_at == self._began:
            return
        self._excused_heartbeat_at = self._began
        self._heartbeat_started.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await self._heartbeat_started.wait()
                await asyncio.sleep(SENDING_S)

    def confirm(self) -> None:
        """Send a heartbeat immediately, to report that the set of partitions that this member reads has changed."""
        self._changed.set()

    def on_member_rejected(self, member_id: str) -> None:
        """Handle a request that the coordinator rejected because `member_id` no longer belongs to the consumer group.

        Reading stops, and a heartbeat is sent immediately, whose response decides what happens next. Rejoining because
        of any other request would be unsafe: with an instance id, it would evict the member that has taken the id over.
        """
        if member_id != self.member_id or self.epoch == 0:
            return  # the request used an earlier member id, or this consumer is already rejoining
        self._forget()
        self._changed.set()

    def start(self) -> None:
        self._has_ended = False
        self._heartbeat_ended_at = 0.0
        self._task = asyncio.create_task(self._run(), name=f"raftmq-member-{self._calls.group}")

    async def stop(self) -> None:
        """Stop sending heartbeats. Unless ``leave`` is called, the member stays in the group until its session
        expires.
        """
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            self._task = None
        self._mark_ended()

    async def leave(self) -> None:
        """Leave the group after reading has stopped. Other members get the partitions immediately or, if the request
        fails, when the session expires.
        """
        if not self.epoch and not self._may_have_joined:
            return
        request = groups_pb2.HeartbeatRequest(
            group=self._calls.group, member_id=self.member_id, member_epoch=self.epoch, leave=True
        )
        self.epoch = 0
        with contextlib.suppress(RaftmqError):
            await self._calls.call(rpc_methods.HEARTBEAT, request, timeout_ms=LEAVE_TIMEOUT_MS)

    # -- heartbeats ------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while True:
                await self._heartbeat()
        except RaftmqError as error:
            self._owner._fail(error)
        except Exception as error:  # noqa: BLE001 - a bug here must reach the consumer, which would wait forever
            failure = InternalError(f"the membership failed: {error!r}")
            failure.__cause__ = error
            self._owner._fail(failure)
        self._mark_ended()

    def _mark_ended(self) -> None:
        self._has_ended = True
        self._session_renewed.set()

    async def _heartbeat(self) -> None:
        """Send one heartbeat to the group coordinator, and wait until it responds or another heartbeat is needed."""
        loop = asyncio.get_running_loop()
        began = self._began = loop.time()
        self._heartbeat_started.set()
        if self._heartbeat_ended_at and began - self._heartbeat_ended_at > LATE_S:
            self._loop_blocked_s = began - self._heartbeat_ended_at
        is_joining = self.epoch == 0
        self._changed.clear()
        call = asyncio.ensure_future(
            self._calls.call_once(
                rpc_methods.HEARTBEAT,
                self._build_heartbeat_request(),
                timeout_ms=self._heartbeat_wait_ms + ANSWER_MARGIN_MS,
            )
        )
        changed = asyncio.ensure_future(self._changed.wait())
        try:
            awaited = {call} if is_joining else {call, changed}
            planned_s = self._session_left_s()
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED, timeout=planned_s)
            late_s = self._overdue_heartbeat_age_s(planned_s)
            self._loop_blocked_s = max(self._loop_blocked_s, late_s)
            if late_s and not call.done():  # the answer may have arrived, and only has to be read
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED, timeout=CATCH_UP_S)
            self._heartbeat_ended_at = loop.time()
            if call.done():
                self._on_response(call.result(), began)
            elif not changed.done():
                self._check_expiry()
        except UnknownMember, StaleMember:
            self._rejoin()
        except FencedMember:
            self._rejoin()
            raise
        except RaftmqError as error:
            if not error.retriable:
                raise
            if error.field == "processing_time" and self.is_valid:
                _log.warning("group %s: %s", self._calls.group, error.message)
            self._check_expiry()
            pause_s = max(RETRY_MS, error.retry_after_ms) / 1000
            self._heartbeat_ended_at = loop.time() + pause_s
            await asyncio.sleep(pause_s)
        finally:
            if is_joining and not call.done():  # stopped while joining: a consumer can leave only after it has joined
                await asyncio.wait({call}, timeout=LEAVE_TIMEOUT_MS / 1000)
            if is_joining and not _was_not_applied(call):
                self._may_have_joined = True  # whether the answer is processed or not
            for future in (call, changed):
                future.cancel()
            await asyncio.gather(call, changed, return_exceptions=True)

    def _session_left_s(self) -> float | None:
        """Return the seconds until the session may expire, or None if there is none or it may have expired already."""
        if self.epoch == 0 or self._is_session_in_doubt:
            return None
        return max(0.0, self._valid_until - asyncio.get_running_loop().time())

    def _overdue_heartbeat_age_s(self, planned_s: float | None) -> float:
        """Return how many seconds ago the current heartbeat was sent if a blocked event loop made it overdue, and 0
        otherwise.

        `planned_s` is the longest wait that was planned for the heartbeat.
        """
        took_s = asyncio.get_running_loop().time() - self._began
        limit_s = (self._heartbeat_wait_ms + ANSWER_MARGIN_MS) / 1000
        is_late = took_s > LATE_S + (limit_s if planned_s is None else min(limit_s, planned_s))
        return took_s if is_late else 0.0

    @property
    def _heartbeat_wait_ms(self) -> int:
        return min(WAIT_MS, self._settings.session_timeout_ms // 3)

    def _build_heartbeat_request(self) -> groups_pb2.HeartbeatRequest:
        settings = self._settings
        request = groups_pb2.HeartbeatRequest(
            group=self._calls.group,
            member_id=self.member_id,
            member_epoch=self.epoch,
            instance_id=settings.instance_id,
            owned=assignment_to_proto({*self._assigned.items(), *self._owner._partitions_in_use().items()}),
        )
        if (processing_since := self.processing_since) is not None:
            processing_s = max(0.0, asyncio.get_running_loop().time() - processing_since)
            request.processing_time.FromMilliseconds(int(processing_s * 1000))
        if self.epoch == 0:
            request.topics.extend(settings.topics)
            request.rack = settings.rack
            request.client_id = settings.client_id
            request.assignor = settings.assignor  # type: ignore[assignment]
            request.session_timeout.FromMilliseconds(settings.session_timeout_ms)
            request.rebalance_timeout.FromMilliseconds(settings.rebalance_timeout_ms)
        else:
            request.max_wait.FromMilliseconds(self._heartbeat_wait_ms)
        return request

    def _on_response(self, response: groups_pb2.HeartbeatResponse, began: float) -> None:
        self._valid_until = began + self._settings.session_timeout_ms / 1000
        if asyncio.get_running_loop().time() >= self._valid_until:
            # The response took longer than the session timeout, so the partitions may have been reassigned since.
            if self.epoch:
                self._check_expiry()
            else:
                self._rejoin()
            return
        self._is_session_in_doubt = False
        self._loop_blocked_s = 0.0
        self._session_renewed.set()
        self.epoch = response.member_epoch
        assigned = {(topic.topic, number): topic.topic_id for topic in response.assigned for number in topic.partitions}
        if assigned != self._assigned:
            self._assigned = assigned
            self._owner._on_assignment(assigned)

    def _check_expiry(self) -> None:
        """Stop reading all partitions if the session may have expired, because other members may own them now.

        The next heartbeat response shows whether the session has expired. Rejoining needlessly would leave the old
        member id in the group with partitions that nobody reads. With an instance id, it would also evict the member
        that has taken the id over.
        """
        if self.epoch and not self._is_session_in_doubt and asyncio.get_running_loop().time() >= self._valid_until:
            self._is_session_in_doubt = True
            self._forget()

    def _rejoin(self) -> None:
        """Rejoin the consumer group under a new member id, and forget the old assignment, which other members may own
        by now.
        """
        self.member_id = self.new_id()
        self.epoch = 0
        self._is_session_in_doubt = False
        self._forget()

    def _forget(self) -> None:
        if self._assigned:
            self._log_session_loss()
        self._assigned = {}
        self._owner._on_partitions_lost()

    def _log_session_loss(self) -> None:
        session_ms = self._settings.session_timeout_ms
        group = self._calls.group
        blocked_s = max(self._loop_blocked_s, self._overdue_heartbeat_age_s(None))
        self._was_expired_by_stall = blocked_s * 1000 > session_ms
        if self._was_expired_by_stall:
            _log.warning(
                "group %s: the event loop was blocked for about %.1f s, longer than this member's session lasts "
                "(session_timeout_ms=%d), so no heartbeat was sent: others may read its partitions now, and "
                "uncommitted records may be redelivered. Run blocking code with asyncio.to_thread, use "
                "raftmq.blocking, or choose a longer session_timeout_ms",
                group,
                blocked_s,
                session_ms,
            )
        else:
            _log.warning(
                "group %s: this member's session has expired (session_timeout_ms=%d), or the coordinator has ended it: "
                "others may read its partitions now, and uncommitted records may be redelivered",
                group,
                session_ms,
            )


def _was_not_applied(call: asyncio.Future[Any]) -> bool:
    """Return whether the call has ended and was certainly not applied."""
    error = call.exception() if call.done() and not call.cancelled() else None
    return isinstance(error, RaftmqError) and error.outcome is Outcome.NOT_APPLIED


def assignment_to_proto(partitions: Iterable[tuple[Partition, int]]) -> list[groups_pb2.TopicPartitions]:
    """Convert assigned partitions to protobuf messages, one per topic, in sorted order."""
    numbers: dict[tuple[str, int], list[int]] = {}
    for (topic, number), topic_id in sorted(partitions):
        numbers.setdefault((topic, topic_id), []).append(number)
    return [
        groups_pb2.TopicPartitions(topic=topic, topic_id=topic_id, partitions=of_topic)
        for (topic, topic_id), of_topic in numbers.items()
    ]
