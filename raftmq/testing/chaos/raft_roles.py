"""Determines each node's Raft role from its log, to choose the targets of faults and to verify what they hit.

A node logs the start and end of each of its leaderships. Reading these logs needs no response from the node, so the
result is current even if the machine is too busy for requests. Raft allows one leader per term, so a node is the leader
if its log shows an open leadership and no log shows a later term. Log timestamps are not used, because faults change
the nodes' clocks.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

from pydantic import BaseModel

from raftmq.common.ids import NodeId
from raftmq.testing.chaos.cluster_monitor import Observer
from raftmq.testing.chaos.fault_schema import Role
from raftmq.testing.chaos.log_tail import LogTail
from raftmq.testing.cluster_launcher import NodeProcesses
from raftmq.testing.history.jsonl_recorder import Recorder

CONTROLLER = "/0"
"""The name of the controller's Raft group among the partitions."""

_EVENT = re.compile(r"event='(starting|leadership began|leadership ended)'(?:.*? group=(\d+) term=(\d+))?")


class Leadership(BaseModel):
    """A snapshot of which nodes claim to lead or follow one partition, according to their logs."""

    partition: str
    latest_term: int = 0
    """The highest term that any node has led."""
    leading: dict[int, int] = {}
    """The term of each running node whose log shows an open leadership."""
    replicas: list[int] = []
    """The running nodes that have reported a replica of the partition since they started."""

    @property
    def leader(self) -> NodeId | None:
        return next((NodeId(node) for node, term in self.leading.items() if term == self.latest_term), None)

    def __str__(self) -> str:
        if self.leader is None:
            return f"{self.group} had no leader"
        return f"node {self.leader} led {self.group} in term {self.latest_term}"

    @property
    def group(self) -> str:
        return "the controller" if self.partition == CONTROLLER else self.partition

    @property
    def followers(self) -> list[NodeId]:
        """The replicas that do not claim to lead. A partition without a leader has no followers."""
        return [NodeId(node) for node in self.replicas if node not in self.leading and self.leader is not None]


class RoleProof(BaseModel):
    """The nodes that a fault hit, with the log evidence of their Raft role at that moment."""

    role: Role
    nodes: list[int]
    seen: Leadership

    def why_role_unconfirmed(self) -> str:
        """Return why the nodes' logs do not confirm the targeted role, or an empty string if they do."""
        seen = self.seen
        hit = ", ".join(map(str, self.nodes))
        if seen.leader is None:
            return f"{seen} when node {hit} was hit"
        if self.role == "follower":
            is_follower = bool(self.nodes) and set(self.nodes) <= set(seen.followers)
            return "" if is_follower else f"node {hit} was not a follower of {seen.group} when it was hit"
        if seen.leader not in self.nodes:
            return f"node {hit} was hit, but {seen}"
        return ""


class RoleTracker:
    """Tracks the nodes' Raft roles by tailing their log files. All methods are synchronous, so a fault can act on a
    result before it is stale."""

    def __init__(self, processes: NodeProcesses, observer: Observer) -> None:
        self._processes = processes
        self._observer = observer
        self._log_tails = {node: LogTail(processes.log_file(node)) for node in processes.nodes}
        self._led_terms_by_node: dict[NodeId, dict[int, int]] = {node: {} for node in processes.nodes}
        """The term of each open leadership, by node and Raft group."""
        self._pids: dict[NodeId, int] = {}
        """The process that wrote the latest lines of each log."""
        self._latest_terms: defaultdict[int, int] = defaultdict(int)
        self._unrecorded_leaderships: list[tuple[int, int, NodeId]] = []

    def record_terms(self, recorder: Recorder) -> None:
        """Add the leaderships that the nodes have logged since the last call to the history."""
        self._read(self._log_tails)
        for term, group, node in sorted(self._unrecorded_leaderships):
            recorder.write("term", node=node, group=group, term=term)
        self._unrecorded_leaderships.clear()

    def current_leadership(self, partition: str) -> Leadership:
        """Return the current leadership of a partition, which is named as in ``orders/0``."""
        self._read(self._log_tails)
        group = self._observer.groups.get(partition)
        if group is None:
            return Leadership(partition=partition)
        running = {node: pid for node in self._log_tails if (pid := self._processes.pid(node)) is not None}
        return Leadership(
            partition=partition,
            latest_term=self._latest_terms[group],
            leading={
                node: self._led_terms_by_node[node][group]
                for node, pid in running.items()
                if group in self._led_terms_by_node[node] and self._pids.get(node) == pid
            },
            replicas=[node for node, pid in running.items() if self._observer.holds(node, pid, partition)],
        )

    def leadership_at_stop(self, before: Leadership, nodes: Iterable[NodeId]) -> Leadership:
        """Update the leadership snapshot `before` from the last log lines of `nodes`, which were killed or paused right
        after the snapshot was taken.

        Their logs end at the moment of the fault. Newer lines of other nodes are ignored, because they may already show
        the election that the fault caused.
        """
        group = self._observer.groups[before.partition]
        leading = dict(before.leading)
        for node in nodes:
            self._read([node])
            leading.pop(node, None)
            if group in self._led_terms_by_node[node]:
                leading[node] = self._led_terms_by_node[node][group]
        latest_term = max([before.latest_term, *leading.values()])
        return before.model_copy(update={"leading": leading, "latest_term": latest_term})

    def _read(self, nodes: Iterable[NodeId]) -> None:
        for node in nodes:
            for line in self._log_tails[node].new_lines():
                if match := _EVENT.search(line):
                    self._apply_log_event(node, match)

    def _apply_log_event(self, node: NodeId, match: re.Match[str]) -> None:
        if match[1] == "starting":
            self._led_terms_by_node[node].clear()
            if pid := re.search(r" pid=(\d+)", match.string):
                self._pids[node] = int(pid[1])
        elif match[2] is not None:
            group = int(match[2])
            term = int(match[3])
            if match[1] == "leadership ended":
                self._led_terms_by_node[node].pop(group, None)
            else:
                self._led_terms_by_node[node][group] = term
                self._unrecorded_leaderships.append((term, group, node))
                self._latest_terms[group] = max(self._latest_terms[group], term)
