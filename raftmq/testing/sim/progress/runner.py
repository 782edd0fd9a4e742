"""Freezes graphs of links, and requires that every sender and every reader gets on meanwhile."""

from __future__ import annotations

from collections.abc import Iterable, Sized
from dataclasses import dataclass
from random import Random

from raftmq.testing.history.connected_nodes import Link
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.progress.clients import APPLICATIONS, Application
from raftmq.testing.sim.progress.link_graphs import draw_cuts
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.network import CutMode

WAIT_TIMEOUTS = 10
"""No client may go without an acknowledgement, or without a new message, for more than this many election timeouts."""
FROZEN_TIMEOUTS = WAIT_TIMEOUTS + 4
SAMPLE_MICROS = 100_000
START_MICROS = 60_000_000
DRAIN_MICROS = 120_000_000
"""A message whose delivery was lost waits for its lease to end."""


@dataclass(slots=True)
class _ClientProgress:
    """Notes when a client's set of `messages` last grew."""

    application: Application
    role: str
    messages: Sized
    grew_at: int
    count: int = 0


class ProgressRun:
    """Runs an application of each protocol at each node."""

    def __init__(self, cluster: SimCluster) -> None:
        self.longest_wait_micros = 0
        self._cluster = cluster
        self._rng = Random(f"link graphs {cluster.plan.seed}")
        self._applications = [create(cluster, node) for create in APPLICATIONS for node in cluster.nodes]
        self._rng.shuffle(self._applications)  # This decides which nodes lead their topics.
        self._client_progress: list[_ClientProgress] = []

    def start(self) -> None:
        """Start the applications, and wait until each has read a message."""
        cluster = self._cluster
        for application in self._applications:
            created = cluster.spawn(application.process, application.create())
            cluster.expect(START_MICROS, created.done, f"{application.name} was not created")
        for application in self._applications:
            cluster.spawn(application.process, application.run())
        cluster.expect_well(
            START_MICROS,
            lambda: ", ".join(application.name for application in self._applications if not application.tally.read),
            "without any fault, clients have read nothing",
        )
        for application in self._applications:
            self._client_progress.append(
                _ClientProgress(application, "sender", application.tally.acknowledged, cluster.agenda.now)
            )
            self._client_progress.append(
                _ClientProgress(application, "reader", application.tally.read, cluster.agenda.now)
            )

    def run_with_random_cuts(self) -> None:
        cluster = self._cluster
        replicas = [replica for core in cluster.node_cores for replica in core.replicas.groups.values()]
        groups = [[voter.node for voter in replica.voters()] for replica in replicas]
        self.freeze(draw_cuts(self._rng, list(cluster.nodes), groups), self._rng.choice(list(CutMode)))

    def freeze(self, cuts: Iterable[Link], how: CutMode) -> None:
        """Run for a while with exactly these links cut. Raises Violated if a client waits too long."""
        cluster = self._cluster
        wanted = sorted(cuts)
        cluster.trace_event("faults", f"the links {wanted} stay cut: {how.value}")
        for link in cluster.network.cuts:
            if link not in wanted:
                cluster.network.heal(*link)
        for link in wanted:
            if not cluster.network.find_cut(*link):
                cluster.network.cut(*link, how)
        for _ in range(FROZEN_TIMEOUTS * cluster.plan.election_ms * 1000 // SAMPLE_MICROS):
            cluster.run(SAMPLE_MICROS)
            for watch in self._client_progress:
                self._check_client_progress(watch)
        cluster.checker.states["link graphs frozen"] += 1

    def _check_client_progress(self, watch: _ClientProgress) -> None:
        now = self._cluster.agenda.now
        if len(watch.messages) > watch.count:
            watch.count = len(watch.messages)
            watch.grew_at = now
        self.longest_wait_micros = max(self.longest_wait_micros, now - watch.grew_at)
        if now - watch.grew_at > WAIT_TIMEOUTS * self._cluster.plan.election_ms * 1000:
            raise Violated(
                f"progress: the {watch.role} of {watch.application.name} has made no progress for {WAIT_TIMEOUTS} "
                f"election timeouts, although a majority is connected. Last error: {watch.application.last_error}"
            )

    def finish(self) -> None:
        """Require that every acknowledged message is read, with the links still cut, and stop the applications."""
        for application in self._applications:
            application.is_sending = False
        self._cluster.expect_well(DRAIN_MICROS, self._describe_unread, "acknowledged messages were never read")
        for application in self._applications:
            application.process.kill()

    def _describe_unread(self) -> str:
        for application in self._applications:
            if unread := application.tally.acknowledged - application.tally.read:
                return f"{sorted(unread)} of {application.name}"
        return ""
