"""Rolling upgrades and downgrades between an earlier release and this one."""

from __future__ import annotations

from typing import Any

from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_delay, wait_fixed

from raftmq.client.types import ClusterVersion
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.errors import ClusterTooOld
from raftmq.testing.chaos.fault_schema import Upgrade
from raftmq.testing.chaos.faults.base import Fault
from raftmq.testing.chaos.faults.processes import restart_gracefully

CALL_TIMEOUT_MS = 30_000
RETRY_PAUSE_S = 0.2


class UpgradeFault(Fault[Upgrade]):
    """Restarts nodes one at a time with another release, and optionally raises the cluster version.

    The proof is that every old process exits with status 0, that every new one runs, and that a raised cluster version
    is then in use. The evidence lists the nodes that reported an older cluster version than the others. Without an
    earlier release the nodes restart with this one, and the title says so.
    """

    @property
    def title(self) -> str:
        nodes = self.where or "all nodes"
        if self.run_context.launcher.previous_release is None:
            return f"restart {nodes} with the same release (an upgrade needs --previous-release)"
        verb = "upgrade" if self.plan.to == "current" else "downgrade"
        return f"{verb} {nodes}" + (" and raise the cluster version" if self.plan.raise_version else "")

    async def inject(self) -> None:
        run_context = self.run_context
        self.targets = run_context.nodes_among(self.plan.nodes)
        before = await self._cluster_version()
        rounds: list[dict[str, Any]] = []
        self.proof.evidence["rounds"] = rounds
        for node in self.targets:
            run_context.launcher.select_release(node, previous=self.plan.to == "previous")
            rounds.append(await restart_gracefully(run_context.processes, node))
            if rounds[-1]["by_itself"] and rounds[-1]["status"]:
                self.proof.violation = f"node {node} exited with status {rounds[-1]['status']}"
            if rounds[-1]["new_pid"] is None:
                self.proof.violation = f"node {node} exited after its restart with the {self.plan.to} release"
                return  # an operator would not take down another node
        after = await (self._raise_cluster_version() if self.plan.raise_version else self._cluster_version())
        self.proof.evidence |= {"cluster_version": [before.version, after.version], "nodes_behind": list(after.behind)}
        self.proof.fired = all(round_["by_itself"] and round_["status"] == 0 for round_ in rounds)
        if self.plan.raise_version and after.version < CLUSTER_VERSION:
            self.proof.fired = False

    async def _raise_cluster_version(self) -> ClusterVersion:
        """Raise the cluster version, and return it as the controller reports it.

        A restarted node can be ready before the controller has learned its new release, so ClusterTooOld is retried.
        """
        retrying = AsyncRetrying(
            retry=retry_if_exception_type(ClusterTooOld),
            wait=wait_fixed(RETRY_PAUSE_S),
            stop=stop_after_delay(CALL_TIMEOUT_MS / 1000),
            reraise=True,
        )
        return await retrying(self.run_context.admin.cluster.raise_version, CLUSTER_VERSION, timeout_ms=CALL_TIMEOUT_MS)

    async def _cluster_version(self) -> ClusterVersion:
        return (await self.run_context.admin.cluster.describe(timeout_ms=CALL_TIMEOUT_MS)).version

    async def heal(self) -> None:
        await self.restart_exited_targets()
