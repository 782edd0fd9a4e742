"""The service Transactions of the fake cluster: who uses an id, and how its last transaction has ended."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftmq.core.records.batch import FLAG_TRANSACTIONAL, decode_records
from raftmq.errors import FencedProducer, NotReady, PreconditionFailed, TransactionAborted, UnknownTransaction
from raftmq.v1 import transactions_pb2, transactions_pb2_grpc, types_pb2
from tests.client.fake_service import FakeService, served

if TYPE_CHECKING:
    from tests.client.fake_partition import FakePartition

Identity = tuple[int, int]
"""Producer id and epoch."""


@dataclass
class FakeTransactions:
    """Shared by all nodes."""

    users: dict[str, Identity] = field(default_factory=dict)
    """The next, or open, transaction of each id."""
    open: set[Identity] = field(default_factory=set)
    last: dict[str, tuple[Identity, bool]] = field(default_factory=dict)
    """The last end that may be asked for again."""
    committed: list[Identity] = field(default_factory=list)
    timeouts_ms: list[int] = field(default_factory=list)
    """Of each Begin."""
    _next_id: int = 1_000

    def expect(self, transaction: types_pb2.Transaction) -> Identity:
        """The identity that a call names, if it is that of the id's user."""
        identity = transaction.producer_id, transaction.producer_epoch
        if transaction.id not in self.users:
            raise UnknownTransaction(f"there is no transactional id {transaction.id}", field="transaction")
        if self.users[transaction.id] != identity:
            raise FencedProducer("taken over, or it took too long", field="transaction")
        return identity

    def enlist(self, transaction: types_pb2.Transaction) -> None:
        """Something belongs to the transaction."""
        self.open.add(self.expect(transaction))

    def take_over(self, name: str) -> Identity:
        """Another user begins with the id."""
        self._next_id += 1
        producer_id, epoch = self.users.get(name, (self._next_id, -1))
        self.open.discard((producer_id, epoch))
        self.last.pop(name, None)
        self.users[name] = producer_id, epoch + 1
        return self.users[name]

    def end(self, name: str, *, commit: bool) -> None:
        """Whatever is open ends: by its user, its time limit, or an operator."""
        identity = self.users[name]
        self.open.discard(identity)
        self.last[name] = identity, commit
        if commit:
            self.committed.append(identity)
        self.users[name] = identity[0], identity[1] + 1

    def values(self, partition: FakePartition) -> list[bytes]:
        """What readers see."""
        return [
            record.value
            for batch in partition.batches
            if not batch.header.flags & FLAG_TRANSACTIONAL
            or (batch.header.producer_id, batch.header.producer_epoch) in self.committed
            for record in decode_records(batch.header, batch.records)
        ]


class FakeTransactionsService(FakeService, transactions_pb2_grpc.TransactionsServicer):
    @served
    async def BeginTransaction(
        self, request: transactions_pb2.BeginTransactionRequest
    ) -> transactions_pb2.BeginTransactionResponse:
        known = self._cluster.transactions
        if request.producer_id and known.users.get(request.id) != (request.producer_id, request.producer_epoch):
            raise FencedProducer("another process has taken this id over", field="producer_id")
        known.timeouts_ms.append(request.timeout.ToMilliseconds())
        producer_id, epoch = known.take_over(request.id)
        return transactions_pb2.BeginTransactionResponse(producer_id=producer_id, producer_epoch=epoch)

    @served
    async def EndTransaction(
        self, request: transactions_pb2.EndTransactionRequest
    ) -> transactions_pb2.EndTransactionResponse:
        known, transaction = self._cluster.transactions, request.transaction
        last, was_committed = known.last.get(transaction.id, ((0, 0), False))
        if last != (transaction.producer_id, transaction.producer_epoch):
            known.expect(transaction)
            known.end(transaction.id, commit=request.commit)
        elif was_committed and not request.commit:
            raise PreconditionFailed("the transaction was committed", field="transaction")
        elif request.commit and not was_committed:
            raise TransactionAborted("it took too long, or somebody has aborted it", field="transaction")
        producer_id, epoch = known.users[transaction.id]
        return transactions_pb2.EndTransactionResponse(producer_id=producer_id, producer_epoch=epoch)

    @served
    async def ListTransactions(
        self, request: transactions_pb2.ListTransactionsRequest
    ) -> transactions_pb2.ListTransactionsResponse:
        known = self._cluster.transactions
        found = [self._listing(name) for name in sorted(known.users)]
        return transactions_pb2.ListTransactionsResponse(
            transactions=[listing for listing in found if not request.states or listing.state in request.states]
        )

    @served
    async def DescribeTransaction(
        self, request: transactions_pb2.DescribeTransactionRequest
    ) -> transactions_pb2.DescribeTransactionResponse:
        if request.id not in self._cluster.transactions.users:
            raise UnknownTransaction(f"there is no transactional id {request.id}", field="id")
        answer = transactions_pb2.DescribeTransactionResponse(transaction=self._listing(request.id), groups=["nightly"])
        answer.timeout.FromMilliseconds(self._cluster.transactions.timeouts_ms[-1])
        answer.started_at.FromMilliseconds(1_700_000_000_000)
        answer.partitions.add(topic="bills", partition=3)
        return answer

    @served
    async def AbortTransaction(
        self, request: transactions_pb2.AbortTransactionRequest
    ) -> transactions_pb2.AbortTransactionResponse:
        known = self._cluster.transactions
        was_open = known.users[request.id] in known.open
        if was_open:
            known.end(request.id, commit=False)
        return transactions_pb2.AbortTransactionResponse(was_open=was_open)

    def _listing(self, name: str) -> transactions_pb2.TransactionListing:
        known = self._cluster.transactions
        producer_id, epoch = known.users[name]
        listing = transactions_pb2.TransactionListing(id=name, producer_id=producer_id, producer_epoch=epoch)
        if known.users[name] in known.open:
            listing.state = transactions_pb2.TRANSACTION_STATE_OPEN
            listing.open_for.FromMilliseconds(7_500)
        elif name in known.last:
            was_committed = known.last[name][1]
            listing.state = transactions_pb2.TRANSACTION_STATE_ABORTED - was_committed  # type: ignore[assignment]
        else:
            listing.state = transactions_pb2.TRANSACTION_STATE_EMPTY
        return listing


def not_ready() -> NotReady:
    """The end of the transaction before is on its way."""
    return NotReady("the transaction before has yet to end here", retry_after_ms=1)
