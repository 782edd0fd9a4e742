"""The health checks of the management API. A check that fails responds with 503."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId
from raftmq.common.tls.server import ServerTls
from raftmq.core.metadata.host_grouping import host_of
from raftmq.core.raft.membership import majority
from raftmq.errors import InvalidArgument
from raftmq.server.management.cluster_view import ApiError, ClusterView, Row

CONFIRM_MS = 3_000
"""The time in which the controller leader must respond to an aliveness test."""
_WITH_TLS = {"amqp": "amqp/ssl", "http": "https"}
_ALIASES = {
    **dict.fromkeys(("amqp091", "amqp0.9.1", "amqp0-9-1", "amqp0_9_1"), "amqp"),
    **dict.fromkeys(("amqps", "amqp091/ssl", "amqp0.9.1/ssl", "amqp0-9-1/ssl", "amqp0_9_1/ssl"), "amqp/ssl"),
    **dict.fromkeys(("http_api", "management", "management_ui", "ui", "prometheus", "http/prometheus"), "http"),
    **dict.fromkeys(("https/prometheus", "prometheus/ssl"), "https"),
    **dict.fromkeys(("peer", "distribution", "cli"), "clustering"),
}
"""Other names by which a check may ask for a protocol."""
_UNIT_DAYS = {"days": 1, "weeks": 7, "months": 30, "years": 365}


def _ok_or_raise(is_well: bool, reason: str, **details: object) -> Row:
    if not is_well:
        raise ApiError(503, status="failed", reason=reason, **details)
    return {"status": "ok"}


async def check_readiness(view: ClusterView) -> Row:
    """Check that this node is ready to serve clients, as /readyz does."""
    return _ok_or_raise(not view.parts.unready_reasons(), "this node is not ready: /readyz has the details")


async def check_aliveness(view: ClusterView) -> Row:
    """Check that this node is ready and reaches the controller leader. Unlike RabbitMQ's test, it publishes nothing."""
    await check_readiness(view)
    return _ok_or_raise(await view.core.controller.catch_up(CONFIRM_MS), "this node cannot reach the controller leader")


async def check_disk_alarms(view: ClusterView, *, is_local: bool = False) -> Row:
    """Check that no node, or only this one, rejects messages for lack of disk space."""
    nodes = [node for node in view.image.nodes if node == view.parts.config.node_id or not is_local]
    return _ok_or_raise(not any(map(view.has_disk_alarm, nodes)), "a node is low on disk space")


async def check_quorum_critical(view: ClusterView) -> Row:
    """Check that the metadata and every replicated partition would keep an in-sync majority if this host stopped, with
    all its processes. As in RabbitMQ, a cluster of one host passes.
    """
    image = view.image
    replicas = view.core.replicas
    host = host_of(image, view.parts.config.node_id)
    stopping = {node for node in image.nodes if host_of(image, node) == host}
    staying = {number for number, node in image.nodes.items() if not node.fenced} - stopping

    def needs_host(group: GroupId, voters: Collection[NodeId]) -> bool:
        left = staying.intersection(voters, replicas.in_sync(group))
        return not stopping.isdisjoint(voters) and len(left) < majority(len(voters))

    is_needed = any(
        needs_host(partition.group, [replica.node for replica in partition.replicas])
        for _, partition in image.partitions()
        if len(partition.replicas) > 1
    )
    _ok_or_raise(not is_needed, "a queue would lose its quorum if this node stopped")
    metadata = replicas.group(CONTROLLER_GROUP)
    voters = [] if metadata is None or stopping == image.nodes.keys() else [voter.node for voter in metadata.voters()]
    return _ok_or_raise(
        not needs_host(CONTROLLER_GROUP, voters), "the metadata would lose its quorum if this node stopped"
    )


async def check_certificate_expiration(view: ClusterView, within: str, unit: str) -> Row:
    """Check that the certificates of this node's listeners stay valid for the given time."""
    if not (within.isdecimal() and len(within) < 10 and unit in _UNIT_DAYS):
        raise InvalidArgument(f"the time must be a number, followed by one of {', '.join(_UNIT_DAYS)}")
    until_s = time.time() + int(within) * _UNIT_DAYS[unit] * 86_400
    expires = any(0 < listener.security.expires_s() < until_s for listener in view.parts.listeners)
    return _ok_or_raise(not expires, "a certificate of this node expires within that time")


def listeners(view: ClusterView) -> Iterator[Row]:
    """Yield this node's ports with RabbitMQ's protocol names. A port with optional TLS is listed under both names."""
    node = view.node_name(view.parts.config.node_id)
    for listener in view.parts.listeners:
        has_tls = isinstance(listener.security, ServerTls)
        for key, port in listener.ports.items():
            plain = "clustering" if key == "peer_port" else key.removesuffix("_port")
            names = {_WITH_TLS.get(plain, plain) if has_tls else plain}
            for name in sorted(names | {plain} if listener.security.accepts_both else names):
                yield {"node": node, "protocol": name, "ip_address": listener.host, "port": port}


async def check_port_listener(view: ClusterView, text: str) -> Row:
    """Check that this node is ready and listens on a port."""
    if not (text.isdecimal() and len(text) <= len("65535")):
        raise InvalidArgument("the port must be a number")
    await check_readiness(view)
    port = int(text)
    ports = sorted({listener["port"] for listener in listeners(view)})
    return _ok_or_raise(port in ports, "this node has no such listener", missing=port, ports=ports) | {"port": port}


async def check_protocol_listener(view: ClusterView, text: str) -> Row:
    """Check that this node is ready and listens for every protocol in a comma-separated list."""
    await check_readiness(view)
    protocols = sorted({listener["protocol"] for listener in listeners(view)})
    wanted = {_ALIASES.get(name, name) for name in map(str.strip, text.lower().split(","))}
    missing = sorted(wanted.difference(protocols))
    result = _ok_or_raise(not missing, "this node has no such listener", missing=missing, protocols=protocols)
    return result | {"protocols": protocols}
