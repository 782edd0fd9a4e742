"""The public gRPC services of one node.

    client ──> server (listener) ──> interceptor (errors) ──> calls (route, in time) ──> service (one method)
                                                                │ one hop                    │
               other nodes' Peer.Forward <── forwarding <───────┘      LocalPartitions, Controller

``assemble`` puts the parts together; see README.md for the life of a call.
"""

from __future__ import annotations

from random import Random

from raftmq.common.auth.authentication import Authenticator
from raftmq.node.broker.access import AccessService
from raftmq.node.broker.admin import AdminService
from raftmq.node.broker.broker_service import BrokerService, ServerFacts
from raftmq.node.broker.cluster_service import ClusterService, OtherNodes, Surroundings
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.grpc_server import ClientServer
from raftmq.node.broker.dispatch.methods import MethodHandler, StreamHandler
from raftmq.node.broker.dispatch.routing import Forwarder
from raftmq.node.broker.exchanges import ExchangeService, PublishMethod, RoutingCounts
from raftmq.node.broker.group_admin import GroupAdminService
from raftmq.node.broker.groups import GroupService
from raftmq.node.broker.monitoring.activity import Activity
from raftmq.node.broker.monitoring.dead_letters import DeadLetterMethods
from raftmq.node.broker.monitoring.searching import SearchMethods
from raftmq.node.broker.monitoring.service import MonitoringService
from raftmq.node.broker.operations import BackupService, OperationService
from raftmq.node.broker.plans.service import PlanService
from raftmq.node.broker.poll import PollMethod
from raftmq.node.broker.queues.admin import QueueAdminMethods
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.broker.queues.receive import ReceiveMethod
from raftmq.node.broker.queues.settle import SettleMethods
from raftmq.node.broker.queues.temporary import TemporaryQueueMethod
from raftmq.node.broker.queues.work import serve_work
from raftmq.node.broker.security.admission import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.broker.transactions import TransactionClient, TransactionService
from raftmq.node.broker.view import MetadataView
from raftmq.node.controller.operation_driver import Operations
from raftmq.node.controller.recovery import Recovery
from raftmq.node.coordinator.coordinator import Coordinator
from raftmq.node.coordinator.transactions import TransactionCoordinator
from raftmq.node.interfaces import Clock, Store
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.replica.snapshots.backup_reader import LogCopies


def assemble(
    view: MetadataView,
    operations: Operations,
    store: Store,
    forwarder: Forwarder,
    facts: ServerFacts,
    rng: Random,
    coordinator: Coordinator,
    clock: Clock,
    copies: LogCopies,
    recovery: Recovery,
    transactions: TransactionCoordinator,
    routed: RoutingCounts | None = None,
    around: Surroundings | None = None,
    authorizer: Authorizer | None = None,
    activity: Activity | None = None,
) -> CallDispatcher:
    """All methods of a node: for ``ClientServer``, and for what other nodes hand on."""
    local_partitions, controller, around = view.local_partitions, view.controller, around or Surroundings()
    authenticator = Authenticator(
        lambda: controller.image.users, controller.cluster_id, around.tokens, seeds=around.seeds
    )
    admission = Admission(authorizer, is_closed=not around.is_open, acl_dry_run=around.acl_dry_run)
    dispatcher = CallDispatcher(local_partitions, controller, forwarder, rng, admission, authenticator)
    view.transactions = TransactionClient(view, dispatcher)
    publishing = PublishMethod(view, dispatcher, RoutingCounts() if routed is None else routed)
    groups, queue_groups = GroupService(view, coordinator), QueueGroupMethods(view)
    nodes = OtherNodes(controller.node_id, around.others, around.accepts)
    activity = activity or Activity(local_partitions, controller, coordinator, clock)
    entries: dict[str, MethodHandler | StreamHandler] = {
        **BrokerService(view, facts, clock, dispatcher).entries(),
        **AdminService(view, dispatcher).entries(),
        **ClusterService(view, store, nodes, around).entries(),
        **OperationService(view, operations, recovery).entries(),
        **queue_groups.entries(),
        **SettleMethods(view, queue_groups).entries(),
        **QueueAdminMethods(view, queue_groups).entries(),
        **ReceiveMethod(view, queue_groups, dispatcher, rng).entries(),
        **TemporaryQueueMethod(view, dispatcher).entries(),
        "Queue.Work": StreamHandler(serve_work),
        **ExchangeService(view, publishing, dispatcher).entries(),
        **groups.entries(),
        **PollMethod(view, dispatcher, rng).entries(),
        **BackupService(view, copies).entries(),
        **MonitoringService(view, activity, nodes, dispatcher, copies, clock).entries(),
        **SearchMethods(view, dispatcher).entries(),
        **DeadLetterMethods(view, dispatcher, queue_groups).entries(),
        **PlanService(view, nodes, dispatcher).entries(),
        **AccessService(view, authenticator, authorizer, around.security.authorities).entries(),
        **GroupAdminService(view, dispatcher, groups, coordinator, clock).entries(),
        **TransactionService(view, dispatcher, transactions, authorizer).entries(),
    }
    dispatcher.set_methods(entries)
    return dispatcher


__all__ = [
    "CallCounts",
    "CallDispatcher",
    "ClientServer",
    "Forwarder",
    "RoutingCounts",
    "ServerFacts",
    "Surroundings",
    "assemble",
]
