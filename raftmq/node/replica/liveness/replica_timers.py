"""The timers of a node's replicas, which rest while heartbeats show that the other nodes are alive."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from heapq import heappop, heappush

from raftmq.common.ids import GroupId, NodeId, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.liveness.election_timeout import AdaptiveTimeout
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.replica import Replica


class ReplicaTimers:
    """The timers of all replicas on a node, kept in a heap so that the periodic timer callback does not visit every
    replica.

    An idle group would still be ticked once per election timeout, only to find that its leader or its followers are
    alive. A thousand groups would cause a thousand separate wake-ups per second. So a group whose tick had no effect
    suspends its timer while the nodes that it depends on are alive. The group is said to *rest* on these nodes:

        heap ──due──> tick ──nothing──> resting on nodes ──one is silent or less trusted; or an input──> heap

    Resting delays no decision. A node that every check finds recently heard cannot be the cause of an election. Once it
    has been silent for too long, all groups that rest on it are back in the heap before the first of their timers
    expires. What a node's heartbeats prove for a group can also change through their content, which
    ``set_contact_loss_listener`` reports, or through an input to the group, which is followed by ``reschedule``. Nor
    does resting bring a decision forward: a group records its last contact with the node while that contact still
    counts.

    A process that was paused has not yet read what its peers sent meanwhile. It reads before it ticks, because
    otherwise all leaders would seem silent and all followers gone.

    ``_deadline_by_group`` identifies the valid heap entry of each group; superseded entries are skipped. `touch` is
    called for groups that have work. Without `adaptive_timeout`, timeouts are those of a cluster in which no node is
    late.
    """

    def __init__(
        self,
        hosted: Mapping[GroupId, Replica],
        heartbeats: NodeHeartbeats,
        clock: Clock,
        touch: Callable[[GroupId], None],
        config: RaftConfig,
        adaptive_timeout: AdaptiveTimeout | None = None,
    ) -> None:
        self._hosted_replicas = hosted
        self._heartbeats = heartbeats
        self._clock = clock
        self._mark_dirty = touch
        self._heartbeat_interval = config.heartbeat_interval
        self._adaptive_timeout = adaptive_timeout or AdaptiveTimeout(config, heartbeats)
        self._adaptive_timeout.pauses.ends_long_pause(clock.tick())  # loading the replicas can be one
        self._suspended_until: Tick | None = None
        """After a pause, timers are suspended until this time. It is None otherwise."""
        self._heap: list[tuple[Tick, GroupId]] = []
        self._deadline_by_group: dict[GroupId, Tick] = {}
        self._idle_groups_by_node: dict[NodeId, set[GroupId]] = {}
        """The groups with suspended timers, by the node that they rely on. It may still contain groups that were
        scheduled since."""
        heartbeats.set_contact_loss_listener(self.wake)

    def reschedule(self, replica: Replica) -> None:
        """Update the timer of a replica whose deadline may have changed.

        While a follower keeps its leader, its deadline only moves later. Its timer then stays as it is, and is set
        again when it fires early. The caller must call ``forget`` when the leader changes.
        """
        group_id = replica.id
        if replica.leadership is None and group_id in self._deadline_by_group and replica.node.leader is not None:
            return
        wanted = replica.deadline()
        if wanted != self._deadline_by_group.get(group_id):
            if wanted is None:
                del self._deadline_by_group[group_id]
            else:
                self._deadline_by_group[group_id] = wanted
                heappush(self._heap, (wanted, group_id))

    def forget(self, group_id: GroupId) -> None:
        """Cancel the timer of a Raft group."""
        self._deadline_by_group.pop(group_id, None)
        if group_id not in self._hosted_replicas:
            for resting in self._idle_groups_by_node.values():
                resting.discard(group_id)

    def earliest_deadline(self, otherwise: Tick) -> Tick:
        """Return the earliest deadline, or `otherwise` if that is earlier. A busy Raft group moves its deadline with
        every entry, so superseded deadlines are dropped to avoid needless wake-ups.
        """
        heap = self._heap
        while heap:
            at, group_id = heap[0]
            if self._deadline_by_group.get(group_id) == at and group_id in self._hosted_replicas:
                return at if at < otherwise and self._suspended_until is None else otherwise
            heappop(heap)
        return otherwise

    def tick(self, now: Tick) -> None:
        """Run the timers of every Raft group whose deadline has passed. Call this at least once per heartbeat
        interval.
        """
        was_paused = self._adaptive_timeout.pauses.ends_long_pause(now)
        if self._suspended_until is not None:  # not twice in a row: an always late machine must still hold elections
            if now < self._suspended_until:
                return
            self._suspended_until = None
        elif was_paused:
            self._suspended_until = Tick(now + self._heartbeat_interval)
            return
        since = self._contact_cutoff(now)
        for group in self._due(now):
            if group.tick(now):
                self._mark_dirty(group.id)
            elif not self._can_stay_idle(group, since):
                self.reschedule(group)

    def wake(self, node: NodeId, groups: Collection[GroupId] | None = None) -> None:
        """Restart the timers of the idle Raft groups that rely on heartbeats from `node`, or only of those in `groups`
        if given."""
        resting = self._idle_groups_by_node.pop(node, set())
        if groups is not None:
            self._idle_groups_by_node[node] = resting
            resting = resting.intersection(groups)
            self._idle_groups_by_node[node] -= resting
        for group_id in sorted(resting):
            group = self._hosted_replicas.get(group_id)
            if group is not None and group_id not in self._deadline_by_group:
                if self._suspended_until is None and group.tick(self._clock.tick()):
                    self._mark_dirty(group_id)
                else:
                    self.reschedule(group)

    def wake_groups_of_silent_nodes(self, now: Tick) -> None:
        """Restart the timers of the idle Raft groups that rely on a node which has been silent for too long. Call this
        at every heartbeat."""
        since = self._contact_cutoff(now)
        for node in sorted(self._idle_groups_by_node):
            if not self._heartbeats.has_contact_since(node, since):
                self.wake(node)

    def _contact_cutoff(self, now: Tick) -> Tick:
        """Return the time since which a peer must have been heard from for idle Raft groups to keep their election
        timers suspended.

        The allowed silence plus one heartbeat interval must be less than the shortest current election timeout of any
        group.
        """
        return Tick(now - self._adaptive_timeout.shortest + 2 * self._heartbeat_interval)

    def _can_stay_idle(self, replica: Replica, since: Tick) -> bool:
        nodes = {member.node for member in replica.idle_while_alive(since)}
        if not nodes or not all(self._heartbeats.has_contact_since(node, since) for node in nodes):
            return False
        for node in nodes:
            self._idle_groups_by_node.setdefault(node, set()).add(replica.id)
        return True

    def _due(self, now: Tick) -> list[Replica]:
        """Return the replicas whose deadline has passed, each once."""
        replicas: list[Replica] = []
        while self._heap and self._heap[0][0] <= now:
            at, group_id = heappop(self._heap)
            if self._deadline_by_group.get(group_id) == at and group_id in self._hosted_replicas:
                del self._deadline_by_group[group_id]
                replicas.append(self._hosted_replicas[group_id])
        return replicas
