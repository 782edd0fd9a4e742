"""The checks of the Helm chart's scripts that need no control plane."""

from __future__ import annotations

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
