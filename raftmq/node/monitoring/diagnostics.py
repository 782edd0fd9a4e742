"""Diagnostics for the cluster, a partition, a node or a cluster operation (such as a node drain): cause, evidence and
next steps.

These are pure functions. Each reports the most severe cause that applies. A suggested command never deletes,
acknowledges or skips a committed message, because operators may run it without checking.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from shlex import quote
from typing import Literal

from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees
from raftmq.common.durations import describe_duration
from raftmq.common.releases import describe_outdated_nodes
from raftmq.health import saturation
from raftmq.health.assessment import (
    NOT_IN_CLUSTER,
    SILENT_CAUSES,
    ClusterSnapshot,
    Level,
    count,
    findings,
    format_node_list,
    health,
)
from raftmq.health.problems import Problem, unready_problem
from raftmq.health.types import (
    ClusterNodeDescription,
    OperationDescription,
    PartitionDescription,
    Saturation,
    TopicDescription,
)
from raftmq.node.monitoring.runbooks import PAGES

Subject = Literal["cluster"] | int | tuple[str, int]
"""The whole cluster, a node's id, or a topic and a partition."""

_CHECK_NETWORK = "check the network and firewalls between the nodes, also with large packets", "ping -M do -s 1472 HOST"


@dataclass(slots=True)
class Explanation:
    level: Level
    cause: str
    evidence: list[str] = field(default_factory=list)
    steps: list[tuple[str, str]] = field(default_factory=list)
    """Pairs of advice and a command. The command is empty if there is none."""
    kind: Problem | None = None

    def __post_init__(self) -> None:
        assert (self.kind is None) == (self.level is Level.HEALTHY), "every problem has a kind"


def degraded(kind: Problem, cause: str, evidence: Iterable[str], steps: Iterable[tuple[str, str]] = ()) -> Explanation:
    return Explanation(Level.DEGRADED, cause, list(evidence), list(steps), kind)


def unavailable(kind: Problem, cause: str, evidence: Iterable[str], steps: Iterable[tuple[str, str]]) -> Explanation:
    return Explanation(Level.UNAVAILABLE, cause, list(evidence), list(steps), kind)


def warn_of_partial_view(explanation: Explanation, node: int) -> None:
    """Add that `node`, which gives the explanation, is cut off. A recovery on its word could split the cluster."""
    explanation.evidence.insert(
        0, f"this is the view of node {node}, which reaches no majority: the others may run behind a network partition"
    )
    explanation.steps.insert(0, ("first ask every node whether it is running", "raftmq cluster status"))


def link_runbook(explanation: Explanation) -> None:
    """Add a last step that names the manual's page for the problem, if there is a problem."""
    if explanation.kind is not None:
        explanation.steps.append((f"see {PAGES[explanation.kind]} in the manual", ""))


def explain_subject(snapshot: ClusterSnapshot, subject: Subject) -> Explanation | None:
    """Diagnose a subject from a client's own snapshot, which holds only what that client may see. Return None if the
    snapshot lacks the subject.
    """
    if subject == "cluster":
        return explain_cluster(snapshot)
    if isinstance(subject, int):
        return explain_node(snapshot, subject)
    for topic, partition in snapshot.partitions:
        if (topic.name, partition.partition) == subject:
            return explain_partition(snapshot, topic, partition, lambda *_: True)
    return None


# -- the cluster -------------------------------------------------------------------------------------------------------


