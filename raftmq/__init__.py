"""raftmq: a Raft-replicated clustered message broker.

    async with raftmq.connect("127.0.0.1:9401") as client:
        async with client.producer("orders") as producer:
            receipt = await producer.send(b"hello", key=b"customer-7")

The client and the errors (``except raftmq.Overloaded``) are imported from here; the broker lives in the packages below
(see docs/design/architecture.md for the layers). The client is loaded on first use, so that the subpackages can be
imported without gRPC.
"""

from typing import TYPE_CHECKING

from raftmq import _client_only, errors
from raftmq.errors import *  # noqa: F403  re-exports all errors
from raftmq.errors import Outcome, RaftmqError

if TYPE_CHECKING:
    from raftmq.client import (
        Acks,
        BatchReceipt,
        Client,
        CommittedOffset,
        ConsumedBatch,
        ConsumedRecord,
        Consumer,
        DeadLetter,
        FakeMessage,
        GroupConsumer,
        InvalidValue,
        Isolation,
        Job,
        NewRecord,
        NewTopic,
        Producer,
        Published,
        QueueMessage,
        QueueSettings,
        QueueWorker,
        RecordReceipt,
        Requester,
        RequestFailed,
        Retry,
        RetryPolicy,
        Table,
        Tls,
        Transaction,
        blocking,
        connect,
        encode_value,
        every,
    )
else:

    def __getattr__(name: str) -> object:
        if name in __all__:
            from raftmq import client

            return getattr(client, name)
        raise AttributeError(f"module 'raftmq' has no attribute {name!r}")


from raftmq.version import __version__

_client_only.install()

__all__ = [
    "Acks",
    "BatchReceipt",
    "Client",
    "CommittedOffset",
    "ConsumedBatch",
    "ConsumedRecord",
    "Consumer",
    "DeadLetter",
    "FakeMessage",
    "GroupConsumer",
    "InvalidValue",
    "Isolation",
    "Job",
    "NewRecord",
    "NewTopic",
    "Outcome",
    "Producer",
    "Published",
    "QueueMessage",
    "QueueSettings",
    "QueueWorker",
    "RaftmqError",
    "RecordReceipt",
    "RequestFailed",
    "Requester",
    "Retry",
    "RetryPolicy",
    "Table",
    "Tls",
    "Transaction",
    "__version__",
    "blocking",
    "connect",
    "encode_value",
    "errors",
    "every",
]
