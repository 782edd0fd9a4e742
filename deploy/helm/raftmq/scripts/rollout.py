"""Restarts the pods whose template has changed, one at a time, and ends when all pods are up to date and ready.

A StatefulSet whose pods start in parallel cannot do this safely. Its rolling update waits only for the pods with higher
ordinals, so it stops a pod although a lower one is down.
"""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any

import kubernetes_api as api
import membership

from raftmq.errors import RaftmqError

POLL_S = 2
OUTAGE_S = 30
"""How long all pods must have been unready before they count as broken, and not as electing a controller."""


@dataclass(frozen=True)
class Pod:
    """A pod of the StatefulSet. The defaults describe one that is missing or terminating."""

    node: int
    uid: str = ""
    is_outdated: bool = False
    is_running: bool = False
    is_ready: bool = False
    since_s: float = 0
    """How long it has been ready, or unready."""


def read_pod(release: str, node: int, revision: str) -> Pod:
    pod = api.call("GET", api.pod(release, node))
    if pod is None or "deletionTimestamp" in pod["metadata"]:
        return Pod(node)
    status = pod["status"]
    ready: Any = next((one for one in status.get("conditions", ()) if one["type"] == "Ready"), {})
    since = datetime.fromisoformat(ready.get("lastTransitionTime") or pod["metadata"]["creationTimestamp"])
    is_ready = ready.get("status") == "True"
    return Pod(
        node,
        pod["metadata"]["uid"],
        is_outdated=pod["metadata"]["labels"]["controller-revision-hash"] != revision,
        is_running=is_ready or any("running" in one.get("state", {}) for one in status.get("containerStatuses", ())),
        is_ready=is_ready,
        since_s=(datetime.now(UTC) - since).total_seconds(),
    )


def unavailable(pods: Sequence[Pod], min_ready_s: float) -> list[Pod]:
    return [pod for pod in pods if not pod.is_ready or pod.since_s < min_ready_s]


def next_to_restart(pods: Sequence[Pod], min_ready_s: float, others_are_in_sync: Callable[[int], bool]) -> Pod | None:
    """Return an outdated pod whose restart costs no majority, or None.

    While all pods are ready, every replica is in sync. An unready pod is restarted too, because the change may be what
    repairs it. But only one of several lagging nodes is unready, so the cluster must confirm that the others can do
    without it.
    """
    waiting_for = unavailable(pods, min_ready_s)
    is_outage = not any(pod.is_ready for pod in pods) and all(
        pod.since_s >= OUTAGE_S for pod in pods if pod.is_outdated
    )
    for pod in reversed(pods):
        if pod.is_outdated and (
            not waiting_for
            or not pod.is_running
            or is_outage
            or (waiting_for == [pod] and not pod.is_ready and others_are_in_sync(pod.node))
        ):
            return pod
    return None


def _others_are_in_sync(node: int) -> bool:
    try:
        return asyncio.run(membership.are_others_in_sync(node))
    except RaftmqError:
        return False


def restart(release: str, pod: Pod) -> None:
    """Stop a pod, unless it has been replaced. A ready one is evicted, so that the drain of a machine, which obeys the
    same disruption budget, cannot stop another at the same moment."""
    path, options = api.pod(release, pod.node), {"preconditions": {"uid": pod.uid}}
    overtaken = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS)
    if pod.is_ready:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": path.rpartition("/")[2]}}
        api.call("POST", f"{path}/eviction", eviction | {"deleteOptions": options}, tolerated=overtaken)
    else:
        api.call("DELETE", path, options, tolerated=overtaken)


def step(release: str) -> str:
    """Restart a pod if that is due, and return what is going on, or "" if nothing is left to do."""
    members = api.call("GET", api.stateful_set(release))
    if members is None or members["status"].get("observedGeneration", 0) < members["metadata"]["generation"]:
        return "waiting for the StatefulSet"
    revision, min_ready_s = members["status"]["updateRevision"], members["spec"].get("minReadySeconds", 0)
    pods = [read_pod(release, node, revision) for node in range(1, members["spec"]["replicas"] + 1)]
    if pod := next_to_restart(pods, min_ready_s, _others_are_in_sync):
        restart(release, pod)
        return f"restarting {release}-{pod.node - 1}"
    names = ", ".join(f"{release}-{pod.node - 1}" for pod in unavailable(pods, min_ready_s))
    return names and f"waiting for {names} to be ready"


def main() -> None:
    reported = ""
    while state := step(os.environ["RELEASE"]):
        if state != reported:
            print(reported := state)
        time.sleep(POLL_S)
    print("all pods are up to date and ready")


if __name__ == "__main__":
    main()
