"""Warns of settings in cluster.yml that are valid but rarely intended.

Each warning is a line that begins with the key's path in the file, and names the consequence. Clusters on loopback are
meant for trying raftmq, so they get no warnings about a single disk, a single machine or missing security.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import combinations, permutations
from pathlib import Path

from raftmq.common.ids import NodeId
from raftmq.config.address import ip_of, is_loopback
from raftmq.config.listeners import ADVERTISED_PORTS
from raftmq.config.models import CONTROLLER_VOTERS_MAX, ClusterConfig, Limits, NodeEntry, Timeouts
from raftmq.core.metadata.users import is_local_name
from raftmq.core.raft.membership import majority

OUTGOING_PORTS = range(32768, 61000)
"""By default, Linux assigns these ports to outgoing connections."""
EMPTIED_AT_BOOT = ("/tmp", "/dev/shm", "/run")  # noqa: S108  named, not used
WEEKEND_MS = 3 * 86_400_000
ELECTION_LONG_MS = 10_000
SHUTDOWN_LONG_MS = 30_000
"""The time for stopping a node in the systemd unit, the compose file and the Helm chart."""


def find_risky_settings(config: ClusterConfig) -> Iterator[str]:
    is_local = all(is_loopback(node.host) and is_loopback(node.bind_host) for node in config.nodes)
    yield from _quorum_warnings(config, is_local=is_local)
    for position, node in enumerate(config.nodes):
        yield from _node_warnings(f"nodes[{position}]", node)
    yield from _directory_warnings(config, is_local=is_local)
    if not is_local:
        yield from _address_warnings(config)
        yield from _host_warnings(config)
        yield from _rack_warnings(config)
    yield from _listener_warnings(config)
    yield from _default_warnings(config)
    yield from _timeout_warnings(config.timeouts)
    yield from _limit_warnings(config.limits)
    yield from _access_warnings(config, is_local=is_local)
    yield from _shared_user_names(config)


def _quorum_warnings(config: ClusterConfig, *, is_local: bool) -> Iterator[str]:
    count = len(config.nodes)
    if count == 1 and not is_local:
        yield (
            "nodes: with a single node, the cluster is unavailable while it is down, and its disk holds the only copy "
            "of the data"
        )
    elif count == 2:
        yield "nodes: with two nodes, writes stop when either is down. Three nodes tolerate one failure"
    elif count == 4:
        yield "nodes: four nodes tolerate one failure, the same as three; tolerating two failures takes five"


def _node_warnings(path: str, node: NodeEntry) -> Iterator[str]:
    for key, port in node.ports.items():
        if port in OUTGOING_PORTS:
            span = f"{OUTGOING_PORTS[0]} to {OUTGOING_PORTS[-1]}"
            yield (
                f"{path}.{key}: {port} is in Linux's ephemeral port range ({span}), so it may be in use when the node "
                "starts"
            )
    for target, address in node.peer_overrides.items():
        yield f"{path}.peer_overrides.{target}: node {target} is contacted only at {address}: use this for a proxy"


def _directory_warnings(config: ClusterConfig, *, is_local: bool) -> Iterator[str]:
    for position, node in enumerate(config.nodes):
        folder = next((folder for folder in EMPTIED_AT_BOOT if Path(folder) in node.data.parents), None)
        if folder and not is_local:
            yield f"nodes[{position}].data: {folder} is cleared on reboot, so the data would be lost"
    for (position, node), (_, other) in permutations(enumerate(config.nodes), 2):
        if node.host == other.host and other.data in node.data.parents:
            yield (
                f"nodes[{position}].data: it is inside the data directory of node {other.id}, which must not be shared"
            )


def _address_warnings(config: ClusterConfig) -> Iterator[str]:
    """Check the addresses of nodes that other machines connect to."""
    first: dict[str, int] = {}
    for position, node in enumerate(config.nodes):
        address = config.node(node.id).client_address
        key = f"nodes[{position}].{'advertised_client_host' if node.advertised_client_host else 'host'}"
        if is_loopback(address.host):
            yield f"{key}: clients would connect to {address}, which is a loopback address"
        elif is_loopback(node.host) and len(config.nodes) > 1:
            yield (f"nodes[{position}].host: the other nodes would connect to {node.host}, which is a loopback address")
        if (other := first.setdefault(str(address), node.id)) != node.id:
            yield (
                f"{key}: clients would connect to {address} for node {other}, too. Each node needs its own address, "
                "not that of a load balancer"
            )


def _listener_warnings(config: ClusterConfig) -> Iterator[str]:
    """Check each named listener once, at the first node that has it."""
    checked = set()
    for position, node in enumerate(config.nodes):
        for name, listener in node.named_listeners.items():
            if name in checked:
                continue
            checked.add(name)
            path = f"nodes[{position}].listeners.{name}"
            if listener.tls is False and config.tls is not None:
                secrets = "passwords, sessions" if listener.allow_plain_text_passwords else "sessions"
                yield f"{path}.tls: anyone on this network can read the {secrets} and messages of its clients"
            for key in (key for key in ADVERTISED_PORTS if key in listener.ports):
                view = config.node(node.id)
                addresses = {other.id: view.advertised_address(name, key, NodeId(other.id)) for other in config.nodes}
                if missing := [node_id for node_id, address in addresses.items() if address is None]:
                    yield f"{path}.{key}: node {missing[0]} lacks this port, so clients cannot reach its partitions"
                elif len(set(addresses.values())) < len(addresses):
                    yield f"{path}.{key}: several nodes advertise the same address, but each needs its own"


def _host_warnings(config: ClusterConfig) -> Iterator[str]:
    first: dict[str, int] = {}
    for position, node in enumerate(config.nodes):
        if (other := first.setdefault(node.host, node.id)) != node.id:
            yield (
                f"nodes[{position}].host: node {node.id} is on the same machine as node {other}, so they fail together"
            )


def _rack_warnings(config: ClusterConfig) -> Iterator[str]:
    voters = config.nodes[:CONTROLLER_VOTERS_MAX]
    racks = Counter(node.rack for node in voters)
    rack, most = racks.most_common(1)[0]
    if rack and len(racks) > 1 and len(voters) - most < majority(len(voters)):
        position = next(position for position, node in enumerate(voters) if node.rack == rack)
        yield (
            f"nodes[{position}].rack: {most} of the {len(voters)} nodes that elect the controller are in rack {rack}: "
            "if it fails, the cluster is unavailable"
        )
    if any(node.rack for node in config.nodes):
        for position, node in enumerate(config.nodes):
            if not node.rack:
                yield f"nodes[{position}]: node {node.id} has no 'rack' and others have: it counts as a rack of its own"


def _default_warnings(config: ClusterConfig) -> Iterator[str]:
    replicas = config.replication_factor
    nodes = len(config.nodes)
    if replicas == 1 and nodes > 1:
        yield "defaults.replication_factor: each record has only one copy, which is lost if its disk fails"
    elif 1 < replicas == config.min_in_sync_replicas and nodes > 2:
        key = "replication_factor" if replicas == 2 else "min_in_sync_replicas"
        yield f"defaults.{key}: all {replicas} replicas are needed: while a node is down, writes are rejected"


def _timeout_warnings(timeouts: Timeouts) -> Iterator[str]:
    election = timeouts.election_timeout_ms
    produce = timeouts.produce_timeout_ms
    lag = timeouts.replica_lag_max_ms
    heartbeat = timeouts.heartbeat_interval_ms
    if election > ELECTION_LONG_MS:
        yield (
            "timeouts.election_timeout_ms: partitions that lose their leader are unavailable for up to "
            f"{2 * election} ms"
        )
    if lag < 2 * heartbeat:
        yield (
            f"timeouts.replica_lag_max_ms: {lag} is less than two heartbeats (each {heartbeat} ms): healthy replicas "
            "will count as out of sync"
        )
    if lag >= produce:
        yield (
            f"timeouts.replica_lag_max_ms: produce waits up to {lag} ms for a replica that has stopped, but gives up "
            f"after produce_timeout_ms ({produce})"
        )
    if produce < 3 * election:
        yield (
            f"timeouts.produce_timeout_ms: an election may take {2 * election} ms: produce gives up before there is a "
            "new leader"
        )
    if 0 < (timeouts.offsets_retention_ms or 0) < WEEKEND_MS:
        yield (
            "timeouts.offsets_retention_ms: a consumer group that is idle over a weekend loses its committed offsets"
        )
    if timeouts.shutdown_timeout_ms >= SHUTDOWN_LONG_MS:
        yield (
            "timeouts.shutdown_timeout_ms: whatever stops the node must wait longer than this before it kills it "
            "(systemd: TimeoutStopSec, Kubernetes: terminationGracePeriodSeconds)"
        )


def _limit_warnings(limits: Limits) -> Iterator[str]:
    used = limits.produce_memory_bytes + limits.tail_cache_bytes + limits.queue_cache_bytes
    if 0 < limits.memory_bytes < used:
        yield (
            f"limits.memory_bytes: produce_memory_bytes, tail_cache_bytes and queue_cache_bytes allow {used} "
            "together: requests are rejected before these limits are reached"
        )
    if not (limits.free_space_percent and limits.free_space_bytes):
        key = "free_space_bytes" if limits.free_space_percent else "free_space_percent"
        yield f"limits.{key}: the node accepts records until its disk is full, and then stops"


def _shared_user_names(config: ClusterConfig) -> Iterator[str]:
    """Warn where an issuer's tokens can name a local user, or a user of another issuer."""
    if config.permissions is None or config.tls is None:
        return
    entries = [(position, entry, entry.prefix) for position, entry in enumerate(config.permissions.tokens)]
    for position, _, prefix in entries:
        is_certified = config.tls.user_name_from is not None and _overlap(prefix, f"{config.tls.user_name_from}:")
        if not prefix or is_local_name(prefix) or is_certified:
            administrator = next((name for name in config.permissions.administrators if name.startswith(prefix)), "")
            example = f", such as the administrator '{administrator}'" if administrator else ""
            yield (
                f"permissions.tokens[{position}].prefix: this issuer's tokens can name a user with a password or a "
                f"certificate{example}. Set a prefix with a colon, such as 'corp:'"
            )
    for (first, earlier, earlier_prefix), (position, entry, prefix) in combinations(entries, 2):
        is_same_source = (earlier.issuer, earlier.claim, earlier_prefix) == (entry.issuer, entry.claim, prefix)
        if _overlap(prefix, earlier_prefix) and not is_same_source:
            yield (
                f"permissions.tokens[{position}].prefix: this issuer's tokens can name the users of tokens[{first}], "
                "and get their permissions. Give each entry a prefix that does not begin with the other's"
            )


