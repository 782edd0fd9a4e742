"""Assesses the health of a cluster from its nodes' responses. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from datetime import UTC, datetime, timedelta
from enum import Enum, StrEnum
from statistics import median_low

from raftmq.common.durations import describe_duration
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.releases import describe_outdated_nodes, is_outdated
from raftmq.health import saturation
from raftmq.health.merge_reports import Survey
from raftmq.health.problems import Problem, unready_problem
from raftmq.health.tls_migration import commands, missing_acl_rules, steps_before_acls, with_commands
from raftmq.health.types import (
    ClusterDescription,
    ClusterNodeDescription,
    NodeView,
    PartitionDescription,
    ReplicaDescription,
    ServerDescription,
    TopicDescription,
)


class Level(Enum):
    """The overall health level of a cluster.

    HEALTHY: no problem is known. DEGRADED: the cluster is available with reduced redundancy, such as a replica out of
    sync. UNAVAILABLE: the controller has no leader, or a partition cannot be read or written.
    """

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNAVAILABLE = "unavailable"


class NodeState(StrEnum):
    """The values of ``NodeOverview.state`` in the API, which documents them."""

    UP = "up"
    DOWN = "away"
    UNREACHABLE = "unheard"
    FENCED = "fenced"
    DRAINING = "draining"
    DRAINED = "drained"
    NOT_A_MEMBER = "outside"


SILENT_CAUSES = (
    "the peer port accepts connections, but no response arrives. Either the process hangs, or the network drops large "
    "packets because of a wrong MTU"
)
NOT_IN_CLUSTER = "is running, but is not in this cluster: its data directory may be empty, or belong to another cluster"
_CALL_FROM_ANOTHER_CLUSTER = "is not in the cluster that the request names"
"""How a node rejects its peers' calls while it waits to be repaired."""
PARTITIONS_NAMED = 3
REDUNDANT = 3
"""The fewest members of a Raft group that tolerates a failure."""
EXPIRES_SOON = timedelta(days=14)
CLOCKS_APART_MS = 60_000
"""Clocks that differ by more are reported. Nodes respond within seconds of each other, and synchronized clocks differ
by less than a second.
"""


@frozen
class Health:
    level: Level
    reasons: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.level.value}: {'; '.join(self.reasons)}"


@frozen
class HealthFinding:
    """One health problem, and the nodes or the topic that it concerns."""

    kind: Problem
    text: str
    nodes: tuple[int, ...] = ()
    topic: str = ""
    is_urgent: bool = False


