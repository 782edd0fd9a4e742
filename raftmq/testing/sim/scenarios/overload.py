"""Checks a cluster whose machines are all overloaded for a long time.

No node is down, so no Raft group may advance by more than one term once the nodes have adapted, and producers must
still get responses, however slowly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftmq.common.ids import GroupId, Term
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.models.requests import Answer

if TYPE_CHECKING:
    from raftmq.testing.sim.world.cluster import SimCluster

PARTS = 4
"""The number of equal phases.

Nodes adapt their timeouts in the first, a record must be acknowledged in both the second and the third, and the last is
not checked.
"""


class Overload:
    """Simulates CPU overload on all nodes, and checks that leaders stay stable. `pick` selects its severity."""

    def __init__(self, cluster: SimCluster, pick: int) -> None:
        self._cluster = cluster
        longest = cluster.plan.election_ms * (500 + pick % 2_000)
        self._turn_micros = longest // 4, longest
        self._terms: dict[GroupId, Term] = {}
        self._acknowledged_count = 0

    def begin(self, length: int) -> None:
        """Start an overload of `length` microseconds. The checks that it schedules raise Violated."""
        for node in self._cluster.nodes.values():
            if node.process is not None:
                node.process.turn_micros = self._turn_micros
        for part in range(1, PARTS):
            self._cluster.agenda.after(length * part // PARTS, self._check_leaders_stable, part)

    def _check_leaders_stable(self, part: int) -> None:
        terms = self._newest_terms()
        before = self._terms
        replaced = [group for group, term in terms.items() if term > before.get(group, term) + 1]
        if replaced:
            raise Violated(f"overload: Raft groups {replaced} changed leaders repeatedly although no node was down")
        sends = self._cluster.checker.oracle.sends.values()
        acknowledged = sum(send.answer is Answer.OK for send in sends)
        if part > 1 and acknowledged == self._acknowledged_count:
            raise Violated("overload: no record was acknowledged since the previous check")
        self._terms = before or terms
        self._acknowledged_count = acknowledged

    def _newest_terms(self) -> dict[GroupId, Term]:
        terms: dict[GroupId, Term] = {}
        for node_core in self._cluster.node_cores:
            for group_id, group in node_core.replicas.groups.items():
                terms[group_id] = max(group.node.term, terms.get(group_id, Term(0)))
        return terms
