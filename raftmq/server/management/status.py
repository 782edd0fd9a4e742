"""The overview, virtual hosts and nodes of the management API."""

from __future__ import annotations

import time
from collections.abc import Sequence

from raftmq.common import rpc_methods
from raftmq.server.management.cluster_view import ClusterView, Row
from raftmq.server.management.connections import count_channels
from raftmq.server.management.health import listeners
from raftmq.server.management.queues import COUNTS, queue_rows
from raftmq.server.management.topology import PRODUCT, exchange_rows, vhost_metadata
from raftmq.v1 import connections_pb2, monitoring_pb2

RABBITMQ_VERSION = "4.0.0"
"""Quorum queues have the default delivery limit of RabbitMQ 4, and NServiceBus lifts it only if it sees that version.
AMQP reports 3.13, which Celery needs."""
_NOT_MEASURED = {
    "erlang_version": "", "erlang_full_version": "", "statistics_db_event_queue": 0,
    "churn_rates": dict.fromkeys((
        "connection_created", "connection_closed", "channel_created", "channel_closed", "queue_declared",
        "queue_created", "queue_deleted",
    ), 0),
}  # fmt: skip
"""Fields of the overview without which ``rabbitmqadmin`` 2 cannot parse it."""


def _totals(queues: Sequence[Row]) -> Row:
    return {name: sum(queue.get(name, 0) for queue in queues) for name in COUNTS}


async def overview(view: ClusterView) -> Row:
    """Return the response of /api/overview, with the totals of the objects that the caller may see. Connections and
    listeners appear only if the caller may describe the cluster.
    """
    queues = await queue_rows(view)
    config = view.parts.config
    totals = {"queues": len(queues), "exchanges": len(await exchange_rows(view))}
    totals["consumers"] = sum(queue.get("consumers", 0) for queue in queues)
    request = connections_pb2.ListConnectionsRequest(protocol="amqp", limit=1)
    if sees_cluster := view.client.may(rpc_methods.LIST_CONNECTIONS, request):
        totals["connections"] = (await view.client.call(rpc_methods.LIST_CONNECTIONS, request)).total
        totals["channels"] = await count_channels(view)
    rates = [queue["message_stats"] for queue in queues if "message_stats" in queue]
    return {
        **PRODUCT,
        **_NOT_MEASURED,
        "rabbitmq_version": RABBITMQ_VERSION,
        "management_version": RABBITMQ_VERSION,
        "disable_stats": False,
        "cluster_name": config.cluster.cluster,
        "node": view.node_name(config.node_id),
        "listeners": [*listeners(view)] if sees_cluster else [],
        "queue_totals": _totals(queues) | {"messages_details": {"rate": 0.0}},
        "object_totals": totals,
        "message_stats": {
            name: {"rate": sum((stats[name]["rate"] for stats in rates), 0.0)}
            for name in ("publish_details", "deliver_get_details", "ack_details")
        },
    }


async def feature_flags(_view: ClusterView) -> list[Row]:
    """Return the feature flags that clients check before they start, as NServiceBus does."""
    return [
        {
            "name": name,
            "desc": text,
            "doc_url": "",
            "state": "enabled",
            "stability": "required",
            "provided_by": "rabbit",
        }
        for name, text in (("quorum_queue", "Quorum queues"), ("stream_queue", "Streams"))
    ]


async def vhost_rows(view: ClusterView) -> list[Row]:
    queues: dict[str, list[Row]] = {vhost.name: [] for vhost in view.vhosts.values()}
    for queue in await queue_rows(view):
        queues[queue["vhost"]].append(queue)
    metadata = {vhost.name: vhost_metadata(view, vhost) for vhost in view.vhosts.values()}
    return [
        {"name": name, **metadata[name], "metadata": metadata[name], "tracing": False, **_totals(rows)}
        for name, rows in queues.items()
    ]


async def node_rows(view: ClusterView) -> list[Row]:
    """Return the nodes. Those that respond also have their memory, disk space and uptime."""
    response = await view.client.call(rpc_methods.GET_HISTORY, monitoring_pb2.GetHistoryRequest())
    usages = {usage.node_id: _node_usage_fields(usage) for usage in response.usages}
    return [
        {
            "name": view.node_name(number),
            "type": "disc",
            "running": not node.fenced,
            "being_drained": node.leaving,
            "partitions": [],
            "disk_free_alarm": view.has_disk_alarm(number),
            **usages.get(number, {}),
        }
        for number, node in sorted(view.image.nodes.items())
    ]


def _node_usage_fields(usage: monitoring_pb2.NodeUsage) -> Row:
    uptime_ms = max(0, int(time.time() * 1000) - usage.started.ToMilliseconds())
    disk = {"disk_free": usage.disk_free_bytes} if usage.disk_bytes else {}  # Both are 0 until they are measured.
    return {"mem_used": usage.memory_bytes, "uptime": uptime_ms, **disk}