def explain_cluster(snapshot: ClusterSnapshot) -> Explanation:
    state = health(snapshot)
    if state.level is Level.HEALTHY:
        return Explanation(state.level, f"the cluster is healthy: {'; '.join(state.reasons)}")
    explanation = Explanation(state.level, state.reasons[0], list(state.reasons[1:]), kind=findings(snapshot)[0].kind)
    for node in sorted({*snapshot.silent, *(pair[0] for pair in snapshot.lost)}):
        explanation.steps.append((f"diagnose node {node}", f"raftmq explain node {node}"))
    cannot_be_written = (
        (topic, partition)
        for topic, partition in snapshot.partitions
        if partition.leader is None or 0 < len(partition.in_sync) < topic.min_in_sync_replicas
    )
    for topic, partition in cannot_be_written:
        name = f"{topic.name}/{partition.partition}"
        explanation.steps.append(
            (f"diagnose partition {name}", f"raftmq explain partition {topic.name} {partition.partition}")
        )
        if len(explanation.steps) >= 5:
            break
    explanation.steps.append(("show the status of all nodes and partitions", "raftmq cluster status"))
    return explanation


# -- a partition -------------------------------------------------------------------------------------------------------


def explain_partition(
    snapshot: ClusterSnapshot, topic: TopicDescription, partition: PartitionDescription, sees: Sees
) -> Explanation:
    again = f"raftmq explain partition {topic.name} {partition.partition}"
    replicas = partition.replicas
    silent = [node for node in partition.replicas if node in snapshot.silent]
    missing = [node for node in replicas if node not in partition.in_sync]
    evidence = [
        f"the replicas are on {format_node_list(replicas)}",
        f"in sync: {', '.join(map(str, partition.in_sync)) or 'unknown'}; required: {topic.min_in_sync_replicas}",
        *(f"node {node} is not responding: {snapshot.silent[node] or 'no other node can reach it'}" for node in silent),
    ]
    down = [node for node in silent if node in snapshot.down]
    to_start = [_down_node_advice(node, is_down=node in down) for node in silent]
    broken = snapshot.unrelayed_broken_links(replicas)
    evidence += [f"node {source} cannot reach node {target}" for source, target in broken]
    if partition.leader is None:
        if 2 * (len(replicas) - len(down)) <= len(replicas):
            cause = f"the partition has no leader, because most of its replicas are down: {format_node_list(down)}"
            lost = "if their disks are permanently lost, preview what a recovery without them would lose"
            return unavailable(Problem.NO_QUORUM, cause, evidence, [*to_start, (lost, "raftmq cluster recover")])
        if 2 * (len(replicas) - len(silent)) <= len(replicas):
            cause = (
                f"the partition has no leader, because most of its replicas do not respond: {format_node_list(silent)}"
            )
            return unavailable(Problem.NETWORK, cause, evidence, [_CHECK_NETWORK, *to_start])
        if broken:
            cause = "the partition has no leader, and links between its replicas are broken"
            return unavailable(Problem.NETWORK, cause, evidence, [_CHECK_NETWORK, ("check again", again)])
        soon = [("check again in a few seconds", again)]
        return unavailable(Problem.ELECTION, "the partition has no leader: an election is in progress", evidence, soon)
    evidence.insert(0, f"node {partition.leader} is the leader, in term {partition.leader_epoch}")
    if broken:
        to_start.insert(0, _CHECK_NETWORK)
    if 0 < len(partition.in_sync) < topic.min_in_sync_replicas:
        cause = (
            f"the partition rejects writes: it has {count(len(partition.in_sync), 'in-sync replica')}, "
            f"and the topic requires {topic.min_in_sync_replicas}"
        )
        wait = ("running nodes catch up automatically, so check again in a few seconds", again)
        return unavailable(Problem.UNDER_REPLICATED, cause, evidence, [*to_start, wait])
    for view in snapshot.node_views.values():
        for throttle in view.restraints:
            if throttle.topic == topic.name and partition.partition in throttle.partitions and throttle.refuses:
                if throttle.group and not sees(Resource.GROUP, throttle.group):
                    cause = "the partition's producers are throttled, because a group that you may not see is behind"
                    return degraded(Problem.THROTTLED, cause, evidence)
                look = [("show the group's lag", f"raftmq group describe {quote(throttle.group)}")]
                cause = f"the partition's producers are throttled: {throttle.cause}"
                return degraded(Problem.THROTTLED, cause, evidence, look if throttle.group else [])
    disks = {node.info.node_id: node.disk for node in snapshot.cluster.nodes}
    if disks.get(partition.leader) in ("low", "full"):
        cause = f"the partition rejects writes: the disk of its leader, node {partition.leader}, is nearly full"
        steps = [
            ("free disk space on that node, or review the topic's retention", f"raftmq topic settings {topic.name}"),
            (
                "or transfer the leadership to another node",
                f"raftmq cluster transfer-leader {topic.name} -p {partition.partition}",
            ),
        ]
        return unavailable(Problem.DISK_FULL, cause, evidence, steps)
    reports = (report for view in snapshot.node_views.values() for report in view.damage_reports)
    place = topic.name, partition.partition
    if damage := sorted({report.text for report in reports if (report.topic, report.partition) == place}):
        return degraded(Problem.DAMAGED_DATA, damage[0], [*damage[1:], *evidence])
    if partition.in_sync and missing:
        cause = f"the partition is under-replicated: {format_node_list(missing)} not in sync"
        return degraded(
            Problem.UNDER_REPLICATED, cause, evidence, to_start or [("check again in a few seconds", again)]
        )
    return Explanation(
        Level.HEALTHY,
        f"the partition is healthy: node {partition.leader} is the leader, and all replicas are in sync",
        evidence,
    )


