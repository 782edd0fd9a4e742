"""Appending to a partition: the request, the acknowledgement it waits for, and the replicas that are in sync."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from heapq import heapify, heappop, heappush
from itertools import count
from typing import NamedTuple

from raftmq.common.frozen import frozen
from raftmq.common.histogram import SECONDS, Histogram
from raftmq.common.ids import GroupId, LogIndex, NodeId, Offset, ReplicaId, Term, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Settle
from raftmq.core.records.batch import CheckedBatch, PlainRecords, Sized
from raftmq.errors import DeadlineExceeded, LeadershipLost, Outcome, RaftmqError
from raftmq.node.interfaces import BatchRow
from raftmq.node.replica.leader.transactions import Enlistment
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.replica import Replica
from raftmq.settings import NO_LIMIT, DepthLimit

PERSISTED_NOTES = 4096


class Acks(IntEnum):
    """How far an entry must have come before its producer is answered. Numbers as in ``raftmq.v1.Acks``.

        LEADER   the leader's own disk holds the entry
        QUORUM   the entry is committed and applied
        ALL      QUORUM, and every replica in sync holds it durably

    A wait ends exactly once: by its condition, by its deadline, or because leadership was lost.
    """

    ALL = 1
    QUORUM = 2
    LEADER = 3
    NONE = 4


class Place(NamedTuple):
    """Where the record of an id is, and since when."""

    offset: Offset
    is_duplicate: bool
    wall_ms: int


@frozen
class Ack:
    """A positive answer. ``base_offset`` None: a duplicate so old that its offset is no longer known."""

    base_offset: Offset | None
    count: int
    term: Term
    index: LogIndex
    wall_ms: int
    replicas: tuple[NodeId, ...]
    duplicate: bool
    queue_ms: int
    sync_ms: int
    replication_ms: int
    places: Sequence[Place] = ()
    """Of a batch with ids for its records: one for each that was sent. `count` is of those that were appended."""


@dataclass(slots=True)
class PendingAck:
    """One producer that waits for its acknowledgement. ``done`` is called once, with the answer or the error."""

    index: LogIndex
    term: Term
    base_offset: Offset | None
    count: int
    acks: Acks
    deadline: Tick
    done: Callable[[Ack | RaftmqError], None]
    proposed_at: Tick
    duplicate: bool = False
    wall_ms: int = 0
    queue_ms: int = 0
    """How long the records waited for the append."""
    places: Sequence[Place] = ()
    ended: bool = False

    def end(self, answer: Ack | RaftmqError) -> None:
        if not self.ended:
            self.ended = True
            self.done(answer)

    def expired(self, applied: LogIndex) -> DeadlineExceeded:
        """What is known when the time is over and everything up to `applied` is committed."""
        if self.index <= applied:
            where = "" if self.base_offset is None else f" at offset {self.base_offset}"
            return DeadlineExceeded(
                f"committed{where}, but not every in-sync replica confirmed it in time",
                outcome=Outcome.APPLIED,
                metadata={} if self.base_offset is None else {"base_offset": str(self.base_offset)},
            )
        return DeadlineExceeded(
            f"appended at log index {self.index}, but not committed in time: it may still be",
            outcome=Outcome.UNKNOWN,
            metadata={"log_index": str(self.index)},
        )


class PendingAcks:
    """All of one partition, on its leader."""

    def __init__(self) -> None:
        self._order = count()
        self._heaps: dict[Acks, list[tuple[LogIndex, int, PendingAck]]] = {
            Acks.LEADER: [],
            Acks.QUORUM: [],
            Acks.ALL: [],
        }
        self._deadlines: list[tuple[Tick, int, PendingAck]] = []
        self._persisted: deque[tuple[LogIndex, Tick]] = deque(maxlen=PERSISTED_NOTES)
        """(index, when the leader's disk had it), newest last: for what receipts say of the time taken."""

    def __len__(self) -> int:
        return sum(map(len, self._heaps.values()))

    def has_up_to(self, acks: Acks, index: LogIndex) -> bool:
        """Whether any at this level waits for an entry up to `index`."""
        heap = self._heaps[acks]
        return bool(heap) and heap[0][0] <= index

    def add(self, pending: PendingAck) -> None:
        number = next(self._order)
        heappush(self._heaps[pending.acks], (pending.index, number, pending))
        if len(self._deadlines) > 64 and len(self._deadlines) > 4 * len(self):
            # Most have long been answered: deadlines are far away, and answers are not.
            self._deadlines = [item for item in self._deadlines if not item[2].ended]
            heapify(self._deadlines)
        heappush(self._deadlines, (pending.deadline, number, pending))

    def deadline(self) -> Tick | None:
        """When the next one runs out of time."""
        while self._deadlines and self._deadlines[0][2].ended:
            heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def reached(self, acks: Acks, index: LogIndex) -> list[PendingAck]:
        """Take out those at this level up to `index`, in log order; the caller ends them."""
        heap = self._heaps[acks]
        taken: list[PendingAck] = []
        while heap and heap[0][0] <= index:
            pending = heappop(heap)[2]
            if not pending.ended:
                taken.append(pending)
        return taken

    def persisted(self, index: LogIndex, now: Tick) -> None:
        """The leader's disk holds everything up to `index`."""
        if not self._persisted or self._persisted[-1][0] < index:
            self._persisted.append((index, now))

    def persisted_at(self, index: LogIndex, now: Tick) -> Tick:
        """When the leader's disk had `index`; `now` if it is not known any more or not yet."""
        position = bisect_left(self._persisted, index, key=lambda note: note[0])
        return self._persisted[position][1] if position < len(self._persisted) else now

    def expire(self, now: Tick, applied: LogIndex) -> None:
        """End every one whose deadline has passed."""
        while self._deadlines and self._deadlines[0][0] <= now:
            pending = heappop(self._deadlines)[2]
            if not pending.ended:
                pending.end(pending.expired(applied))

    def lose_leadership(self, hint: str, applied: LogIndex) -> None:
        """End all of them. What is beyond `applied` another leader may keep or not; the rest is committed."""
        for heap in self._heaps.values():
            for _, _, pending in heap:
                error: RaftmqError = LeadershipLost(
                    f"leadership was lost before the batch was acknowledged ({hint})",
                    outcome=Outcome.APPLIED if pending.index <= applied else Outcome.UNKNOWN,
                )
                pending.end(error)
            heap.clear()
        self._deadlines.clear()


Done = Callable[[Ack | RaftmqError], None]
"""Called once, with the acknowledgement or the error. It may be called in the middle of a round, so it only takes note
of the answer."""


@frozen
class TopicLimits:
    """What the settings of a topic, and of its queue groups, ask of each append."""

    min_in_sync: int
    max_batch_bytes: int
    """Of an entry that plain records of several requests share. A batch was checked when it was parsed."""
    depth: DepthLimit = NO_LIMIT
    """How deep the partition may be."""
    queue_groups: Sequence[QueueGroupRecord] = ()
    """Those that apply back-pressure to producers."""


@frozen
class AppendRequest:
    """Records for one partition, and on which terms they are appended."""

    records: CheckedBatch | PlainRecords
    """A batch gets an entry of its own; plain records may share one with those of other requests."""
    acks: Acks
    limits: TopicLimits
    expected_offset: Offset | None = None
    """Append only if the first record gets this offset; else UnexpectedOffset. For a batch."""
    settled: Sequence[Settle] = ()
    """Messages of queue groups that are settled in the same entry as this batch: both count, or neither."""
    enlistment: Enlistment | None = None
    """Of the first batch of a transaction: see ``transactions.Enlistments``."""


@frozen
class PendingAppend:
    """A request that has reached its leader, and is answered through ``done``."""

    request: AppendRequest
    arrived: Tick
    deadline: Tick
    done: Done


class InSyncSet:
    """Which replicas are in sync. The set delays answers; it never decides what is committed: the Raft majority does.

    The leader notes when its log grew. A voter is in sync while it holds, durably, what the leader's log held
    ``lag_max`` ago; it leaves at once when its process is known to be dead. In a new term a voter counts towards
    ``min_in_sync_replicas`` only once it holds the term's no-op, and a wait for *all* counts every voter that is not
    known to be dead until it has had ``lag_max`` of the term to catch up: a new leader does not know yet who was in
    sync, and must not answer ALL on a guess.

    Where more arrives than the disks can write, or the machines are busy with something else, no follower holds what
    the log held ``lag_max`` ago, and all would leave although each does what it can. So the time that the newest commit
    took is added. Whoever is as quick as the majority stays, and producers wait; only when nothing was committed for
    ``lag_max`` those that are waited for leave, and producers are refused.

    For one term of one leader. ``noop_index`` is the index of the term's first entry.
    """

    GRAIN = 10
    """Growth is noted once per so many ticks: the queue stays short under any load."""

    def __init__(self, me: ReplicaId, followers: GroupFollowers, now: Tick, noop_index: LogIndex, lag_max: int) -> None:
        self._me = me
        self._followers = followers
        self._began = now
        self._noop = noop_index
        self._lag_max = lag_max
        self._growth: deque[tuple[Tick, LogIndex]] = deque()
        """(tick, last index of the log since then), ascending in both."""
        self._uncommitted: deque[tuple[Tick, LogIndex]] = deque()
        """The same, of what is not committed yet."""
        self._commit_took = 0
        self._floor = noop_index

    def grew(self, now: Tick, last_index: LogIndex) -> None:
        """The log ends at `last_index` now."""
        if not self._uncommitted:
            self._commit_took = 0
        for growth in (self._growth, self._uncommitted):
            if growth and now - growth[-1][0] < self.GRAIN:
                # Folding into the newest note dates this growth a little early: a replica may leave up to GRAIN sooner.
                growth[-1] = (growth[-1][0], last_index)
            else:
                growth.append((now, last_index))

    def committed(self, now: Tick, index: LogIndex) -> None:
        """The log is committed up to `index`."""
        while self._uncommitted and self._uncommitted[0][1] <= index:
            self._commit_took = now - self._uncommitted.popleft()[0]

    @property
    def is_at_rest(self) -> bool:
        """The log has not grown for so long that what a replica must hold stays what it is."""
        return not self._growth

    def floor(self, now: Tick) -> LogIndex:
        """What a replica must hold to be in sync: the log's end ``lag_max`` ago, or longer where commits take long."""
        growth, since = self._growth, now - self._lag_max - self._commit_took
        while growth and growth[0][0] <= since:
            self._floor = growth.popleft()[1]
        return self._floor

    def members(self, now: Tick) -> list[ReplicaId]:
        """Voters in sync now, the leader among them."""
        floor = self.floor(now)
        followers = self._followers
        return [
            voter
            for voter in followers.voters()
            if voter == self._me
            or (
                followers.match_index(voter) >= floor
                and not followers.is_suspect(voter)
                and not followers.is_dead(voter)
                and not followers.is_short(voter)
            )
        ]

    def leader_lags(self, now: Tick) -> bool:
        """The leader's own disk lacks what a replica must hold to be in sync, and has had the time for it. It commits
        with the disks of others all the same, and leads on; but what it appends stays in memory, and no producer with
        acks ALL is answered."""
        return now - self._began >= self._lag_max and self._followers.match_index(self._me) < self.floor(now)

    def held_by_all(self, now: Tick) -> LogIndex:
        """The highest index that every replica whom ALL must wait for holds durably."""
        settled = now - self._began >= self._lag_max
        floor = self.floor(now)
        followers = self._followers
        held: LogIndex | None = None
        for voter in followers.voters():
            match = followers.match_index(voter)
            if voter != self._me:
                if followers.is_dead(voter):
                    continue
                if settled and (match < floor or followers.is_suspect(voter) or followers.is_short(voter)):
                    continue
            held = match if held is None else min(held, match)
        return LogIndex(0) if held is None else held


def nodes_of(members: Iterable[ReplicaId]) -> tuple[NodeId, ...]:
    """Node numbers of replicas, sorted."""
    return tuple(sorted([member.node for member in members]))


class GroupFollowers:
    """What the leader of a group knows of its voters, by their answers and by what their nodes say."""

    def __init__(self, replica: Replica, nodes: NodeHeartbeats) -> None:
        self._replica = replica
        self._nodes = nodes

    def voters(self) -> Iterable[ReplicaId]:
        """Sorted."""
        return self._replica.voters()

    def match_index(self, member: ReplicaId) -> LogIndex:
        return self._replica.node.match_index(member)

    def is_suspect(self, member: ReplicaId) -> bool:
        return self._replica.node.member_suspect(member)

    def is_dead(self, member: ReplicaId) -> bool:
        return self._nodes.is_dead(member)

    def is_short(self, member: ReplicaId) -> bool:
        return self._nodes.is_short(member)


@dataclass(slots=True)
class Flow:
    """What went through this node as the leader of one group, since the process began: added up by batch, never by
    record."""

    batches: int = 0
    records: int = 0
    bytes: int = 0
    """Of payloads: what compression left of the records."""


class Traffic:
    """``Flow`` by group. Counts outlive the replica here, so that no sum of them ever falls."""

    def __init__(self) -> None:
        self.produced: defaultdict[GroupId, Flow] = defaultdict(Flow)
        """Acknowledged; without duplicates, which bring nothing new."""
        self.fetched: defaultdict[GroupId, Flow] = defaultdict(Flow)
        self.stages = {name: Histogram(SECONDS[2:]) for name in ("queue", "sync", "replication")}
        """Of batches acknowledged with QUORUM or ALL, in seconds: as their receipts say, to the millisecond."""
        self.acknowledgement = Histogram(SECONDS[2:])
        """The same, all stages together."""

    def acknowledged(self, group: GroupId, batch: Sized, acks: Acks, ack: Ack) -> None:
        if ack.duplicate:
            return
        flow = self.produced[group]
        flow.batches += 1
        flow.records += ack.count
        flow.bytes += len(batch.payload) * ack.count // batch.count  # duplicates among its records are left out
        if acks in (Acks.ALL, Acks.QUORUM):
            self.stages["queue"].add(ack.queue_ms / 1000)
            self.stages["sync"].add(ack.sync_ms / 1000)
            self.stages["replication"].add(ack.replication_ms / 1000)
            self.acknowledgement.add((ack.queue_ms + ack.sync_ms + ack.replication_ms) / 1000)

    def read(self, group: GroupId, rows: Iterable[BatchRow]) -> None:
        flow = self.fetched[group]
        for row in rows:
            flow.batches += 1
            flow.records += row.count
            flow.bytes += len(row.payload)

    def forget(self, group: GroupId) -> None:
        """The group is gone for good: its number is never used again."""
        self.produced.pop(group, None)
        self.fetched.pop(group, None)
