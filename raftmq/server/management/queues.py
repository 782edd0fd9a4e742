"""The queues of the management API, with their message counts.

Every topic with a queue group is listed once: with the counts of its AMQP clients if it has any, and otherwise with
those of the group that has the most messages. A stream is listed with its retained messages. Of the transient queues,
the broker reports the 1,000 fullest, without their unacknowledged messages.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import itemgetter

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import VirtualHost, prefix_of
from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.policy_definitions import CLASSIC, QUORUM, decode, queue_type
from raftmq.core.metadata.streams import is_stream
from raftmq.errors import Unavailable
from raftmq.node.monitoring.paging import ROWS_MAX
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.amqp.declarations import parse_stored_declaration
from raftmq.protocols.amqp.durable.durable_queues import effective_declaration
from raftmq.server.management.cluster_view import ClusterView, Row, require_one
from raftmq.server.management.pagination import sort_and_paginate
from raftmq.v1 import monitoring_pb2, queue_pb2

COUNTS = ("messages", "messages_ready", "messages_unacknowledged")
DOWN = "down"


async def list_queues(view: ClusterView) -> list[Row] | Row:
    """List the queues. A paginated request with a name filter fails if a queue's message counts are unavailable,
    because an autoscaler would otherwise compute too low a total.
    """
    listing = await sort_and_paginate(await queue_rows(view), view.query)
    if isinstance(listing, dict) and view.query.get("name"):
        _require_message_counts(listing["items"])
    return listing


async def get_queue(view: ClusterView, name: str) -> Row:
    row = require_one(await queue_rows(view, name), "queue")
    _require_message_counts([row])
    return row


def _require_message_counts(rows: list[Row]) -> None:
    if any(row.get("state") == DOWN for row in rows):
        raise Unavailable("the number of messages is unknown, because a queue has no reachable leader: try again")


async def queue_rows(view: ClusterView, name: str = "") -> list[Row]:
    """Return the queues that the caller may see, or only the one with this name, sorted by virtual host and name."""
    key = view.vhost.broker_name(name) if name else ""
    rows = [*await _durable_queue_rows(view, key), *await _stream_rows(view, key)]
    if not (name and rows):
        request = queue_pb2.ListTemporaryQueuesRequest(name_contains=name)
        for queue in (await view.client.call(rpc_methods.LIST_TEMPORARY_QUEUES, request)).queues:
            vhost = VirtualHost(queue.vhost)
            if vhost.prefix in view.vhosts and name in ("", queue.name):
                rows.append(_transient_row(view, vhost, queue))
    return sorted(rows, key=itemgetter("vhost", "name"))


async def _durable_queue_rows(view: ClusterView, topic: str) -> list[Row]:
    request = monitoring_pb2.ListQueueActivityRequest(topic=topic, limit=ROWS_MAX)
    groups: list[monitoring_pb2.QueueActivity] = []
    silent: set[int] = set()
    while True:
        response = await view.client.call(rpc_methods.LIST_QUEUE_ACTIVITY, request)
        groups += response.queues
        silent.update(response.silent_node_ids)
        request.skip += ROWS_MAX
        if request.skip >= response.total:
            break
    groups.sort(key=lambda group: (group.group == AMQP, _ready(group) + group.leased))
    chosen = {group.topic: group for group in groups if view.is_queue_in_scope(group.topic)}
    return [
        _durable_row(view, record, group, silent)
        async for group in iterate_with_pauses(chosen.values())
        if (record := view.image.topics.get(group.topic)) is not None and not is_stream(record.settings)
    ]


async def _stream_rows(view: ClusterView, topic: str) -> list[Row]:
    records = view.image.topics
    keys = [
        key
        async for key in iterate_with_pauses([topic] if topic else records)
        if key in records and is_stream(records[key].settings) and view.is_queue_in_scope(key)
    ]
    rows = []
    for start in range(0, len(keys), ROWS_MAX):
        request = monitoring_pb2.ListTopicActivityRequest(topics=keys[start : start + ROWS_MAX], limit=ROWS_MAX)
        response = await view.client.call(rpc_methods.LIST_TOPIC_ACTIVITY, request)
        async for stream in iterate_with_pauses(response.topics):
            consumers = view.amqp.node.queues.consumers(stream.topic)
            counts = (
                _message_count_fields(stream.records, 0, consumers) if stream.counted_partitions else {"state": DOWN}
            )
            rates = {"publish_details": stream.records_in_per_s, "deliver_get_details": stream.records_out_per_s}
            stats = {name: {"rate": rate} for name, rate in (rates | {"ack_details": 0.0}).items()}
            rows.append(_declaration_fields(view, records[stream.topic]) | counts | {"message_stats": stats})
    return rows


def _ready(group: monitoring_pb2.QueueActivity) -> int:
    return group.ready + group.unseen + group.waiting


def _message_count_fields(ready: int, unacknowledged: int, consumers: int) -> Row:
    counts = dict(zip(COUNTS, (ready + unacknowledged, ready, unacknowledged), strict=True))
    return {"state": "running", **counts, "consumers": consumers}


def _declaration_fields(view: ClusterView, topic: TopicRecord) -> Row:
    declared = effective_declaration(topic).original
    policy = topic.policy
    leader = view.core.replicas.leader_of(topic.partitions[0].group)
    return {
        "name": declared.name,
        "vhost": view.vhosts[prefix_of(topic.name)].name,
        "type": queue_type(declared.arguments) if parse_stored_declaration(topic.settings.amqp_settings) else QUORUM,
        "durable": True,
        "auto_delete": declared.auto_delete,
        "exclusive": False,
        "arguments": declared.all_arguments,
        "policy": (policy and policy.name) or None,
        "operator_policy": (policy and policy.operator_name) or None,
        "effective_policy_definition": {} if policy is None else dict(decode(policy.definition)),
        "node": view.node_name(leader[0] if leader else topic.partitions[0].replicas[0].node),
    }


def _durable_row(
    view: ClusterView, topic: TopicRecord, group: monitoring_pb2.QueueActivity, silent: Collection[int]
) -> Row:
    row = _declaration_fields(view, topic)
    if row["type"] == QUORUM and (record := queue_groups.find(view.image, topic.topic_id, group.group)) is not None:
        row["delivery_limit"] = record.settings.deliveries_max - 1 if record.settings.deliveries_max else "unlimited"
    leaders = [view.core.replicas.leader_of(partition.group) for partition in topic.partitions]
    if any(leader is None or leader[0] in silent for leader in leaders):
        return row | {"state": DOWN}
    rates = {"publish_details": {"rate": group.published_per_s}, "ack_details": {"rate": group.acknowledged_per_s}}
    # Deliveries have no rate of their own. KEDA reads it as the speed of the consumers.
    rates["deliver_get_details"] = rates["ack_details"]
    # The queue group also counts a node that has only served ``basic.get``, and several consumers of a node as one.
    consumers = view.amqp.node.queues.consumers(topic.name) if group.group == AMQP else group.consumers
    return row | _message_count_fields(_ready(group), group.leased, consumers) | {"message_stats": rates}


def _transient_row(view: ClusterView, vhost: VirtualHost, queue: queue_pb2.TemporaryQueue) -> Row:
    declared = view.amqp.node.queues.transient_declaration(vhost.broker_name(queue.name))
    return {
        "name": queue.name,
        "vhost": vhost.name,
        "type": CLASSIC,
        "durable": declared is not None and declared.is_durable,
        "auto_delete": queue.auto_delete,
        "exclusive": queue.exclusive,
        "arguments": {} if declared is None else declared.all_arguments,
        "node": view.node_name(queue.node_id),
        "message_bytes_ready": queue.ready_bytes,
        **_message_count_fields(queue.ready, 0, queue.consumers),
    }
