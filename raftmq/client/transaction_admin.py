"""``client.transactions``: which transactions there are, and how to end one whose program does not."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, get_args

from raftmq.client._consume.membership import CoordinatorCalls, Partition
from raftmq.client._net.convert import checked
from raftmq.client._net.router import DEFAULT_TIMEOUT_MS, ClientPart
from raftmq.errors import InvalidArgument
from raftmq.v1 import transactions_pb2

TransactionState = Literal["empty", "open", "committing", "aborting", "committed", "aborted"]
STATES: tuple[TransactionState, ...] = get_args(TransactionState)
"""As numbered in the API, from 1."""


@dataclass(frozen=True, slots=True)
class TransactionSummary:
    id: str
    state: str
    """open; committing or aborting: decided, and the partitions are being told; committed or aborted: how the last one
    has ended; empty: there was none yet."""
    open_ms: int | None
    """Milliseconds since it began; None: none is open."""
    producer_id: int
    producer_epoch: int


@dataclass(frozen=True, slots=True)
class TransactionDescription(TransactionSummary):
    timeout_ms: int
    """After so many milliseconds an open transaction is aborted."""
    started_at_ms: int | None
    """When the open, or the last, transaction began, in milliseconds since the Unix epoch."""
    partitions: tuple[Partition, ...]
    """Those that belong to it, and have yet to learn its end."""
    groups: tuple[str, ...]
    """Consumer groups whose offsets it commits."""


class Transactions(ClientPart):
    """Made by `Client`. `Client.transaction` makes transactions."""

    async def list(
        self, *states: TransactionState, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[TransactionSummary, ...]:
        """All transactional ids that are known, or those in `states`; the longest open first."""
        if wrong := sorted(set(states) - set(STATES)):
            raise InvalidArgument(f"{wrong[0]!r} is none of {', '.join(STATES)}", field="states")
        request = transactions_pb2.ListTransactionsRequest()
        request.states.extend(transactions_pb2.TransactionState.ValueType(STATES.index(name) + 1) for name in states)
        answer = await self._read(lambda node: node.transactions.ListTransactions, request, timeout_ms)
        return tuple(TransactionSummary(*_summary(listing)) for listing in answer.transactions)

    async def describe(self, id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> TransactionDescription:
        """What belongs to the open transaction of an id. Raises UnknownTransaction."""
        request = checked(transactions_pb2.DescribeTransactionRequest)(id=id)
        calls = CoordinatorCalls(self._router, id)
        answer = await calls.call(lambda node: node.transactions.DescribeTransaction, request, timeout_ms=timeout_ms)
        return TransactionDescription(
            *_summary(answer.transaction),
            timeout_ms=answer.timeout.ToMilliseconds(),
            started_at_ms=answer.started_at.ToMilliseconds() if answer.HasField("started_at") else None,
            partitions=tuple((part.topic, part.partition) for part in answer.partitions),
            groups=tuple(answer.groups),
        )

    async def abort(self, id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> bool:
        """Abort what is open under an id, whoever uses it: its program gets TransactionAborted. Returns whether
        anything was open. Raises UnknownTransaction."""
        request = checked(transactions_pb2.AbortTransactionRequest)(id=id)
        calls = CoordinatorCalls(self._router, id)
        answer = await calls.call(lambda node: node.transactions.AbortTransaction, request, timeout_ms=timeout_ms)
        return answer.was_open


def _summary(listing: transactions_pb2.TransactionListing) -> tuple[str, str, int | None, int, int]:
    """The fields of a `TransactionSummary`."""
    state = STATES[listing.state - 1] if 0 < listing.state <= len(STATES) else str(listing.state)
    open_ms = listing.open_for.ToMilliseconds() if listing.HasField("open_for") else None
    return listing.id, state, open_ms, listing.producer_id, listing.producer_epoch
