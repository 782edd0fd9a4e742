"""The public gRPC services of one node.

    client ──> server (listener) ──> interceptor (errors) ──> calls (route, in time) ──> service (one method)
                                                                │ one hop                    │
               other nodes' Peer.Forward <── forwarding <───────┘      LocalPartitions, Controller

``assemble`` puts the parts together; see README.md for the life of a call.
"""

from __future__ import annotations

from random import Random

from raftmq.access.authentication import Authenticator
from raftmq.broker.access import AccessService
from raftmq.broker.admin import AdminService
from raftmq.broker.admission import Admission
from raftmq.broker.authorizer import Authorizer
from raftmq.broker.broker_service import BrokerService, ServerFacts
from raftmq.broker.cluster_service import ClusterService, OtherNodes, Surroundings
from raftmq.broker.dispatcher import CallDispatcher
from raftmq.broker.exchanges import ExchangeService, PublishMethod, RoutingCounts
from raftmq.broker.group_admin import GroupAdminService
from raftmq.broker.groups import GroupService
from raftmq.broker.methods import MethodHandler, StreamHandler
from raftmq.broker.monitoring.activity import Activity
from raftmq.broker.monitoring.letters import LetterMethods
from raftmq.broker.monitoring.searching import SearchMethods
from raftmq.broker.monitoring.service import MonitoringService
from raftmq.broker.operations import BackupService, OperationService
from raftmq.broker.plans.service import PlanService
from raftmq.broker.poll import PollMethod
from raftmq.broker.queues.admin import QueueAdminMethods
from raftmq.broker.queues.groups import QueueGroupMethods
from raftmq.broker.queues.receive import ReceiveMethod
from raftmq.broker.queues.settle import SettleMethods
from raftmq.broker.queues.temporary import TemporaryQueueMethod
from raftmq.broker.queues.work import serve_work
from raftmq.broker.routing import Forwarder
from raftmq.broker.server import ClientServer
from raftmq.broker.transactions import TransactionClient, TransactionService
from raftmq.broker.view import MetadataView
from raftmq.controller.operation_driver import Operations
from raftmq.controller.recovery import Recovery
from raftmq.coordinator.coordinator import Coordinator
from raftmq.coordinator.transactions import TransactionCoordinator
from raftmq.ports import Clock, Store
from raftmq.replica.copying import LogCopies
from raftmq.rpc.interceptor import CallCounts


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
    host, cluster, around = view.host, view.cluster, around or Surroundings()
    authenticator = Authenticator(lambda: cluster.image.users, cluster.cluster_id, around.tokens, seeds=around.seeds)
    admission = Admission(authorizer, is_closed=not around.is_open, rehearsal=around.rehearsal)
    calls = CallDispatcher(host, cluster, forwarder, rng, admission, authenticator)
    view.transactions = TransactionClient(view, calls)
    publishing = PublishMethod(view, calls, RoutingCounts() if routed is None else routed)
    groups, queue_groups = GroupService(view, coordinator), QueueGroupMethods(view)
    nodes = OtherNodes(cluster.node_id, around.others, around.accepts)
    activity = activity or Activity(host, cluster, coordinator, clock)
    entries: dict[str, MethodHandler | StreamHandler] = {
        **BrokerService(view, facts, clock, calls).entries(),
        **AdminService(view, calls).entries(),
        **ClusterService(view, store, nodes, around).entries(),
        **OperationService(view, operations, recovery).entries(),
        **queue_groups.entries(),
        **SettleMethods(view, queue_groups).entries(),
        **QueueAdminMethods(view, queue_groups).entries(),
        **ReceiveMethod(view, queue_groups, calls, rng).entries(),
        **TemporaryQueueMethod(view, calls).entries(),
        "Queue.Work": StreamHandler(serve_work),
        **ExchangeService(view, publishing, calls).entries(),
        **groups.entries(),
        **PollMethod(view, calls, rng).entries(),
        **BackupService(view, copies).entries(),
        **MonitoringService(view, activity, nodes, calls, copies, clock).entries(),
        **SearchMethods(view, calls).entries(),
        **LetterMethods(view, calls, queue_groups).entries(),
        **PlanService(view, nodes, calls).entries(),
        **AccessService(view, authenticator, authorizer, around.security.authorities).entries(),
        **GroupAdminService(view, calls, groups, coordinator, clock).entries(),
        **TransactionService(view, calls, transactions, authorizer).entries(),
    }
    calls.set_methods(entries)
    return calls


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
