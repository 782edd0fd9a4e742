"""A Helm release on a test's control plane."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from typing import Any

from tests.integration.containers.runtime import DEPLOY, wait_until
from tests.integration.kubernetes.control_plane import ControlPlane

CHART = DEPLOY / "helm" / "raftmq"
WAIT = ("--wait", "--wait-for-jobs", "--timeout=5m")
ORDERS = [f"order {number}" for number in range(60)]


class Release:
    """The name must contain "raftmq", so that it is also the name of the StatefulSet."""

    def __init__(self, plane: ControlPlane, name: str) -> None:
        self.plane = plane
        self.name = name

    def install(
        self, *values: str, options: tuple[str, ...] = WAIT, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Run the manual's command, which also repeats an installation that has failed."""
        values = ("image.repository=raftmq", "image.tag=1", "minReadySeconds=0", *values)
        options = (*options, *(f"--set={one}" for one in values))
        return self.plane.helm("upgrade", "--install", self.name, CHART, *options, check=check)

    def upgrade(self, *values: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        options = ("--reuse-values", *WAIT, *(f"--set={one}" for one in values))
        return self.plane.helm("upgrade", self.name, CHART, *options, check=check)

    def uninstall(self) -> None:
        self.plane.helm("uninstall", self.name, "--wait")

    def delete_stateful_set(self) -> None:
        """Leave the pods without their StatefulSet, as an interrupted growth of the volumes does."""
        self.plane.kubectl("delete", "statefulset", self.name, "--cascade=orphan")

    def raftmq(self, *arguments: str, text: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.plane.execute(f"{self.name}-0", "raftmq", *arguments, text=text, check=check)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        wait_until(condition, self.plane.folder)

    def pods(self, part: str = "raftmq") -> dict[str, Any]:
        selector = f"--selector=app.kubernetes.io/name={part},app.kubernetes.io/instance={self.name}"
        return {pod["metadata"]["name"]: pod for pod in self.plane.get("pods", selector)["items"]}

    def pod_ids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def claims(self) -> dict[str, str]:
        """Return the requested size of each volume."""
        claims = self.plane.get("pvc", f"--selector=app.kubernetes.io/instance={self.name}")["items"]
        return {claim["metadata"]["name"]: claim["spec"]["resources"]["requests"]["storage"] for claim in claims}

    def healthy_nodes(self) -> dict[int, Any]:
        """Wait until the cluster is healthy, and return its nodes by id."""
        answers = []

        def is_healthy() -> bool:
            answers.append(self.raftmq("cluster", "status", "--json", check=False))
            return answers[-1].returncode == 0

        self.wait_until(is_healthy)
        return {node["info"]["node_id"]: node for node in json.loads(answers[-1].stdout)["nodes"]}

    def replace_volume(self, node: int) -> None:
        pod = f"{self.name}-{node - 1}"
        self.plane.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
        self.plane.kubectl("delete", "pod", pod)
        self.wait_until(lambda: "with another disk" in self.plane.log(pod))
        self.raftmq("cluster", "repair-node", str(node))

    def write_orders(self) -> None:
        self.raftmq("topic", "create", "orders", "--partitions=4")
        self.raftmq("produce", "orders", text="".join(f"{order}\n" for order in ORDERS))

    def has_orders(self) -> bool:
        consumed = self.raftmq("consume", "orders", "--from=earliest", check=False)
        return sorted(consumed.stdout.splitlines()) == sorted(ORDERS)
