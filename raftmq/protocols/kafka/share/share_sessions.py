"""Share sessions: the partitions that a member fetches from this node, and the records that it has acquired here.

Kafka clients acknowledge offsets, whereas queues take delivery tokens, so a session maps the one to the other. It
releases its records when it ends, when the connection that opened it closes, and when their partition gets another
leader, to which the client does not send their acknowledgements. After a crash, the next leader releases them
(``orphaned_leases``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from raftmq.common.ids import GroupId, Term
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import RaftmqError
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.client_context import Leadership
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose
from raftmq.protocols import privileged_calls
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.share.share_acknowledgements import build_release_call
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError

OPEN, CLOSE = 0, -1
"""The epochs of the first and the last request of a session."""
SESSIONS_MAX = 2_000
RECORDS_MAX = 10_000
"""The maximum number of unacknowledged records of a session."""
PARTITIONS_MAX = 10_000
SESSION_BYTES, PARTITION_BYTES, RECORD_BYTES = 2_000, 200, 250
"""The estimated memory of a session, of each partition that it fetches, and of each record that it has acquired."""
BUDGET_SHARE = 4
"""Sessions take at most one part in this many of the memory that calls in flight may use."""
LEADERS_CHECKED_EVERY_S = 0.2
_EPOCH_MAX = 2**31 - 1


class SharePartition(NamedTuple):
    """A partition as a request names it. It may not exist."""

    topic_id: int
    number: int


@dataclass(slots=True)
class AcquiredRecords:
    """The records of one partition that a member has yet to acknowledge. Both mappings have the same offsets."""

    topic: str
    raft_group: GroupId
    queue_group: QueueGroupRecord
    term: Term
    """The term in which they were acquired. The leader of any later term releases them, even if it is this node."""
    tokens: dict[int, bytes] = field(default_factory=dict)
    deadlines: dict[int, float] = field(default_factory=dict)
    """The loop times by which the leases have expired."""

    def add(self, tokens: Mapping[int, bytes], lease_ms: int) -> None:
        self.tokens.update(tokens)
        self.deadlines.update(dict.fromkeys(tokens, asyncio.get_running_loop().time() + lease_ms / 1000))

    def take(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """Remove records, and return their tokens."""
        for offset in offsets:
            del self.deadlines[offset]
        return {offset: self.tokens.pop(offset) for offset in offsets}

    def forget_expired(self) -> None:
        now = asyncio.get_running_loop().time()
        if min(self.deadlines.values(), default=now) < now:
            self.take([offset for offset, deadline in self.deadlines.items() if deadline < now])


@dataclass(eq=False, slots=True)
class ShareSession:
    user: str
    group: str
    member_id: str
    connection: KafkaSession
    """The connection that has opened the session most recently. Requests may also arrive on others."""
    epoch: int = 1
    """The epoch of the next request."""
    partitions: dict[SharePartition, None] = field(default_factory=dict)
    acquired: dict[SharePartition, AcquiredRecords] = field(default_factory=dict)
    """It includes partitions that the member no longer fetches, because it may still acknowledge their records."""
    turn: int = 0
    """The number of fetches so far, so that each begins with another partition."""
    expects_last_attempt: bool = False
    """Whether the latest fetch has delivered a record for the last time. The next record probably is such a one too."""
    is_open: bool = True
    bytes: int = 0
    """The memory that is charged to the node's budget."""

    @property
    def key(self) -> tuple[str, str, str]:
        return self.user, self.group, self.member_id

    @property
    def records(self) -> int:
        return sum(len(acquired.tokens) for acquired in self.acquired.values())