@frozen
class ClusterSnapshot:
    """The state that a cluster's nodes reported at one moment.

    ``cluster`` is the state that the responses of all nodes give together. ``replicas`` has each node's own description
    of its replicas, or None for a node that did not respond. ``survey`` has each node's response, and is None if the
    nodes were not asked individually.
    """

    cluster: ClusterDescription
    replicas: Mapping[int, tuple[ReplicaDescription, ...] | None]
    unready: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    """The reasons why each node is not ready, as the node itself reports them."""
    survey: Survey | None = None
    taken: datetime = field(default_factory=lambda: datetime.now(UTC))

    @property
    def silent(self) -> Mapping[int, str]:
        """The expected nodes that did not respond, each with the reason, or "" if that is unknown."""
        if self.survey is not None:
            return self.survey.silent
        return {n.info.node_id: "" for n in self.cluster.nodes if self.replicas.get(n.info.node_id) is None}

    @property
    def unreachable_nodes(self) -> list[int]:
        """The nodes that did not respond, and from which no other node hears."""
        heard = frozenset[int]() if self.survey is None else self.survey.indirectly_heard_nodes
        return sorted(self.silent.keys() - heard)

    @property
    def foreign_nodes(self) -> list[int]:
        """The unreachable nodes that reject the calls of this cluster, as a node does after it has lost its disk."""
        return [node for node in self.unreachable_nodes if _CALL_FROM_ANOTHER_CLUSTER in self.silent[node]]

    @property
    def outdated_nodes(self) -> list[int]:
        """The nodes whose release the others refuse."""
        outdated = sorted(node for node, view in self.node_views.items() if is_outdated(view.software_version))
        return outdated if len(outdated) < len(self.node_views) else []

    @property
    def hanging_nodes(self) -> list[int]:
        """The unreachable nodes whose peer port accepts connections, but gives no answer. They are not down."""
        accepting = frozenset[int]() if self.survey is None else self.survey.hanging
        return sorted(accepting.intersection(self.unreachable_nodes).difference(self.foreign_nodes))

    @property
    def down(self) -> list[int]:
        """The nodes that show no sign of life at all, or run without this cluster's data."""
        return sorted(set(self.unreachable_nodes).difference(self.hanging_nodes))

    @property
    def hosts(self) -> dict[int, list[ClusterNodeDescription]]:
        """The broker processes grouped by host, keyed by the node id of each host's main process, which is listed
        first.
        """
        hosts: dict[int, list[ClusterNodeDescription]] = {}
        for node in sorted(self.cluster.nodes, key=lambda node: node.info.node_id):
            hosts.setdefault(node.info.parent_node_id or node.info.node_id, []).append(node)
        return hosts

    def member(self, number: int) -> ClusterNodeDescription | None:
        return next((node for node in self.cluster.nodes if node.info.node_id == number), None)

    def node_state(self, number: int) -> NodeState:
        if number in self.silent:
            return NodeState.DOWN if number in self.unreachable_nodes else NodeState.UNREACHABLE
        if (node := self.member(number)) is None:
            return NodeState.NOT_A_MEMBER
        if node.leaving:
            return NodeState.DRAINED if node.is_drained else NodeState.DRAINING
        return NodeState.FENCED if node.info.fenced else NodeState.UP

    def format_hosts(self, nodes: Sequence[int]) -> str:
        """Format node ids for a message, such as "nodes 1, 2". If all processes of a host are included, list the host
        once.
        """
        labels = {node: str(node) for node in nodes}
        for host, processes in self.hosts.items():
            ids = [process.info.node_id for process in processes]
            if len(ids) > 1 and all(number in labels for number in ids):
                labels = {node: label for node, label in labels.items() if node not in ids[1:]}
                labels[host] = f"{host} (all {len(ids)} processes)"
        return f"node{'' if len(labels) == 1 else 's'} {', '.join(labels.values())}"

    @property
    def node_views(self) -> Mapping[int, NodeView]:
        """Each node's report on its own local state, by node id."""
        answers = {} if self.survey is None else self.survey.views
        return {node: answer.view for node, answer in answers.items() if answer.view is not None}

    @property
    def lost(self) -> Sequence[tuple[int, int]]:
        return () if self.survey is None else self.survey.lost

    @property
    def relayed_links(self) -> Mapping[tuple[int, int], tuple[int, ...]]:
        return {} if self.survey is None else self.survey.relayed_links

    def unrelayed_broken_links(self, nodes: Collection[int]) -> list[tuple[int, int]]:
        """Return the broken links among `nodes` that no relay bypasses."""
        relayed = self.relayed_links
        return [link for link in self.lost if link not in relayed and set(link).issubset(nodes)]

    def describe_relays(self, links: Collection[tuple[int, int]]) -> str:
        """Return a sentence to append about the relays of the broken `links`, or "" unless all of them have one."""
        relayed = self.relayed_links
        if not relayed.keys() >= set(links):
            return ""
        relays = sorted({relay for link in links for relay in relayed[link]})
        return f". Their traffic is relayed by {self.format_hosts(relays)} until the link has been steady for a while"

    @property
    def partitions(self) -> list[tuple[TopicDescription, PartitionDescription]]:
        return [(topic, partition) for topic in self.cluster.topics for partition in topic.partitions]

    def lag(self, topic: str, partition: int, node: int) -> int | None:
        """Return how many entries a node lags behind the partition's leader, or None if no leader reports it."""
        for replicas in self.replicas.values():
            for replica in replicas or ():
                if replica.role == "leader" and (replica.topic, replica.partition) == (topic, partition):
                    return replica.lag.get(node, 0 if replica.leader == node else None)
        return None

    def out_of_sync_reason(self, topic: str, partition: PartitionDescription, node: int) -> str:
        """Return why a node's replica does not count as in sync yet, or "" if it does or its state is unknown.

        A "suspect" replica may have lost entries that it had acknowledged, and neither votes nor counts towards a
        quorum until it has them all again. A replica that is "catching up" is running but not in sync. A replica is
        "offline" if its node does not respond.
        """
        replicas = self.replicas.get(node, ())
        if replicas is None:
            return "" if node in partition.in_sync else "offline"
        if any(
            replica.suspect
            for replica in replicas
            if (replica.topic, replica.partition) == (topic, partition.partition)
        ):
            return "suspect"
        return "catching up" if partition.in_sync and node not in partition.in_sync else ""


