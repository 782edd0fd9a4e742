"""Builds all services of the API, and gives the dispatcher their methods."""

from __future__ import annotations

from random import Random

from raftmq.common import rpc_methods
from raftmq.node.broker.admin import AdminService
from raftmq.node.broker.auth_service import AccessService
from raftmq.node.broker.broker_service import BrokerService, ServerFacts
from raftmq.node.broker.cluster_operations import BackupService, OperationService
from raftmq.node.broker.cluster_service import ClusterService, NodeHealth, OtherNodes, SecurityStatus
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, StreamHandler
from raftmq.node.broker.exchanges import ExchangeService
from raftmq.node.broker.group_admin import GroupAdminService
from raftmq.node.broker.groups import GroupService
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.mirror.service import MirrorService
from raftmq.node.broker.policies import PolicyMethods
from raftmq.node.broker.poll import PollMethod
from raftmq.node.broker.publish import PublishMethod, RoutingCounts
from raftmq.node.broker.publish_many import PublishManyMethod
from raftmq.node.broker.queues.admin import QueueAdminMethods
from raftmq.node.broker.queues.consumer_timeout import ConsumerTimeout
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.broker.queues.queue_watches import QueueWatches
from raftmq.node.broker.queues.receive import ReceiveMethod
from raftmq.node.broker.queues.redrive_to_source import MoveBackMethod
from raftmq.node.broker.queues.settle import SettleMethods
from raftmq.node.broker.queues.temporary import TemporaryQueueMethod
from raftmq.node.broker.queues.worker_stream import serve_work
from raftmq.node.broker.transactions import TransactionService
from raftmq.node.broker.virtual_hosts import VirtualHostMethods
from raftmq.node.controller.policy_rollout import PolicyRollout
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.node.controller.recovery import QuorumRecovery
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.coordinator.transactions import TransactionCoordinator
from raftmq.node.io_interfaces import Clock, Store
from raftmq.node.monitoring.connections import ConnectionService
from raftmq.node.monitoring.dead_letters import DeadLetterMethods
from raftmq.node.monitoring.plans.service import PlanService
from raftmq.node.monitoring.rate_sampler import ActivitySampler
from raftmq.node.monitoring.record_search import SearchMethods
from raftmq.node.monitoring.service import MonitoringService
from raftmq.node.replica.repair.repairer import Repairer
from raftmq.node.replica.snapshots.backup_reader import BackupReader


def register_services(
    dispatcher: CallDispatcher,
    view: MetadataView,
    *,
    store: Store,
    copies: BackupReader,
    operations: Operations,
    recovery: QuorumRecovery,
    repairer: Repairer,
    rollout: PolicyRollout,
    coordinator: Coordinator,
    transactions: TransactionCoordinator,
    activity: ActivitySampler,
    routed: RoutingCounts,
    nodes: OtherNodes,
    queue_watches: QueueWatches,
    facts: ServerFacts,
    health: NodeHealth,
    security: SecurityStatus,
    clock: Clock,
    rng: Random,
    consumer_timeout_ms: int = 0,
) -> None:
    """Build all services, and register their methods with `dispatcher`.

    The dispatcher has to exist first, because many services call other methods through it.
    """
    authenticator = dispatcher.authenticator
    authorizer = dispatcher.authorizer
    publishing = PublishMethod(view, dispatcher, routed)
    groups = GroupService(view, coordinator, consumer_timeout_ms)
    queue_groups = QueueGroupMethods(view)
    entries: list[MethodHandler | StreamHandler] = [
        *BrokerService(view, facts, clock, dispatcher).entries(),
        *AdminService(view, dispatcher, clock).entries(),
        *VirtualHostMethods(view, dispatcher).entries(),
        *ClusterService(view, store, nodes, health, security).entries(),
        *OperationService(view, operations, recovery, repairer).entries(),
        *queue_groups.entries(dispatcher),
        *PolicyMethods(view, rollout).entries(),
        *SettleMethods(view, queue_groups, ConsumerTimeout(consumer_timeout_ms, clock.wall_ms)).entries(),
        *QueueAdminMethods(view, queue_groups).entries(),
        *ReceiveMethod(view, queue_groups, dispatcher, queue_watches, rng).entries(),
        *MoveBackMethod(view, queue_groups, dispatcher).entries(),
        *TemporaryQueueMethod(view, dispatcher).entries(),
        StreamHandler(rpc_methods.WORK, serve_work),
        *ExchangeService(view, publishing, dispatcher).entries(),
        *PublishManyMethod(view, publishing, clock).entries(),
        *groups.entries(),
        *PollMethod(view, dispatcher, rng).entries(),
        *MirrorService(view, dispatcher, queue_groups, clock).entries(),
        *BackupService(view, copies).entries(),
        *MonitoringService(view, activity, nodes, dispatcher, copies, clock).entries(),
        *SearchMethods(view, dispatcher).entries(),
        *DeadLetterMethods(view, dispatcher, queue_groups).entries(),
        *ConnectionService(view, activity, nodes, dispatcher, facts.boot_count).entries(),
        *PlanService(view, nodes, dispatcher).entries(),
        *AccessService(view, authenticator, authorizer, security.tls.authorities, facts.boot_count).entries(),
        *GroupAdminService(view, dispatcher, groups, coordinator, clock).entries(),
        *TransactionService(view, dispatcher, transactions, facts.transaction_timeout_max_ms, authorizer).entries(),
    ]
    dispatcher.set_methods(entries)
