"""Producer ids and transactions for Kafka clients.

    InitProducerId ──> BeginTransaction    AddPartitionsToTxn, AddOffsetsToTxn ──> Enlist    EndTxn ──> EndTransaction

Clients use one of two protocols. In the older one, they add each partition and group before they write to it, and keep
their epoch after a transaction ends. Their writes are therefore marked as already enlisted, so that a late one cannot
join the next transaction. In the newer one (KIP-890) they add nothing, and each EndTxn returns a new epoch, as it does
for gRPC clients. Clients choose it when ApiVersions reports version 2 of the feature `transaction.version`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raftmq.common import rpc_methods
from raftmq.core.transactions.transaction import ID_EXPIRED
from raftmq.errors import FencedProducer, InvalidArgument, PermissionDenied, RaftmqError
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import (
    ErrorCode,
    coordinator_error_code,
    producer_id_error_code,
    transaction_error_code,
)
from raftmq.v1 import broker_pb2, groups_pb2, transactions_pb2, types_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


PRODUCER_EPOCH_MAX = 2**15 - 1
TIMEOUT_MIN_MS = 1_000
"""Shorter transaction timeouts are raised to this value."""
INIT_KNOWS_FENCED, KNOWS_FENCED = 4, 2
"""The first versions of InitProducerId, and of the other requests, that support PRODUCER_FENCED."""


PRODUCE_ENLISTS_FROM, COMMIT_ENLISTS_FROM, NEW_EPOCH_FROM = 12, 5, 5
"""The first versions of Produce, TxnOffsetCommit and EndTxn that use the newer protocol."""


class Producer(Protocol):
    """Any object with a producer id and epoch, such as a request or a batch header."""

    producer_id: int
    producer_epoch: int


def build_transaction_identity(
    name: str | None, producer: Producer, *, enlisted: bool = False
) -> types_pb2.Transaction:
    """Build the protobuf message that identifies a transaction by its transactional id `name`, producer id and epoch.
    Raise ValueError if the producer id or epoch is out of range.
    """
    return types_pb2.Transaction(
        id=name or "", producer_id=producer.producer_id, producer_epoch=producer.producer_epoch, enlisted=enlisted
    )


class TransactionHandlers:
    """Handles a producer's requests to its transaction coordinator. Any node accepts them."""

    async def init_producer_id(
        self, request: request_types.InitProducerId, version: int, session: KafkaSession
    ) -> Response:
        if request.transactional_id is not None:
            return await self._init_transactional_id(request, version, session)
        wanted = broker_pb2.InitProducerRequest()
        # Otherwise it gets a new producer id.
        if request.producer_id >= 0 and request.producer_epoch < PRODUCER_EPOCH_MAX:
            wanted.producer_id, wanted.producer_epoch = request.producer_id, max(request.producer_epoch, 0)
        try:
            response = await session.call(rpc_methods.INIT_PRODUCER, wanted)
        except RaftmqError as error:
            return {"error_code": producer_id_error_code(error)}
        return {"producer_id": response.producer_id, "producer_epoch": response.producer_epoch}

    async def _init_transactional_id(
        self, request: request_types.InitProducerId, version: int, session: KafkaSession
    ) -> Response:
        begin = transactions_pb2.BeginTransactionRequest(id=request.transactional_id or "")
        timeout_ms = request.transaction_timeout_ms
        begin.timeout.FromMilliseconds(max(timeout_ms, TIMEOUT_MIN_MS) if timeout_ms > 0 else timeout_ms)
        if request.producer_id >= 0:
            begin.producer_id, begin.producer_epoch = request.producer_id, max(request.producer_epoch, 0)
        try:
            begun = await _init_transactional_producer(begin, session)
        except InvalidArgument as error:
            is_too_long = error.field == "timeout"
            code = ErrorCode.INVALID_TRANSACTION_TIMEOUT if is_too_long else transaction_error_code(error)
            return {"error_code": code}
        except RaftmqError as error:
            return {"error_code": transaction_error_code(error, knows_fenced=version >= INIT_KNOWS_FENCED)}
        return {"producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}

    async def add_partitions_to_txn(
        self, request: request_types.AddPartitionsToTxn, version: int, session: KafkaSession
    ) -> Response:
        """Add either all of the partitions to the transaction, or none."""
        enlist = transactions_pb2.EnlistRequest(
            transaction=build_transaction_identity(request.transactional_id, request)
        )
        code = ErrorCode.NONE
        forbidden = set[str]()
        for topic in request.topics or ():
            enlist.partitions.extend(
                transactions_pb2.TransactionPartition(topic=topic.name, partition=partition)
                for partition in topic.partitions or ()
            )
            try:
                session.authorize(rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic=topic.name))
            except PermissionDenied:
                forbidden.add(topic.name)
            except RaftmqError as error:
                code = transaction_error_code(error)
        if forbidden:
            code = ErrorCode.OPERATION_NOT_ATTEMPTED
        elif code is ErrorCode.NONE:
            code = await _add_to_transaction(enlist, version, session)
        return {
            "topics": [
                {
                    "name": topic.name,
                    "partitions": [
                        {
                            "partition_index": partition,
                            "error_code": ErrorCode.TOPIC_AUTHORIZATION_FAILED if topic.name in forbidden else code,
                        }
                        for partition in topic.partitions or ()
                    ],
                }
                for topic in request.topics or ()
            ]
        }

    async def add_offsets_to_txn(
        self, request: request_types.AddOffsetsToTxn, version: int, session: KafkaSession
    ) -> Response:
        enlist = transactions_pb2.EnlistRequest(
            transaction=build_transaction_identity(request.transactional_id, request), groups=[request.group_id]
        )
        try:
            session.authorize(rpc_methods.COMMIT_OFFSETS, groups_pb2.CommitOffsetsRequest(group=request.group_id))
        except RaftmqError as error:
            return {"error_code": coordinator_error_code(error)}
        return {"error_code": await _add_to_transaction(enlist, version, session)}

    async def end_txn(self, request: request_types.EndTxn, version: int, session: KafkaSession) -> Response:
        end = transactions_pb2.EndTransactionRequest(
            transaction=build_transaction_identity(request.transactional_id, request),
            commit=request.committed,
            keep_epoch=version < NEW_EPOCH_FROM,
        )
        try:
            ended = await session.call(rpc_methods.END_TRANSACTION, end)
        except RaftmqError as error:
            return {"error_code": transaction_error_code(error, knows_fenced=version >= KNOWS_FENCED)}
        return {"producer_id": ended.producer_id, "producer_epoch": ended.producer_epoch}


async def _init_transactional_producer(
    begin: transactions_pb2.BeginTransactionRequest, session: KafkaSession
) -> transactions_pb2.BeginTransactionResponse:
    """Assign a transactional id to this producer, and fence its previous producer. As in Kafka, a producer whose id has
    expired continues as a new producer.
    """
    try:
        return await session.call(rpc_methods.BEGIN_TRANSACTION, begin)
    except FencedProducer as error:
        if ID_EXPIRED not in error.metadata:
            raise
    begin.producer_id = begin.producer_epoch = 0
    return await session.call(rpc_methods.BEGIN_TRANSACTION, begin)


async def _add_to_transaction(enlist: transactions_pb2.EnlistRequest, version: int, session: KafkaSession) -> ErrorCode:
    try:
        await session.call(rpc_methods.ENLIST, enlist)
    except RaftmqError as error:
        return transaction_error_code(error, knows_fenced=version >= KNOWS_FENCED)
    return ErrorCode.NONE
