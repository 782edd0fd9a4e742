"""The Python client. Other languages use the generated gRPC stubs, which cover the same API.

    connect ─> Client ─> admin, cluster, exchanges
                  │
                  ├────> Producer ──> PartitionSender (one per partition: window, retries) ─┐
                  ├────> QueueWorker ──> Settler (one per partition: gathers messages) ─────┤
                  ├────> Transaction ──> the same senders, and one call that decides ───────┤
                  ├────> Consumer ──> PartitionFetcher (one per partition: prefetch) ───────┤
                  │                                                                         v
                  └────> MetadataCache (nodes, topics, leaders) <── learns ──────────── Router ──> NodeChannel

Each module documents its own guarantees, and docs/build/python.md has an example for every use. The client
depends on the protocol, the record format and the errors, but not on broker code.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftmq.client._net.connection import AddressMap
from raftmq.client.access_rules import AccessKey, AccessRule, AccessRules
from raftmq.client.admin import NewTopic
from raftmq.client.client import Client, connect
from raftmq.client.consumer import Consumer
from raftmq.client.exchanges import (
    BindingDescription,
    ExchangeDescription,
    Published,
    RouteDescription,
    RouteStep,
    TopicReceipt,
)
from raftmq.client.group_consumer import GroupConsumer
from raftmq.client.groups import CommittedOffset
from raftmq.client.producer import Producer
from raftmq.client.publishing import CORRELATION_ID, REPLY_TO, Requester
from raftmq.client.queue import AckReceipt, QueueMessage, QueueWorker
from raftmq.client.queue_admin import (
    PeekedMessage,
    ProcessedKey,
    QueueCounts,
    QueueGroupDescription,
    QueueSettings,
    ReceivedMessage,
    Redriven,
)
from raftmq.client.retry import RetryPolicy
from raftmq.client.table import Table
from raftmq.client.transaction_admin import TransactionDescription, TransactionSummary
from raftmq.client.transactions import Transaction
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
    PartitionDescription,
    PartitionOffsets,
    RecordReceipt,
    ReplicaDescription,
    ServerDescription,
    TopicDescription,
)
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
    "BatchReceipt",
    "BindingDescription",
    "Client",
    "ClusterDescription",
    "ClusterNodeDescription",
    "ClusterVersion",
    "CommittedOffset",
    "ConsumedBatch",
    "ConsumedRecord",
    "Consumer",
    "ExchangeDescription",
    "GroupConsumer",
    "Isolation",
    "NewRecord",
    "NewTopic",
    "NodeDescription",
    "PartitionDescription",
    "PartitionOffsets",
    "PeekedMessage",
    "ProcessedKey",
    "Producer",
    "Published",
    "QueueCounts",
    "QueueGroupDescription",
    "QueueMessage",
    "QueueSettings",
    "QueueWorker",
    "ReceivedMessage",
    "RecordReceipt",
    "Redriven",
    "ReplicaDescription",
    "Requester",
    "RetryPolicy",
    "RouteDescription",
    "RouteStep",
    "ServerDescription",
    "Table",
    "Tls",
    "TopicDescription",
    "TopicReceipt",
    "Transaction",
    "TransactionDescription",
    "TransactionSummary",
    "blocking",
    "connect",
]
