"""Knobs of one group's consensus, all in ticks and bytes."""

from __future__ import annotations

from raftmq.common.frozen import frozen


@frozen
class RaftConfig:
    """``election_timeout``: a follower waits a random time in [election_timeout, 2 * election_timeout).

    It must be at least ten times ``heartbeat_interval`` (refused otherwise). The same minimum is the window in
    which votes are refused while a leader is alive, and the time within which a leader without a quorum steps
    down.

    It is the shortest that there is. A host whose processes run late says so (``RaftNode``, `patience`), and all of
    these times, and those after which something is sent again, are longer in proportion. Each replica may then have an
    election timeout of its own, another one at each moment, for these reasons:

    *Safety* rests on terms, on one durable vote a term and on majorities, and on no time at all. A read is confirmed by
    a round of its own (``read_index``), not by a lease, so a leader whose timeout is longer than that of those who have
    replaced it serves nothing stale: it only learns later that it was replaced.

    *A live leader is kept* by the followers that still wait for it. One with a shorter timeout asks for pre-votes
    first, and a majority that still hears the leader refuses, each by its own timeout. That changes no term.

    *A leader that is gone is replaced* within twice the greatest timeout that any of a majority has, and these have a
    ceiling: a replica that refuses a vote for the leader's sake does so for one timeout after it was last heard. What
    waits for a leader's stepping down waits for its timeout, which has the same ceiling.

    ``group_heartbeats``: when False, the host keeps liveness per node and answers for it by the ``last_contact``
    function given to ``RaftNode``; the group itself then sends only what it has to (read rounds and retries).
    """

    election_timeout: int = 1000
    heartbeat_interval: int = 100
    group_heartbeats: bool = True
    max_inflight_messages: int = 64
    max_inflight_bytes: int = 4 * 1024 * 1024
    max_append_bytes: int = 256 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """A leader refuses proposals beyond this: its quorum is gone or slow (back-pressure)."""
    commit_notify_delay: int = 0
    """How long a leader waits at least for entries that can carry a new commit index before it sends that alone;
    up to a heartbeat interval where commits take long. 0: not at all. No producer is answered later for it; followers
    apply, and serve their readers, that much later when the group falls silent."""
    lost_leader_timeout: int = 150
    """After ``leader_lost`` the voters that are left ask for votes one after the other, so many ticks apart, and for
    some more tries each after a random time from this to twice this, until it hears a leader."""

    def __post_init__(self) -> None:
        if self.heartbeat_interval < 1 or self.election_timeout < 10 * self.heartbeat_interval:
            raise ValueError(
                f"election_timeout ({self.election_timeout}) must be at least ten times "
                f"heartbeat_interval ({self.heartbeat_interval}), which must be at least 1"
            )
        for name in ("max_inflight_messages", "max_inflight_bytes", "max_append_bytes", "max_uncommitted_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