def _overlap(prefix: str, other: str) -> bool:
    return prefix.startswith(other) or other.startswith(prefix)


def _access_warnings(config: ClusterConfig, *, is_local: bool) -> Iterator[str]:
    if config.accepts_both:
        yield (
            "tls.allow_plain_text: step one of two in securing a cluster: nodes accept both TLS and plain text. "
            "'raftmq cluster status' says when this line can be removed"
        )
        if config.permissions is not None:
            yield (
                "permissions: plain-text clients are not authenticated, and would be denied everything: add this "
                "section when you remove 'tls.allow_plain_text'"
            )
    elif config.is_closed and config.insecure:
        yield (
            "insecure: this has no effect, because TLS is required. Remove it, so that a later mistake cannot expose "
            "a node"
        )
    elif config.insecure and is_local:
        yield (
            "insecure: this has no effect, because all nodes listen on loopback. Remove it, so that a later mistake "
            "cannot expose a node"
        )
    elif config.insecure:
        hosts = [node.host for node in config.nodes if (address := ip_of(node.host)) and address.is_global]
        public = f" ({hosts[0]} is a public address)" if hosts else ""
        yield (
            "insecure: anyone who can reach the nodes' ports has full access: restrict them with a firewall, or use "
            f"'tls'{public}"
        )