def _down_node_advice(node: int, *, is_down: bool) -> tuple[str, str]:
    advice = f"start node {node}, or find out why it is down" if is_down else f"find out why node {node} is silent"
    return advice, f"raftmq explain node {node}"


# -- a node ------------------------------------------------------------------------------------------------------------


def explain_node(snapshot: ClusterSnapshot, number: int) -> Explanation | None:
    """Diagnose a node. Return None if there is no such node."""
    node = snapshot.member(number)
    if node is None and number not in snapshot.node_views and number not in snapshot.silent:
        return None
    explanation = _explain_node_health(snapshot, number)
    if node is None or not node.leaving:
        return explanation
    drain = _explain_drain(node)
    if explanation.kind is None:
        return drain
    if node.is_drained and number in snapshot.unreachable_nodes:
        return degraded(
            Problem.DRAINED_NODE_DOWN, "the node is down and drained", explanation.evidence, drain.steps[:1]
        )
    explanation.evidence.insert(0, drain.cause)
    explanation.steps = [step for step in explanation.steps if step[1] != _drain_command(number)] + drain.steps
    return explanation


def _drain_command(number: int) -> str:
    return f"raftmq cluster drain {number}"


def _explain_drain(node: ClusterNodeDescription) -> Explanation:
    number = node.info.node_id
    if node.is_drained:
        steps = [
            ("remove it from the cluster", f"raftmq cluster remove-node {number}"),
            ("or return it to service", f"raftmq cluster add-node {number}"),
        ]
        return Explanation(Level.HEALTHY, "the node is drained, and gets no new replicas", _node_evidence(node), steps)
    cause = f"the node is draining, with {count(node.replicas, 'replica')} left to move: do not remove it yet"
    steps = [("show the progress of the drain", "raftmq cluster operations")]
    if node.drain_operation_id:
        steps.append(("or cancel the drain", f"raftmq cluster operations cancel {node.drain_operation_id}"))
    return degraded(Problem.OPERATION_RUNNING, cause, _node_evidence(node), steps)


