"""The AMQP connections, channels and consumers of the management API. Nodes that do not respond are omitted."""

from __future__ import annotations

import time

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.node.monitoring.paging import ROWS_MAX
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.amqp.declarations import CONSUMER_TIMEOUT
from raftmq.server.management.cluster_view import ClusterView, Row, require_one
from raftmq.server.management.write_requests import Reply
from raftmq.v1.connections_pb2 import Channel, CloseConnectionRequest, Connection, Consumer, ListConnectionsRequest


async def _fetch_amqp_connections(view: ClusterView) -> list[Connection]:
    request = ListConnectionsRequest(protocol="amqp", limit=ROWS_MAX, sort_by="id", include_channels=True)
    connections: dict[str, Connection] = {}
    while True:
        response = await view.client.call(rpc_methods.LIST_CONNECTIONS, request)
        connections |= {connection.id: connection for connection in response.connections}
        request.skip += ROWS_MAX
        if request.skip >= response.total:
            return [
                connection for connection in connections.values() if VirtualHost(connection.vhost).prefix in view.vhosts
            ]


async def _fetch_channels(view: ClusterView) -> list[tuple[Row, Channel]]:
    """Return each channel together with the row of its connection."""
    rows = [
        (_connection_row(view, connection), connection.channels)
        async for connection in iterate_with_pauses(await _fetch_amqp_connections(view))
    ]
    return [(row, channel) for row, channels in rows for channel in channels]


async def close_connection(view: ClusterView, name: str) -> Reply:
    found = [
        {"id": one.id} for one in await _fetch_amqp_connections(view) if _connection_row(view, one)["name"] == name
    ]
    request = CloseConnectionRequest(id=require_one(found, "connection")["id"], reason="closed via the management API")
    await view.client.call(rpc_methods.CLOSE_CONNECTION, request)
    return Reply()


async def count_channels(view: ClusterView) -> int:
    return sum(len(connection.channels) for connection in await _fetch_amqp_connections(view))


async def connection_rows(view: ClusterView) -> list[Row]:
    return [
        _connection_row(view, connection)
        async for connection in iterate_with_pauses(await _fetch_amqp_connections(view))
    ]


def _connection_row(view: ClusterView, connection: Connection) -> Row:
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
        "channels": len(connection.channels),
        "peer_host": host.strip("[]"),
        "peer_port": int(port) if port.isdecimal() else 0,
        "connected_at": int(time.time() * 1000) - connection.connected_for.ToMilliseconds(),
        "user_provided_name": connection.client_name,
        "client_properties": {"connection_name": connection.client_name},
    }


async def channel_rows(view: ClusterView, connection_name: str = "") -> list[Row]:
    """Return all channels, or those of one connection."""
    channels = iterate_with_pauses(await _fetch_channels(view))
    return [_channel_row(row, channel) async for row, channel in channels if connection_name in ("", row["name"])]


async def get_channel(view: ClusterView, name: str) -> Row:
    rows = [
        _channel_row(row, channel)
        | {"consumer_details": [_consumer_row(view, row, channel, consumer) for consumer in channel.consumers]}
        for row, channel in await _fetch_channels(view)
        if _channel_name(row, channel) == name
    ]
    return require_one(rows, "channel")


def _channel_name(connection: Row, channel: Channel) -> str:
    return f"{connection['name']} ({channel.number})"


def _channel_row(connection: Row, channel: Channel) -> Row:
    return {
        "name": _channel_name(connection, channel),
        "number": channel.number,
        **{key: connection[key] for key in ("vhost", "user", "node", "state")},
        "connection_details": {key: connection[key] for key in ("name", "peer_host", "peer_port")},
        "confirm": channel.confirms,
        "transactional": channel.is_transactional,
        "prefetch_count": channel.prefetch,
        "consumer_count": len(channel.consumers),
        "messages_unacknowledged": channel.unacknowledged,
        "messages_unconfirmed": channel.unconfirmed,
        "messages_uncommitted": channel.uncommitted,
    }


async def consumer_rows(view: ClusterView) -> list[Row]:
    channels = iterate_with_pauses(await _fetch_channels(view))
    return [
        _consumer_row(view, row, channel, consumer) async for row, channel in channels for consumer in channel.consumers
    ]


def _consumer_row(view: ClusterView, connection: Row, channel: Channel, consumer: Consumer) -> Row:
    queue = view.amqp.node.queues.target(VirtualHost(connection["vhost"]).broker_name(consumer.queue_name))
    timeout_ms = 0 if queue is None else queue.declared.arguments.get(CONSUMER_TIMEOUT, 0)
    return {
        "active": True,
        "consumer_timeout": timeout_ms or view.amqp.node.context.consumer_timeout_ms,
        "consumer_tag": consumer.name,
        "queue": {"name": consumer.queue_name, "vhost": connection["vhost"]},
        "channel_details": {
            "name": _channel_name(connection, channel),
            "number": channel.number,
            "connection_name": connection["name"],
            **{key: connection[key] for key in ("user", "node", "peer_host", "peer_port")},
        },
        "ack_required": not consumer.no_ack,
        "exclusive": consumer.is_exclusive,
        "prefetch_count": consumer.prefetch,
        "arguments": {"x-priority": consumer.priority} if consumer.priority else {},
    }
