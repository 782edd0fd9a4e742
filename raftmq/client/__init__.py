"""The Python client. Other languages use the generated gRPC stubs, which cover the same API.

    connect ─> Client ─> admin, cluster, exchanges
                  │
                  ├────> Producer ──> PartitionSender (one per partition: window, retries) ─┐
                  ├────> QueueWorker ──> Settler (one per partition: gathers messages) ─────┤
                  ├────> Transaction ──> the same senders, and one call that decides ───────┤
                  ├────> Consumer ──> PartitionFetcher (one per partition: prefetch) ───────┤
                  │                                                                         v
                  └────> MetadataCache (nodes, topics, leaders) <── learns ──────────── Router ──> NodeChannel

``Client.serve`` runs the handlers of workers and group members: see ``handling``.

Each module documents its own guarantees, README.md has the design decisions, and docs/build/python.md has an example
for every use. The client depends on the protocol, the record format and the errors, but not on broker code.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftmq.client.admin.access_rules import AccessKey, AccessRule, AccessRules, Users
from raftmq.client.admin.cluster import Backups, Cluster, GivenUpDisk, GroupRecovery, RecoveryPlan
from raftmq.client.admin.connections import ConnectionDescription, ConnectionList, Connections, ConsumerDescription
from raftmq.client.admin.definitions import AppliedDefinition
from raftmq.client.admin.exchanges import (
    BindingDescription,
    ExchangeDescription,
    Exchanges,
    Published,
    RouteDescription,
    RouteStep,
    TopicReceipt,
)
from raftmq.client.admin.groups import (
    CommittedOffset,
    GroupDescription,
    GroupMemberDescription,
    GroupPartitionDescription,
    Groups,
    GroupSummary,
    OffsetReset,
)
from raftmq.client.admin.monitoring import (
    Explanation,
    Monitoring,
    NextStep,
    RecordEvent,
    RecordTrace,
    SearchResult,
    TopicSize,
)
from raftmq.client.admin.plans import Plan, Plans
from raftmq.client.admin.policies import Policies, PolicyDescription
from raftmq.client.admin.queues import (
    Dropped,
    MoveBackResult,
    PeekedMessage,
    ProcessedKey,
    QueueCounts,
    QueueGroupDescription,
    Queues,
    QueueSettings,
    ReceivedMessage,
    Redriven,
    SettledTokens,
)
from raftmq.client.admin.temporary_queues import TemporaryQueue, TemporaryQueues
from raftmq.client.admin.topics import Admin, NewTopic
from raftmq.client.admin.transactions import TransactionDescription, Transactions, TransactionSummary
from raftmq.client.admin.virtual_hosts import VirtualHostDescription
from raftmq.client.client import Client, connect
from raftmq.client.consuming.consumer import Consumer
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.group_options import GroupOptions
from raftmq.client.consuming.table import Changes, Table, TableOptions
from raftmq.client.handling.jobs import Job, every
from raftmq.client.handling.requests import CORRELATION_ID, REPLY_TO
from raftmq.client.net.connection import AddressMap
from raftmq.client.options import ProducerOptions, QueueOptions, RequestOptions
from raftmq.client.producing.producer import Producer
from raftmq.client.publishing.requester import Requester, RequestFailed
from raftmq.client.queues.acknowledgements import AckReceipt
from raftmq.client.queues.fake_message import FakeMessage
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.retry import RetryPolicy
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import (
    Acks,
    BatchReceipt,
    ClusterDescription,
    ClusterNodeDescription,
    ClusterVersion,
    ConsumedBatch,
    ConsumedRecord,
    Isolation,
    NewRecord,
    NodeDescription,
    OperationDescription,
    PartitionDescription,
    PartitionOffsets,
    ProducerDescription,
    QuotaDescription,
    RecordReceipt,
    ReplicaDescription,
    ServerDescription,
    TopicDescription,
)
from raftmq.client.values import encode_value
from raftmq.client.verdicts import DeadLetter, InvalidValue, Retry
from raftmq.common.tls import Tls

if TYPE_CHECKING:
    from raftmq.client import blocking
else:

    def __getattr__(name: str) -> object:
        if name == "blocking":  # imported lazily, since asynchronous applications and commands do not need it
            return import_module(f"{__name__}.blocking")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "CORRELATION_ID",
    "REPLY_TO",
    "AccessKey",
    "AccessRule",
    "AccessRules",
    "AckReceipt",
    "Acks",
    "AddressMap",
    "Admin",
    "AppliedDefinition",
    "Backups",
    "BatchReceipt",
    "BindingDescription",
    "Changes",
    "Client",
    "Cluster",
    "ClusterDescription",
    "ClusterNodeDescription",
    "ClusterVersion",
    "CommittedOffset",
    "ConnectionDescription",
    "ConnectionList",
    "Connections",
    "ConsumedBatch",
    "ConsumedRecord",
    "Consumer",
    "ConsumerDescription",
    "DeadLetter",
    "Dropped",
    "ExchangeDescription",
    "Exchanges",
    "Explanation",
    "FakeMessage",
    "GivenUpDisk",
    "GroupConsumer",
    "GroupDescription",
    "GroupMemberDescription",
    "GroupOptions",
    "GroupPartitionDescription",
    "GroupRecovery",
    "GroupSummary",
    "Groups",
    "InvalidValue",
    "Isolation",
    "Job",
    "Monitoring",
    "MoveBackResult",
    "NewRecord",
    "NewTopic",
    "NextStep",
    "NodeDescription",
    "OffsetReset",
    "OperationDescription",
    "PartitionDescription",
    "PartitionOffsets",
    "PeekedMessage",
    "Plan",
    "Plans",
    "Policies",
    "PolicyDescription",
    "ProcessedKey",
    "Producer",
    "ProducerDescription",
    "ProducerOptions",
    "Published",
    "QueueCounts",
    "QueueGroupDescription",
    "QueueMessage",
    "QueueOptions",
    "QueueSettings",
    "QueueWorker",
    "Queues",
    "QuotaDescription",
    "ReceivedMessage",
    "RecordEvent",
    "RecordReceipt",
    "RecordTrace",
    "RecoveryPlan",
    "Redriven",
    "ReplicaDescription",
    "RequestFailed",
    "RequestOptions",
    "Requester",
    "Retry",
    "RetryPolicy",
    "RouteDescription",
    "RouteStep",
    "SearchResult",
    "ServerDescription",
    "SettledTokens",
    "Table",
    "TableOptions",
    "TemporaryQueue",
    "TemporaryQueues",
    "Tls",
    "TopicDescription",
    "TopicReceipt",
    "TopicSize",
    "Transaction",
    "TransactionDescription",
    "TransactionSummary",
    "Transactions",
    "Users",
    "VirtualHostDescription",
    "blocking",
    "connect",
    "encode_value",
    "every",
]
