"""Adaptive election timeouts, which grow with the measured delays of this node and its peers."""

from __future__ import annotations

from collections import deque
from functools import partial

from raftmq.common.aligned_timers import next_aligned_tick
from raftmq.common.ids import NodeId, ReplicaId, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.pauses import Pauses

DEVIATIONS = 4
MEAN_RISES, DEVIATION_RISES = 8, 4
"""The estimates rise by the reciprocal of these values times a sample's error, as in RFC 6298."""
FALLS = 128
"""The corresponding divisor for falling estimates. There is one sample per heartbeat."""


class LoopLag:
    """Estimates the next delay of an event loop, in milliseconds. Samples are capped at `most`, however long a machine
    was suspended."""

    def __init__(self, most: int) -> None:
        self._sample_cap_ms = most
        self._mean = 0.0
        self._deviation = 0.0
        self._worst_recent_ms = 0.0

    def add_sample(self, late: int) -> None:
        """Add a sample: something ran `late` milliseconds after it was due."""
        late = min(late, self._sample_cap_ms)
        self._worst_recent_ms = max(late, self._worst_recent_ms * (1 - 1 / FALLS))
        error = late - self._mean
        spread = abs(error) - self._deviation
        self._mean += error / (MEAN_RISES if error > 0 else FALLS)
        self._deviation += spread / (DEVIATION_RISES if spread > 0 else FALLS)

    @property
    def expected_ms(self) -> int:
        """The expected delay of the event loop, in milliseconds: the mean plus four deviations, capped at the worst
        recent delay. The cap is needed because the deviation falls slowly, which would overestimate a loop that is only
        occasionally late."""
        return int(min(self._worst_recent_ms, self._mean + DEVIATIONS * self._deviation))


class RepeatedLag(LoopLag):
    """Estimates the next delay from those that recur within `window` milliseconds of calm.

    A single delay is an outage, such as a paused process or a broken link, and says nothing about the next one. So a
    sample counts only up to the largest one in the window before it began.
    """

    def __init__(self, most: int, window: int) -> None:
        super().__init__(most)
        self._window = window
        self._recent_samples: deque[tuple[int, Tick]] = deque()
        """Samples with their times, in descending order of size. Those followed by a larger one are left out."""

    def add_sample_at(self, late: int, now: Tick) -> None:
        recent = self._recent_samples
        while recent and recent[0][1] < now - late - self._window:
            recent.popleft()
        self.add_sample(min(late, recent[0][0]) if recent else 0)
        while recent and recent[-1][0] <= late:
            recent.pop()
        recent.append((late, now))


CALM = 3
"""A delay is a single one if it follows this many configured election timeouts without any."""
CEILING = 10
"""The maximum timeout, as a multiple of the configured election timeout."""
BURST = 8
"""How many times its usual delay a starved event loop may take for a sudden burst of work, such as a node's return."""
AHEAD = 3
"""Maximum number of unacknowledged heartbeats in flight to one node."""


class HeartbeatAcks:
    """Tracks which heartbeats one peer has acknowledged, and how late."""

    __slots__ = ("asked_at", "last", "lateness", "newest", "timed")

    def __init__(self, lateness: RepeatedLag) -> None:
        self.lateness = lateness
        self.newest = 0
        """Sequence of the newest heartbeat."""
        self.asked_at = Tick(0)
        self.last = 0
        """Sequence of the newest one that was acknowledged."""
        self.timed: tuple[int, Tick] | None = None
        """The heartbeat whose round-trip time is being measured. Only one is measured at a time."""

    @property
    def outstanding_count(self) -> int:
        return self.newest - self.last


