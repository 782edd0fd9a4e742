"""How long a node waits for others before it takes them for gone: as long as they, and it itself, have been late."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftmq.common.ids import NodeId, ReplicaId, Tick
from raftmq.common.timers import turn_after
from raftmq.core.raft.config import RaftConfig

if TYPE_CHECKING:
    from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats

DEVIATIONS = 4
MEAN_RISES, DEVIATION_RISES = 8, 4
"""What part of a sample's distance the estimates follow upwards: RFC 6298 has the same."""
FALLS = 128
"""... and downwards, of samples that come with every heartbeat."""


class LoopLag:
    """How late an event loop is with what it does, in milliseconds, as an estimate for what comes next. `most`: no
    sample counts for more, however long a machine was suspended."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._mean = 0.0
        self._deviation = 0.0
        self._worst = 0.0

    def note(self, late: int) -> None:
        """What was due was done so much later."""
        late = min(late, self._most)
        self._worst = max(late, self._worst * (1 - 1 / FALLS))
        error = late - self._mean
        spread = abs(error) - self._deviation
        self._mean += error / (MEAN_RISES if error > 0 else FALLS)
        self._deviation += spread / (DEVIATION_RISES if spread > 0 else FALLS)

    @property
    def expected(self) -> int:
        """So late it may well be next time. Never more than it has been: as the deviation is slow to fall, four of them
        are too many where a loop is late now and then."""
        return int(min(self._worst, self._mean + DEVIATIONS * self._deviation))


CEILING = 10
"""In configured election timeouts."""
AHEAD = 3
"""So many heartbeats may be under way to a node without an acknowledgement."""


class HeartbeatAcks:
    """What one other node has acknowledged of the heartbeats that it was sent. `most`: see ``LoopLag``."""

    __slots__ = ("asked_at", "last", "lateness", "newest", "timed")

    def __init__(self, most: int) -> None:
        self.lateness = LoopLag(most)
        self.newest = 0
        """Sequence of the newest heartbeat."""
        self.asked_at = Tick(0)
        self.last = 0
        """Sequence of the newest one that was acknowledged."""
        self.timed: tuple[int, Tick] | None = None
        """The heartbeat whose acknowledgement is timed: one at a time."""

    @property
    def owed(self) -> int:
        return self.newest - self.last


class AdaptiveTimeout:
    """How long a node waits for others before it takes them for gone: as long as they, and it itself, have been late.

    A fixed election timeout fits machines that are never busy for so long. Where processes get the processor late,
    leaders that live are silent for longer, are replaced, and the elections keep all nodes busier still: a storm that
    feeds itself. So each node measures how late its event loop sends heartbeats, and sends that with them. As TCP
    does with the times of its round trips (RFC 6298), it keeps a smoothed mean and a smoothed deviation, and reckons
    with the mean and four deviations. Both rise within a few samples and fall over some ten seconds: a busy machine is
    late again and again.

        late heartbeats here ──> Lateness ──sent with each heartbeat──> Patience of the other nodes
                                    └─────────────────────────────────> Patience here: an election timeout for each
        late acknowledgements ──> Lateness of a node's answers ───────> leader, and one for majorities

    A loop on time is not enough: on its way a message waits behind others, on both nodes. Where that takes
    seconds, votes come too late for an election that is given one. So how late answers to heartbeats come counts, too.

    ``RaftConfig`` says why replicas with different timeouts agree all the same. The configured timeout is the least,
    and covers half of itself in lateness as it always did: a quiet cluster is as quick as ever. ``CEILING`` times that
    is the most. A late node makes others patient with its own leaderships only, and a majority is as quick as its
    quickest nodes.

    Election timeouts of this moment, reckoned anew at every heartbeat: they are asked for far more often.
    """

    def __init__(self, config: RaftConfig, heartbeats: NodeHeartbeats) -> None:
        self._least = config.election_timeout
        self._most = CEILING * config.election_timeout
        self._interval = config.heartbeat_interval
        self._heartbeats = heartbeats
        self.next_beat = Tick(0)
        """When heartbeats are due."""
        self._own = LoopLag(self._most)
        self._answers: dict[NodeId, HeartbeatAcks] = {}
        self._of: dict[NodeId, int] = {}
        self._majority = self._least
        self.shortest = self._least
        """The shortest of all: no replica here gives up a leader that was silent for less."""

    def beats(self, now: Tick) -> bool:
        """Whether heartbeats are due. They must be sent then."""
        if now < self.next_beat:
            return False
        if self.next_beat:  # before the first one there is a start, which takes its time
            self._own.note(now - self.next_beat)
        self.next_beat = turn_after(now, self._interval)
        self._reckon(now)
        return True

    def _reckon(self, now: Tick) -> None:
        heartbeats = self._heartbeats
        own = self._own.expected
        heartbeats.lateness = own
        nodes = heartbeats.nodes
        self._answers = {node: self._answers.get(node) or HeartbeatAcks(self._most) for node in nodes}
        self._of = {
            node: self._timeout(max(own + heartbeats.peer(node).lateness, answers.lateness.expected))
            for node, answers in self._answers.items()
        }
        there = sorted(self._of[node] for node in nodes if heartbeats.silence(node, now) <= self._most)
        # With this node the quickest half of the others is a majority.
        self._majority = there[min((len(nodes) + 1) // 2, len(there)) - 1] if there else self._timeout(own)
        self.shortest = min([self._majority, *self._of.values()])

    # -- heartbeats and their answers --------------------------------------------------------------------------------

    def may_beat(self, node: NodeId, now: Tick) -> bool:
        """Whether `node` is to get a heartbeat that is due. If it were sent more messages than it reads, it would read
        them later and later, votes and records among them. So it gets the next one when it has acknowledged some; but
        two in an election timeout in any case."""
        answers = self._answers.get(node)
        return answers is None or answers.owed < AHEAD or now - answers.asked_at >= self._of[node] // 2

    def asked(self, node: NodeId, sequence: int, now: Tick) -> None:
        """A heartbeat leaves for `node`."""
        if (answers := self._answers.get(node)) is not None:
            answers.newest, answers.asked_at = sequence, now
            if answers.timed is None:
                answers.timed = sequence, now

    def answered(self, node: NodeId, sequence: int, now: Tick) -> None:
        """`node` acknowledges this heartbeat, and all before it. It may have waited for a heartbeat of its own."""
        if (answers := self._answers.get(node)) is None:
            return
        answers.last = max(answers.last, sequence)
        if answers.timed is not None and sequence >= answers.timed[0]:
            answers.lateness.note(max(0, now - answers.timed[1] - self._interval))
            answers.timed = None

    def connected(self, node: NodeId) -> None:
        """The stream to `node` is new: heartbeats before it may be lost."""
        if (answers := self._answers.get(node)) is not None:
            answers.last, answers.timed = answers.newest, None

    # -- election timeouts -------------------------------------------------------------------------------------------

    def with_leader(self, leader: ReplicaId | None) -> int:
        """How long a leader may be silent; None: how long a majority may take to answer."""
        return self._majority if leader is None else self._of.get(leader.node, self._majority)

    def _timeout(self, late: int) -> int:
        return min(self._most, max(self._least, self._least // 2 + late))
