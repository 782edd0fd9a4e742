"""A history of metadata events that covers every kind of event."""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.auth.acl_rules import Resource, Rule
from raftmq.common.auth.scram import Verifier
from raftmq.common.ids import GroupId, NodeId, ProducerId
from raftmq.core.metadata import events
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet, NodeBoot
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.applied_definitions import DefinitionsApplied
from raftmq.core.metadata.applied_policy import AppliedPolicy, PolicyApplied
from raftmq.core.metadata.events import Event, OperationKind
from raftmq.core.metadata.exchanges import (
    Binding,
    BindingAdded,
    BindingHeader,
    BindingRemoved,
    ExchangeDeclared,
    ExchangeDeleted,
    ExchangeKind,
    ExchangeRelabelled,
)
from raftmq.core.metadata.policies import PolicyDeleted, PolicySet
from raftmq.core.metadata.queue_groups import QueueGroupDeleted, QueueGroupOverridden, QueueGroupSet
from raftmq.core.metadata.quota import ClientQuotaDeleted, ClientQuotaSet
from raftmq.core.metadata.share_groups import ShareGroupConfig, ShareGroupSet
from raftmq.core.metadata.state_machine import METADATA_SNAPSHOTS
from raftmq.core.metadata.users import (
    AccessKeyMade,
    AccessKeyWithdrawn,
    ClusterSecretSet,
    SealsRequired,
    SessionEnded,
    SessionKeySet,
    UserDeleted,
    UserSet,
)
from raftmq.core.metadata.virtual_hosts import VirtualHostAltered, VirtualHostCreated, VirtualHostDeleted
from raftmq.core.records.state_machine import TopicKind
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.image import added, created, registered, replica

RAISED = events.ClusterVersionRaised(METADATA_SNAPSHOTS)
FIRST = Binding("orders", routing_key="z")
SECOND = Binding("orders", routing_key="a", label="label")


def started(number: int, kind: OperationKind, node: int) -> events.OperationStarted:
    return events.OperationStarted(number, kind, NodeId(node), replica(node), GroupId(1), NodeId(3), "peer", 9, 4, 5)


HISTORY: list[Event] = [
    RAISED,
    *(registered(node, rack="r1") for node in (3, 1, 2, 4)),
    replace(registered(1002), parent=NodeId(2)),
    events.NodeFenced(NodeId(2)),
    events.NodeUnfenced(NodeId(2)),
    events.NodeFenced(NodeId(3)),
    events.ProducerIdsAllocated(NodeId(1), ProducerId(1), 1000),
    created(1, "orders", 1),
    replace(created(2, "__groups", 3), kind=TopicKind.CONSUMER_GROUPS),
    events.TopicAltered(1, TopicSettings(1, 2, 3, 4, 5, 6, 7, 8, 9, "block", 4)),
    added(1, 5, 2),
    events.MirrorSourceSet(1, "another cluster"),
    QueueGroupSet(1, 1, "workers", QueueSettings(attempts_max=5)),
    QueueGroupSet(1, 1, "workers", QueueSettings(attempts_max=5, lease_ms=1234, paused=True)),
    QueueGroupSet(2, 1, "auditors", QueueSettings(attempts_max=5)),
    QueueGroupDeleted(2),
    PolicySet("/", "short", "^ord", '{"max-length": 3}', "queues", -1, True),
    PolicySet("/", "gone", "", "{}"),
    PolicyDeleted("/", "gone"),
    PolicyApplied(1, "", AppliedPolicy("short", "cap", "{}", 5, "rest")),
    QueueGroupOverridden(1, QueueSettings(attempts_max=5, lease_ms=1234, paused=True, max_depth_records=3)),
    started(1, OperationKind.DRAIN_NODE, 1),
    events.MoveBegun(1, GroupId(1), replica(1), replica(3)),
    events.MoveBegun(1, GroupId(2), replica(1), replica(3)),
    events.AssignmentChanged(GroupId(1), (replica(3), replica(2))),
    events.MoveAbandoned(GroupId(2)),
    events.OperationCancelled(1),
    events.OperationEnded(1, True, "cancelled", 77),
    started(2, OperationKind.REMOVE_NODE, 4),
    replace(started(3, OperationKind.BALANCE, 0), replica=None),
    ExchangeDeclared("rest", ExchangeKind.FANOUT),
    ExchangeDeclared("events", ExchangeKind.TOPIC, "rest"),
    PolicyApplied(0, "rest", AppliedPolicy("spare", "", "{}", 0, "events")),
    ExchangeRelabelled("events", "label"),
    BindingAdded("rest", Binding(exchange="events", headers=(BindingHeader("h", b"v"),), any=True)),
    BindingAdded("events", SECOND),
    BindingAdded("events", FIRST),
    BindingRemoved("events", SECOND),
    BindingAdded("events", SECOND),
    ExchangeDeleted("events"),
    ExchangeDeclared("events", ExchangeKind.DIRECT),
    BindingAdded("events", FIRST),
    BindingAdded("events", SECOND),
    ClientQuotaSet("", 1, 2, 3),
    ClientQuotaSet("app", 4, 5, 6),
    ClientQuotaDeleted("app"),
    ClusterSecretSet(b"secret"),
    SealsRequired(7),
    SessionKeySet(b"fingerprint"),
    AclEnforcementSet(True, (NodeBoot(1, 2),), (NodeBoot(3, 4),)),
    DefinitionsApplied(("first", "second")),
    UserSet("ada", 1, (Verifier("M", b"salt", 3, b"stored", b"server"),)),
    UserSet("bob", 2, ()),
    AccessKeyMade("k1", "ada", "seed", 8),
    AccessKeyMade("k2", "bob", "seed", 9),
    AccessKeyWithdrawn("k1"),
    SessionEnded("bob", 100, 50),
    SessionEnded("ada", 90_000, 80_000),
    RulesSet((Rule("ada", Resource.TOPIC, "or*", 3, 4), Rule("ada", Resource.GROUP, "work*", 1))),
    RulesSet((Rule("ada", Resource.GROUP, "work*"), Rule("bob", Resource.CLUSTER, "*", 1))),
    RulesSet((Rule("bob", Resource.CLUSTER, "*"),)),
    UserDeleted("bob"),
    VirtualHostCreated("/eu"),
    VirtualHostCreated("brief"),
    VirtualHostAltered("/", "quorum"),
    VirtualHostAltered("brief", "quorum"),
    VirtualHostDeleted("brief"),
    ShareGroupSet("billing", True, ("orders",), (ShareGroupConfig("share.auto.offset.reset", "earliest"),), "ada"),
    ShareGroupSet("brief", exists=True),
    ShareGroupSet("brief"),
    ShareGroupSet("idle", exists=True, idle_ms=3_600_000, deliveries=7),
    events.TopicDeleted(1),
    created(3, "orders", 6, partitions=1),
]
"""Every kind of event. Between them, they set every field of the image and of its records."""
