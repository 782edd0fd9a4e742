"""Formats the state of a cluster: first its health, then tables of nodes and partitions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.commands.operations.cluster_operations import upgrade_hold_message
from raftmq.client.types import (
    ClusterNodeDescription,
    ClusterVersion,
    PartitionDescription,
    ReplicaDescription,
    TopicDescription,
)
from raftmq.health.assessment import ClusterSnapshot as ClusterSnapshot
from raftmq.health.assessment import Health as Health
from raftmq.health.assessment import Level as Level
from raftmq.health.assessment import NodeState, client_certificates, format_numbers, warnings
from raftmq.health.assessment import health as health
from raftmq.health.assessment import unready_reasons as unready_reasons
from raftmq.health.tls_migration import missing_acl_rules, progress

_NEW_CLUSTER = 1
"""A copy of the value in ``metadata.feature_gates``, which commands do not import because it needs the server."""
_COLOURS = {Level.HEALTHY: "green", Level.DEGRADED: "yellow", Level.UNAVAILABLE: "red"}
_NODE_STATES = {
    NodeState.UP: "[green]up[/]",
    NodeState.DOWN: "[red]no answer[/]",
    NodeState.UNREACHABLE: "[yellow]running, no answer[/]",
    NodeState.FENCED: "[yellow]fenced[/]",
    NodeState.DRAINING: "[yellow]draining[/]",
    NodeState.DRAINED: "[yellow]drained[/]",
    NodeState.NOT_A_MEMBER: "[yellow]not a member[/]",
}


def render(snapshot: ClusterSnapshot, *, by_process: bool = False) -> RenderableType:
    """Format the status with one row for each host or, with `by_process`, for each process."""
    cluster = snapshot.cluster
    state = health(snapshot)
    colour = f"bold {_COLOURS[state.level]}"
    # The worst reason comes first, for an operator whom an alert has woken; the other reasons follow as a list.
    health_lines = [str(state)] if state.level is Level.HEALTHY else [f"{state.level.value}: {state.reasons[0]}"]
    health_lines += () if state.level is Level.HEALTHY else [f"  - {reason}" for reason in state.reasons[1:]]
    parts: list[RenderableType] = [Text("\n".join(health_lines), style=colour)]
    if line := version_line(cluster.version, cluster.nodes):
        parts.append(Text(line))
    parts += [Text(line) for line in warnings(snapshot)]
    if move := progress(snapshot.node_views):
        parts.append(Text(str(move)))
    parts.append(Text())
    hosts = snapshot.hosts.values()
    groups = [[process] for host in hosts for process in host] if by_process else hosts
    rows = [_node_row(snapshot, processes) for processes in groups]
    outsiders = sorted({*snapshot.silent, *snapshot.node_views} - {node.info.node_id for node in cluster.nodes})
    rows += [
        (node, *("-",) * 2, _NODE_STATES[snapshot.node_state(node)], *("-",) * 5, _format_version(snapshot, node))
        for node in outsiders
    ]
    parts.append(output.table(f"cluster {cluster.name}", NODE_COLUMNS, rows, markup=True))
    if cluster.topics:
        parts.append(Text())
        partition_rows = (
            partition_row(topic, partition, snapshot) for topic in cluster.topics for partition in topic.partitions
        )
        parts.append(output.table("partitions", PARTITION_COLUMNS, partition_rows, markup=True))
    return Group(*parts)


NODE_COLUMNS = (
    "#node", "clients", "rack", "state", "controller", "#leads", "#replicas", "#boot", "disk", "version",
)  # fmt: skip


def _node_row(snapshot: ClusterSnapshot, processes: Sequence[ClusterNodeDescription]) -> tuple[object, ...]:
    """Return the row for one process, or for all processes of a host."""
    node = processes[0]
    number = node.info.node_id
    is_controller = any(process.info.node_id == snapshot.cluster.controller for process in processes)
    if is_controller:
        role = "leader"
    elif any(process.controller_voter for process in processes):
        role = "voter"
    else:
        role = "learner"
    return (
        number,
        f"{node.info.host}:{node.info.port}",
        escape(node.info.rack) or "-",
        _host_state([_NODE_STATES[snapshot.node_state(process.info.node_id)] for process in processes]),
        role,
        sum(process.led_partitions for process in processes),
        sum(process.replicas for process in processes),
        node.boot_count,
        _format_disk_level(node.disk),
        _format_version(snapshot, number),
    )


def _format_version(snapshot: ClusterSnapshot, node: int) -> str:
    """Return the version of raftmq that a node reports. To fit 80 columns, a development build has only its hash."""
    if node not in snapshot.node_views:
        return "?"
    release, _, build = snapshot.node_views[node].software_version.partition("+")
    return escape(build.rpartition(".")[2] or release)


def version_line(version: ClusterVersion, nodes: Sequence[ClusterNodeDescription]) -> str:
    """Format the cluster version for the status output, with the nodes that an upgrade is waiting for.

    The line also says whether nodes can still be rolled back. It is empty for a cluster that was just formed, which
    will use the newest version in a moment.
    """
    if version.version == _NEW_CLUSTER and not (version.behind or version.unheard or version.hold):
        return ""
    max_versions = {node.info.node_id: node.max_cluster_version for node in nodes}
    waits = [
        *(f"node {number} (supports {max_versions[number]})" for number in version.behind if number in max_versions),
        *(f"node {number} (not registered yet)" for number in version.unheard),
    ]
    line = f"cluster version {version.version}"
    if version.hold is not None:
        return f"{line}; {upgrade_hold_message(version.hold)}"
    if version.newest > version.version:
        waits_for = f"version {version.newest} waits for {', '.join(waits) or 'the controller'}"
        return f"{line}; {waits_for}; until it is enabled, nodes can be rolled back by one release"
    return f"{line}; the next version would wait for {', '.join(waits)}" if waits else line


PARTITION_COLUMNS = ("topic", "#partition", "#leader", "#epoch", "replicas", "in sync", "out of sync", "lag (entries)")


def partition_row(
    topic: TopicDescription, partition: PartitionDescription, snapshot: ClusterSnapshot
) -> tuple[object, ...]:
    returning = [
        (node, word)
        for node in partition.replicas
        if (word := snapshot.out_of_sync_reason(topic.name, partition, node))
    ]
    lags = ((node, snapshot.lag(topic.name, partition.partition, node)) for node in partition.replicas)
    return (
        escape(topic.name),
        partition.partition,
        "[red]none[/]" if partition.leader is None else partition.leader,
        partition.leader_epoch,
        format_numbers(partition.replicas),
        format_numbers(tuple(node for node in partition.in_sync if node not in dict(returning))) or "?",
        ", ".join(f"[yellow]{node}: {word}[/]" for node, word in returning) or "-",
        ", ".join(f"{node}: {lag:,}" for node, lag in lags if lag) or "0",
    )


def as_json(snapshot: ClusterSnapshot) -> dict[str, object]:
    """Describe the cluster's status for ``--json``. ``replicas`` is null for a node that did not answer."""
    state = health(snapshot)
    return {
        "health": state.level.value,
        "reasons": list(state.reasons),
        "silent": {str(node): why for node, why in snapshot.silent.items()},
        "node_states": {
            str(node.info.node_id): snapshot.node_state(node.info.node_id).value for node in snapshot.cluster.nodes
        },
        "lost_links": [] if snapshot.survey is None else [list(pair) for pair in snapshot.survey.lost],
        **asdict(snapshot.cluster),
        "open_nodes": sorted(node for node, view in snapshot.node_views.items() if view.open),
        "moving_to_tls": None if (move := progress(snapshot.node_views)) is None else asdict(move),
        "missing_rules": [asdict(rule) for rule in missing_acl_rules(snapshot.node_views)],
        "certificates": {
            str(node): view.certificate_expires.isoformat()
            for node, view in snapshot.node_views.items()
            if view.certificate_expires is not None
        },
        "client_certificates": {user: expires.isoformat() for user, expires in client_certificates(snapshot).items()},
        "warnings": warnings(snapshot),
        "saturated_nodes": {
            str(node): asdict(view.saturation)
            for node, view in snapshot.node_views.items()
            if view.saturation is not None
        },
        "replicas": {
            str(node): None if replicas is None else [_replica_as_json(replica) for replica in replicas]
            for node, replicas in snapshot.replicas.items()
        },
    }


def _replica_as_json(replica: ReplicaDescription) -> dict[str, object]:
    lag = {str(node): entries for node, entries in replica.lag.items()}
    return {**asdict(replica), "lag": lag, "chain_hash": replica.chain_hash.hex()}


def _host_state(states: Sequence[str]) -> str:
    """Summarize the states of a host's processes, such as "3 up, 1 no answer"."""
    counts = Counter(states)
    if len(counts) > 1:
        return ", ".join(f"{processes} {state}" for state, processes in counts.items())
    return states[0] if len(states) == 1 else f"{states[0]} ({len(states)} processes)"


def _format_disk_level(level: str) -> str:
    return {"ample": "ok", "low": "[yellow]low[/]", "full": "[red]full[/]"}.get(level, level or "?")