def unready_reasons(node: ClusterNodeDescription, process: ServerDescription) -> tuple[str, ...]:
    """Return the reasons why a node is not ready, as its process reports them.

    A process also counts as unready if the cluster knows only an older boot count, and so has not admitted it yet.
    """
    if not process.unready and process.boot_count > node.boot_count:
        return ("it has not been admitted to the cluster since it started: see its log",)
    return process.unready


def health(snapshot: ClusterSnapshot) -> Health:
    cluster = snapshot.cluster
    partitions = snapshot.partitions
    fatal = [finding.text for finding in _fatal_findings(snapshot)]
    lesser = [finding.text for finding in _nonfatal_findings(snapshot)]
    if fatal:
        return Health(Level.UNAVAILABLE, tuple(fatal + lesser))
    if lesser:
        return Health(Level.DEGRADED, tuple(lesser))
    hosts = len(snapshot.hosts)
    processes = f" with {len(cluster.nodes)} processes" if len(cluster.nodes) > hosts else ""
    reasons = (
        f"{count(hosts, 'node')}{processes}, controller on node {cluster.controller}",
        f"{count(len(partitions), 'partition')} led and in sync" if partitions else "no topics yet",
    )
    return Health(Level.HEALTHY, reasons)


def findings(snapshot: ClusterSnapshot) -> list[HealthFinding]:
    """Return the reasons why ``health`` considers the cluster unhealthy, if any."""
    return [*_fatal_findings(snapshot), *_nonfatal_findings(snapshot)]


