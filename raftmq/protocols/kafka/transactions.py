"""Ids of producers, and their transactions, for Kafka's clients.

    InitProducerId ──> BeginTransaction    AddPartitionsToTxn, AddOffsetsToTxn ──> Enlist    EndTxn ──> EndTransaction

Clients speak one of two protocols. In the older one they name each partition, and each group, before they send anything
for it, and go on in the same epoch after the end of a transaction: so whatever they send says that it is enlisted
already, lest it is taken for a part of the next transaction when it comes late. In the newer one (KIP-890) they name
nothing, and each end tells them the next epoch, as it does clients that speak gRPC. They choose it where ApiVersions
tells of version 2 of the feature `transaction.version`.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Protocol

from raftmq.errors import InvalidArgument, PermissionDenied, RaftmqError
from raftmq.protocols.kafka.errors import ErrorCode, code_of, coordinator_code, transaction_code
from raftmq.protocols.kafka.session import Answer, Session
from raftmq.v1 import broker_pb2, groups_pb2, transactions_pb2, types_pb2

PRODUCER_EPOCH_MAX = 2**15 - 1
TIMEOUT_MIN_MS = 1_000
"""What has less time gets this."""
INIT_KNOWS_FENCED, KNOWS_FENCED = 4, 2
"""The versions from which on InitProducerId, and the others, have a code for producers that are over."""


PRODUCE_ENLISTS_FROM, COMMIT_ENLISTS_FROM, NEW_EPOCH_FROM = 12, 5, 5
"""The versions of Produce, TxnOffsetCommit and EndTxn from which on clients speak the newer protocol."""


class Producer(Protocol):
    """What names a producer: a request, or the header of a batch."""

    producer_id: int
    producer_epoch: int


def transaction_of(name: str | None, producer: Producer, *, enlisted: bool = False) -> types_pb2.Transaction:
    """The transaction with the id `name`. Raises ValueError for numbers that no producer has."""
    return types_pb2.Transaction(
        id=name or "", producer_id=producer.producer_id, producer_epoch=producer.producer_epoch, enlisted=enlisted
    )


class TransactionHandlers:
    """What producers ask of the coordinator of their transactions. Each call may come to any node."""

    async def init_producer_id(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        if request.transactional_id is not None:
            return await self._begin(request, version, session)
        wanted = broker_pb2.InitProducerRequest()
        if request.producer_id >= 0 and request.producer_epoch < PRODUCER_EPOCH_MAX:  # else it goes on under a new id
            wanted.producer_id, wanted.producer_epoch = request.producer_id, max(request.producer_epoch, 0)
        try:
            found = await session.call("Broker.InitProducer", wanted)
        except RaftmqError as error:
            return {"error_code": code_of(error)}
        return {"producer_id": found.producer_id, "producer_epoch": found.producer_epoch}

    async def _begin(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        begin = transactions_pb2.BeginTransactionRequest(id=request.transactional_id)
        timeout_ms = request.transaction_timeout_ms
        begin.timeout.FromMilliseconds(max(timeout_ms, TIMEOUT_MIN_MS) if timeout_ms > 0 else timeout_ms)
        if request.producer_id >= 0:
            begin.producer_id, begin.producer_epoch = request.producer_id, max(request.producer_epoch, 0)
        try:
            begun = await session.call("Transactions.BeginTransaction", begin)
        except InvalidArgument as error:
            is_too_long = error.field == "timeout"
            code = ErrorCode.INVALID_TRANSACTION_TIMEOUT if is_too_long else transaction_code(error)
            return {"error_code": code}
        except RaftmqError as error:
            return {"error_code": transaction_code(error, knows_fenced=version >= INIT_KNOWS_FENCED)}
        return {"producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}

    async def add_partitions_to_txn(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        """All of them, or none."""
        enlist = transactions_pb2.EnlistRequest(transaction=transaction_of(request.transactional_id, request))
        code, forbidden = ErrorCode.NONE, set[str]()
        for topic in request.topics or ():
            enlist.partitions.extend(
                transactions_pb2.TransactionPartition(topic=topic.name, partition=partition)
                for partition in topic.partitions or ()
            )
            try:
                session.expect_allowed("Broker.Produce", broker_pb2.ProduceRequest(topic=topic.name))
            except PermissionDenied:
                forbidden.add(topic.name)
            except RaftmqError as error:
                code = transaction_code(error)
        if forbidden:
            code = ErrorCode.OPERATION_NOT_ATTEMPTED
        elif code is ErrorCode.NONE:
            code = await _enlist(enlist, version, session)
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

    async def add_offsets_to_txn(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        enlist = transactions_pb2.EnlistRequest(
            transaction=transaction_of(request.transactional_id, request), groups=[request.group_id]
        )
        try:
            session.expect_allowed("Groups.CommitOffsets", groups_pb2.CommitOffsetsRequest(group=request.group_id))
        except RaftmqError as error:
            return {"error_code": coordinator_code(error)}
        return {"error_code": await _enlist(enlist, version, session)}

    async def end_txn(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        end = transactions_pb2.EndTransactionRequest(
            transaction=transaction_of(request.transactional_id, request),
            commit=request.committed,
            keep_epoch=version < NEW_EPOCH_FROM,
        )
        try:
            ended = await session.call("Transactions.EndTransaction", end)
        except RaftmqError as error:
            return {"error_code": transaction_code(error, knows_fenced=version >= KNOWS_FENCED)}
        return {"producer_id": ended.producer_id, "producer_epoch": ended.producer_epoch}


async def _enlist(enlist: transactions_pb2.EnlistRequest, version: int, session: Session) -> ErrorCode:
    try:
        await session.call("Transactions.Enlist", enlist)
    except RaftmqError as error:
        return transaction_code(error, knows_fenced=version >= KNOWS_FENCED)
    return ErrorCode.NONE
