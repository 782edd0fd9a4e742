"""Builds cluster snapshots for tests of diagnostics."""

from __future__ import annotations

from dataclasses import replace

from raftmq.health.assessment import ClusterSnapshot
from raftmq.health.merge_reports import Survey
from raftmq.health.types import (
    ClusterDescription,
    ClusterNodeDescription,
    ClusterVersion,
    NodeDescription,
    NodeLink,
    NodeView,
    PartitionDescription,
    Restraint,
    TopicDescription,
)

PARTITION = PartitionDescription(0, 7, 1, 4, (1, 2, 3), (1, 2, 3))
TOPIC = TopicDescription("orders", 1, (PARTITION,), 3, min_in_sync_replicas=2)


def nodes(**changes: object) -> tuple[ClusterNodeDescription, ...]:
    info = {node: NodeDescription(node, "h", 9400 + node, "", fenced=False) for node in (1, 2, 3)}
    made = [ClusterNodeDescription(info[node], 1, 0, 1, 3, controller_voter=True, disk="ample") for node in (1, 2, 3)]
    return tuple(replace(node, **changes) if node.info.node_id == 2 else node for node in made)  # type: ignore[arg-type]


def snapshot(
    *silent: int, topic: TopicDescription = TOPIC, heard: bool = False, restraints: tuple[Restraint, ...] = (),
    **changes: object,
) -> ClusterSnapshot:  # fmt: skip
    """Return a snapshot of three nodes, in which those in `silent` do not respond and `changes` apply to node 2."""
    cluster = ClusterDescription("c", "shop", nodes(**changes), 1, 3, (topic,), ClusterVersion(17, 17))
    up = [node for node in (1, 2, 3) if node not in silent]
    links = tuple(NodeLink(node, connected=heard or node in up, heard=heard or node in up) for node in (1, 2, 3))
    views = {
        node: replace(cluster, view=NodeView(node, "1", tuple(link for link in links if link.node_id != node), 5,
                                             restraints=restraints if node == 1 else ()))
        for node in up
    }  # fmt: skip
    survey = Survey(views, dict.fromkeys(silent, "no answer"), dict.fromkeys(up, ()) | dict.fromkeys(silent))
    return ClusterSnapshot(cluster, survey.replicas, {}, survey)
