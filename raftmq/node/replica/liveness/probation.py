"""Keeps a node that stalls writes again and again out of the in-sync replicas, until it is steady.

Each time that a follower falls out of sync, writes with acks ALL have waited ``lag_max`` for it. That is a *lapse*. A
node that is starved of CPU time may never fall that far behind, but delays every write, so each ``lag_max`` of its
delays is a lapse too. A second lapse puts the node on *probation* in all partitions that this node leads.

A node that has not answered for ``lag_max`` is left out in the same way, until it answers. Otherwise the first write to
each idle partition would wait for it again.

Each leader decides for itself, and nothing is stored or sent. ``InSyncSet`` explains why that is safe.

This module does no I/O. Its periods are multiples of ``lag_max``, which is 2 s by default.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass

from raftmq.common.ids import GroupId, NodeId, Tick
from raftmq.node.replica.liveness.heartbeats import NEVER, NodeHeartbeats

MEMORY_LAGS = 30
"""How long a lapse or a delay is remembered."""
STEADY_LAGS = 15
"""How long a node must answer without a lapse to end its probation."""
RESTART_LAGS = 15
"""How long a restarted node is excused, because catching up keeps it busy."""
STARVED_LAGS = 0.1
STARVED_RATIO = 4
"""A node is starved if its event loop is ``STARVED_LAGS`` late, and this many times later than ours. So neither
distance nor a load that all nodes share counts."""


@dataclass(slots=True)
class _LapseHistory:
    excused_until: Tick = NEVER
    lapsed_at: Tick = NEVER
    has_returned: bool = True
    """Whether it has caught up somewhere since it last fell out of sync. Until then, that is all one outage."""
    delay_ms: int = 0
    delayed_since: Tick = NEVER
    probation_until: Tick = NEVER


class Probation:
    """Counts the lapses of this node's peers. `on_change` gets a node, and whether it is now on probation."""

    def __init__(self, heartbeats: NodeHeartbeats, lag_max: int, on_change: Callable[[NodeId, bool], None]) -> None:
        self.nodes: set[NodeId] = set()
        """The nodes on probation. Only ``review`` changes this set."""
        self.left_out: set[NodeId] = set()
        """The nodes on probation and the silent ones. In-sync sets share this object."""
        self.min_in_sync: Callable[[GroupId], int | None] = lambda group: None
        """Returns a partition's ``min_in_sync_replicas``. If that is unknown, none of its replicas is left out."""
        self._heartbeats = heartbeats
        self._lag_max = lag_max
        self._on_change = on_change
        self._histories: defaultdict[NodeId, _LapseHistory] = defaultdict(_LapseHistory)
        self._is_review_due = False

    def note_behind(self, node: NodeId, now: Tick) -> None:
        """Record that a replica on `node` has fallen out of sync while a majority kept up."""
        history = self._histories[node]
        if history.has_returned:
            history.has_returned = False
            self._count_lapse(history, now)

    def note_caught_up(self, node: NodeId) -> None:
        self._histories[node].has_returned = True

    def note_overdue(self, node: NodeId, for_ms: int, now: Tick) -> None:
        """Record that `node` has owed the acknowledgement of a heartbeat for another `for_ms`."""
        if not self._is_starved(node):
            return
        history = self._histories[node]
        if now - history.delayed_since > MEMORY_LAGS * self._lag_max:
            history.delayed_since = now
            history.delay_ms = 0
        history.delay_ms += for_ms
        if history.delay_ms >= self._lag_max:
            history.delayed_since = NEVER
            self._count_lapse(history, now)

    def note_new_process(self, node: NodeId, now: Tick) -> None:
        """Record that a process of `node` was heard for the first time. A restart clears the node's history."""
        is_restart = node in self._histories
        self._histories[node] = _LapseHistory(Tick(now + RESTART_LAGS * self._lag_max) if is_restart else NEVER)

    def review(self, silent: Collection[NodeId], now: Tick) -> bool:
        """Begin and end the probations that are due, and return whether all in-sync sets must be checked again.

        A new silence needs no such check, because it matters only to partitions that are written to.
        """
        if not (silent or self.left_out or self._is_review_due):
            return False
        self._is_review_due = False
        for node in self.nodes.intersection(silent):
            if self._histories[node].probation_until > now:
                self._restart_probation(self._histories[node], now)
        due = {node for node, history in self._histories.items() if history.probation_until > now}
        changed = due ^ self.nodes
        self.nodes = due
        for node in sorted(changed):
            self._on_change(node, node in due)
        readmitted = self.left_out.difference(due, silent)
        self.left_out -= readmitted
        self.left_out.update(due, silent)
        return bool(changed or readmitted)

    def forget_removed_nodes(self) -> None:
        for node in self._histories.keys() - self._heartbeats.nodes:
            del self._histories[node]

    def _is_starved(self, node: NodeId) -> bool:
        least = max(STARVED_LAGS * self._lag_max, STARVED_RATIO * self._heartbeats.lateness)
        return self._heartbeats.peer(node).lateness >= least

    def _count_lapse(self, history: _LapseHistory, now: Tick) -> None:
        since_last = now - history.lapsed_at
        if now < history.excused_until or since_last < self._lag_max:
            return  # waits that overlap are one stall
        history.lapsed_at = now
        if since_last <= MEMORY_LAGS * self._lag_max or history.probation_until > now:
            self._restart_probation(history, now)

    def _restart_probation(self, history: _LapseHistory, now: Tick) -> None:
        history.probation_until = Tick(now + STEADY_LAGS * self._lag_max)
        self._is_review_due = True
