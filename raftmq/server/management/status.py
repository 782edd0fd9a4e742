"""The overview, virtual hosts, nodes, connections and health checks of the management API."""

from __future__ import annotations

import time
from collections.abc import Sequence

from raftmq.common.ids import NodeId
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.raft.membership import majority
from raftmq.node.broker import rpc_methods
from raftmq.node.broker.monitoring.paging import ROWS_MAX
from raftmq.node.io_interfaces import DiskLevel
from raftmq.protocols.amqp.connection import RABBITMQ_VERSION
from raftmq.server.management.cluster_view import ApiError, ClusterView, Row
from raftmq.server.management.queues import COUNTS, queue_rows
from raftmq.server.management.topology import PRODUCT, exchange_rows, vhost_metadata
from raftmq.v1 import cluster_pb2, connections_pb2

CONFIRM_MS = 3_000
"""The time in which the controller leader must respond to an aliveness test."""


def _totals(queues: Sequence[Row]) -> Row:
    return {name: sum(queue.get(name, 0) for queue in queues) for name in COUNTS}


async def overview(view: ClusterView) -> Row:
    """Return the response of /api/overview, with the totals of the objects that the caller may see. Connections are
    counted only if the caller may list them.
    """
    queues, config = await queue_rows(view), view.parts.config
    totals = {"queues": len(queues), "exchanges": len(await exchange_rows(view))}
    totals["consumers"] = sum(queue.get("consumers", 0) for queue in queues)
    request = connections_pb2.ListConnectionsRequest(protocol="amqp", limit=1)
    if view.client.may(rpc_methods.LIST_CONNECTIONS, request):
        totals["connections"] = (await view.client.call(rpc_methods.LIST_CONNECTIONS, request)).total
    rates = [queue["message_stats"] for queue in queues if "message_stats" in queue]
    return {
        **PRODUCT,
        "rabbitmq_version": RABBITMQ_VERSION,
        "management_version": RABBITMQ_VERSION,
        "cluster_name": config.cluster.cluster,
        "node": view.node_name(config.node_id),
        "queue_totals": _totals(queues),
        "object_totals": totals,
        "message_stats": {
            name: {"rate": sum((one[name]["rate"] for one in rates), 0.0)}
            for name in ("publish_details", "deliver_get_details", "ack_details")
        },
    }


async def vhost_rows(view: ClusterView) -> list[Row]:
    queues: dict[str, list[Row]] = {vhost.name: [] for vhost in view.vhosts.values()}
    for queue in await queue_rows(view):
        queues[queue["vhost"]].append(queue)
    metadata = {vhost.name: vhost_metadata(view, vhost) for vhost in view.vhosts.values()}
    return [
        {"name": name, **metadata[name], "metadata": metadata[name], "tracing": False, **_totals(found)}
        for name, found in queues.items()
    ]


async def node_rows(view: ClusterView) -> list[Row]:
    view.client.authorize(rpc_methods.DESCRIBE_CLUSTER, cluster_pb2.DescribeClusterRequest())
    return [
        {"name": view.node_name(number), "running": not node.fenced, "disk_free_alarm": _has_disk_alarm(view, number)}
        for number, node in sorted(view.image.nodes.items())
    ]


def _has_disk_alarm(view: ClusterView, node: NodeId) -> bool:
    return not view.image.nodes[node].fenced and view.core.local_partitions.disk_of(node) is not DiskLevel.AMPLE


async def connection_rows(view: ClusterView) -> list[Row]:
    """Return the AMQP connections of all nodes that respond."""
    request = connections_pb2.ListConnectionsRequest(protocol="amqp", limit=ROWS_MAX, sort_by="id")
    found: dict[str, connections_pb2.Connection] = {}
    while True:
        response = await view.client.call(rpc_methods.LIST_CONNECTIONS, request)
        found |= {connection.id: connection for connection in response.connections}
        request.skip += ROWS_MAX
        if request.skip >= response.total:
            return [
                _connection_row(view, one) for one in found.values() if VirtualHost(one.vhost).prefix in view.vhosts
            ]


def _connection_row(view: ClusterView, connection: connections_pb2.Connection) -> Row:
    host, _, port = connection.address.rpartition(":")
    node = view.node_name(connection.node_id)
    return {
        "name": f"{connection.address} -> {node}",
        "vhost": VirtualHost(connection.vhost).name,
        "user": connection.user,
        "node": node,
        "state": "running",
        "type": "network",
        "protocol": "AMQP 0-9-1",
        "peer_host": host.strip("[]"),
        "peer_port": int(port) if port.isdecimal() else 0,
        "connected_at": int(time.time() * 1000) - connection.connected_for.ToMilliseconds(),
        "user_provided_name": connection.client_name,
        "client_properties": {"connection_name": connection.client_name},
    }


# -- health checks -----------------------------------------------------------------------------------------------------


def _check(is_well: bool, reason: str) -> Row:
    if not is_well:
        raise ApiError(503, status="failed", reason=reason)
    return {"status": "ok"}


async def readiness(view: ClusterView) -> Row:
    """Check that this node is ready to serve clients, as /readyz does."""
    return _check(not view.parts.unready(), "this node is not ready: /readyz has the details")


async def aliveness(view: ClusterView) -> Row:
    """Check that this node is ready and reaches the controller leader. Unlike RabbitMQ's test, it publishes nothing."""
    await readiness(view)
    return _check(await view.core.controller.catch_up(CONFIRM_MS), "this node cannot reach the controller leader")


async def alarms(view: ClusterView, *, is_local: bool = False) -> Row:
    """Check that no node, or only this one, rejects messages for lack of disk space."""
    nodes = [node for node in view.image.nodes if node == view.parts.config.node_id or not is_local]
    return _check(not any(_has_disk_alarm(view, node) for node in nodes), "a node is low on disk space")


async def quorum_critical(view: ClusterView) -> Row:
    """Check that every replicated partition on this node would keep an in-sync majority without it."""
    me, in_sync = view.parts.config.node_id, view.core.local_partitions.in_sync
    is_critical = any(
        len(set(in_sync(partition.group)) - {me}) < majority(len(partition.replicas))
        for _, partition in view.image.partitions()
        if len(partition.replicas) > 1 and any(replica.node == me for replica in partition.replicas)
    )
    return _check(not is_critical, "a queue would lose its quorum if this node stopped")


async def listener(view: ClusterView, wanted: str) -> Row:
    """Check that this node is ready and listens on a port number, or for a protocol such as "amqp"."""
    entry = view.parts.config.entry
    ports = [entry.own_ports, *(one.ports for one in entry.named_listeners.values())]
    known = {text for some in ports for key, port in some.items() for text in (key.removesuffix("_port"), str(port))}
    await readiness(view)
    protocol = {"amqp091": "amqp", "amqps": "amqp", "amqp/ssl": "amqp", "https": "http"}.get(wanted, wanted)
    return _check(protocol in known, "this node has no such listener")