def _explain_node_health(snapshot: ClusterSnapshot, number: int) -> Explanation:
    """Diagnose a node, regardless of whether it is being drained."""
    node = snapshot.member(number)
    view = snapshot.node_views.get(number)
    evidence = [] if node is None else _node_evidence(node)
    if number in snapshot.silent:
        return _explain_silent_node(snapshot, number, evidence)
    unready = snapshot.unready.get(number, ())
    if node is None:
        cause = f"the node is running but is not a cluster member: {'; '.join(unready) or 'it has not registered yet'}"
        steps = [
            ("if it is a new node, add it to the cluster", f"raftmq cluster add-node {number} --peer HOST:PEER_PORT")
        ]
        return degraded(Problem.NOT_A_MEMBER, cause, evidence, steps)
    cut = sorted({other for pair in snapshot.lost for other in pair if number in pair} - {number})
    if cut and (outdated := snapshot.outdated_nodes):
        return degraded(Problem.OUTDATED_NODES, describe_outdated_nodes(outdated), evidence)
    if cut:
        cause = f"the node and {format_node_list(cut)} are running but cannot reach each other"
        cause += snapshot.describe_relays([link for link in snapshot.lost if number in link])
        return degraded(Problem.NETWORK, cause, evidence, [_CHECK_NETWORK])
    if node.disk in ("low", "full"):
        cause = f"the node's disk is {'nearly ' * (node.disk == 'low')}full, so it rejects writes"
        steps = [
            ("free disk space, or enlarge the disk", ""),
            (
                "or shorten the retention of large topics, which deletes their oldest records; the console's page "
                "Topics shows their sizes",
                "raftmq topic list",
            ),
        ]
        return degraded(Problem.DISK_FULL, cause, evidence, steps)
    if view is not None and view.slow_sync_ms:
        cause = f"the node's disk is slow: a sync takes {view.slow_sync_ms / 1000:.1f} s, which delays all writes"
        steps = [
            ("check for other processes that use the disk, and for device errors in the system log", ""),
            ("if it stays slow, move the node's replicas to other nodes", _drain_command(number)),
        ]
        return degraded(Problem.DISK_SLOW, cause, [*unready, *evidence], steps)
    if unready:
        return degraded(unready_problem(unready[0]), f"the node is not ready: {unready[0]}", [*unready[1:], *evidence])
    if view is not None and view.suspect:
        cause = "some of the node's replicas may have lost synced data, and do not vote until they have caught up"
        return degraded(Problem.SUSPECT_DISK, cause, evidence, [("wait for them to catch up automatically", "")])
    if node.info.fenced:
        cause = "the node is fenced: it gets no new leaderships until the controller receives its heartbeats"
        return degraded(Problem.FENCED, cause, evidence, [("check its log and the load on its host", "")])
    if view is not None and view.saturation is not None:
        return _explain_saturated_node(view.saturation, evidence)
    if any(number in other.probation_node_ids for other in snapshot.node_views.values()):
        cause = "the node keeps falling behind: until it is steady, it is an in-sync replica only where it is needed"
        steps = [("check its network, its disk and the other programs on its host", "")]
        return degraded(Problem.PROBATION, cause, evidence, steps)
    damage = dict.fromkeys(view.damage if view else (), Problem.DAMAGED_DATA)
    if problems := damage | {finding.text: finding.kind for finding in findings(snapshot) if number in finding.nodes}:
        cause, *others = problems
        return degraded(problems[cause], cause, [*others, *evidence])
    if not node.replicas and (snapshot.partitions or any(other.replicas for other in snapshot.cluster.nodes)):
        fill = [("rebalance the cluster to give it replicas", "raftmq cluster balance")]
        return Explanation(Level.HEALTHY, "the node is healthy, but has no replicas", evidence, fill)
    return Explanation(Level.HEALTHY, "the node is healthy", evidence)


def _node_evidence(node: ClusterNodeDescription) -> list[str]:
    return [
        f"clients connect to {node.info.host}:{node.info.port}",
        f"it leads {count(node.led_partitions, 'partition')} and has {count(node.replicas, 'replica')}",
    ]


def _explain_saturated_node(report: Saturation, evidence: list[str]) -> Explanation:
    steps = []
    if command := saturation.quota_command(report):
        steps.append((f"{saturation.quota_advice(report)} with --requests, --produce-bytes or --fetch-bytes", command))
    if search := saturation.connection_search_command(report):
        steps.append((f"or close its busiest connection, whose id '{search}' shows", "raftmq connection close ID"))
    if report.memory_wait_ms:
        steps.append((f"or {saturation.ADD_MEMORY}, and restart the nodes one at a time", "raftmq cluster status"))
    more = f"if the load is expected, {saturation.ADD_CAPACITY}, and spread the partitions over them"
    steps.append((more, "raftmq cluster balance"))
    cause = f"the node is saturated: {saturation.format_waits(report)}"
    return degraded(Problem.SATURATED, cause, [*map(saturation.format_usage, report.users), *evidence], steps)


