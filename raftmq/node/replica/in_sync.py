"""The set of in-sync replicas (ISR) that the leader of a Raft group keeps."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import partial

from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, Tick
from raftmq.core.raft.membership import majority
from raftmq.core.raft.node import RaftNode
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.probation import Probation

_NO_LIMIT = LogIndex(1 << 64)
"""Greater than any index. A leader that is being removed is no voter, so its own disk limits nothing."""


class InSyncSet:
    """Tracks the in-sync replicas (ISR) for one term of one leader.

    The set only delays acknowledgements. The Raft majority alone decides what is committed.

    The leader records when its log grows. A voter is in sync while it durably holds what the leader's log held
    ``lag_max`` ago, and leaves the set at once when its process is known to be dead. In a new term, a voter counts
    towards ``min_in_sync_replicas`` only once it holds the term's no-op, whose index is ``noop_index``. Acks ALL waits
    for every voter that is not known to be dead until it has had ``lag_max`` of the term to catch up: a new leader does
    not know yet who was in sync, and must not acknowledge ALL on a guess. A voter whose node has not answered for
    ``lag_max`` has had that time, also if its silence began before the term.

    When more arrives than the disks can write, or the machines are busy, no follower holds what the log held
    ``lag_max`` ago, and all would leave the set although each works as fast as it can. So the latency of the latest
    commit is added to ``lag_max``. Replicas that are as fast as the majority stay in the set, and producers wait. Only
    when nothing has been committed for ``lag_max`` do the lagging replicas leave, and producers are rejected.

    ``probation`` leaves out the voters on unsteady or silent nodes, but only while the others that have caught up are a
    majority and at least ``min_in_sync_replicas``. Otherwise it has no effect, and this is decided again for every
    admission and acknowledgement. So it rejects no write, and an acknowledgement that passes over such a voter still
    proves that many durable copies. The voter still receives entries, votes and counts for commits, so Raft's safety
    does not depend on probation, and leaders need not agree on it.
    """

    GRAIN = 10
    """Growth is recorded at most once in this number of ticks, which keeps the queue short under any load."""

    def __init__(self, me: ReplicaId, followers: GroupFollowers, now: Tick, noop_index: LogIndex, lag_max: int) -> None:
        self._me = me
        self._followers = followers
        self._began = now
        self._noop_index = noop_index
        self._lag_max = lag_max
        self._last_index_history: deque[tuple[Tick, LogIndex]] = deque()
        """(tick, last index of the log since then), ascending in both."""
        self._uncommitted_appends: deque[tuple[Tick, LogIndex]] = deque()
        """Like `_last_index_history`, for the entries that are not committed yet."""
        self._last_commit_latency = 0
        self._required_index = noop_index
        self._last_reported_caught_up: list[ReplicaId] = []
        """The voters that had caught up at the last ``report_to_probation``."""

    def note_appended(self, now: Tick, last_index: LogIndex) -> None:
        """Record that the log now ends at `last_index`."""
        if not self._uncommitted_appends:
            self._last_commit_latency = 0
        for growth in (self._last_index_history, self._uncommitted_appends):
            if growth and now - growth[-1][0] < self.GRAIN:
                # Merging into the newest sample dates this growth a little early: a replica may leave up to GRAIN
                # sooner.
                growth[-1] = (growth[-1][0], last_index)
            else:
                growth.append((now, last_index))

    def note_committed(self, now: Tick, index: LogIndex) -> None:
        """Record that the log is committed up to `index`."""
        while self._uncommitted_appends and self._uncommitted_appends[0][1] <= index:
            self._last_commit_latency = now - self._uncommitted_appends.popleft()[0]

    @property
    def is_log_idle(self) -> bool:
        """Whether the log has been idle for longer than the allowed replica lag, so that a replica must hold the whole
        log to be in sync. This reflects the last call of ``required_index``.
        """
        return not self._last_index_history

    def required_index(self, now: Tick) -> LogIndex:
        """Return the log index that a replica must have reached to be in sync. It is the index at which the log ended
        some time ago: the allowed lag (``lag_max``) plus the latest commit latency."""
        growth = self._last_index_history
        since = now - self._lag_max - self._last_commit_latency
        while growth and growth[0][0] <= since:
            self._required_index = growth.popleft()[1]
        return self._required_index

    def members(self, now: Tick) -> list[ReplicaId]:
        """Return the voters that are in sync, including the leader."""
        return self._exclude_probation_voters(self.caught_up(now))

    def report_to_probation(self, probation: Probation, now: Tick) -> list[ReplicaId]:
        """Tell `probation` which followers have fallen behind or caught up since the last call. Return ``members``."""
        caught_up = self.caught_up(now)
        if caught_up != self._last_reported_caught_up:
            matches = self._followers.matches()
            has_majority = len(caught_up) >= majority(len(matches))  # if not, the leader may be the one at fault
            for voter in sorted({*caught_up} ^ {*self._last_reported_caught_up, self._me}):
                if voter in caught_up:
                    probation.note_caught_up(voter.node)
                elif has_majority and voter in matches and self._is_healthy_voter(voter):
                    probation.note_behind(voter.node, now)
            self._last_reported_caught_up = caught_up
        return self._exclude_probation_voters(caught_up)

    def caught_up(self, now: Tick) -> list[ReplicaId]:
        """Return the voters that would be in sync if ``probation`` left none out."""
        floor = self.required_index(now)
        matches = self._followers.matches()
        return [
            voter
            for voter, match in matches.items()
            if voter == self._me or (match >= floor and self._is_healthy_voter(voter))
        ]

    def _is_healthy_voter(self, voter: ReplicaId) -> bool:
        followers = self._followers
        return not (followers.is_suspect(voter) or followers.is_dead(voter) or followers.is_short(voter))

    def _exclude_probation_voters(self, caught_up: list[ReplicaId]) -> list[ReplicaId]:
        left_out = self._followers.left_out
        if left_out and self._can_spare_probation_voters(caught_up):
            return [voter for voter in caught_up if voter.node not in left_out]
        return caught_up

    def _can_spare_probation_voters(self, caught_up: list[ReplicaId]) -> bool:
        """Return whether enough voters remain without those left out. A leader whose disk lags does not count."""
        followers = self._followers
        matches = followers.matches()
        required = max(followers.min_in_sync() or len(matches), majority(len(matches)))
        steady = sum(
            voter.node not in followers.left_out and matches[voter] >= self._required_index for voter in caught_up
        )
        return steady >= required

    def all_keep_up(self, now: Tick) -> bool:
        """Return whether every voter holds enough of the log to be in sync."""
        return min(self._followers.matches().values()) >= self.required_index(now)

    def leader_lags(self, now: Tick) -> bool:
        """Return whether the leader's own disk is too far behind to count as in sync, although it has had time to catch
        up. Such a leader keeps leading and commits through its followers' disks, but its new entries stay in memory,
        and no request with acks ALL is acknowledged."""
        return now - self._began >= self._lag_max and self._followers.match_index(self._me) < self.required_index(now)

    def index_on_all_replicas(self, now: Tick) -> LogIndex:
        """Return the highest index that is durable on every replica that acks ALL must wait for."""
        followers = self._followers
        matches = followers.matches()
        held = matches.get(self._me, _NO_LIMIT)
        if min(matches.values()) == held:
            return held
        floor = self.required_index(now)
        if followers.left_out and self._can_spare_probation_voters(self.caught_up(now)):
            matches = {voter: match for voter, match in matches.items() if voter.node not in followers.left_out}
        for voter, match in matches.items():
            if match >= held or followers.is_dead(voter):
                continue
            is_settled = now - self._began >= self._lag_max
            if match < floor:
                if not (is_settled or followers.has_lost(voter.node, Tick(now - self._lag_max))):
                    held = match
            elif not (is_settled and (followers.is_suspect(voter) or followers.is_short(voter))):
                held = match
        return LogIndex(0) if held == _NO_LIMIT else held


def sorted_node_ids(members: Iterable[ReplicaId]) -> tuple[NodeId, ...]:
    """Return the sorted node ids of these replicas."""
    return tuple(sorted([member.node for member in members]))


class GroupFollowers:
    """The facts from which a leader computes the in-sync set: each voter's match index, and whether it may have lost
    data, is dead, is low on disk space or is on probation.
    """

    def __init__(self, node: RaftNode, nodes: NodeHeartbeats, probation: Probation, group: GroupId) -> None:
        self.matches = node.voter_matches
        self.match_index = node.match_index
        self.is_suspect = node.is_member_suspect
        self.is_dead = nodes.is_dead
        self.is_short = nodes.is_short
        self.has_lost = nodes.has_lost
        self.left_out = probation.left_out
        self.min_in_sync = partial(probation.min_in_sync, group)
