"""Diagnostics for the cluster, a partition, a node or an operation: cause, evidence and next steps.

These are pure functions. Each reports the most severe cause that applies. No suggested step loses an acknowledged
record unless its text says so.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from shlex import quote

from raftmq.common.health.health import Level, Snapshot, count, duration, health, name_nodes
from raftmq.common.health.types import (
    ClusterNodeDescription,
    OperationDescription,
    PartitionDescription,
    TopicDescription,
)


@dataclass(slots=True)
class Explanation:
    level: Level
    cause: str
    evidence: list[str] = field(default_factory=list)
    steps: list[tuple[str, str]] = field(default_factory=list)
    """Pairs of advice and a command. The command is empty if there is none."""


# -- the cluster -------------------------------------------------------------------------------------------------------


def explain_cluster(snapshot: Snapshot) -> Explanation:
    state = health(snapshot)
    if state.level is Level.HEALTHY:
        return Explanation(state.level, f"the cluster works: {'; '.join(state.reasons)}")
    found = Explanation(state.level, state.reasons[0], list(state.reasons[1:]))
    for node in sorted({*snapshot.silent, *(pair[0] for pair in snapshot.lost)}):
        found.steps.append((f"see what is known of node {node}", f"raftmq explain node {node}"))
    cannot_be_written = (
        (topic, partition)
        for topic, partition in snapshot.partitions
        if partition.leader is None or 0 < len(partition.in_sync) < topic.min_in_sync_replicas
    )
    for topic, partition in cannot_be_written:
        name = f"{topic.name}/{partition.partition}"
        found.steps.append(
            (f"see why {name} does not work", f"raftmq explain partition {topic.name} {partition.partition}")
        )
        if len(found.steps) >= 5:
            break
    found.steps.append(("look at all nodes and partitions", "raftmq cluster status"))
    return found


# -- a partition -------------------------------------------------------------------------------------------------------


def explain_partition(snapshot: Snapshot, topic: TopicDescription, partition: PartitionDescription) -> Explanation:
    again = f"raftmq explain partition {topic.name} {partition.partition}"
    replicas, silent = partition.replicas, [node for node in partition.replicas if node in snapshot.silent]
    missing = [node for node in replicas if node not in partition.in_sync]
    evidence = [
        f"its replicas are on {name_nodes(replicas)}",
        f"in sync: {', '.join(map(str, partition.in_sync)) or 'not known'}; needed: {topic.min_in_sync_replicas}",
        *(f"node {node} does not answer: {snapshot.silent[node] or 'nobody hears it'}" for node in silent),
    ]
    to_start = [(f"start node {node}, or see what keeps it", f"raftmq explain node {node}") for node in silent]
    if partition.leader is None:
        if 2 * (len(replicas) - len(silent)) <= len(replicas):
            cause = f"it has no leader, because most of its replicas are down: {name_nodes(silent)}"
            lost = "if their disks are lost for good: see what is left, and what going on without them would lose"
            return Explanation(Level.UNAVAILABLE, cause, evidence, [*to_start, (lost, "raftmq cluster recover")])
        soon = [("look again in a few seconds", again)]
        return Explanation(Level.UNAVAILABLE, "it has no leader: an election is in progress", evidence, soon)
    evidence.insert(0, f"node {partition.leader} leads it, in term {partition.leader_epoch}")
    if 0 < len(partition.in_sync) < topic.min_in_sync_replicas:
        cause = (
            f"it takes no records: {count(len(partition.in_sync), 'replica')} in sync, "
            f"and the topic asks for {topic.min_in_sync_replicas}"
        )
        wait = ("nodes that are up catch up by themselves: look again in a few seconds", again)
        return Explanation(Level.UNAVAILABLE, cause, evidence, [*to_start, wait])
    for view in snapshot.views.values():
        for throttle in view.restraints:
            if throttle.topic == topic.name and partition.partition in throttle.partitions and throttle.refuses:
                look = [("see how far the group is", f"raftmq group describe {quote(throttle.group)}")]
                cause = f"its producers are held back: {throttle.cause}"
                return Explanation(Level.DEGRADED, cause, evidence, look if throttle.group else [])
    disks = {node.info.node_id: node.disk for node in snapshot.cluster.nodes}
    if disks.get(partition.leader) in ("low", "full"):
        cause = f"it takes no records: the disk of its leader, node {partition.leader}, is nearly full"
        steps = [
            ("make room there, or keep less", f"raftmq topic alter {topic.name} --help"),
            ("or let another node lead it", f"raftmq cluster transfer-leader {topic.name} -p {partition.partition}"),
        ]
        return Explanation(Level.UNAVAILABLE, cause, evidence, steps)
    if partition.in_sync and missing:
        cause = f"it works, with less in reserve: {name_nodes(missing)} not in sync"
        return Explanation(Level.DEGRADED, cause, evidence, to_start or [("look again in a few seconds", again)])
    return Explanation(
        Level.HEALTHY, f"it works: node {partition.leader} leads it, and all replicas are in sync", evidence
    )


# -- a node ------------------------------------------------------------------------------------------------------------


def explain_node(snapshot: Snapshot, number: int) -> Explanation | None:
    """Diagnose a node. Return None if there is no such node."""
    node = next((node for node in snapshot.cluster.nodes if node.info.node_id == number), None)
    view = snapshot.views.get(number)
    if node is None and view is None and number not in snapshot.silent:
        return None
    evidence = [] if node is None else _facts(node)
    if number in snapshot.silent:
        return _silent_node(snapshot, number, evidence)
    unready = snapshot.unready.get(number, ())
    if node is None:
        cause = f"it runs, and does not belong to the cluster: {'; '.join(unready) or 'it has yet to register'}"
        steps = [("if it is new: admit it", f"raftmq cluster add-node {number} --peer HOST:PEER_PORT")]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    cut = sorted({other for pair in snapshot.lost for other in pair if number in pair} - {number})
    if cut:
        cause = f"it and {name_nodes(cut)} do not reach each other, though all of them run"
        return Explanation(Level.DEGRADED, cause, evidence, [("look at the network and firewalls between them", "")])
    if node.disk in ("low", "full"):
        cause = f"its disk is {'nearly ' * (node.disk == 'low')}full: it takes no records"
        steps = [
            ("make room on its disk", ""),
            ("or keep records for a shorter time (removes the oldest)", "raftmq topic alter TOPIC retention=7d"),
        ]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    if view is not None and view.slow_sync_ms:
        cause = (
            f"its disk is slow: a sync takes {view.slow_sync_ms / 1000:.1f} s, and every acknowledgement waits for one"
        )
        steps = [
            ("look for other users of the disk, and in the system's log for errors of the device", ""),
            ("if it stays slow: move what the node holds to others", f"raftmq cluster drain {number}"),
        ]
        return Explanation(Level.DEGRADED, cause, [*unready, *evidence], steps)
    if unready:
        return Explanation(Level.DEGRADED, f"it does not serve clients well: {unready[0]}", [*unready[1:], *evidence])
    if view is not None and view.suspect:
        cause = "replicas of it may have lost synced data: they do not count until they have caught up"
        return Explanation(Level.DEGRADED, cause, evidence, [("wait: it catches up automatically", "")])
    if node.info.fenced:
        cause = "the controller has not heard it for a while: it gets no new leaderships until it does"
        return Explanation(Level.DEGRADED, cause, evidence, [("look at its log, and at how busy its machine is", "")])
    if node.leaving:
        cause = "it is drained: it holds nothing new"
        steps = [
            ("take it out for good", f"raftmq cluster remove-node {number}"),
            ("or take it back", f"raftmq cluster add-node {number}"),
        ]
        return Explanation(Level.HEALTHY, cause, evidence, steps)
    if not node.replicas and (snapshot.partitions or any(other.replicas for other in snapshot.cluster.nodes)):
        fill = [("give it its share of the replicas", "raftmq cluster balance")]
        return Explanation(Level.HEALTHY, "it works, and holds no replicas", evidence, fill)
    return Explanation(Level.HEALTHY, "it works", evidence)


def _facts(node: ClusterNodeDescription) -> list[str]:
    return [
        f"clients reach it at {node.info.host}:{node.info.port}",
        f"it leads {count(node.led_partitions, 'partition')} and holds {count(node.replicas, 'replica')}",
    ]


def _silent_node(snapshot: Snapshot, number: int, evidence: list[str]) -> Explanation:
    why = snapshot.silent[number]
    evidence = [*([f"asked, the answer was: {why}"] if why else []), *evidence]
    if number not in snapshot.away:
        cause = "it runs, and other nodes hear it, but it does not answer the node that you asked"
        return Explanation(Level.DEGRADED, cause, evidence, [("look at the network between the two", "")])
    disk = next((node.disk for node in snapshot.cluster.nodes if node.info.node_id == number), "")
    if disk in ("low", "full"):
        evidence.insert(
            0, f"its disk was {'nearly ' * (disk == 'low')}full when it was heard last: make room there first"
        )
    if snapshot.survey is not None and number in snapshot.survey.hanging:
        cause = "its process hangs: something accepts connections at its port for nodes, and answers nothing"
        steps = [
            ("end that process on its machine, as nothing else will: 'ss -ltnp' shows its number", "kill -9 PID"),
            ("then start it again with the disk that it has, where systemd runs it", "systemctl start raftmq"),
            ("if it hangs again: look in the system's log for errors of its disk", ""),
        ]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    steps = [
        ("start it again on its machine, where systemd runs it", "systemctl start raftmq"),
        ("or, where its cluster.yml is, as the user that it runs as", f"raftmq serve --node {number}"),
        ("if it ends at once, its last lines on stderr say why", ""),
        (
            "if only its disk is lost: give it an empty one, start it, and have the others fill it",
            f"raftmq cluster repair-node {number}",
        ),
        ("if it never comes back: move what it held to other nodes", f"raftmq cluster drain {number}"),
    ]
    return Explanation(Level.DEGRADED, "it is down, or cut off: no other node hears it", evidence, steps)


# -- an operation ------------------------------------------------------------------------------------------------------


def explain_operation(operation: OperationDescription, now_ms: int) -> Explanation:
    number, kind = operation.operation_id, operation.kind.replace("_", " ")
    done = operation.moves - operation.moves_left
    of = f"of node {operation.node_id}" if operation.node_id else "of the cluster"
    evidence = [f"{kind} {of}, begun {duration(max(0, now_ms - operation.started_ms))} ago"]
    if operation.moves:
        evidence.append(f"{done} of {count(operation.moves, 'replica')} moved")
    if operation.is_over:
        return Explanation(Level.HEALTHY, f"it is over ({operation.state}): {operation.reason or 'as asked'}", evidence)
    steps = [("it continues automatically: check again", f"raftmq explain operation {number}")]
    if operation.state == "running":
        steps.append(("or end it, and take back what can be", f"raftmq cluster operations cancel {number}"))
    return Explanation(
        Level.DEGRADED, f"it is {operation.state}: {operation.reason or 'replicas are moving'}", evidence, steps
    )