def _explain_silent_node(snapshot: ClusterSnapshot, number: int, evidence: list[str]) -> Explanation:
    why = snapshot.silent[number]
    evidence = [*([f"the last request failed: {why}"] if why else []), *evidence]
    if number not in snapshot.unreachable_nodes:
        cause = "the node is running and other nodes can reach it, but the node that you are connected to cannot"
        return degraded(Problem.NETWORK, cause, evidence, [("check the network between the two nodes", "")])
    if number in snapshot.foreign_nodes:
        cause = f"the node {NOT_IN_CLUSTER}"
        steps = [
            ("check that the right disk is mounted; its log and its /readyz give the reason", ""),
            ("if its disk is lost, rebuild its replicas from the other nodes", f"raftmq cluster repair-node {number}"),
        ]
        return degraded(Problem.FOREIGN_DISK, cause, evidence, steps)
    disk = next((node.disk for node in snapshot.cluster.nodes if node.info.node_id == number), "")
    if disk in ("low", "full"):
        evidence.insert(
            0, f"its disk was {'nearly ' * (disk == 'low')}full when it last reported: free disk space first"
        )
    if number in snapshot.hanging_nodes:
        cause = f"the node is silent: {SILENT_CAUSES}"
        steps = [
            ("if its /healthz responds, the process is well, and the network between the nodes is at fault", ""),
            ("otherwise kill the process on its host, where 'ss -ltnp' shows the PID", "kill -9 PID"),
            ("then restart it with the same data directory, for example with systemd", "systemctl start raftmq"),
            ("if it hangs again, check the system log for disk errors", ""),
        ]
        return degraded(Problem.NETWORK, cause, evidence, steps)
    steps = [
        ("restart it on its host, for example with systemd", "systemctl start raftmq"),
        (
            "or start it manually, as its usual user and in the directory of its cluster.yml",
            f"raftmq serve --node {number}",
        ),
        ("if it exits immediately, its last lines on stderr give the reason", ""),
        (
            "if its disk is lost, start it with an empty one, and rebuild its replicas from the other nodes",
            f"raftmq cluster repair-node {number}",
        ),
        ("if it is permanently lost, move its replicas to other nodes", _drain_command(number)),
    ]
    return degraded(Problem.NODE_DOWN, "the node is down or unreachable: no other node can reach it", evidence, steps)


# -- an operation ------------------------------------------------------------------------------------------------------


def explain_operation(operation: OperationDescription, now_ms: int) -> Explanation:
    number = operation.operation_id
    kind = operation.kind.replace("_", " ")
    done = operation.moves - operation.moves_left
    of = f"of node {operation.node_id}" if operation.node_id else f"of {operation.topic or 'the cluster'}"
    evidence = [f"{kind} {of}, started {describe_duration(max(0, now_ms - operation.started_ms))} ago"]
    if operation.moves:
        evidence.append(f"{done} of {count(operation.moves, 'replica')} moved")
    if operation.is_over:
        return Explanation(
            Level.HEALTHY,
            f"the operation has ended ({operation.state}): {operation.reason or 'as requested'}",
            evidence,
        )
    steps = [("it continues automatically, so check again later", f"raftmq explain operation {number}")]
    if operation.state == "running":
        steps.append(
            ("or cancel it, which reverts the moves that can be reverted", f"raftmq cluster operations cancel {number}")
        )
    return degraded(
        Problem.OPERATION_RUNNING,
        f"the operation is {operation.state}: {operation.reason or 'replicas are moving'}",
        evidence,
        steps,
    )
