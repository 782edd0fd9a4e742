"""The Connections service, which lists client connections and closes them on request.

Each node reports its own connections, and the leases in the partitions that it leads. The node that a client calls
joins the two by worker name, which gives the unacknowledged messages of gRPC and SQS consumers.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

import structlog

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees
from raftmq.common.ids import NodeId
from raftmq.errors import InvalidArgument, NotFound
from raftmq.node.broker.cluster_service import OtherNodes
from raftmq.node.broker.dispatch.client_activity import ACTIVE_S, ChannelState, ClientActivity, ConsumerState
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, NodeTarget, unary
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.protocol_queue_names import queue_name
from raftmq.node.monitoring import paging
from raftmq.node.monitoring.rate_sampler import ActivitySampler
from raftmq.node.monitoring.scatter_gather import AllNodes
from raftmq.node.scheduling.scheduler import pause
from raftmq.v1.connections_pb2 import (
    Channel,
    CloseConnectionRequest,
    CloseConnectionResponse,
    Connection,
    Consumer,
    LeaseHolder,
    ListConnectionsRequest,
    ListConnectionsResponse,
)

_log = structlog.get_logger(__name__)

PROTOCOLS = ("grpc", "kafka", "amqp", "sqs")
CONSUMERS_LISTED = 100
GROUPS_MAX = 100
CLIENT_NAME_MAX = 200
REASON_BYTES_MAX = 200
ROWS_PER_TURN = 200
"""Number of connections that are described before other tasks get a turn."""
_ID = re.compile(r"([0-9]{1,9})-[0-9]{1,20}-[0-9]{1,20}")

Holders = Mapping[tuple[str, str, str], Sequence[LeaseHolder]]
"""Lease holders by topic, group and worker."""


class ConnectionService:
    """Lists and closes client connections. `boot_count` keeps connection ids unique across restarts of the node."""

    def __init__(
        self,
        view: MetadataView,
        activity: ActivitySampler,
        nodes: OtherNodes,
        dispatcher: CallDispatcher,
        boot_count: int,
    ) -> None:
        self._view = view
        self._activity = activity
        self._nodes = nodes
        self._dispatcher = dispatcher
        self._all_nodes = AllNodes(view, nodes, dispatcher)
        self._boot_count = boot_count

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.LIST_CONNECTIONS, self.list_connections, target=self._nodes.target),
            unary(rpc_methods.CLOSE_CONNECTION, self.close_connection, target=self._node_of_connection),
        ]

    def _id(self, activity: ClientActivity) -> str:
        return f"{self._view.controller.node_id}-{self._boot_count}-{activity.number}"

    # -- listing -----------------------------------------------------------------------------------------------------

    async def list_connections(self, request: ListConnectionsRequest, context: CallContext) -> ListConnectionsResponse:
        paging.check(request, Connection)
        if request.protocol and request.protocol not in PROTOCOLS:
            raise InvalidArgument(f"must be one of {', '.join(PROTOCOLS)}", field="protocol")
        if request.node_id:
            return await self._local_connections(request, self._dispatcher.visibility_filter(context.caller))
        parts = await self._all_nodes.call(rpc_methods.LIST_CONNECTIONS, request, context)
        holders = defaultdict[tuple[str, str, str], list[LeaseHolder]](list)
        for holder in (holder for part in parts for holder in part.lease_holders):
            holders[holder.topic, holder.group, holder.worker].append(holder)
        rows = []
        for position, row in enumerate((row for part in parts for row in part.connections), 1):
            add_unacknowledged_counts(row, holders)
            if row.consumers or not (request.topic or request.group or row.idle_for.seconds >= ACTIVE_S):
                rows.append(row)
            if not position % ROWS_PER_TURN:
                await pause()
        if not request.sort_by:
            request.sort_by = "oldest_unacknowledged"
            request.descending = True
        return ListConnectionsResponse(
            header=self._view.controller_header(),
            connections=paging.sort_by_column(
                request, sorted(rows, key=lambda row: (row.protocol, row.address, row.id))
            ),
            total=len(rows),
            silent_node_ids=self._all_nodes.nodes_without_response(parts),
        )

    async def _local_connections(self, request: ListConnectionsRequest, sees: Sees) -> ListConnectionsResponse:
        def is_wanted(consumer: ConsumerState | LeaseHolder) -> bool:
            return (
                request.topic in ("", consumer.topic)
                and request.group in ("", consumer.group)
                and sees(Resource.TOPIC, consumer.topic)
                and (not consumer.group or sees(Resource.GROUP, consumer.group))
            )

        response = ListConnectionsResponse(header=self._view.controller_header())
        text = request.name_contains.lower()
        response.lease_holders.extend(filter(is_wanted, self._activity.queues.lease_holders(request.topic)))
        for position, activity in enumerate(self._dispatcher.connections, 1):
            if not position % ROWS_PER_TURN:
                await pause()
            if request.protocol not in ("", activity.protocol):
                continue
            consumers = [state for state in activity.consumers() if is_wanted(state)]
            if consumers or not (request.topic or request.group):
                row = self._connection_to_proto(activity, consumers)
                row.groups.extend(sorted(name for name in activity.groups() if sees(Resource.GROUP, name))[:GROUPS_MAX])
                if request.include_channels:
                    row.channels.extend(self._channel_to_proto(channel, is_wanted) for channel in activity.channels())
                names = [row.id, row.address, row.user, row.client_name, *row.groups]
                names += [consumer.queue_name or consumer.topic for consumer in row.consumers]
                if any(text in name.lower() for name in names):
                    response.connections.append(row)
        return response

    def _connection_to_proto(self, activity: ClientActivity, consumers: Iterable[ConsumerState]) -> Connection:
        user, client_name = activity.identity()
        return Connection(
            id=self._id(activity),
            node_id=self._view.controller.node_id,
            protocol=activity.protocol,
            vhost=activity.vhost,
            address=activity.address,
            user=_to_valid_utf8(user),
            client_name=_to_valid_utf8(client_name[:CLIENT_NAME_MAX]),
            connected_for=duration_from_ms(int(1000 * (activity.now() - activity.connected_s))),
            idle_for=duration_from_ms(int(1000 * activity.idle_s)) if activity.idle_s else None,
            published=activity.published,
            delivered=activity.delivered,
            published_per_s=activity.published_per_s,
            delivered_per_s=activity.delivered_per_s,
            consumers=map(self._consumer_to_proto, consumers),
        )

    def _channel_to_proto(self, state: ChannelState, is_wanted: Callable[[ConsumerState], bool]) -> Channel:
        return Channel(
            number=state.number,
            prefetch=state.prefetch,
            confirms=state.confirms,
            is_transactional=state.is_transactional,
            unacknowledged=state.unacknowledged,
            unconfirmed=state.unconfirmed,
            uncommitted=state.uncommitted,
            consumers=map(self._consumer_to_proto, filter(is_wanted, state.consumers)),
        )

    def _consumer_to_proto(self, state: ConsumerState) -> Consumer:
        topic = self._view.image.topics.get(state.topic)
        known_as = queue_name(topic, state.group) if state.is_queue and topic is not None else ""
        return Consumer(
            topic=state.topic,
            group=state.group,
            is_queue=state.is_queue,
            queue_name=_to_valid_utf8(state.queue_name) or known_as,
            is_transient=state.is_transient,
            name=_to_valid_utf8(state.name),
            partitions=sorted(state.partitions),
            unacknowledged=state.unacknowledged,
            oldest_unacknowledged=duration_from_ms(int(1000 * state.oldest_s)) if state.unacknowledged else None,
            prefetch=state.prefetch,
            no_ack=state.no_ack,
            is_exclusive=state.is_exclusive,
            priority=state.priority,
            idle_for=duration_from_ms(int(1000 * state.idle_s)) if state.idle_s else None,
        )

    # -- closing -----------------------------------------------------------------------------------------------------

    def _node_of_connection(self, request: CloseConnectionRequest) -> NodeTarget | None:
        if (match := _ID.fullmatch(request.id)) is None:
            raise InvalidArgument("must be the id of a connection, such as 2-1-17", field="id")
        if len(request.reason.encode()) > REASON_BYTES_MAX:
            raise InvalidArgument(f"must have at most {REASON_BYTES_MAX} bytes", field="reason")
        node = NodeId(int(match[1]))
        return NodeTarget(node) if node != self._view.controller.node_id and node in self._nodes.with_me() else None

    async def close_connection(self, request: CloseConnectionRequest, context: CallContext) -> CloseConnectionResponse:
        activity = next(
            (connection for connection in self._dispatcher.connections if self._id(connection) == request.id), None
        )
        if activity is None:
            raise NotFound(f"there is no connection {request.id}: it may have ended already", field="id")
        _log.info(
            "connection closed by an operator",
            connection=request.id,
            protocol=activity.protocol,
            vhost=activity.vhost,
            address=activity.address,
            operator=context.caller.name,
        )
        activity.disconnect(": ".join(filter(None, ("closed by an operator", request.reason))))
        return CloseConnectionResponse(header=self._view.controller_header())


def add_unacknowledged_counts(row: Connection, holders: Holders) -> None:
    """Add the number of unacknowledged messages to each consumer of a connection, and compute the totals.

    Idle consumers that hold no messages are dropped.
    """
    kept = []
    for consumer in row.consumers:
        if consumer.is_queue and row.protocol != "amqp":  # AMQP connections count their own messages
            workers = holders.get((consumer.topic, consumer.group, consumer.name), ())
            held = [holder for holder in workers if not consumer.partitions or holder.partition in consumer.partitions]
            if held:
                consumer.unacknowledged = sum(holder.unacknowledged for holder in held)
                consumer.oldest_unacknowledged.FromMilliseconds(max(map(_oldest_unacknowledged_ms, held)))
        if consumer.unacknowledged or consumer.idle_for.seconds < ACTIVE_S:
            kept.append(consumer)
    kept.sort(
        key=lambda consumer: (-_oldest_unacknowledged_ms(consumer), consumer.topic, consumer.group, consumer.name)
    )
    row.consumer_count, row.unacknowledged = len(kept), sum(consumer.unacknowledged for consumer in kept)
    if row.unacknowledged:
        row.oldest_unacknowledged.FromMilliseconds(_oldest_unacknowledged_ms(kept[0]))
    del row.consumers[:]
    row.consumers.extend(kept[:CONSUMERS_LISTED])


def _oldest_unacknowledged_ms(consumer: Consumer | LeaseHolder) -> int:
    return consumer.oldest_unacknowledged.ToMilliseconds()


def _to_valid_utf8(name: str) -> str:
    """Return a client's text as valid UTF-8, which protobuf requires."""
    return name.encode(errors="replace").decode()
