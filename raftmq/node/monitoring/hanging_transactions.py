"""Finds the hanging transaction that blocks a partition's readers, and explains how to end it."""

from __future__ import annotations

from collections.abc import Sequence
from shlex import quote
from typing import Protocol

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.durations import describe_duration
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.rpc import Method
from raftmq.errors import RaftmqError
from raftmq.health.problems import Problem
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.monitoring.diagnostics import Explanation, degraded
from raftmq.v1 import broker_pb2, transactions_pb2

SHORT_MS = 10_000
"""Transactions open for less than this are not reported."""
_NOT_ENDED = (
    transactions_pb2.TRANSACTION_STATE_OPEN,
    transactions_pb2.TRANSACTION_STATE_COMMITTING,
    transactions_pb2.TRANSACTION_STATE_ABORTING,
)


class InternalCalls(Protocol):
    """Makes API calls from inside the node. ``CallDispatcher`` implements it."""

    async def call[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT, context: CallContext, /
    ) -> ResponseT: ...


@frozen
class BlockedPosition:
    """A partition, and the offset at which its consumers may be blocked by a transaction."""

    topic: str
    partition: int
    offset: int | None = None
    """The next offset to read, or None if the readers have read all that they can."""


@frozen
class HangingTransaction:
    """A transaction that blocks consumers."""

    at: BlockedPosition
    """The position of its first record in the partition."""
    transaction: str
    """Its transactional id, or empty if no coordinator lists it as open."""
    open_ms: int
    """How long it has been open, or 0 if unknown."""

    def explain(self, evidence: Sequence[str]) -> Explanation:
        """Explain that this transaction blocks consumers, and how to abort it. `evidence` lists supporting facts about
        the consumers or the partition.
        """
        where = f"{self.at.topic}/{self.at.partition}"
        blocked = f"consumers of {where} are blocked at offset {self.at.offset}"
        if not self.transaction:
            cause = f"{blocked}: an open transaction is unknown to all coordinators"
            end = (
                "abort it with Kafka's tools (add --bootstrap-server), which discards its uncommitted records",
                f"kafka-transactions.sh abort --topic {self.at.topic} --partition {self.at.partition} "
                f"--start-offset {self.at.offset}",
            )
            return degraded(Problem.HANGING_TRANSACTION, cause, evidence, [end])
        name = quote(self.transaction)
        steps = [
            ("show its partitions and when it times out", f"raftmq transaction describe {name}"),
            (
                "if its application hangs, abort it, which discards its uncommitted records",
                f"raftmq transaction abort {name}",
            ),
        ]
        cause = f"{blocked}: transaction {self.transaction} has been open for {describe_duration(self.open_ms)}"
        return degraded(Problem.HANGING_TRANSACTION, cause, evidence, steps)


async def find_blocking_transaction(
    calls: InternalCalls, context: CallContext, positions: Sequence[BlockedPosition]
) -> HangingTransaction | None:
    """Return the long-running transaction that blocks readers at any of `positions`.

    Returns None if there is none, if the caller may not see it, or if a lookup fails.
    """
    try:
        for position in positions:
            bounds = await calls.call(
                rpc_methods.LIST_OFFSETS,
                broker_pb2.ListOffsetsRequest(topic=position.topic, partitions=[position.partition]),
                context,
            )
            (offsets,) = bounds.partitions
            begin = offsets.last_stable_offset
            if begin < offsets.high_watermark and (position.offset is None or position.offset >= begin):
                transaction = await _name(calls, context, BlockedPosition(position.topic, position.partition, begin))
                if transaction is not None:
                    return transaction
    except RaftmqError:
        pass
    return None


async def _name(calls: InternalCalls, context: CallContext, at: BlockedPosition) -> HangingTransaction | None:
    """Identify the open transaction that starts at the partition and offset `at`. Return None if it began recently or
    has just ended.
    """
    producer_id = await _producer(calls, context, at)
    if producer_id is None:
        return None
    answer = await calls.call(
        rpc_methods.LIST_TRANSACTIONS,
        transactions_pb2.ListTransactionsRequest(states=_NOT_ENDED),
        context,
    )
    named = next((transaction for transaction in answer.transactions if transaction.producer_id == producer_id), None)
    if named is not None:
        open_ms = named.open_for.ToMilliseconds()  # 0: it is decided, and its marker is on the way
        return HangingTransaction(at, named.id, open_ms) if open_ms >= SHORT_MS else None
    # The transaction may have just ended, in which case the producer has no open one in this partition.
    return None if await _producer(calls, context, at) is None else HangingTransaction(at, "", 0)


async def _producer(calls: InternalCalls, context: CallContext, at: BlockedPosition) -> int | None:
    """Return the producer whose open transaction begins at this offset, if any."""
    request = broker_pb2.DescribeProducersRequest(topic=at.topic, partitions=[at.partition])
    while True:
        answer = await calls.call(rpc_methods.DESCRIBE_PRODUCERS, request, context)
        for partition in answer.partitions:
            for producer in partition.producers:
                if producer.HasField("transaction_first_offset") and producer.transaction_first_offset == at.offset:
                    return int(producer.producer_id)
        if not answer.HasField("next"):
            return None
        request.after.CopyFrom(answer.next)