def _fatal_findings(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    if snapshot.cluster.controller is None:
        yield HealthFinding(*_describe_leaderless_controller(snapshot), is_urgent=True)
    partitions = snapshot.partitions
    leaderless = [(topic, described) for topic, described in partitions if described.leader is None]
    if leaderless:
        text = f"{count(len(leaderless), 'partition')} without a leader: {format_partition_list(leaderless)}"
        yield HealthFinding(Problem.NO_QUORUM, text, is_urgent=True)
    starved = [
        (topic, described)
        for topic, described in partitions
        if described.leader is not None and described.in_sync and len(described.in_sync) < topic.min_in_sync_replicas
    ]
    if starved:
        few = "with too few in-sync replicas to accept writes"
        text = f"{count(len(starved), 'partition')} {few}: {format_partition_list(starved)}"
        yield HealthFinding(Problem.UNDER_REPLICATED, text, is_urgent=True)


def _describe_leaderless_controller(snapshot: ClusterSnapshot) -> tuple[Problem, str]:
    """Return the health message for a controller without a leader: either the quorum is lost, or an election is
    running.
    """
    voters = [node.info.node_id for node in snapshot.cluster.nodes if node.controller_voter]
    down = [node for node in voters if node in snapshot.down]
    if voters and 2 * (len(voters) - len(down)) <= len(voters):
        return Problem.NO_QUORUM, (
            f"no quorum: {format_node_list(down)} of the {len(voters)} that elect the controller "
            f"({format_numbers(voters, ', ')}) {'is' if len(down) == 1 else 'are'} down, and nothing can be changed "
            f"until enough of them are back. If their disks are lost permanently, 'raftmq cluster recover' shows how "
            f"to continue without them"
        )
    away = [node for node in voters if node in snapshot.unreachable_nodes]
    if voters and 2 * (len(voters) - len(away)) <= len(voters):
        unheard = f"{format_node_list(away)} of the {len(voters)} that elect the controller cannot be heard"
        return Problem.NETWORK, f"no quorum: {unheard}"
    empty = [node for node in voters if node not in down and _has_no_metadata(snapshot, node)]
    has_metadata = any(r.last_index for held in snapshot.replicas.values() for r in held or () if not r.group_id)
    if empty and has_metadata and 2 * (len(voters) - len(down) - len(empty)) <= len(voters):
        return Problem.NO_QUORUM, (
            f"no quorum: {format_node_list(sorted(down + empty))} of the {len(voters)} that elect the controller "
            f"({format_numbers(voters, ', ')}) cannot vote, being down or having an empty disk. Start them with the "
            f"disks that they had. If those are lost permanently, 'raftmq cluster recover' shows how to continue "
            f"without them"
        )
    if snapshot.unrelayed_broken_links(voters):
        broken = "links between its voters are broken: check the network and its MTU"
        return Problem.NETWORK, f"the controller has no leader, and {broken}"
    return Problem.ELECTION, "the controller has no leader: an election is in progress"


def _has_no_metadata(snapshot: ClusterSnapshot, node: int) -> bool:
    return any(not replica.group_id and not replica.last_index for replica in snapshot.replicas.get(node) or ())


def _nonfatal_findings(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    cluster = snapshot.cluster
    away = snapshot.unreachable_nodes
    # A node that waits to be added answers no client. Without a controller, the list of members may be outdated.
    members = {node.info.node_id for node in cluster.nodes}
    outside = [node for node in away if node not in members and cluster.controller is not None]
    foreign = [node for node in snapshot.foreign_nodes if node not in outside]
    drained = [node.info.node_id for node in cluster.nodes if node.is_drained and node.info.node_id in away]
    if lost := tuple(node for node in snapshot.down if node not in outside + foreign + drained):
        yield HealthFinding(Problem.NODE_DOWN, f"{snapshot.format_hosts(lost)} down", lost, is_urgent=True)
    for node in foreign:
        if node not in drained:
            yield HealthFinding(Problem.FOREIGN_DISK, f"node {node} {NOT_IN_CLUSTER}", (node,), is_urgent=True)
    if hanging := tuple(node for node in snapshot.hanging_nodes if node not in outside + drained):
        text = f"{snapshot.format_hosts(hanging)} silent: {SILENT_CAUSES}"
        yield HealthFinding(Problem.NETWORK, text, hanging, is_urgent=True)
    for node in drained:
        text = f"node {node} is down and drained: remove it with 'raftmq cluster remove-node {node}'"
        yield HealthFinding(Problem.DRAINED_NODE_DOWN, text, (node,))
    for node in outside:
        advice = f"once it is running, add it with 'raftmq cluster add-node {node} --peer HOST:PEER_PORT'"
        yield HealthFinding(Problem.NOT_A_MEMBER, f"node {node} is not a member yet: {advice}", (node,))
    yield from (HealthFinding(kind, text, is_urgent=True) for kind, text in _link_findings(snapshot))
    for node, why in snapshot.silent.items():
        if node not in away:
            text = f"node {node} is running but does not respond" + (f": {why}" if why else "")
            yield HealthFinding(Problem.NETWORK, text, (node,), is_urgent=True)
    yield from _unready_node_findings(snapshot)
    yield from _expiring_certificates(snapshot)
    yield from _throttle_findings(snapshot)
    short = [n.info.node_id for n in cluster.nodes if n.disk in ("low", "full")]
    if short:
        text = f"low disk space on node {format_numbers(short, ', ')}: it rejects writes"
        yield HealthFinding(Problem.DISK_FULL, text, tuple(short), is_urgent=True)
    for node, view in sorted(snapshot.node_views.items()):
        if view.slow_sync_ms:
            text = f"the disk of node {node} is slow: a sync takes {view.slow_sync_ms / 1000:.1f} s"
            yield HealthFinding(Problem.DISK_SLOW, text, (node,))
    damage = {text: node for node, view in sorted(snapshot.node_views.items(), reverse=True) for text in view.damage}
    for text, node in sorted(damage.items()):
        yield HealthFinding(Problem.DAMAGED_DATA, text, (node,), is_urgent=True)
    yield from _clock_skew_findings(snapshot)
    yield from _probation_findings(snapshot)
    behind = [
        (topic, described)
        for topic, described in snapshot.partitions
        if described.in_sync and set(described.replicas) - set(described.in_sync)
    ]
    if behind:
        on = sorted({node for _, described in behind for node in set(described.replicas) - set(described.in_sync)})
        out = f"with a replica out of sync on {snapshot.format_hosts(on)}"
        text = f"{count(len(behind), 'partition')} {out}: {format_partition_list(behind)}"
        yield HealthFinding(Problem.UNDER_REPLICATED, text)
    suspect = sorted(
        {node for node, replicas in snapshot.replicas.items() for r in replicas or () if r.suspect}
        | {node for node, view in snapshot.node_views.items() if view.suspect}
    )
    if suspect:
        text = f"suspect (may have lost synced data): node {format_numbers(suspect, ', ')}"
        yield HealthFinding(Problem.SUSPECT_DISK, text, tuple(suspect))
    for node, view in sorted(snapshot.node_views.items()):
        if view.saturation is not None:
            text = f"node {node} is saturated: {saturation.format_summary(view.saturation)}"
            yield HealthFinding(Problem.SATURATED, text, (node,))


def _link_findings(snapshot: ClusterSnapshot) -> Iterator[tuple[Problem, str]]:
    """Yield a health message for each network failure between running nodes, starting with the worst affected node."""
    # Members do not connect to a node that waits to be added. Without a controller, the members may be outdated.
    members = {node.info.node_id for node in snapshot.cluster.nodes}
    lost = {pair for pair in snapshot.lost if snapshot.cluster.controller is None or members.issuperset(pair)}
    if lost and (outdated := snapshot.outdated_nodes):
        yield Problem.OUTDATED_NODES, describe_outdated_nodes(outdated)
        lost = {(source, target) for source, target in lost if (source in outdated) == (target in outdated)}
    look = "although all of them are running: check the network between them"
    while lost:
        counted = Counter(node for pair in sorted(lost) for node in pair)
        node = max(sorted(counted), key=counted.__getitem__)
        mutual = [other for other in sorted(counted) if {(node, other), (other, node)} <= lost]
        relays = snapshot.describe_relays([link for other in mutual for link in ((node, other), (other, node))])
        if len(mutual) == 1:
            both = format_node_list(sorted([node, *mutual]), " and ")
            yield Problem.NETWORK, f"{both} cannot reach each other, {look}{relays}"
        elif mutual:
            yield Problem.NETWORK, f"node {node} and {format_node_list(mutual)} cannot reach each other, {look}{relays}"
        for source, target in sorted(lost):
            if node in (source, target) and (target, source) not in lost:
                relays = snapshot.describe_relays([(source, target)])
                yield Problem.NETWORK, f"node {source} cannot reach node {target}, {look}{relays}"
        lost = {pair for pair in lost if node not in pair}


def _probation_findings(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    nodes = {node for view in snapshot.node_views.values() for node in view.probation_node_ids}
    for node in sorted(nodes.difference(snapshot.down)):
        yield HealthFinding(
            Problem.PROBATION,
            f"node {node} keeps falling behind: until it is steady, it is an in-sync replica only where it is needed. "
            "Check its network, its disk and the other programs on its host",
            (node,),
        )


def _one_view_per_host(snapshot: ClusterSnapshot) -> list[tuple[int, NodeView]]:
    """Return one node's status report per host, since the processes of a host share their certificate and clock."""
    additional = {node.info.node_id for node in snapshot.cluster.nodes if node.info.parent_node_id}
    return [(node, view) for node, view in sorted(snapshot.node_views.items()) if node not in additional]


def _expiring_certificates(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    """Report certificates that expire within `EXPIRES_SOON`. Nothing can connect to a node with an expired
    certificate.
    """
    for node, view in _one_view_per_host(snapshot):
        for problem in view.certificate_problems:
            text = f"node {node} cannot use its certificate files, and would fail to restart: {problem}"
            yield HealthFinding(Problem.CERTIFICATE, text, (node,))
        if view.certificate_expires is None or view.certificate_expires - snapshot.taken >= EXPIRES_SOON:
            continue
        left = view.certificate_expires - snapshot.taken
        left_ms = left // timedelta(milliseconds=1)
        when = f"expires in {describe_duration(left_ms)}" if left_ms > 0 else "has expired: new connections fail"
        text = f"the certificate of node {node} {when}. Renew it with 'raftmq certs renew' or 'helm upgrade'"
        yield HealthFinding(Problem.CERTIFICATE, text, (node,), is_urgent=left < timedelta(days=1))


def _clock_skew_findings(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    """Report nodes whose clock differs from those of the others."""
    clocks = {node: view.time_ms for node, view in _one_view_per_host(snapshot) if view.time_ms}
    middle = median_low(clocks.values()) if clocks else 0
    for node, time_ms in clocks.items():
        if abs(time_ms - middle) >= CLOCKS_APART_MS:
            way = "ahead" if time_ms > middle else "behind"
            yield HealthFinding(
                Problem.CLOCK_SKEW,
                f"the clock of node {node} is {describe_duration(abs(time_ms - middle))} {way} of the others': check "
                f"time synchronization on its host",
                (node,),
            )


def _unready_node_findings(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    """Report nodes that answer, but are not ready, not registered with the controller, or fenced."""
    node_infos = {node.info.node_id: node.info for node in snapshot.cluster.nodes}
    cut = {node for pair in snapshot.lost for node in pair}
    for node, unready in sorted(snapshot.unready.items()):
        # A missing controller and processes that are down are reported from all nodes' responses, not from this one's.
        ignored: tuple[str, ...] = "controller:", "processes:"
        if node not in node_infos:
            ignored += ("clients:",)  # It takes itself for cut off, because only members get heartbeats.
        reasons = [why for why in unready if not why.startswith(ignored)]
        yield from (HealthFinding(unready_problem(why), f"node {node}: {why}", (node,)) for why in reasons)
        if node not in node_infos and not reasons:
            text = f"node {node} is running, but has not registered with the controller yet"
            yield HealthFinding(Problem.NOT_A_MEMBER, text, (node,))
    for node, info in node_infos.items():
        if info.fenced and node not in snapshot.silent and node not in cut:
            text = f"node {node} fenced: the controller has not received its heartbeats"
            yield HealthFinding(Problem.FENCED, text, (node,))


def _throttle_findings(snapshot: ClusterSnapshot) -> Iterator[HealthFinding]:
    for view in snapshot.node_views.values():
        for throttle in view.restraints:
            whose = f"producers of {throttle.topic}" if throttle.topic else "producers"
            text = f"{whose} {'are' if throttle.refuses else 'may soon be'} throttled: {throttle.cause}"
            yield HealthFinding(Problem.THROTTLED, text, topic=throttle.topic, is_urgent=throttle.refuses)


def warnings(snapshot: ClusterSnapshot) -> list[str]:
    """Return the risks that do not make the cluster unhealthy, because no node is at fault."""
    return [
        *security_warnings(snapshot),
        *_single_points_of_failure(snapshot),
        *_expiring_client_certificates(snapshot),
    ]


def _single_points_of_failure(snapshot: ClusterSnapshot) -> Iterator[str]:
    """Name what the failure of one host would stop. With a single host, that is plain to see."""
    cluster = snapshot.cluster
    hosts = sum(not processes[0].leaving for processes in snapshot.hosts.values())
    if hosts == 2:
        yield "one failure can stop the cluster: two nodes tolerate none, so add a third"
    if hosts < REDUNDANT:
        return
    if 0 < (voters := sum(node.controller_voter for node in cluster.nodes)) < REDUNDANT:
        yield f"one failure can stop the controller, which has {count(voters, 'voter')} until more nodes have caught up"
    fragile = [topic for topic in cluster.topics if topic.replication_factor < REDUNDANT]
    if named := [f"{topic.name} ({format_replica_count(topic)})" for topic in fragile if not topic.has_chosen_replicas]:
        yield (
            f"one failure can stop {count(len(named), 'topic')}: {_format_first_few(named)}. 'raftmq topic alter TOPIC "
            f"replication_factor={REDUNDANT}' adds replicas, and setting a lower factor accepts the risk"
        )


def client_certificates(snapshot: ClusterSnapshot) -> dict[str, datetime]:
    """Return when the newest certificate that any node has seen of each user expires."""
    return dict(sorted(seen for view in snapshot.node_views.values() for seen in view.client_certificates))


def _expiring_client_certificates(snapshot: ClusterSnapshot) -> Iterator[str]:
    expiries = sorted((expires, user) for user, expires in client_certificates(snapshot).items())
    soon = [f"{user!r} on {at:%Y-%m-%d %H:%M} UTC" for at, user in expiries if at - snapshot.taken < EXPIRES_SOON]
    if soon:
        yield (
            f"client certificates expire: {_format_first_few(soon)}. Run 'raftmq certs renew', give clients their "
            f"files, and restart them. The warning ends when a client connects with its new certificate"
        )


def security_warnings(snapshot: ClusterSnapshot) -> list[str]:
    """Return a warning if the cluster lacks authentication or ACLs, or an empty list."""
    cluster = snapshot.cluster
    views = snapshot.node_views
    if open_nodes := sorted(node for node, view in views.items() if view.open):
        which = "" if len(open_nodes) == len(cluster.nodes) else f" at {format_node_list(open_nodes)}"
        return [f"unsecured{which}: anyone who can reach the client port has full access"]
    lax = sorted(
        node for node, view in views.items() if view.certificate_expires is not None and not view.enforces_permissions
    )
    if not lax:
        return []
    which = "" if len(lax) == len(cluster.nodes) else f" at {format_node_list(lax)}"
    line = f"no permissions{which}: anyone with a certificate has full access"
    if len(lax) < len(views):
        return [line]  # a migration is in progress: ``tls_migration.progress`` gives the next step
    if not (todo := "; ".join(steps_before_acls(views))):
        return [f"{line}. With 'permissions', no recently seen client would be rejected"]
    return [with_commands(f"{line}. Before you add 'permissions': {todo}", commands(missing_acl_rules(views)))]


def format_numbers(values: Iterable[int], between: str = " ") -> str:
    return between.join(map(str, values))


def format_node_list(nodes: Sequence[int], between: str = ", ") -> str:
    return f"node{'' if len(nodes) == 1 else 's'} {format_numbers(nodes, between)}"


def format_partition_list(partitions: Sequence[tuple[TopicDescription, PartitionDescription]]) -> str:
    """Name the first `PARTITIONS_NAMED` partitions, and count the others."""
    return _format_first_few([f"{topic.name}/{partition.partition}" for topic, partition in partitions])


def _format_first_few(names: Sequence[str]) -> str:
    named = ", ".join(names[:PARTITIONS_NAMED])
    more = len(names) - PARTITIONS_NAMED
    return f"{named} and {more} more" if more > 0 else named


def format_replica_count(topic: TopicDescription) -> str:
    """Return "3 replicas", or "1 to 3 replicas" if a change of the replication factor is unfinished."""
    fewest = topic.replication_factor
    most = max((len(partition.replicas) for partition in topic.partitions), default=fewest)
    return f"{fewest} to {most} replicas" if most > fewest else count(fewest, "replica")


def count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