class AdaptiveTimeout:
    """Computes election timeouts from how late this node and its peers have recently been.

    A fixed election timeout suits machines that are never busy for that long. When processes are scheduled late, live
    leaders stay silent for longer and are replaced, and the elections make all nodes busier still: an election storm.
    So each node measures how late its event loop sends heartbeats, and reports that in the heartbeats. As TCP does for
    round-trip times (RFC 6298), it keeps a smoothed mean and a smoothed deviation, and expects the mean plus four
    deviations. Both rise within a few samples and fall over about ten seconds, because a busy machine is late
    repeatedly. Only delays that recur count, so that one outage does not lengthen the next failover.

        late heartbeats here ──> LoopLag ──sent with each heartbeat──> AdaptiveTimeout of the other nodes
                                    └────────────────────────────────> AdaptiveTimeout here: one timeout per
        late acknowledgements ──> LoopLag of a peer's responses ─────> leader, and one for majorities

    A punctual event loop is not enough, because a message also queues behind others on both nodes. If that takes
    seconds, votes arrive too late for an election with a timeout of one second. So the delay of heartbeat
    acknowledgements counts too.

    ``RaftConfig`` explains why replicas with different timeouts still agree. The configured timeout is the minimum, and
    covers a delay of half its length, so a quiet cluster fails over as fast as with a fixed timeout. The maximum is
    ``CEILING`` times that. A late node lengthens the timeouts only for the groups that it leads, and a majority is as
    fast as its fastest nodes.

    The estimates cannot foresee a burst of work, which takes a node that is short of CPU time many times its usual
    delay. A follower that gives up too early loses little, because pre-votes change nothing. But leaders that step down
    do so in all groups of a node at once, and the elections are the next burst. So a leader (`me`) waits for its quorum
    for ``BURST`` times the delay that those nodes report, or its own sustained delay if that is longer. On nodes that
    have time to spare, that is the minimum timeout.

    The timeouts are recomputed at every heartbeat and cached, because they are read far more often.
    """

    def __init__(self, config: RaftConfig, heartbeats: NodeHeartbeats, me: ReplicaId | None = None) -> None:
        self._me = me
        self._min_timeout = config.election_timeout
        self._max_timeout = CEILING * config.election_timeout
        self._heartbeat_interval = config.heartbeat_interval
        self._heartbeats = heartbeats
        self.next_beat = Tick(0)
        """When heartbeats are due."""
        self._create_lag_estimator = partial(RepeatedLag, self._max_timeout, CALM * self._min_timeout)
        self._own_lag = self._create_lag_estimator()
        self._lag_including_pauses = LoopLag(self._max_timeout)
        """The delay including single pauses."""
        self._sustained_lag = LoopLag(self._max_timeout)
        """The delay that two consecutive heartbeats had in common, to which a single pause adds nothing."""
        self._last_delay = 0
        self.pauses = Pauses(self._heartbeat_interval)
        self._heartbeat_acks_by_node: dict[NodeId, HeartbeatAcks] = {}
        self._timeout_by_node: dict[NodeId, int] = {}
        self._majority_timeout = self._quorum = self._min_timeout
        self.shortest = self._min_timeout
        """The shortest current timeout. No replica on this node gives up on a leader sooner."""

    def heartbeats_due(self, now: Tick) -> bool:
        """Return whether heartbeats are due. If so, the caller must send them."""
        if now < self.next_beat:
            return False
        if self.next_beat:  # the first heartbeat is delayed by start-up, which does not count
            delay = now - self.next_beat
            if (pause := self.pauses.detect(delay, self._own_lag.expected_ms, now)) is not None:
                self._heartbeats.discount_pause(pause.unexpected_ms, now)
            self._own_lag.add_sample_at(delay, now)
            self._lag_including_pauses.add_sample(delay)
            self._sustained_lag.add_sample(min(delay, self._last_delay))
            self._last_delay = delay
        self.next_beat = next_aligned_tick(now, self._heartbeat_interval)
        self._recompute(now)
        return True

    def paused_ms(self, since: Tick, now: Tick) -> int:
        """Return the total of the pauses, including one that has ended before the heartbeat timer could run."""
        overdue_ms = now - max(self.next_beat, since) if self.next_beat else 0
        return self.pauses.total_ms(since) + max(0, overdue_ms)

    def _recompute(self, now: Tick) -> None:
        heartbeats = self._heartbeats
        own_lateness = self._own_lag.expected_ms
        heartbeats.lateness, heartbeats.loop_delay = own_lateness, self._lag_including_pauses.expected_ms
        previous_answers = self._heartbeat_acks_by_node
        self._heartbeat_acks_by_node = {}
        self._timeout_by_node = {}
        timeouts, delays = [], []  # of the nodes that are still heard
        for node in heartbeats.nodes:
            answers = self._heartbeat_acks_by_node[node] = previous_answers.get(node) or HeartbeatAcks(
                self._create_lag_estimator()
            )
            delay = heartbeats.peer(node).lateness
            self._timeout_by_node[node] = self._timeout(max(own_lateness + delay, answers.lateness.expected_ms))
            if heartbeats.silence_ms(node, now) <= self._max_timeout:
                timeouts.append(self._timeout_by_node[node])
                delays.append(delay)
        if timeouts:
            slowest = (
                min(len(timeouts), (len(self._timeout_by_node) + 1) // 2) - 1
            )  # this node and the fastest half are a majority
            self._majority_timeout, others = sorted(timeouts)[slowest], sorted(delays)[slowest]
        else:
            self._majority_timeout = self._timeout(own_lateness)
            others = 0
        self._quorum = max(self._majority_timeout, self._timeout(BURST * max(others, self._sustained_lag.expected_ms)))
        self.shortest = min([self._majority_timeout, *self._timeout_by_node.values()])

    # -- heartbeats and acknowledgements -----------------------------------------------------------------------------

    def may_send_heartbeat(self, node: NodeId, now: Tick) -> bool:
        """Return whether a due heartbeat should be sent to `node`. Heartbeats are skipped while too many are
        unacknowledged, because a node that cannot keep up would also fall further behind with votes and records. At
        least two are sent per election timeout."""
        answers = self._heartbeat_acks_by_node.get(node)
        return (
            answers is None
            or answers.outstanding_count < AHEAD
            or now - answers.asked_at >= self._timeout_by_node[node] // 2
        )

    def note_heartbeat_sent(self, node: NodeId, sequence: int, now: Tick) -> None:
        """Record that a heartbeat is being sent to `node`."""
        if (answers := self._heartbeat_acks_by_node.get(node)) is not None:
            answers.newest = sequence
            answers.asked_at = now
            if answers.timed is None:
                answers.timed = sequence, now

    def note_heartbeat_acked(self, node: NodeId, sequence: int, now: Tick) -> None:
        """Record that `node` acknowledged this heartbeat and all earlier ones. The acknowledgement may have waited for
        that node's own next heartbeat."""
        if (answers := self._heartbeat_acks_by_node.get(node)) is None:
            return
        answers.last = max(answers.last, sequence)
        if answers.timed is not None and sequence >= answers.timed[0]:
            answers.lateness.add_sample_at(max(0, now - answers.timed[1] - self._heartbeat_interval), now)
            answers.timed = None

    def overdue_nodes(self) -> list[NodeId]:
        """Return the nodes that have left as many heartbeats unacknowledged as may be in flight."""
        return [node for node, answers in self._heartbeat_acks_by_node.items() if answers.outstanding_count >= AHEAD]

    def overdue_heartbeat_sent_at(self, member: ReplicaId) -> Tick | None:
        """Return when a heartbeat was sent that the node of `member` has not acknowledged although it is overdue, or
        None if there is none. Whatever was sent later waits behind that heartbeat."""
        answers = self._heartbeat_acks_by_node.get(member.node)
        if answers is None or answers.timed is None or answers.outstanding_count < AHEAD:
            return None
        return answers.timed[1]

    def note_connected(self, node: NodeId) -> None:
        """Record a new stream to `node`. Earlier heartbeats may have been lost."""
        if (answers := self._heartbeat_acks_by_node.get(node)) is not None:
            answers.last = answers.newest
            answers.timed = None

    # -- election timeouts -------------------------------------------------------------------------------------------

    def timeout_for_leader(self, leader: ReplicaId | None) -> int:
        """Return the election timeout for a follower of `leader`, in milliseconds. If `leader` is None, return how long
        a majority may take to respond. If it is on this node, return how long it may lead without a quorum."""
        if leader is None:
            return self._majority_timeout
        return self._timeout_by_node.get(leader.node) or (
            self._quorum if leader == self._me else self._majority_timeout
        )

    def timeout_factor(self, node: NodeId) -> float:
        """Return the factor, from 1 to ``CEILING``, by which delays have lengthened the timeout for `node`."""
        return self._timeout_by_node.get(node, self._majority_timeout) / self._min_timeout

    def _timeout(self, late: int) -> int:
        return min(self._max_timeout, max(self._min_timeout, self._min_timeout // 2 + late))
