"""The settings of one Raft group. Durations are in the unit of the caller's clock (ticks), and sizes in bytes."""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen


@frozen
class RaftConfig:
    """The timeouts and flow-control limits of a Raft group.

    ``election_timeout``: a follower waits a random time in [election_timeout, 2 * election_timeout). It must be at
    least ten times ``heartbeat_interval``. The same minimum is the window in which votes are refused while a leader is
    alive, and the time within which a leader without a quorum steps down.

    The configured value is a lower bound. A host whose processes run late reports an adaptive election timeout
    (``RaftNode``, `adaptive_timeout`), and all of these times and all retransmission timeouts grow in proportion. Each
    replica may then have its own election timeout, which may change at any moment. That is sound for these reasons:

    *Safety* rests on terms, on one durable vote per term and on majorities, and not on time at all. A read is confirmed
    by its own round (``read_index``), not by a lease. So a leader with a longer timeout than the replicas that replaced
    it serves nothing stale; it only learns later that it was replaced.

    *A live leader stays in office* as long as a majority has not timed out on it. A follower with a shorter timeout
    requests pre-votes first, and the voters that still hear the leader reject them, each according to its own timeout.
    No term changes.

    *A dead leader is replaced* within twice the longest timeout in a majority, and timeouts have an upper limit. A
    replica rejects vote requests for only one timeout after it last heard from the leader. Anything that waits for a
    leader to step down waits for that leader's timeout, which has the same limit.

    ``group_heartbeats``: when False, the host tracks liveness per node and reports it through the ``last_contact``
    function given to ``RaftNode``. The group itself then sends only what it must (read rounds and retries).
    """

    election_timeout: int = 1000
    heartbeat_interval: int = 100
    group_heartbeats: bool = True
    max_inflight_messages: int = 64
    max_inflight_bytes: int = 4 * 1024 * 1024
    max_inflight_entries: int = 1024
    """No more is sent to a follower while this many entries are unacknowledged. Bytes alone do not bound a follower's
    work: a full window of small entries would take it seconds to process.
    """
    max_append_bytes: int = 256 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """A leader rejects proposals beyond this many uncommitted bytes, because its quorum is lost or slow."""
    commit_notify_delay: int = 0
    """The minimum time that a leader waits for entries to carry a new commit index before it sends the index alone. If
    commits are slow or entries come steadily, it waits up to a heartbeat interval. 0 means no wait. This delays no
    response to a producer, but followers apply entries and serve their readers that much later.
    """
    lost_leader_timeout: int = 150
    """After ``on_leader_lost``, the remaining voters campaign one after another, this many ticks apart. Each then
    retries a few times, after a random time between this and twice this, until it hears from a leader.
    """

    def __post_init__(self) -> None:
        if self.heartbeat_interval < 1 or self.election_timeout < 10 * self.heartbeat_interval:
            raise ValueError(
                f"election_timeout ({self.election_timeout}) must be at least ten times "
                f"heartbeat_interval ({self.heartbeat_interval}), which must be at least 1"
            )
        in_flight = ("max_inflight_messages", "max_inflight_bytes", "max_inflight_entries")
        for name in (*in_flight, "max_append_bytes", "max_uncommitted_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
