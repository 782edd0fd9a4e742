"""The state of one term in which this node leads a Raft group."""

from __future__ import annotations

from raftmq.common.ids import LogIndex, ReplicaId, Term, Tick
from raftmq.node.replica.in_sync import InSyncSet
from raftmq.node.replica.interfaces import LeadingReplica


class Leadership:
    """Keeps the in-sync replicas of one term up to date.

    That is all that a group needs whose log takes only commands. An application that keeps requests waiting for their
    entries extends this class, and returns its own from ``Application.begin_term``.
    """

    def __init__(self, replica: LeadingReplica, in_sync: InSyncSet) -> None:
        self.group = replica
        self.term: Term = replica.node.term
        self.in_sync = in_sync
        self.announced: tuple[ReplicaId, ...] | None = None
        """The in-sync replicas in the last notice to the other nodes."""
        self.all_in_sync = False
        """Whether that notice listed every voter, so that no acknowledgement can add to it."""
        self.rebuilding: set[ReplicaId] = set()
        """The replicas that may start again empty, with this leader's consent (``repair.rebuilder``)."""
        self._raft_node = replica.node
        self._last_index_seen = replica.node.last_index
        self._applied_seen = LogIndex(0)

    @property
    def is_current(self) -> bool:
        """Whether this node still leads in this term. The Raft core may end the term before ``end`` is called."""
        return not self.group.status.is_halted and self._raft_node.leads(self.term)

    def note_new_voters(self) -> None:
        """Recompute whether all voters are in sync, after a membership change."""
        self.all_in_sync = self.announced == self.group.voters()

    def note_in_sync_members(self, members: tuple[ReplicaId, ...]) -> bool:
        """Record `members` as in sync, and return whether the other nodes have to be notified."""
        if members == self.announced:
            return False
        self.announced = members
        self.all_in_sync = members == self.group.voters()
        return True

    def note_progress(self, now: Tick) -> None:
        """Catch up with the entries that were appended, persisted, replicated or applied since the last call.

        It does nothing once the term has ended, because another leader's entry may then be committed at an awaited
        index.
        """
        if not self.is_current:
            return
        if self._raft_node.last_index > self._last_index_seen:
            self._last_index_seen = self._raft_node.last_index
            self.in_sync.note_appended(now, self._last_index_seen)
        applied = self.group.machine.applied_index
        if applied > self._applied_seen:
            self._applied_seen = applied
            self.in_sync.note_committed(now, self._raft_node.commit_index)
            self._note_applied(applied, now)
        self._acknowledge(applied, now)

    def tick(self, now: Tick) -> None:
        """Stop waiting for the replicas that have left the in-sync set, and run the timers that are due."""
        self.note_progress(now)

    def is_settled(self) -> bool:
        """Return whether the leader needs no timer: no request is waiting, and every voter holds the whole log or has
        had enough time to catch up."""
        node = self._raft_node
        return self.is_current and (self.in_sync.is_log_idle or min(node.voter_matches().values()) >= node.last_index)

    # -- for leaders that keep requests waiting ----------------------------------------------------------------------

    def has_accumulated_requests(self) -> bool:
        """Return whether requests are waiting to be proposed together."""
        return False

    def propose_due_requests(self, now: Tick, wall_ms: int) -> None:
        """Propose the accumulated requests if they have waited long enough. A round begins with this."""

    def deadline(self) -> Tick | None:
        """Return when a waiting request next needs a ``tick``."""
        return None

    def end(self) -> None:
        """Fail all waiting requests, because the term has ended."""

    def _note_applied(self, index: LogIndex, now: Tick) -> None:
        """Handle newly applied entries up to `index`."""

    def _acknowledge(self, applied: LogIndex, now: Tick) -> None:
        """Respond to the requests whose entries have come far enough."""