class ShareSessions:
    """The share sessions of a node, which count against its memory budget."""

    def __init__(self, leadership: Leadership, budget: MemoryBudget) -> None:
        self._leadership = leadership
        self._budget = budget
        self._sessions: dict[tuple[str, str, str], ShareSession] = {}
        self._bytes = 0
        self._release_tasks = BackgroundTasks("share-release", log_task_failure)
        self._leader_check_timer: asyncio.TimerHandle | None = None
        self.is_stopping = False
        """Whether the node is shutting down. The records that it releases then do not count as delivered."""

    def open(self, group: str, member_id: str, connection: KafkaSession) -> ShareSession:
        """Start a session. It takes over the records of the member's previous one. Raise GroupError at a limit."""
        key = connection.caller.name, group, member_id
        if (share := self._sessions.get(key)) is None:
            if len(self._sessions) >= SESSIONS_MAX or self._spare_bytes() < SESSION_BYTES:
                raise GroupError(
                    ErrorCode.SHARE_SESSION_LIMIT_REACHED,
                    f"this node has no room for another share session: it keeps at most {SESSIONS_MAX}",
                )
            share = self._sessions[key] = ShareSession(*key, connection)
        share.connection.on_close.pop(share, None)
        connection.on_close[share] = lambda: self.close(share)
        share.connection = connection
        share.epoch = 1
        share.partitions = {}
        self.charge_memory(share)
        return share

    def resume(self, group: str, member_id: str, epoch: int, connection: KafkaSession) -> ShareSession:
        """Return the session that a request continues or closes. Raise GroupError if the client must open a new one."""
        share = self._sessions.get((connection.caller.name, group, member_id))
        if share is None:
            raise GroupError(ErrorCode.SHARE_SESSION_NOT_FOUND)
        if epoch not in (CLOSE, share.epoch):
            raise GroupError(ErrorCode.INVALID_SHARE_SESSION_EPOCH)
        share.epoch = share.epoch % _EPOCH_MAX + 1
        return share

    def close(self, share: ShareSession) -> list[asyncio.Task[None]]:
        """End a session, and return the tasks that release its records."""
        if share.is_open:
            share.is_open = False
            share.partitions = {}
            share.connection.on_close.pop(share, None)
            del self._sessions[share.key]
        return self._release_partitions(share, list(share.acquired), undelivered=self.is_stopping)

    async def stop(self, grace_s: float) -> None:
        """Wait for the releases of the sessions that have ended."""
        if self._leader_check_timer is not None:
            self._leader_check_timer.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._release_tasks.wait()
        await self._release_tasks.close()

    # -- records -----------------------------------------------------------------------------------------------------

    def acquirable_count(self, share: ShareSession, wanted: int) -> int:
        """Return how many of the `wanted` records the session may acquire now."""
        if min(RECORDS_MAX - share.records, self._spare_bytes() // RECORD_BYTES) < wanted:
            for acquired in share.acquired.values():
                acquired.forget_expired()
            self.charge_memory(share)
        records = share.records
        affordable = max(self._spare_bytes() // RECORD_BYTES, 0 if records else 1)  # no session starves
        return min(wanted, RECORDS_MAX - records, affordable)

    def add_acquired(
        self, share: ShareSession, key: SharePartition, new: AcquiredRecords, tokens: Mapping[int, bytes], lease_ms: int
    ) -> None:
        """Add records to a session. `new` is used if it has none of this partition. Only the latest term's are kept."""
        held = share.acquired.get(key)
        if held is None or held.term < new.term:
            held = share.acquired[key] = new
        if held.term == new.term:
            held.add(tokens, lease_ms)
        if not share.is_open:
            self._release_partitions(share, [key], undelivered=True)
        elif self._leader_check_timer is None:
            self._leader_check_timer = asyncio.get_running_loop().call_later(
                LEADERS_CHECKED_EVERY_S, self._release_if_leadership_lost
            )

    def charge_memory(self, share: ShareSession) -> None:
        """Charge the session's present size to the memory budget."""
        size = SESSION_BYTES + len(share.partitions) * PARTITION_BYTES + share.records * RECORD_BYTES
        size = size if share.is_open else 0
        self._budget.take(size, Purpose.SESSIONS)
        self._budget.release(share.bytes, Purpose.SESSIONS)
        self._bytes += size - share.bytes
        share.bytes = size

    def _spare_bytes(self) -> int:
        limit = self._budget.allowed_bytes // BUDGET_SHARE
        return limit - self._bytes

    def _release_if_leadership_lost(self) -> None:
        """Release the records of terms that this node no longer leads. This runs while any records are held."""
        self._leader_check_timer = None
        led_term = self._leadership.led_term
        for share in self._sessions.values():
            held = share.acquired.items()
            if gone := [
                key for key, holding in held if not holding.tokens or led_term(holding.raft_group) != holding.term
            ]:
                self._release_partitions(share, gone, undelivered=True)
        if any(share.acquired for share in self._sessions.values()):
            self._leader_check_timer = asyncio.get_running_loop().call_later(
                LEADERS_CHECKED_EVERY_S, self._release_if_leadership_lost
            )

    def _release_partitions(
        self, share: ShareSession, keys: Sequence[SharePartition], *, undelivered: bool
    ) -> list[asyncio.Task[None]]:
        held = [share.acquired.pop(key) for key in keys]
        self.charge_memory(share)
        return [
            self.release(
                share, holding.topic, holding.queue_group, list(holding.tokens.values()), undelivered=undelivered
            )
            for holding in held
            if holding.tokens
        ]

    def release(
        self, share: ShareSession, topic: str, group: QueueGroupRecord, tokens: Sequence[bytes], *, undelivered: bool
    ) -> asyncio.Task[None]:
        """Release records in the background. If that fails, their leases expire."""
        node = share.connection.with_node_permissions(privileged_calls.SHARE_SESSION_RELEASE)
        node.activity = None

        async def release() -> None:
            for begin in range(0, len(tokens), RECORDS_MAX):
                method, request = build_release_call(group.settings, undelivered=undelivered)
                request.topic, request.group = topic, group.name
                request.tokens.extend(tokens[begin : begin + RECORDS_MAX])
                with suppress(RaftmqError):
                    await node.call(method, request, retry=True)

        return self._release_tasks.spawn(release())
