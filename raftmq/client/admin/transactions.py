"""Provides ``client.transactions``, which lists, describes and aborts transactions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, get_args

from raftmq.client.consuming.membership import Partition
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common import rpc_methods
from raftmq.errors import InvalidArgument
from raftmq.v1 import transactions_pb2

TransactionState = Literal["empty", "open", "committing", "aborting", "committed", "aborted"]
STATES: tuple[TransactionState, ...] = get_args(TransactionState)
"""The states, in the order of their numbers in the API, which start at 1."""


@dataclass(frozen=True, slots=True)
class TransactionSummary:
    """The state of a transactional id, as listed by `Transactions.list`."""

    id: str
    state: str
    """The state. "open" is in progress. "committing" and "aborting" are decided, and the partitions are being notified.
    "committed" and "aborted" describe the last transaction, and "empty" means that there has been none yet."""
    open_ms: int | None
    """The milliseconds since the transaction began, or None if none is open."""
    producer_id: int
    producer_epoch: int


@dataclass(frozen=True, slots=True)
class TransactionDescription(TransactionSummary):
    """The state of a transactional id, with the details of its transaction."""

    timeout_ms: int
    """An open transaction is aborted after this many milliseconds."""
    started_at_ms: int | None
    """When the open, or the last, transaction began, in milliseconds since the Unix epoch."""
    partitions: tuple[Partition, ...]
    """The partitions in the transaction that have not yet learned its outcome."""
    groups: tuple[str, ...]
    """The consumer groups whose offsets the transaction commits."""


class Transactions(AdminApiBase):
    """Lists, describes and aborts transactions, as ``client.transactions``. Use `Client.transaction` to run one."""

    async def list(
        self, *states: TransactionState, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[TransactionSummary, ...]:
        """Return all known transactional ids, or those in `states`, starting with the one that has been open
        longest."""
        if wrong := sorted(set(states) - set(STATES)):
            raise InvalidArgument(f"{wrong[0]!r} is not one of {', '.join(STATES)}", field="states")
        request = transactions_pb2.ListTransactionsRequest()
        request.states.extend(transactions_pb2.TransactionState.ValueType(STATES.index(name) + 1) for name in states)
        response = await self._read(rpc_methods.LIST_TRANSACTIONS, request, timeout_ms)
        return tuple(TransactionSummary(*_summary_fields(listing)) for listing in response.transactions)

    async def describe(self, id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> TransactionDescription:
        """Return the state, partitions and consumer groups of an id's transaction. Raises UnknownTransaction."""
        request = validating_constructor(transactions_pb2.DescribeTransactionRequest)(id=id)
        calls = CoordinatorClient(self._router, id)
        response = await calls.call(rpc_methods.DESCRIBE_TRANSACTION, request, timeout_ms=timeout_ms)
        return TransactionDescription(
            *_summary_fields(response.transaction),
            timeout_ms=response.timeout.ToMilliseconds(),
            started_at_ms=response.started_at.ToMilliseconds() if response.HasField("started_at") else None,
            partitions=tuple((part.topic, part.partition) for part in response.partitions),
            groups=tuple(response.groups),
        )

    async def abort(self, id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> bool:
        """Abort the open transaction of an id, and return whether there was one. Raises UnknownTransaction.

        The application that runs the transaction gets TransactionAborted.
        """
        request = validating_constructor(transactions_pb2.AbortTransactionRequest)(id=id)
        calls = CoordinatorClient(self._router, id)
        response = await calls.call(rpc_methods.ABORT_TRANSACTION, request, timeout_ms=timeout_ms)
        return response.was_open


def _summary_fields(listing: transactions_pb2.TransactionListing) -> tuple[str, str, int | None, int, int]:
    """Return the fields of a `TransactionSummary`."""
    state = STATES[listing.state - 1] if 0 < listing.state <= len(STATES) else str(listing.state)
    open_ms = listing.open_for.ToMilliseconds() if listing.HasField("open_for") else None
    return listing.id, state, open_ms, listing.producer_id, listing.producer_epoch
