"""Converts the nodes' protobuf descriptions of the cluster to the value objects of types.py."""

from __future__ import annotations

from datetime import UTC
from typing import Any

from raftmq.common.protobuf_conversion import from_message
from raftmq.health.types import (
    ClusterDescription,
    ClusterNodeDescription,
    ClusterVersion,
    MissingRule,
    NodeDescription,
    NodeLink,
    NodeView,
    OperationDescription,
    OperationPlan,
    PartitionDescription,
    ReplicaDescription,
    Restraint,
    ServerDescription,
    TopicDescription,
    VersionHold,
)
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import broker_pb2, cluster_pb2, rules_pb2


def node(wire: broker_pb2.NodeInfo) -> NodeDescription:
    return NodeDescription(wire.node_id, wire.host, wire.port, wire.rack, wire.fenced, wire.parent_node_id)


def partition(wire: broker_pb2.PartitionInfo) -> PartitionDescription:
    return from_message(PartitionDescription, wire, leader=wire.leader_node_id or None)


def topic(wire: broker_pb2.TopicInfo) -> TopicDescription:
    settings: dict[str, Any] = TOPIC_SETTINGS.explicit_values(wire, strict=False)
    return TopicDescription(
        name=wire.name,
        topic_id=wire.topic_id,
        partitions=tuple(partition(p) for p in sorted(wire.partitions, key=lambda p: p.partition)),
        replication_factor=wire.replication_factor,
        version=wire.version,
        mirror_source=wire.mirror_source,
        has_chosen_replicas=wire.has_chosen_replicas,
        **settings,
    )


def cluster(wire: cluster_pb2.DescribeClusterResponse) -> ClusterDescription:
    return ClusterDescription(
        cluster_id=wire.header.cluster_id,
        name=wire.cluster_name,
        nodes=tuple(_cluster_node_from_proto(n) for n in wire.nodes),
        controller=wire.controller_node_id or None,
        controller_epoch=wire.controller_epoch,
        topics=tuple(topic(t) for t in wire.topics),
        version=cluster_version(wire.version),
        view=_view(wire.header.node_id, wire.view),
        removed=tuple(wire.removed_node_ids),
    )


def _view(node_id: int, wire: cluster_pb2.NodeView) -> NodeView:
    return from_message(
        NodeView,
        wire,
        node_id=node_id,
        links=tuple(
            NodeLink(part.node_id, part.connected, part.heard, tuple(part.relay_node_ids)) for part in wire.links
        ),
        restraints=tuple(
            Restraint(part.topic, tuple(part.partitions), part.cause, part.group, part.refuses)
            for part in wire.restraints
        ),
        certificate_expires=wire.certificate_expires.ToDatetime(UTC) if wire.HasField("certificate_expires") else None,
        client_certificates=tuple(sorted((user, at.ToDatetime(UTC)) for user, at in wire.client_certificates.items())),
        missing_rules=tuple(_missing_rule_from_proto(rule) for rule in wire.missing_rules),
    )


def _missing_rule_from_proto(wire: rules_pb2.AccessRule) -> MissingRule:
    resource = _short_enum_name(rules_pb2.ResourceKind.Name(wire.resource), "RESOURCE_KIND_")
    allow = tuple(
        _short_enum_name(rules_pb2.AccessOperation.Name(operation), "ACCESS_OPERATION_") for operation in wire.allow
    )
    return MissingRule(wire.user, resource, wire.name, allow)


def cluster_version(wire: cluster_pb2.ClusterVersion) -> ClusterVersion:
    hold = None
    if wire.HasField("hold"):
        rises_in_ms = wire.hold.rises_in.ToMilliseconds() if wire.hold.HasField("rises_in") else None
        held_by = tuple(wire.hold.held_by_node_ids)
        down = tuple(wire.hold.away_node_ids)
        hold = VersionHold(wire.hold.version, rises_in_ms, held_by, down)
    return ClusterVersion(wire.version, wire.newest, tuple(wire.behind_node_ids), tuple(wire.unheard_node_ids), hold)


_DISK_LEVELS = {cluster_pb2.DiskLevel.Value(f"DISK_LEVEL_{word.upper()}"): word for word in ("ample", "low", "full")}


def _cluster_node_from_proto(wire: cluster_pb2.ClusterNode) -> ClusterNodeDescription:
    disk = _DISK_LEVELS.get(wire.disk_level, "")
    return from_message(ClusterNodeDescription, wire, info=node(wire.info), disk=disk, software_version="")


def operation(wire: cluster_pb2.Operation) -> OperationDescription:
    kind = _short_enum_name(cluster_pb2.OperationKind.Name(wire.kind), "OPERATION_KIND_")
    if wire.replication_factor:
        kind = "change_replication_factor"
    elif kind == "add_node" and not wire.node_id:
        kind = "balance"
    return from_message(
        OperationDescription,
        wire,
        kind=kind,
        state=_short_enum_name(cluster_pb2.OperationState.Name(wire.state), "OPERATION_STATE_"),
        plan=from_message(OperationPlan, wire.plan) if wire.HasField("plan") else None,
    )


def _short_enum_name(name: str, prefix: str) -> str:
    return name.removeprefix(prefix).lower()


def replica(wire: cluster_pb2.ReplicaState) -> ReplicaDescription:
    lag = dict(sorted(wire.lag.items()))
    return from_message(ReplicaDescription, wire, leader=wire.leader_node_id or None, lag=lag)


def server(wire: broker_pb2.GetServerInfoResponse) -> ServerDescription:
    return from_message(ServerDescription, wire, node_id=wire.header.node_id)
