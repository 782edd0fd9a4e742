"""Fetch sessions (KIP-227), in which requests and responses name only the partitions that have changed.

    epoch -1    a full fetch without a session, which closes the session that it names
    epoch 0     a full fetch that opens a new session if the cache has room
    epoch n     an incremental fetch; the next one must have epoch n + 1

A session belongs to its connection and its principal, and a connection has at most one. Requests on a connection do not
overlap, so a session serves one request at a time. Clients recover from a lost session with a full fetch.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import TYPE_CHECKING

from raftmq.common.ids import GroupId
from raftmq.node.client_context import ConsumedSource, Offsets
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose
from raftmq.protocols.kafka.wire.errors import ErrorCode

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types

INITIAL_EPOCH = 0
FINAL_EPOCH = -1
INT32_MAX = 2**31 - 1
SESSIONS_MAX = 10_000
BYTES_MAX = 64 * 1024 * 1024
BUDGET_SHARE = 8
"""Sessions take at most one part in this many of the memory that calls in flight may use."""
SESSION_BYTES, PARTITION_BYTES = 1_000, 600
"""The estimated memory of a session, and of each of its partitions without the topic's name."""
EVICTION_S = 120.0
"""As in Kafka, a session gives way to any new one after this time without use, and to a larger one at this age."""
CANDIDATES = 16
"""How many of the least recently used sessions are considered for eviction. A client that gets no session asks again
with every fetch."""


class FetchPartition:
    """What a client wants of one partition, and what is known of it."""

    __slots__ = (
        "error",
        "fetch_offset",
        "group",
        "index",
        "is_slow",
        "leader_epoch",
        "max_bytes",
        "offsets",
        "reported",
        "source",
        "topic",
    )

    def __init__(self, topic: str, index: int) -> None:
        self.topic = topic
        self.index = index
        self.source = ConsumedSource(topic, "", None, index)
        self.fetch_offset = self.max_bytes = 0
        self.leader_epoch = -1
        """The current leader epoch as far as the client knows, or -1."""
        self.reported: Offsets | None = None
        """The offsets in the last response, or None if it had an error or there was none."""
        self.is_slow = False
        """Whether the last read in the background was slow."""
        # The request in flight sets the rest.
        self.group = GroupId(0)
        self.offsets: Offsets | None = None
        self.error = ErrorCode.NONE


Partitions = dict[tuple[str, int], FetchPartition]
"""The partitions of a fetch, in the order in which they are read."""


def update(partitions: Partitions, request: request_types.Fetch) -> int:
    """Add or change the partitions that `request` lists, and return the estimated bytes of the new ones."""
    added = 0
    for topic in request.topics or ():
        name = topic.topic or ""
        for wanted in topic.partitions or ():
            key = name, wanted.partition
            if (partition := partitions.get(key)) is None:
                partition = partitions[key] = FetchPartition(*key)
                added += PARTITION_BYTES + len(name)
            partition.fetch_offset = wanted.fetch_offset
            partition.max_bytes = wanted.partition_max_bytes
            partition.leader_epoch = wanted.current_leader_epoch
    return added


def _remove_forgotten_partitions(partitions: Partitions, request: request_types.Fetch) -> int:
    """Remove the partitions that `request` forgets, and return their estimated bytes."""
    removed = 0
    for topic in request.forgotten_topics_data or ():
        name = topic.topic or ""
        for index in topic.partitions or ():
            if partitions.pop((name, index), None) is not None:
                removed += PARTITION_BYTES + len(name)
    return removed


class FetchSession:
    __slots__ = ("_owning_cache", "bytes", "created_s", "epoch", "id", "partitions", "principal", "used_s")

    def __init__(
        self, cache: FetchSessions, session_id: int, principal: str, partitions: Partitions, now_s: float
    ) -> None:
        self._owning_cache = cache
        self.id = session_id
        self.principal = principal
        self.partitions = partitions
        self.epoch = 1
        """The epoch that the next request must have."""
        self.bytes = 0
        self.created_s = self.used_s = now_s

    def close(self) -> None:
        """Remove the session from its cache. This is idempotent."""
        self._owning_cache.remove(self)


class FetchSessions:
    """The fetch sessions of a node, which count against its memory budget. The caller passes the time in seconds."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._sessions: OrderedDict[int, FetchSession] = OrderedDict()
        """The least recently used comes first."""
        self._last_id = 0
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, principal: str, partitions: Partitions, size: int, now_s: float) -> FetchSession | None:
        """Return a new session for `partitions`, which take `size` bytes, or None if the cache has no room for it."""
        size += SESSION_BYTES
        if not self._evict_to_make_room(1, size, len(partitions), now_s):
            return None
        self._last_id = self._last_id % INT32_MAX + 1
        while self._last_id in self._sessions:
            self._last_id = self._last_id % INT32_MAX + 1
        session = self._sessions[self._last_id] = FetchSession(self, self._last_id, principal, partitions, now_s)
        self._adjust_session_bytes(session, size)
        return session

    def resume(self, session: FetchSession, principal: str, request: request_types.Fetch, now_s: float) -> ErrorCode:
        """Apply an incremental request to the session of its connection, and return the code for the response.

        The session is closed if it has no partitions left, or has outgrown the cache.
        """
        if self._sessions.get(request.session_id) is not session or session.principal != principal:
            return ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        if request.session_epoch != session.epoch:
            return ErrorCode.INVALID_FETCH_SESSION_EPOCH
        session.epoch = session.epoch % INT32_MAX + 1
        session.used_s = now_s
        self._sessions.move_to_end(session.id)
        if request.topics or request.forgotten_topics_data:
            growth = update(session.partitions, request) - _remove_forgotten_partitions(session.partitions, request)
            if growth > 0 and not self._evict_to_make_room(0, growth, len(session.partitions), now_s):
                self.remove(session)
                return ErrorCode.FETCH_SESSION_ID_NOT_FOUND
            self._adjust_session_bytes(session, growth)
            if not session.partitions:
                self.remove(session)
        return ErrorCode.NONE

    def remove(self, session: FetchSession) -> None:
        if self._sessions.get(session.id) is session:
            del self._sessions[session.id]
            self._adjust_session_bytes(session, -session.bytes)
            session.partitions = {}  # its connection may still refer to it

    def _adjust_session_bytes(self, session: FetchSession, growth: int) -> None:
        session.bytes += growth
        self.bytes += growth
        if growth > 0:
            self._budget.take(growth, Purpose.SESSIONS)
        else:
            self._budget.release(-growth, Purpose.SESSIONS)

    def _evict_to_make_room(self, slots: int, size: int, partitions: int, now_s: float) -> bool:
        """Evict sessions in favour of one with this many partitions, if that frees enough. Return whether it fits."""
        budget = self._budget
        bytes_max = min(BYTES_MAX, budget.allowed_bytes // BUDGET_SHARE)
        slots = len(self._sessions) + slots - SESSIONS_MAX
        size = self.bytes + size - bytes_max
        evicted: list[FetchSession] = []
        for other in islice(self._sessions.values(), CANDIDATES):
            if slots <= 0 and size <= 0:
                break
            is_outranked = now_s - other.created_s > EVICTION_S and len(other.partitions) < partitions
            if is_outranked or now_s - other.used_s > EVICTION_S:
                evicted.append(other)
                slots = slots - 1
                size = size - other.bytes
        if slots > 0 or size > 0:
            return False
        for other in evicted:
            self.remove(other)
        return True
