"""The checks of the Helm chart's scripts that need no control plane."""

from __future__ import annotations

import importlib
import runpy
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.client.types import NodeDescription, TopicDescription
from tools import helm_schema

check_remaining_nodes = runpy.run_path(str(helm_schema.FILE.parent / "scripts/membership.py"))["check_remaining_nodes"]


def five_hosts(*, down: int = 0, drained: int = 0, replicas: int = 3) -> Any:
    """Describe the nodes 1 to 5, with the additional processes 101 to 105, and one topic."""
    parents = dict.fromkeys(range(1, 6), 0) | {100 + host: host for host in range(1, 6)}
    nodes = [
        SimpleNamespace(info=NodeDescription(node, "", 0, "", node == down, parent), leaving=node == drained)
        for node, parent in parents.items()
    ]
    return SimpleNamespace(nodes=nodes, topics=[TopicDescription("orders", 1, (), replicas)])


@pytest.mark.parametrize(
    ("cluster", "last", "reason"),
    [
        (five_hosts(), 2, "quorum"),
        (five_hosts(drained=1), 3, "quorum"),
        (five_hosts(replicas=4), 3, "orders"),
        (five_hosts(down=2), 3, "node 2"),
        (five_hosts(down=102), 3, "node 102"),
    ],
)
def test_scaling_down_is_refused_if_a_drain_could_not_finish(cluster: Any, last: int, reason: str) -> None:
    with pytest.raises(SystemExit) as error:
        check_remaining_nodes(cluster, last)
    assert reason in str(error.value)


@pytest.mark.parametrize(
    ("cluster", "last"),
    [(five_hosts(replicas=4), 4), (five_hosts(down=5), 3), (five_hosts(drained=4), 3), (five_hosts(down=2), 5)],
)
def test_scaling_down_is_allowed_if_the_remaining_nodes_can_take_over(cluster: Any, last: int) -> None:
    assert check_remaining_nodes(cluster, last) is None


@pytest.mark.parametrize(
    ("states", "lagging", "restarted"),
    [
        ("ready ready ready", False, 3),
        ("ready ready new-ready", False, 2),
        ("ready ready new-starting", False, None),
        ("ready ready new-recent", False, None),
        ("new-crashed ready ready", False, None),
        ("missing ready ready", False, None),
        ("crashed ready ready", True, 1),
        ("unready ready ready", False, 1),
        ("unready ready ready", True, None),
        ("unready unready ready", False, None),
        ("unready unready new-starting", True, 2),
        ("starting starting starting", False, None),
        ("new-ready new-ready new-ready", False, None),
    ],
)
def test_rollout_restarts_a_pod_only_if_that_costs_no_majority(
    monkeypatch: pytest.MonkeyPatch, states: str, lagging: bool, restarted: int | None
) -> None:
    """A pod is outdated unless it is "new". `lagging` says whether a ready pod has a replica that is not in sync."""
    monkeypatch.syspath_prepend(helm_schema.FILE.parent / "scripts")
    rollout = importlib.import_module("rollout")

    def pod(node: int, word: str) -> Any:
        state = word.removeprefix("new-")
        return rollout.Pod(
            node,
            is_outdated=state == word != "missing",
            is_running=state not in ("crashed", "missing"),
            is_ready=state in ("ready", "recent"),
            since_s=5 if state in ("starting", "recent") else 600,
        )

    pods = [pod(node, word) for node, word in enumerate(states.split(), start=1)]
    chosen = rollout.next_to_restart(pods, 30, lambda _: not lagging)
    assert (chosen and chosen.node) == restarted


def test_chart_of_the_previous_release_loses_its_stateful_set_but_keeps_its_pods(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Helm could not change the update strategy in place."""
    monkeypatch.syspath_prepend(helm_schema.FILE.parent / "scripts")
    monkeypatch.setenv("RELEASE", "raftmq")
    monkeypatch.setenv("VOLUME_SIZE", "1Gi")
    prepare = importlib.import_module("prepare")
    calls = []
    monkeypatch.setattr(prepare.api, "call", lambda method, _, body=None: calls.append((method, body)))
    claim = {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}
    for strategy, deletions in (("OnDelete", 0), ("RollingUpdate", 1)):
        running = {"spec": {"replicas": 3, "updateStrategy": {"type": strategy}, "volumeClaimTemplates": [claim]}}
        prepare.change_stateful_set(SimpleNamespace(nodes=[1, 2, 3]), running)
        assert calls.count(("DELETE", {"propagationPolicy": "Orphan"})) == deletions
    with pytest.raises(SystemExit, match="upgrade the chart first"):
        prepare.change_stateful_set(SimpleNamespace(nodes=[1, 2]), running)
